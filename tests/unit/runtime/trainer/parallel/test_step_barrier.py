"""The step barrier sums the ranks' contributions with identical bits in any order."""

import functools
import itertools
import math
import random

import torch

from holdfast.proto.planning.plan import Hop, Path, Plan
from holdfast.proto.recovery.durability import STEP_MAX, Durability, Holdings, common
from holdfast.runtime.trainer.parallel.step_barrier import BarrierResult, BarrierValues, DataRead, exact


def sent(one: BarrierValues, other: BarrierValues) -> BarrierValues:
    return BarrierValues.of((BarrierValues.of(one.vector()) + BarrierValues.of(other.vector())).vector())


def test_sums_are_rounded_once_for_any_distribution_over_ranks_and_any_order() -> None:
    draw = random.Random(7)
    for _ in range(50):
        values = [draw.random() ** 2 * 2.0 ** draw.randint(-90, 60) for _ in range(40)]
        values = [float(torch.tensor(value, dtype=torch.float32)) ** 2 for value in values]
        whole = math.sqrt(math.fsum(values))
        for _ in range(4):
            draw.shuffle(values)
            cuts = sorted(draw.sample(range(40), 6))
            parts = [values[a:b] for a, b in itertools.pairwise([0, *cuts, 40])]
            ranks = [BarrierValues((Holdings(),), rank, squares=exact(part)) for rank, part in enumerate(parts)]
            draw.shuffle(ranks)
            assert BarrierResult.of(functools.reduce(sent, ranks)).norm == whole


def test_non_finite_sums_stay_non_finite() -> None:
    bad = BarrierValues((Holdings(),), 0, losses=exact([math.inf, 1.0]), counts=exact([1.0]), squares=exact([math.nan]))
    good = BarrierValues((Holdings(),), 1, losses=exact([1.0]), counts=exact([1.0]), squares=exact([1.0]))
    told = BarrierResult.of(sent(good, bad))
    assert (told.loss, told.norm) == (math.inf, math.inf)


def test_the_learning_rate_comes_from_the_first_rank_that_trains() -> None:
    ranks = [
        BarrierValues((Holdings(),), 0),
        *(BarrierValues((Holdings(),), rank, rate / 8, rank) for rank, rate in ((1, 3), (2, 5))),
    ]
    for order in itertools.permutations(ranks):
        assert BarrierResult.of(functools.reduce(sent, order)).lr == 3 / 8


def test_two_holdings_summarise_all_ranks() -> None:
    draw = random.Random(3)
    for _ in range(2000):
        placement = draw.choice([0, 7])
        told = [
            Holdings(
                draw.choice([-1, 4, 5]),
                draw.choice([5, 6]),
                draw.choice([placement, placement, placement, 8]),
                draw.choice([-1, 5, 5, 5, 6, STEP_MAX]),
                draw.choice([-1, 5]),
                draw.choice([-1, -1, 5]),
                draw.choice([0, 1, 1]),
            )
            for _ in range(draw.randint(1, 5))
        ]
        cut = draw.randint(0, len(told) - 1)
        parts = common(told[:cut] or told[:1]), common(told[cut:])
        few = common([*parts[0], *parts[1]])
        before = draw.choice([None, Durability(5, 5, 7)])
        assert Durability.of(few, 7, before) == Durability.of(told, 7, before), told


def test_a_data_mismatch_is_detected_exactly_when_readers_of_a_microbatch_differ() -> None:
    """Ranks 0 and 1 are the ends of the path of microbatches 0 and 1, 2 and 3 of the others."""
    paths = [Path((Hop(first, (0,)), Hop(first + 1, (1,)))) for first in (0, 0, 2, 2)]
    plan = Plan(4, 2, tuple(paths))

    def same(*digests: dict[int, int]) -> bool:
        read = [DataRead.of(one, plan, rank) for rank, one in enumerate(digests)]
        return sum(read[1:], read[0]).same

    assert same({0: 11, 1: 12}, {0: 11, 1: 12}, {2: 13, 3: 14}, {2: 13, 3: 14})
    assert not same({0: 11, 1: 12}, {0: 12, 1: 11}, {2: 13, 3: 14}, {2: 13, 3: 14})
    assert not same({0: 11, 1: 12}, {0: 11, 1: 12}, {2: 13, 3: 14}, {2: 13, 3: 15})
    assert not same({0: 11, 1: 12}, {0: 11, 1: 12}, {0: 9, 2: 13, 3: 14}, {2: 13, 3: 14}), "all read the first one once"
    everything = {0: 11, 1: 12, 2: 13, 3: 14}
    assert same(*[everything] * 4)
    swapped = {0: 11, 1: 12, 2: 14, 3: 13}
    assert not same(everything, swapped, everything, everything), "a stream is read by all, also between the ends"
