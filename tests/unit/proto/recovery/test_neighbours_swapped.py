"""CheckFree+ as recipes: what a lost rank of the swapped plan is rebuilt from, against the rules written out."""

import pytest

from holdfast.proto.errors import ConfigError
from holdfast.proto.planning.plan import Plan
from holdfast.proto.recovery.neighbours import (
    STAGES_MIN,
    Average,
    Copy,
    LayerLayout,
    NeighbourOptions,
    RebuildPlan,
    partner,
    plan_rebuild,
)
from holdfast.runtime.trainer.pipeline.swapped_plan import swapped_plan

EACH = 2
"""Number of blocks in a stage."""


def plan_of(stages: int, *, replicas: int = 1, after: int = 2) -> Plan:
    layers = 1 + EACH * stages + after
    return swapped_plan(
        layers=layers,
        blocks=range(1, 1 + EACH * stages),
        stages=stages,
        replicas=replicas,
        microbatches=4 * replicas,
        shadows=True,
    )


def rebuild(
    plan: Plan, rank: int, *lost: int, options: NeighbourOptions | None = None, swapped: bool = True
) -> RebuildPlan:
    hosted = {layer for path in plan.paths for hop in path.hops for layer in hop.layers}
    edges = [layer for layer in hosted if layer == 0 or layer > EACH * (len(plan.paths[0].hops))]
    kinds = tuple(f"edge {layer}" if layer in edges else "block" for layer in range(plan.layers))
    layout = LayerLayout(kinds, tuple(plan.holders(layer) for layer in range(plan.layers)))
    live = set(range(plan.world_size)) - {rank, *lost}
    blocks = [layer for layer, kind in enumerate(kinds) if kind == "block"]
    return plan_rebuild(layout, rank, live, {}, options, swapped=blocks if swapped else ())


def expected(stage: int, stages: int, averaged: bool) -> list[tuple[int, ...]]:
    """The stages from which `stage` is rebuilt, numbered from 1 as in the paper and its code."""
    copies = {1: 2, stages: stages - 1}
    if not averaged:
        copies |= {2: 1, stages - 1: stages}
    sources = (copies[stage],) if stage in copies else (stage - 1, stage + 1)
    return [tuple(1 + EACH * (source - 1) + layer for source in sources) for layer in range(EACH)]


@pytest.mark.parametrize("averaged", [False, True])
@pytest.mark.parametrize("stages", [4, 6, 12])
def test_ends_are_copied_from_their_partners_and_the_middle_is_averaged(stages: int, averaged: bool) -> None:
    options = NeighbourOptions(partners="average" if averaged else "copy")
    plan = plan_of(stages)
    for stage in range(1, stages + 1):
        made = rebuild(plan, stage - 1, options=options)
        assert made.missing == ()
        blocks = [r for r in made.recipes if 1 <= r.layer <= EACH * stages]
        assert [r.layer for r in blocks] == [EACH * (stage - 1) + 1 + layer for layer in range(EACH)]
        found = [
            (recipe.from_layer,) if isinstance(recipe, Copy) else tuple(term.layer for term in recipe.terms)
            for recipe in blocks
        ]
        assert found == expected(stage, stages, averaged)
        assert not any(isinstance(recipe, Copy) and recipe.exact for recipe in blocks)


@pytest.mark.parametrize("stages", [4, 6, 12])
def test_edges_are_restored_exactly_from_another_rank_that_hosts_them(stages: int) -> None:
    plan = plan_of(stages)
    head = (1 + EACH * stages, 2 + EACH * stages)
    for rank, layers, source in (
        (0, (0,), 1),
        (1, (0,), 0),
        (stages - 1, head, stages - 2),
        (stages - 2, head, stages - 1),
    ):
        exact = [r for r in rebuild(plan, rank).recipes if isinstance(r, Copy) and r.exact]
        assert exact == [Copy(layer, layer, source, exact=True) for layer in layers]


def test_an_edge_is_lost_with_both_that_keep_it_and_both_ends_at_once_are_not() -> None:
    plan = plan_of(6)
    assert rebuild(plan, 0, 1).missing == (0,)
    assert rebuild(plan, 1, 0).missing == (0,)
    for rank, other in ((0, 5), (5, 0), (1, 4), (4, 1)):
        assert rebuild(plan, rank, other).missing == ()


def test_a_stage_whose_partner_is_lost_too_is_made_of_what_is_left() -> None:
    made = rebuild(plan_of(6), 1, 0)
    copies = [recipe for recipe in made.recipes if isinstance(recipe, Copy)]
    assert [(copy.layer, copy.from_layer) for copy in copies] == [(3, 5), (4, 6)]


def test_stages_that_are_not_swapped_have_no_partners() -> None:
    made = rebuild(plan_of(6), 1, swapped=False)
    assert all(isinstance(recipe, Average) for recipe in made.recipes if recipe.layer > 0)
    assert [partner(stage, 6) for stage in range(6)] == [1, 0, None, None, 5, 4]
    assert [partner(stage, STAGES_MIN - 1) for stage in range(3)] == [None, None, None]


def test_a_replica_is_always_taken_exactly() -> None:
    made = rebuild(plan_of(4, replicas=2), 0)
    assert made.recipes == tuple(Copy(layer, layer, 4 if layer else 1, exact=True) for layer in (0, 1, 2))


def test_an_unknown_value_of_partners_is_refused() -> None:
    with pytest.raises(ConfigError, match="partners must be 'copy' or 'average', got 'swap'"):
        NeighbourOptions(partners="swap")  # type: ignore[arg-type]
