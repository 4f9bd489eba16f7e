"""Which blocks a lost block of a hybrid model, or of a model with several components, is rebuilt from."""

import pytest

from holdfast.proto.recovery.kinds import FROZEN, Kind, component_of, families_of
from holdfast.proto.recovery.neighbours import Addend, Average, Copy, LayerLayout, plan_rebuild, start_warning

FLOOR = 1e-4


def pipeline(text: str) -> LayerLayout:
    """Each word is the kind of a layer, and "|" ends a stage."""
    layers = [(kind, (rank,)) for rank, stage in enumerate(text.split("|")) for kind in stage.split()]
    return LayerLayout(*zip(*layers, strict=True))


def sources(text: str, lost: int, **options: object) -> tuple[dict[int, tuple[int, ...]], tuple[int, ...]]:
    """Return the layers from which each layer of a lost stage is rebuilt, and the missing ones."""
    plan = plan_rebuild(pipeline(text), lost, range(text.count("|") + 1), {}, **options)  # type: ignore[arg-type]
    found = {r.layer: (r.from_layer,) if isinstance(r, Copy) else tuple(t.layer for t in r.terms) for r in plan.recipes}
    return found, plan.missing


@pytest.mark.parametrize(
    ("kinds", "families"),
    [
        ("eLLFLLFh", [(1, 2, 4, 5), (3, 6)]),
        ("eAMAMh", [(1, 3), (2, 4)]),
        ("eDDMMMh", [(1, 2), (3, 4, 5)]),
        ("pBBp", [(1, 2)]),
        ("enBBnh", [(2, 3)]),
        ("eBBpBBh", [(1, 2), (4, 5)]),
        ("eAMAMpAMAMh", [(1, 3), (2, 4), (6, 8), (7, 9)]),
    ],
)
def test_in_a_list_of_layers_a_family_ends_where_all_layers_of_another_kind_lie(kinds: str, families: object) -> None:
    assert sorted({family for family in families_of(kinds).values() if len(family) > 1}) == families


def test_in_a_known_component_a_single_unlike_block_divides_no_family() -> None:
    assert families_of(["M:a", "A:a", "M:a"]) == {0: (0, 2), 1: (1,), 2: (0, 2)}


def test_a_kind_survives_its_marks() -> None:
    kind = Kind("block", "component", "role", "extras")
    assert Kind.parse(f"{kind}{FROZEN}") == kind


@pytest.mark.parametrize(
    ("first", "second", "same"),
    [
        ("model.layers.0", "model.layers.11", True),
        ("0", "1", True),
        ("layers.0.attention", "layers.1.attention", True),
        ("body.first", "body.second", True),
        ("encoder.layers.0", "decoder.layers.0", False),
        ("towers.0.layers.1", "towers.1.layers.1", False),
        ("towers.0.1", "towers.1.1", False),
    ],
)
def test_a_component_is_the_innermost_list_around_a_block(first: str, second: str, same: bool) -> None:
    assert (component_of(first) == component_of(second)) == same


def test_each_kind_of_a_repeated_pattern_is_averaged_block_by_block_with_the_norms_of_that_kind() -> None:
    text = "e L L F | L L F | L L F h"
    assert sources(text, 1) == ({4: (1, 7), 5: (2, 8), 6: (3, 9)}, ())
    norms = {0: 99.0, 1: 3.0, 2: 4.0, 3: 0.5, 7: 1.0, 8: 0.0, 9: 2.0}
    first, _, full = plan_rebuild(pipeline(text), 1, {0, 2}, norms).recipes
    assert first == Average(4, (Addend(1, 0, 5 + FLOOR), Addend(7, 2, 1 + FLOOR)))
    assert full == Average(6, (Addend(3, 0, 0.5 + FLOOR), Addend(9, 2, 2 + FLOOR)))


def test_stages_that_cut_through_the_pattern_use_the_nearest_blocks_even_beyond_a_neighbour() -> None:
    assert sources("L F L | L | L F L | L L | F", 2) == ({4: (3, 7), 5: (1, 9), 6: (3, 7)}, ())


def test_blocks_of_equal_shape_in_other_components_are_never_sources() -> None:
    assert sources("B:vision B:vision | B:vision B:text | B:text B:text", 1) == ({2: (1,), 3: (4,)}, ())
    assert sources("B:vision B:vision | B:text | B:text", 0) == ({}, (0, 1))


def test_blocks_of_the_same_role_are_preferred_and_others_serve_only_if_none_is_live() -> None:
    assert sources("B:a:full B:a:slide | B:a:full | B:a:slide B:a:full", 1) == ({2: (0, 4)}, ())
    assert sources("B:a:slide | B:a:full | B:a:slide", 1) == ({1: (0, 2)}, ())


def test_a_flag_that_only_one_block_has_is_no_role() -> None:
    assert sources("B:a:x B:a:x | B:a:x B:a:x | B:a:x B:a:last", 1) == ({2: (0, 4), 3: (1, 5)}, ())


def test_a_block_is_averaged_although_its_layer_has_other_tensors_which_only_their_users_supply() -> None:
    assert sources("B:a::projector | B:a | B:a", 1) == ({1: (0, 2)}, ())
    assert sources("B:a | B:a::projector | B:a", 1) == ({1: (0, 2)}, (1,))
    assert sources("B:a::norm | B:a::norm | B:a", 1) == ({1: (0, 2)}, ())


def test_a_swapped_stage_copies_the_kinds_that_its_partner_has_and_averages_the_others() -> None:
    text = "L F | L F | L | L F | L F | L"
    assert sources(text, 1, swapped=range(10)) == ({2: (0,), 3: (1,)}, ())
    assert sources(text, 3, swapped=range(10)) == ({5: (4, 7), 6: (3, 8)}, ())
    assert sources(text, 4, swapped=range(10)) == ({7: (9,), 8: (6,)}, ())


def test_the_warning_at_the_start_names_each_stage_that_has_a_layer_without_a_source() -> None:
    stages = {0: 0, 1: 1, 2: 2, 3: 3}
    warning = start_warning("neighbours", pipeline("e M:a | M:a | A:a M:a | M:a n h"), stages)
    assert "cannot rebuild stage 0 (layer 0), stage 2 (layer 3), stage 3 (layers 6, 7) from" in warning
    assert start_warning("neighbours", pipeline("L F | L F | L F | L F"), stages) == ""
    replicated = LayerLayout(("e", "B", "B"), ((0, 2), (0, 2), (1, 3)))
    assert "rebuild stage 0 (layer 0) from" in start_warning("auto", replicated, {0: 0, 1: 1, 2: 0, 3: 1})
