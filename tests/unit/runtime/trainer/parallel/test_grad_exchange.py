"""Gradient reduction gives single-process bits for any assignment of microbatches, with bounded traffic."""

import gc
import math
import threading
from collections.abc import Sequence
from typing import Any

import pytest
import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

from holdfast.proto.errors import ConfigError
from holdfast.proto.planning.plan import Hop, Plan
from holdfast.proto.planning.plan import Path as Route
from holdfast.runtime.trainer.comm.shares import SocketShares
from holdfast.runtime.trainer.parallel import grad_buckets as buckets
from holdfast.runtime.trainer.parallel import grad_exchange as exchange
from holdfast.runtime.trainer.parallel import grad_reducer as reducing
from holdfast.runtime.trainer.parallel.grad_buckets import Values
from holdfast.runtime.trainer.parallel.grad_norm import block_norms
from holdfast.runtime.trainer.parallel.grad_reducer import GradientReducer
from holdfast.runtime.trainer.parallel.zero1_ranges import shard_layer

from support.threaded_job import FakeGroup, FakeNetwork

pytestmark = pytest.mark.job

LAYERS = 3


def parameters() -> list[nn.Parameter]:
    """Parameters with odd sizes, a narrow dtype, a complex dtype, no dims, no elements, and a non-contiguous layout."""
    return [
        nn.Parameter(torch.zeros(67, 131)),
        nn.Parameter(torch.zeros(33, 7, dtype=torch.bfloat16)),
        nn.Parameter(torch.zeros(5, 30, dtype=torch.complex64)),
        nn.Parameter(torch.tensor(0.5)),
        nn.Parameter(torch.empty(0, 3)),
        nn.Parameter(torch.zeros(19, 23).t()),
    ]


def gradients(layer: int, microbatch: int) -> Values:
    """Gradients of widely varying magnitude. Some are missing in some microbatches, and one is always missing."""
    generator = torch.Generator().manual_seed(100 * layer + microbatch)
    drawn: Values = [
        torch.randn(p.shape, generator=generator, dtype=p.dtype if p.is_complex() else torch.float32).to(p.dtype)
        * 10.0 ** (microbatch % 5)
        for p in parameters()
    ]
    drawn[5] = drawn[5].t().contiguous().t()  # type: ignore[union-attr]
    if microbatch % 3 != layer:
        drawn[1] = None
    if microbatch == 1:
        drawn[0] = -torch.zeros(67, 131)
    elif layer == 1:
        drawn[0] = None
    if layer == 2:
        drawn[3] = None
    return drawn


def deal(owners: Sequence[int]) -> Plan:
    """Return a data-parallel plan in which rank `owners[m]` runs microbatch m."""
    return Plan(max(owners) + 1, LAYERS, tuple(Route((Hop(rank, tuple(range(LAYERS))),)) for rank in owners))


def exchanged(
    plan: Plan,
    *,
    exact: bool = True,
    accumulate: int = 1,
    apart: dict[int, set[int]] | None = None,
    hosts: Sequence[int] = (),
) -> tuple[list[dict[int, Values]], list[int]]:
    """Totals of every rank, and the bytes that each sent."""
    post = FakeNetwork(plan.world_size)
    groups = [FakeGroup(post, rank) for rank in range(plan.world_size)]
    totals: list[Any] = [None] * plan.world_size

    def work(rank: int) -> None:
        own = {layer: parameters() for layer in plan.worked(rank)}
        reducer = GradientReducer(
            plan, rank, own, exact=exact, accumulate=accumulate, apart=apart, hosts=dict(enumerate(hosts))
        )
        for _ in range(2):  # the second step starts with the first step's values in its buffers
            groups[rank].sent, totals[rank] = 0, None
            reducer.begin(SocketShares(groups[rank], eager_bytes=0))  # type: ignore[arg-type]
            for microbatch in sorted(range(plan.microbatches), reverse=accumulate == 1):
                for hop in (hop for hop in plan.paths[microbatch].hops if hop.rank == rank):
                    with reducer.collecting(microbatch, hop.layers):
                        for layer in hop.layers:
                            for parameter, gradient in zip(own[layer], gradients(layer, microbatch), strict=True):
                                parameter.grad = gradient
            totals[rank] = reducer.finish()

    threads = [threading.Thread(target=work, args=(rank,)) for rank in range(plan.world_size)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(60)
    assert None not in totals
    return totals, [group.sent for group in groups]


def bits(total: dict[int, Values]) -> dict[tuple[int, int], Any]:
    """Return a comparable form that includes the sign of zeros and the strides, on which a norm may depend."""
    return {
        (layer, index): None
        if value is None
        else (value.stride(), value.dtype, value.contiguous().view(-1).view(torch.uint8).tolist())
        for layer, values in total.items()
        for index, value in enumerate(values)
    }


@pytest.mark.parametrize(
    "owners",
    [[0, 0, 0, 1, 1, 1], [0, 0, 0, 0, 0, 1, 1, 1], [0, 1, 2, 3, 4, 5, 6], [2, 0, 1, 1, 0, 2, 0], [1, 0, 1, 0]],
    ids=["halves", "5 and 3", "7 ranks", "dealt out", "the first one later"],
)
@pytest.mark.parametrize(("one_hop_bytes", "bucket_bytes"), [(0, 1 << 30), (0, 1000), (1 << 30, 1000)])
def test_every_assignment_of_microbatches_gives_each_rank_the_bits_of_one_process(
    owners: list[int], one_hop_bytes: int, bucket_bytes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(exchange, "ONE_HOP_BYTES", one_hop_bytes)
    alone, _ = exchanged(deal([0] * len(owners)))
    monkeypatch.setattr(reducing, "BUCKET_BYTES", bucket_bytes)
    found, _ = exchanged(deal(owners))
    assert [bits(total) == bits(alone[0]) for total in found] == [True] * len(found)


@pytest.mark.parametrize(
    ("owners", "hosts"),
    [([0, 0, 0, 1, 1, 1, 2, 2, 2, 3, 3, 3], [0, 0, 1, 1]), ([2, 0, 1, 0, 3, 3, 1, 2, 4], [0, 0, 0, 1, 2])],
)
def test_sums_within_hosts_change_no_bit(owners: list[int], hosts: list[int], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(exchange, "ONE_HOP_BYTES", 0)
    alone, _ = exchanged(deal([0] * len(owners)))
    found, _ = exchanged(deal(owners), hosts=hosts)
    assert all(bits(total) == bits(alone[0]) for total in found)


def test_layers_with_different_holders_are_reduced_separately() -> None:
    """Two stages beside one: the middle unit's holders are 0 and 2, the last one's 1 and 2."""
    two, one = (Hop(0, (0, 1)), Hop(1, (2,))), (Hop(2, (0, 1, 2)),)
    found, _ = exchanged(Plan(3, LAYERS, (Route(two), Route(two), Route(one))))
    alone, _ = exchanged(deal([0, 0, 0]))
    expected = bits(alone[0])
    for total in found:
        assert bits(total) == {key: value for key, value in expected.items() if key[0] in total}
    assert [sorted(total) for total in found] == [[0, 1], [2], [0, 1, 2]]


def test_plain_sums_are_added_in_the_order_of_the_holders() -> None:
    found, _ = exchanged(deal([0, 0, 1, 1, 2, 2]), exact=False)
    assert bits(found[0]) == bits(found[1]) == bits(found[2])
    halves = [gradients(0, m)[2] for m in range(6)]
    pairs = [halves[i + 1] + halves[i] for i in (0, 2, 4)]  # type: ignore[operator]
    assert torch.equal(found[0][0][2], (pairs[0] + pairs[1]) + pairs[2])  # type: ignore[arg-type]


@pytest.mark.parametrize("ranks", [2, 4, 8, 16])
def test_a_rank_sends_less_than_twice_its_gradients_however_many_replicas_there_are(
    ranks: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(exchange, "ONE_HOP_BYTES", 0)
    _, sent = exchanged(deal(range(ranks)))
    size = LAYERS * sum(p.nbytes for p in parameters())
    assert max(sent) < 2 * size
    assert sum(sent) / ranks <= 2 * (ranks - 1) / ranks * size * 1.05


def test_with_zero1_a_rank_receives_only_its_shards_and_sends_half_as_much(monkeypatch: pytest.MonkeyPatch) -> None:
    """A rank receives the shards that it updates, and complete gradients of parameters that are not in `apart`."""
    monkeypatch.setattr(exchange, "ONE_HOP_BYTES", 0)
    plan, apart = deal(range(4)), {layer: {0, 1, 2} for layer in range(LAYERS)}
    whole, much = exchanged(plan)
    found, little = exchanged(plan, apart=apart)
    lying = [p.numel() for p in parameters()[:5]]
    for layer in range(LAYERS):
        cuts = shard_layer(lying, 4, layer)
        for rank, total in enumerate(found):
            for index in (0, 1, 2):
                start, stop = cuts[index][rank]
                value, part = whole[0][layer][index], total[layer][index]
                assert (value is None) == (part is None)
                assert value is None or torch.equal(value.reshape(-1)[start:stop], part)  # type: ignore[arg-type]
            assert bits({layer: total[layer][3:]}) == bits({layer: whole[0][layer][3:]})
    assert sum(little) < 0.53 * sum(much)


@pytest.mark.parametrize("threads", [1, 3])
def test_a_norm_does_not_depend_on_which_rank_measured_which_blocks(threads: int) -> None:
    before = torch.get_num_threads()
    torch.set_num_threads(threads)
    try:
        for dtype in (torch.float32, torch.bfloat16):
            gradient = (torch.randn(700, 301) * torch.logspace(-12, 9, 700).unsqueeze(1)).to(dtype)
            (alone,) = block_norms([(gradient, gradient.numel())]).squared()
            for holders in (2, 3, 8):
                cuts = shard_layer([gradient.numel()], holders)[0]
                parts = [(gradient.view(-1)[start:stop], gradient.numel()) for start, stop in cuts]
                assert math.fsum(value for sums in block_norms(parts).squared() for value in sums) == math.fsum(alone)
        assert block_norms([(torch.tensor([3.0, 4.0]), 2)]).squared() == [(25.0, 0.0, 0.0)]
        assert block_norms([(torch.tensor([math.inf, 1.0]), 2)]).squared()[0][0] == math.inf
    finally:
        torch.set_num_threads(before)


def test_a_layer_without_parameters_has_no_gradients_on_any_replica() -> None:
    reducer = GradientReducer(deal([0, 1]), 1, {layer: [] for layer in range(LAYERS)})
    reducer.begin(SocketShares(FakeGroup(FakeNetwork(2), 1), eager_bytes=0))  # type: ignore[arg-type]
    with reducer.collecting(1, range(LAYERS)):
        pass
    assert reducer.finish() == {0: [], 1: [], 2: []}


def test_accumulated_groups_are_added_in_order_and_then_by_the_tree_in_every_deal() -> None:
    found = [
        exchanged(deal(owners), accumulate=3)[0] for owners in ([0] * 9, [0] * 6 + [1] * 3, [2, 2, 2, 0, 0, 0, 1, 1, 1])
    ]
    assert all(bits(total) == bits(found[0][0]) for totals in found for total in totals)
    g = [gradients(0, microbatch)[5] for microbatch in range(9)]
    groups = [g[i] + g[i + 1] + g[i + 2] for i in (0, 3, 6)]
    assert torch.equal(found[0][0][0][5], groups[0] + groups[1] + groups[2])


class Recorded:
    """A transport that only records when it is used."""

    ordered = False

    def __init__(self) -> None:
        self.used = threading.Event()

    def reduce(self, shares, add) -> None:
        self.used.set()

    def wait(self) -> None: ...


def train(reducer, layers, microbatches, transport=None, forward=None):
    """Run one step, and return its gradients."""
    reducer.begin(transport or Recorded())
    for microbatch in microbatches:
        with reducer.collecting(microbatch, range(LAYERS)):
            (forward or layers)(torch.ones(2, 8, requires_grad=True)).sum().backward()
    return reducer.finish()


def three_layers(plan, monkeypatch, **options):
    """Return three layers with one bucket each."""
    monkeypatch.setattr(reducing, "BUCKET_BYTES", 1)
    layers = nn.Sequential(*(nn.Linear(8, 8, bias=False) for _ in range(LAYERS)))
    return GradientReducer(plan, 0, {layer: [layers[layer].weight] for layer in range(LAYERS)}, **options), layers


def test_a_bucket_is_reduced_while_the_backward_is_still_in_earlier_layers(monkeypatch) -> None:
    reducer, layers = three_layers(deal([0, 1]), monkeypatch)
    train(reducer, layers, [0])
    transport, seen = Recorded(), []
    layers[0].weight.register_hook(lambda _: seen.append(transport.used.wait(30)))
    train(reducer, layers, [0], transport)
    assert seen == [True]


@pytest.mark.parametrize(("accumulate", "copies"), [(1, 4), (4, 3), (16, 1)])
def test_buffers_are_allocated_once_and_accumulate_bounds_their_number(accumulate, copies, monkeypatch) -> None:
    sizes, allocate = [], buckets.allocate
    monkeypatch.setattr(buckets, "allocate", lambda elements, like: sizes.append(elements) or allocate(elements, like))
    reducer, layers = three_layers(deal([0] * 16), monkeypatch, accumulate=accumulate)
    for _ in range(3):
        train(reducer, layers, range(16))
    assert sizes == [64] * copies * LAYERS


def test_replicas_reuse_their_buffers_without_waiting_for_the_garbage_collector(monkeypatch) -> None:
    sizes, allocate = [], buckets.allocate
    monkeypatch.setattr(buckets, "allocate", lambda elements, like: sizes.append(elements) or allocate(elements, like))
    monkeypatch.setattr(exchange, "ONE_HOP_BYTES", 0)
    gc.disable()
    try:
        exchanged(deal([0, 1]))
    finally:
        gc.enable()
    assert len(sizes) == 2 * 3, "two ranks, three dtypes, two steps"


def test_a_gradient_that_an_optimizer_keeps_is_not_overwritten_by_the_next_step(monkeypatch) -> None:
    reducer, layers = three_layers(deal([0]), monkeypatch)
    kept = train(reducer, layers, [0])[1][0]
    before = kept.clone()
    layers[0].weight.data.mul_(2)
    assert not torch.equal(train(reducer, layers, [0])[1][0], before)
    assert torch.equal(kept, before)


def test_a_weight_in_two_reentrant_checkpoints_gets_both_parts_of_its_gradient(monkeypatch) -> None:
    reducer, layers = three_layers(deal([0]), monkeypatch)

    def twice(x):
        return checkpoint(layers, checkpoint(layers, x, use_reentrant=True), use_reentrant=True)

    twice(torch.ones(2, 8, requires_grad=True)).sum().backward()
    expected = [layer.weight.grad for layer in layers]
    layers.zero_grad()
    for _ in range(2):
        assert all(
            torch.equal(one, found)
            for one, (found,) in zip(expected, train(reducer, layers, [0], None, twice).values(), strict=True)
        )
    reducer, layers = three_layers(deal([0]), monkeypatch)
    train(reducer, layers, [0])
    with pytest.raises(ConfigError, match="computed a gradient in several parts, unlike in its first backward"):
        train(reducer, layers, [0], None, twice)
