"""Compares elastic plans with an exhaustive search for few ranks, and checks invariants for any number of ranks."""

from collections.abc import Mapping

from hypothesis import given, settings
from hypothesis import strategies as st

from holdfast.proto.planning.elastic_planner import WORTH_MOVING, Costs, moved_bytes, repartition, reroute, step_seconds
from holdfast.proto.planning.plan import Stage, staged_plan, stages_of
from holdfast.proto.planning.planner import grid_plan

from support.oracles import every_plan

Job = tuple[tuple[Stage, ...], frozenset[int], Costs]


@st.composite
def jobs(draw: st.DrawFn, ranks_max: int, layers_max: int, microbatches_max: int) -> Job:
    """A grid, the current members (survivors and new ranks), and costs that may be zero or very uneven."""
    stages = draw(st.integers(1, min(ranks_max, layers_max)))
    replicas = draw(st.integers(1, min(ranks_max // stages, microbatches_max)))
    layers = draw(st.integers(stages, layers_max))
    microbatches = draw(st.integers(replicas, microbatches_max))
    full = stages_of(grid_plan(layers=layers, stages=stages, replicas=replicas, microbatches=microbatches))
    members = draw(st.sets(st.integers(0, ranks_max - 1), min_size=1, max_size=ranks_max))
    seconds = draw(st.lists(st.sampled_from((1.0, 1.0, 1.0, 0.0, 0.1, 7.0)), min_size=layers, max_size=layers))
    nbytes = draw(st.lists(st.sampled_from((1, 1, 1, 0, 9)), min_size=layers, max_size=layers))
    return full, frozenset(members), Costs(tuple(seconds), tuple(nbytes))


def check(plan: tuple[Stage, ...], full: tuple[Stage, ...], members: frozenset[int]) -> None:
    """Assert that the plan is valid, uses only `members`, and covers all layers and microbatches."""
    made = staged_plan(max(members) + 1, plan)
    assert stages_of(made) == plan
    assert (made.layers, made.microbatches) == (sum(stage.layers for stage in full), sum(full[0].microbatches))
    assert {rank for stage in plan for rank in stage.ranks} <= members


@settings(deadline=None, max_examples=60)
@given(jobs(ranks_max=4, layers_max=5, microbatches_max=7))
def test_the_plan_for_few_ranks_is_within_one_percent_of_the_optimum(job: Job) -> None:
    full, members, costs = job
    found = repartition(full, members, costs)
    assert found is not None
    check(found, full, members)
    shortest = min(step_seconds(plan, costs) for plan in every_plan(full, members))
    assert step_seconds(found, costs) <= shortest * 1.01 + 1e-6


@settings(deadline=None, max_examples=60)
@given(
    jobs(ranks_max=24, layers_max=16, microbatches_max=40),
    st.dictionaries(st.integers(0, 23), st.sampled_from((0.25, 0.5, 0.9, 1.5))),
    st.none() | st.integers(1, 40),
)
def test_the_plan_fits_in_memory_and_is_no_slower_than_rerouting(
    job: Job, speeds: Mapping[int, float], most: int | None
) -> None:
    full, members, costs = job
    room = {} if most is None else dict.fromkeys(members, most)
    found = repartition(full, members, costs, speeds=speeds, room=room)
    if found is None:
        assert most is not None
        return
    check(found, full, members)
    assert found == repartition(full, members, costs, speeds=speeds, room=room)
    assert most is None or max(moved_bytes((), found, costs).values(), default=0) <= most
    stayed = reroute(full, members, speeds=speeds)
    if stayed is not None:
        check(stayed, full, members)
        assert moved_bytes(full, stayed, costs) == {}
        if most is None and len(members) == sum(len(stage.ranks) for stage in stayed):
            step, before = (step_seconds(plan, costs, speeds=speeds) for plan in (found, stayed))
            assert step <= before * WORTH_MOVING + 1e-6
