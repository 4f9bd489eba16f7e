"""A job that is repartitioned during training gives the bits of an uninterrupted single-rank run."""

import itertools
import os
import random
import threading
from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import replace
from functools import cache
from typing import Any

import pytest
import torch
from torch import nn

from holdfast.proto.errors import ConfigError, PeerLost
from holdfast.proto.ids import NO_STEP
from holdfast.proto.messages.rank import Form, Participant, Source
from holdfast.proto.planning.plan import INITIAL_PARTITION, Partition, Stage
from holdfast.proto.planning.planner import grid_plan, share
from holdfast.runtime.trainer.comm.tags import MOVES
from holdfast.runtime.trainer.config import TrainerConfig
from holdfast.runtime.trainer.recovery import migration
from holdfast.runtime.trainer.worker import Worker

from support.protected import Host
from support.scripts.lossy import DIM, WORDS, Block, Pairs
from support.threaded_job import FakeGroup, FakeSession, ThreadedJob, assert_equal
from support.variants import long_except

pytestmark = pytest.mark.job

LONG = int(os.environ.get("HOLDFAST_LONG", "1"))
UNEVEN = Partition(2, (Stage(4, (0,), (8,)), Stage(2, (1,), (8,))))
"""Starting from two ranks with three layers each, the fourth layer moves to the first rank."""


def arguments(**more: Any) -> dict[str, Any]:
    """Return the arguments of a job with six layers and eight microbatches."""
    layers = [lambda: nn.Embedding(WORDS, DIM), *[Block] * 4]
    return {
        "layers": [*layers, lambda: nn.Linear(DIM, DIM)],
        "loss": nn.functional.mse_loss,
        "optimizer": lambda parameters: torch.optim.AdamW(parameters, lr=0.01),
        "scheduler": lambda optimizer: torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 20),
        "data": Pairs(words=True),
        "microbatch_size": 2,
        "microbatches": 8,
        "clip_norm": 0.5,
        **more,
    }


def go_over(
    threaded: ThreadedJob, now: Partition, before: Partition, source_kinds: dict[int, str], step: int = 0
) -> None:
    """Start a new generation with the partition `now`."""
    step = step or max(worker.step for worker in threaded.workers)
    for rank in threaded.present:
        threaded.workers[rank].snapshots.wait_before_update()
    members = tuple(Participant(rank, 0, 0, Source(kind)) for rank, kind in sorted(source_kinds.items()))  # type: ignore[arg-type]
    threaded.enter(Form(threaded.generation + 1, members, step, partition=now, kept=before))


@pytest.mark.parametrize("zero", [0, 1])
def test_layers_and_microbatches_go_to_other_ranks_and_back_with_the_same_bits(host: Host, zero: int) -> None:
    alone = one_rank("made by functions", 12)
    threaded = ThreadedJob(4, "exact", manager_socket=host.manager_socket, **arguments(stages=2, replicas=2, zero=zero))
    threaded.train(3)
    # Rank 3 is lost: the other replica of its stage takes its microbatches, and nothing moves.
    first = Partition(2, (Stage(3, (0, 2), (4, 4)), Stage(3, (1,), (8,))))
    stay = "snapshot" if zero else "live"
    go_over(threaded, first, INITIAL_PARTITION, {0: stay, 1: stay, 2: stay})
    threaded.train(6)
    # Then three ranks share the layers.
    second = Partition(3, (Stage(2, (0,), (8,)), Stage(2, (1,), (8,)), Stage(2, (2,), (8,))))
    go_over(threaded, second, first, {0: "snapshot", 1: "snapshot", 2: "snapshot"})
    threaded.train(9)
    # Rank 3 returns.
    go_over(threaded, Partition(4), second, dict.fromkeys(range(4), "snapshot"))
    threaded.train(12)
    assert threaded.losses == alone.losses
    if not zero:
        assert_equal(threaded, alone)


# ---- how layers move ------------------------------------------------------------------------------------------


class Image(nn.Module):
    """A layer with a non-contiguous weight, and a table that snapshots do not include."""

    def __init__(self) -> None:
        super().__init__()
        self.conv = nn.Conv2d(2, 2, 3, padding=1).to(memory_format=torch.channels_last)
        # Avoid the global RNG, which the threads of a ThreadedJob share.
        self.register_buffer("table", torch.linspace(0, 1, DIM), persistent=False)

    def forward(self, h: torch.Tensor) -> torch.Tensor:
        return h + self.conv((h * self.table).reshape(len(h), 2, 2, -1)).reshape(h.shape)


def tied() -> list[Any]:
    torch.manual_seed(0)
    one = Block()
    return [nn.Embedding(WORDS, DIM), one, Block().requires_grad_(False), one, Block(), one]


def made_before() -> list[Any]:
    """Return layer functions that return existing modules."""
    return [lambda layer=layer: layer for layer in (nn.Embedding(WORDS, DIM), *(Block() for _ in range(5)))]


MODELS: dict[str, Callable[[], dict[str, Any]]] = {
    "made by functions": dict,
    "ZeRO-1": lambda: {"zero": 1},
    "the script's own modules, tied and frozen": lambda: {"layers": tied()},
    "the same with ZeRO-1": lambda: {"layers": tied(), "zero": 1},
    "channels last, fused": lambda: {
        "layers": [lambda: nn.Embedding(WORDS, DIM), *[Image] * 5],
        "optimizer": lambda parameters: torch.optim.AdamW(parameters, lr=0.01, fused=True),
    },
    "moments from the start": lambda: {"optimizer": lambda parameters: torch.optim.Adagrad(parameters, lr=0.1)},
    "no moments": lambda: {"optimizer": lambda parameters: torch.optim.SGD(parameters, lr=0.1)},
}


WITHOUT_ZERO = {"ZeRO-1": "made by functions", "the same with ZeRO-1": "the script's own modules, tied and frozen"}


@cache
def one_rank(model: str, steps: int) -> ThreadedJob:
    alone = ThreadedJob(1, "exact", **arguments(**MODELS[model]()))
    alone.train(steps)
    return alone


def any_partition(number: int, draw: random.Random) -> Partition:
    ranks = [0, *draw.sample([1, 2, 3], draw.randint(1, 3))]
    draw.shuffle(ranks)
    stages = draw.randint(1, len(ranks))
    cuts = [0, *sorted(draw.sample(range(1, 6), stages - 1)), 6]
    holders = [tuple(sorted(ranks[at::stages])) for at in range(stages)]
    dealt = [tuple(map(len, share(8, len(some)))) for some in holders]
    return Partition(number, tuple(map(Stage, [b - a for a, b in itertools.pairwise(cuts)], holders, dealt)))


@pytest.mark.parametrize("seed", range(LONG))
@pytest.mark.parametrize("model", long_except(MODELS, *MODELS.keys() - {"made by functions", "ZeRO-1"}))
def test_layers_move_between_any_partitions_from_live_ranks_and_from_snapshots(
    host: Host, model: str, seed: int
) -> None:
    draw, now = random.Random(f"{model} {seed}"), INITIAL_PARTITION
    alone = one_rank(WITHOUT_ZERO.get(model, model), 12)
    threaded = ThreadedJob(
        4, "exact", manager_socket=host.manager_socket, **arguments(stages=2, replicas=2, **MODELS[model]())
    )
    threaded.train(2)
    for step in range(4, 13, 2):
        before, now = now, any_partition(step, draw)
        ranks = [rank for stage in now.stages for rank in stage.ranks]
        threaded.leave()
        for rank in [rank for rank in ranks if rank not in threaded.present or draw.random() < 0.2]:
            threaded.workers[rank] = threaded._worker(rank, 1)
        go_over(threaded, now, before, dict.fromkeys(ranks, "snapshot"), step - 2)
        threaded.train(step)
    assert threaded.losses == alone.losses
    if "ZeRO" not in model:
        assert_equal(threaded, alone)


@pytest.fixture
def two(host: Host) -> ThreadedJob:
    """A pipeline after its third step."""
    threaded = ThreadedJob(2, "exact", manager_socket=host.manager_socket, **arguments())
    threaded.train(3)
    return threaded


def assert_ends_as_one_rank(threaded: ThreadedJob) -> None:
    threaded.train(6)
    assert_equal(threaded, one_rank("made by functions", 6))


def test_only_the_layer_that_moves_is_sent_and_those_that_stay_are_not_copied(two: ThreadedJob) -> None:
    def memory() -> dict[tuple[str, str], int]:
        return {
            (e.name, e.state): e.tensor.data_ptr() for one in two.engines for e in one.entries() if e.name[0] != "3"
        }

    before, moving = memory(), [entry.tensor.nbytes for entry in two.engines[1].entries() if entry.name[0] == "3"]
    go_over(two, UNEVEN, INITIAL_PARTITION, {0: "snapshot", 1: "snapshot"})
    assert {one.kind: one.nbytes for one in two.restored[0].sources}["peer"] == sum(moving)
    assert [one.kind for one in two.restored[1].sources] == ["live"]
    assert_ends_as_one_rank(two)
    assert memory() == before


def delay_moments(monkeypatch: pytest.MonkeyPatch, until: Callable[[], object]) -> None:
    start = migration.in_background
    monkeypatch.setattr(migration, "in_background", lambda work, *rest: start(lambda: (until(), work())[1], *rest))


def test_the_next_step_computes_while_optimizer_state_is_in_transit(
    two: ThreadedJob, monkeypatch: pytest.MonkeyPatch
) -> None:
    computed, waited = threading.Event(), list[bool]()
    delay_moments(monkeypatch, lambda: waited.append(computed.wait(30)))
    go_over(two, UNEVEN, INITIAL_PARTITION, {0: "snapshot", 1: "snapshot"})
    two.engines[0].injector.at = lambda point, *where: computed.set() if point == "exchange" else None  # type: ignore[method-assign]
    assert_ends_as_one_rank(two)
    assert waited == [True] * 4


def test_a_rank_whose_optimizer_state_never_arrived_is_restored_from_snapshots(
    two: ThreadedJob, monkeypatch: pytest.MonkeyPatch
) -> None:
    def giver_is_dead() -> None:
        with two.post.changed:
            two.post.changed.wait_for(lambda: two.post.broken, 30)

    with monkeypatch.context() as patched:
        delay_moments(patched, giver_is_dead)
        go_over(two, UNEVEN, INITIAL_PARTITION, {0: "snapshot", 1: "snapshot"})
        two.groups[1].isend = lambda *message: lambda: None  # type: ignore[method-assign]
        two.post.shut()
        assert two.workers[0].report().live_step == NO_STEP
    two.workers[1] = two._worker(1, 1)
    go_over(two, UNEVEN, INITIAL_PARTITION, {0: "snapshot", 1: "snapshot"}, 3)
    assert [one.kind for one in two.restored[0].sources] == ["snapshot"]
    assert_ends_as_one_rank(two)


def test_a_sender_keeps_its_state_when_the_receiver_dies(two: ThreadedJob, monkeypatch: pytest.MonkeyPatch) -> None:
    def refused(shipment: Any) -> None:
        raise PeerLost("the taker is dead")

    delay_moments(monkeypatch, lambda: monkeypatch.setattr(two.groups[1], "wait", refused))
    go_over(two, UNEVEN, INITIAL_PARTITION, {0: "snapshot", 1: "snapshot"})
    with pytest.raises(PeerLost):
        two.workers[1].settle()
    assert two.workers[1].report().live_step == 3
    two.post.shut()


@pytest.mark.parametrize("back", [0, 1], ids=["from live ranks", "from snapshots"])
def test_buffers_follow_the_replica_index(host: Host, back: int) -> None:
    """Rank 2 was the second replica, and becomes the first."""
    layers = [lambda: nn.Embedding(WORDS, DIM), lambda: nn.BatchNorm1d(Pairs(words=True)[0][0].numel()), *[Block] * 4]
    threaded, plain = (
        ThreadedJob(4, "exact", manager_socket=manager_socket, **arguments(layers=layers, stages=2, replicas=2))
        for manager_socket in (host.manager_socket, "")
    )
    threaded.train(3 + back)
    plain.train(3)
    go_over(threaded, Partition(2, (Stage(6, (2, 3), (4, 4)),)), INITIAL_PARTITION, {2: "snapshot", 3: "snapshot"}, 3)
    for now, before in ((2, 0), (3, 2)):
        found, expected = (
            one.workers[rank].engine.state.buffers(1) for one, rank in ((threaded, now), (plain, before))
        )
        assert all(map(torch.equal, found, expected))


def test_a_rank_whose_optimizer_state_arrived_before_a_failure_has_valid_state(two: ThreadedJob) -> None:
    go_over(two, UNEVEN, INITIAL_PARTITION, {0: "snapshot", 1: "snapshot"})
    assert [worker.report().live_step for worker in two.workers] == [3, 3]
    go_over(two, UNEVEN, INITIAL_PARTITION, {0: "live", 1: "live"})
    assert_ends_as_one_rank(two)


@pytest.mark.parametrize("thread", ["Thread", "holdfast-migration"], ids=["weights", "moments"])
def test_a_bit_flipped_in_transit_is_detected_before_training(
    two: ThreadedJob, monkeypatch: pytest.MonkeyPatch, thread: str
) -> None:
    isend = FakeGroup.isend

    def flipping(group: FakeGroup, tensor: torch.Tensor, dst: int, tag: int) -> Any:
        hit = tag == MOVES[migration._DATA] and threading.current_thread().name.startswith(thread)
        return isend(group, tensor ^ 1 if hit else tensor, dst, tag)

    with monkeypatch.context() as patched:
        patched.setattr(FakeGroup, "isend", flipping)
        go_over(two, UNEVEN, INITIAL_PARTITION, {0: "snapshot", 1: "snapshot"})
        if thread != "Thread":
            two.train(4)
    taker, _ = (worker.report() for worker in two.workers)
    assert taker.live_step == NO_STEP
    go_over(two, UNEVEN, INITIAL_PARTITION, {0: "snapshot", 1: "snapshot"}, 3)
    assert_ends_as_one_rank(two)


def test_weights_that_the_optimizers_function_writes_to_come_from_snapshots(host: Host) -> None:
    def halving(parameters: list[nn.Parameter]) -> torch.optim.Optimizer:
        for parameter in parameters:
            parameter.data.mul_(0.5)
        return torch.optim.AdamW(parameters)

    threaded, alone = (
        ThreadedJob(n, "exact", manager_socket=manager_socket, **arguments(optimizer=halving))
        for n, manager_socket in ((2, host.manager_socket), (1, ""))
    )
    threaded.train(3)
    go_over(threaded, UNEVEN, INITIAL_PARTITION, {0: "snapshot", 1: "snapshot"})
    for one in (threaded, alone):
        one.train(5)
    assert_equal(threaded, alone)


def test_an_optimizer_that_leaves_out_a_parameter_after_a_move_is_refused(host: Host) -> None:
    each = len(list(Block().parameters()))
    threaded = ThreadedJob(
        2,
        "exact",
        manager_socket=host.manager_socket,
        **arguments(optimizer=lambda p: torch.optim.AdamW(p[: 2 * each + 2])),
    )
    threaded.train(3)
    with pytest.raises(ConfigError, match=r"3\..* was trained before the repartition"):
        go_over(threaded, UNEVEN, INITIAL_PARTITION, {0: "snapshot", 1: "snapshot"})


def test_an_optimizer_that_looks_for_the_scripts_own_tied_weight_finds_it_after_a_move(host: Host) -> None:
    def made(ranks: int, manager_socket: str) -> ThreadedJob:
        threaded = ThreadedJob(ranks, "exact", manager_socket=manager_socket, **arguments())
        for rank in threaded.present:
            torch.manual_seed(0)
            layers = [nn.Embedding(WORDS, DIM), *(nn.Linear(DIM, DIM, bias=False) for _ in range(5))]
            for layer in layers[2:]:
                layer.weight = layers[1].weight
            own = {layer.weight for layer in layers}
            given = arguments(
                layers=layers, optimizer=lambda ps, own=own: torch.optim.AdamW([p for p in ps if p in own])
            )
            threaded.workers[rank] = Worker(TrainerConfig(**given), FakeSession(replace(threaded.identity, rank=rank)))  # type: ignore[arg-type]
        go_over(threaded, INITIAL_PARTITION, INITIAL_PARTITION, dict.fromkeys(threaded.present, "live"))
        threaded.train(3)
        return threaded

    threaded, alone = made(2, host.manager_socket), made(1, "")
    go_over(threaded, UNEVEN, INITIAL_PARTITION, {0: "snapshot", 1: "snapshot"})
    for one in (threaded, alone):
        one.train(5)
    assert_equal(threaded, alone)


def test_layers_whose_functions_return_existing_modules_can_leave_and_return(host: Host) -> None:
    def handing_out() -> list[Any]:
        torch.manual_seed(0)
        return made_before()

    alone, threaded = (
        ThreadedJob(1, "exact", **arguments(layers=handing_out())),
        ThreadedJob(2, "exact", manager_socket=host.manager_socket, **arguments()),
    )
    for rank in threaded.present:
        threaded.arguments["layers"] = handing_out()
        threaded.workers[rank] = threaded._worker(rank, 0)
    go_over(threaded, INITIAL_PARTITION, INITIAL_PARTITION, {0: "live", 1: "live"})
    threaded.train(2)
    go_over(threaded, UNEVEN, INITIAL_PARTITION, {0: "snapshot", 1: "snapshot"})
    threaded.train(4)
    go_over(threaded, Partition(3), UNEVEN, {0: "snapshot", 1: "snapshot"})
    for one in (threaded, alone):
        one.train(6)
    assert_equal(threaded, alone)


def rates_by_shape(parameters: list[nn.Parameter]) -> torch.optim.Optimizer:
    """The embedding, other matrices and vectors each have a rate of their own."""
    rates = {p: 0.2 if len(p) == WORDS else 0.01 * p.dim() for p in parameters}
    groups = [{"params": [p for p in rates if rates[p] == r], "lr": r, "base": r} for r in sorted({*rates.values()})]
    return torch.optim.AdamW(groups)


def set_by_hand(threaded: ThreadedJob, step: int) -> None:
    """Apply the overrides that every rank's loop makes before `step`."""
    for engine in threaded.engines:
        for group in engine.state.optimizer.param_groups:  # type: ignore[union-attr]
            group["lr"], group["betas"] = group["base"] / step, (0.9 - group["base"] / step, 0.99)
        engine.adjustments.record_for(step)


@pytest.mark.parametrize(
    ("stages", "exact"),
    [
        ((Stage(1, (1,), (8,)), Stage(5, (0,), (8,))), True),
        ((Stage(6, (0,), (8,)),), True),
        ((Stage(6, (1,), (8,)),), False),
    ],
    ids=["the others tell", "others had the same settings", "nobody knows"],
)
def test_optimizer_overrides_move_with_their_layers_or_the_step_is_reported_as_not_exact(
    host: Host, stages: tuple[Stage, ...], exact: bool
) -> None:
    threaded, alone = (
        ThreadedJob(n, "exact", manager_socket=manager_socket, **arguments(optimizer=rates_by_shape))
        for n, manager_socket in ((2, host.manager_socket), (1, ""))
    )
    for step in range(1, 6):
        for one in (threaded, alone):
            set_by_hand(one, step)
        if step == 4:
            go_over(
                threaded,
                Partition(2, stages),
                INITIAL_PARTITION,
                {r: "snapshot" for stage in stages for r in stage.ranks},
            )
        for one in (threaded, alone):
            one.train(step)
    notes = [threaded.restored[rank].note for rank in threaded.present]
    if exact:
        assert_equal(threaded, alone)
    assert notes == (
        [""] * len(notes) if exact else ["the loop's optimizer settings for 0.weight in step 4 were lost with its rank"]
    )


class Stacked(torch.optim.SGD):
    """Keeps the momentum of a group with its first parameter, as nanochat's Muon does."""

    def step(self) -> None:  # type: ignore[override]
        for group in self.param_groups:
            self.state[group["params"][0]]["momentum"] = torch.stack([p.grad for p in group["params"]])


@pytest.mark.parametrize("each", [True, False], ids=["a group each", "one group"])
def test_an_elastic_job_refuses_in_its_first_step_an_optimizer_that_stacks_the_state_of_a_group(each: bool) -> None:
    def stacked(parameters: list[nn.Parameter]) -> torch.optim.Optimizer:
        return Stacked([{"params": [p]} for p in parameters] if each else parameters)

    layers = [lambda: nn.Linear(DIM, DIM, bias=False)] * 2
    threaded = ThreadedJob(1, "exact", **arguments(layers=layers, data=Pairs(words=False), optimizer=stacked))
    threaded.engines[0].identity = replace(threaded.identity, elastic=True)
    with nullcontext() if each else pytest.raises(ConfigError, match="one momentum for all parameters of a group"):
        threaded.train(1)


@pytest.mark.parametrize(
    ("live", "alike", "zero", "expected"),
    [
        ({0, 1, 2, 3}, True, False, [3]),
        ({0, 1, 2}, True, False, [1]),
        ({0, 2}, True, False, [3, 1]),
        ({0, 1, 2}, False, False, [3, 1]),
        ({0, 1, 2, 3}, False, True, [3, 1]),
    ],
    ids=["its own replica", "any live one", "all snapshots", "buffers of its replica", "all parts"],
)
def test_the_choice_of_senders_for_a_layer(live: set[int], alike: bool, zero: bool, expected: list[int]) -> None:
    before, after = (
        grid_plan(layers=4, stages=2, replicas=2, microbatches=4, split=split) for split in ([2, 2], [3, 1])
    )
    assert migration.givers(before, after, 2, 2, live, alike=alike, zero=zero) == expected
