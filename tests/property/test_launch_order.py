"""The order in which the ranks launch a step's communication cannot deadlock, even if every operation blocks."""

import random
from itertools import pairwise, product

import pytest

from holdfast.proto.planning.plan import Stage, staged_plan
from holdfast.proto.planning.planner import grid_plan
from holdfast.runtime.trainer.pipeline.routes import routes_of
from holdfast.runtime.trainer.pipeline.schedule import make_schedule
from holdfast.runtime.trainer.pipeline.swapped_plan import swapped_plan

from support.schedules import check_launches, programs_of


def parts(rng, total, count):
    edges = [0, *sorted(rng.sample(range(1, total), count - 1)), total]
    return tuple(stop - start for start, stop in pairwise(edges))


def uneven_plan(rng):
    microbatches = rng.randint(1, 8)
    sizes = [rng.randint(1, min(3, microbatches)) for _ in range(rng.randint(2, 4))]
    ranks = rng.sample(range(sum(sizes)), sum(sizes))
    stages = [
        Stage(rng.randint(1, 3), tuple(ranks.pop() for _ in range(size)), parts(rng, microbatches, size))
        for size in sizes
    ]
    return staged_plan(sum(sizes), stages, rng.choice(["zero_bubble", "1f1b", "gpipe"]))


def test_no_uneven_plan_deadlocks_and_all_of_its_routes_are_connected_in_advance():
    for seed in range(2000):
        rng = random.Random(seed)
        plan = uneven_plan(rng)
        ties = [tuple(sorted(rng.sample(range(plan.layers), rng.randint(2, plan.layers)))) for _ in range(seed % 3)]
        schedule = make_schedule(plan, layer_costs=[rng.uniform(0, 3) for _ in range(plan.layers)])
        programs = programs_of(plan, schedule, ties)
        check_launches(programs)
        for rank, program in programs.items():
            assert {route for route, _ in program} == routes_of(plan, rank, ties), seed


@pytest.mark.parametrize("kind", ["zero_bubble", "1f1b", "gpipe"])
def test_no_regular_schedule_deadlocks(kind):
    for stages, replicas, each in product(range(2, 7), (1, 2), range(2, 10)):
        layout = {"stages": stages, "replicas": replicas, "microbatches": each * replicas, "schedule": kind}
        plans = [grid_plan(layers=18, interleave=rounds, **layout) for rounds in (1, 2, 3)]
        plans += [swapped_plan(layers=18, blocks=range(1, 17), shadows=True, **layout)] if stages >= 4 else []
        for plan in plans:
            check_launches(programs_of(plan, make_schedule(plan, roomy=replicas == 1), [(0, 17)]))


def test_every_swapped_pair_between_two_ranks_is_rejected():
    plan = grid_plan(layers=2, stages=2, replicas=1, microbatches=4)
    for index in range(4):
        programs = programs_of(plan, make_schedule(plan))
        programs[0][index : index + 2] = reversed(programs[0][index : index + 2])
        with pytest.raises(AssertionError, match="deadlock"):
            check_launches(programs)


def test_a_swapped_pair_on_different_communicators_is_rejected():
    plan = grid_plan(layers=3, stages=3, replicas=1, microbatches=1)
    programs = programs_of(plan, make_schedule(plan), [(0, 2)])
    assert [route for route, _ in programs[2]] == [(1, 2), (1, 2), (0, 2), (0, 2)]
    programs[2][1:3] = reversed(programs[2][1:3])
    with pytest.raises(AssertionError, match="deadlock"):
        check_launches(programs)


@pytest.mark.parametrize("stages", [2, 4, 8])
def test_the_steady_state_of_1f1b_groups_opposite_transfers(stages):
    def single(microbatches):
        schedule = make_schedule(grid_plan(layers=stages, stages=stages, replicas=1, microbatches=microbatches))
        return sum(None in (one.sends, one.receives) for own in schedule.ranks for some in own.launches for one in some)

    assert single(32) == single(16)


@pytest.mark.parametrize("replicas", [2, 8, 64])
def test_a_ranks_communicators_do_not_grow_with_the_replicas(replicas):
    plan = grid_plan(layers=4, stages=4, replicas=replicas, microbatches=2 * replicas)
    assert {len(routes_of(plan, rank, [(0, 3)])) for rank in range(plan.world_size)} == {3}
