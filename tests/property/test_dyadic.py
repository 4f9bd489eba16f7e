"""The dyadic sum gives the same bits in every layout; a plain sum does not."""

import random

import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from holdfast.runtime.trainer.parallel.grad_buckets import Bucket, Buffer
from holdfast.runtime.trainer.parallel.tree_sum import maximal_nodes, sibling, tree_total


def bucket(*sizes: int) -> Bucket:
    return Bucket([torch.nn.Parameter(torch.zeros(size)) for size in sizes])


def gradients(microbatches: int, seed: int) -> list[torch.Tensor]:
    generator = torch.Generator().manual_seed(seed)
    return [torch.randn(17, generator=generator) * 10 ** (m % 5) for m in range(microbatches)]


def slow_total(values: list[torch.Tensor]) -> torch.Tensor:
    """The definition, written another way: split at the largest power of two below the length."""
    if len(values) == 1:
        return values[0].clone()
    half = 1 << ((len(values) - 1).bit_length() - 1)
    return slow_total(values[:half]) + slow_total(values[half:])


@settings(derandomize=True, deadline=None, max_examples=150)
@given(st.integers(1, 40), st.integers(1, 6), st.integers(0, 10_000))
def test_any_assignment_and_order_of_microbatches_gives_the_same_bits(m: int, ranks: int, seed: int) -> None:
    values = gradients(m, seed)
    deal = random.Random(seed)
    parts = [bucket(17) for _ in range(ranks)]
    order = list(range(m))
    deal.shuffle(order)
    holder = {microbatch: deal.randrange(ranks) for microbatch in order}
    for microbatch in order:
        parts[holder[microbatch]].add(microbatch, [values[microbatch].clone()])
    nodes = {}
    for rank, part in enumerate(parts):
        assert set(part.nodes) == set(maximal_nodes(k for k in order if holder[k] == rank))
        nodes |= part.nodes
    (total,) = tree_total(nodes, m, Buffer.merge).views
    assert torch.equal(total, slow_total(values))


def test_a_running_sum_depends_on_the_order() -> None:
    values = gradients(8, 3)
    left, right = bucket(17), bucket(17)
    for m in range(8):
        left.add(0, [values[m]], completes=m == 7)
        right.add(0, [values[7 - m]], completes=m == 7)
    assert not torch.equal(left.nodes[0, 0].views[0], right.nodes[0, 0].views[0])


def test_a_gradient_that_does_not_exist_is_not_a_zero() -> None:
    total = bucket(1, 1, 1)
    total.add(0, [None, torch.tensor([-0.0]), None])
    total.add(1, [None, None, torch.tensor([-0.0])])
    assert total.nodes[1, 0].present == [False, True, True]
    assert [torch.signbit(value).item() for value in total.nodes[1, 0].views[1:]] == [True, True], "in either half"


@settings(derandomize=True, deadline=None)
@given(st.sets(st.integers(0, 63), min_size=1))
def test_maximal_nodes_cover_each_microbatch_once_and_no_two_could_merge(microbatches: set[int]) -> None:
    nodes = maximal_nodes(microbatches)
    covered = [m for level, index in nodes for m in range(index << level, (index + 1) << level)]
    assert sorted(covered) == sorted(microbatches)
    assert not any(sibling(node) in nodes for node in nodes)
