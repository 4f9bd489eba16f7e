"""The recovery source of each rank when there is no snapshot of the last step."""

import itertools

import pytest

from holdfast.proto.messages.rank import Join, ScriptJoin, Source, TrainerJoin
from holdfast.proto.recovery.fallback import MODES, decide, stages
from holdfast.proto.recovery.resume_step import Impossible, Resume, decide_resume

KINDS = ("embedding", "block", "block", "block", "block", "head")
EVEN = {0: (0, 1), 1: (2,), 2: (3,), 3: (4, 5)}
SHADOWED = {0: (0, 1), 1: (0, 2), 2: (3, 5), 3: (4, 5)}


def report(
    rank: int,
    live: int,
    *,
    ready: int = -1,
    held: dict[int, set[int]] | None = None,
    disk: set[int] | None = None,
    layers: dict[int, tuple[int, ...]] = EVEN,
    peers: tuple[int, ...] = (),
) -> Join:
    """With `told`, a rank that has applied a step also has the result of its barrier."""
    kept = {slot: frozenset(steps) for slot, steps in (held or {}).items()}
    kinds = {layer: KINDS[layer] for layer in layers[rank % 4]}
    return Join(
        rank,
        live,
        peers or (rank,),
        kept,
        frozenset(disk or ()),
        of_trainer=TrainerJoin(ready_step=ready, reported_step=live, layers=kinds),
    )


def resumed(mode: str, reports: list[Join], reachable: dict[int, frozenset[int]] | None = None) -> Resume:
    decision = decide(mode, reports, reachable)
    assert isinstance(decision, Resume), decision
    return decision


def source_kinds(decision: Resume) -> str:
    return " ".join(source.kind for _, source in sorted(decision.sources.items()))


def lost(rank: int, **more: object) -> Join:
    return report(rank, -1, **more)  # type: ignore[arg-type]


def test_if_one_rank_has_applied_a_step_all_ranks_that_have_it_ready_apply_it_too() -> None:
    decision = resumed("neighbours", [report(0, 8), report(1, 7, ready=8), lost(2), report(3, 8)])
    assert decision.step == 8
    assert source_kinds(decision) == "live ready neighbours live"


def test_if_no_rank_has_applied_a_step_it_is_redone_although_all_have_it_ready() -> None:
    decision = resumed("neighbours", [report(rank, 7, ready=8) if rank != 2 else lost(2) for rank in range(4)])
    assert decision.step == 7
    assert source_kinds(decision) == "live live neighbours live"


def test_a_step_that_only_the_dead_rank_had_applied_is_redone() -> None:
    decision = resumed("neighbours", [report(0, 7, ready=8), report(1, 7, ready=8), lost(2), report(3, 7, ready=8)])
    assert decision.step == 7


def test_a_step_whose_barrier_result_is_lost_is_not_rolled_forward_to() -> None:
    restored = Join(1, 8, (1,), {}, of_trainer=TrainerJoin(reported_step=-1, layers={2: "block"}))
    decision = resumed("neighbours", [report(0, 7, ready=8), restored, report(2, 7, ready=8), report(3, 7, ready=8)])
    assert decision.step == 7
    assert source_kinds(decision) == "live neighbours live live"


@pytest.mark.parametrize("mode", ["neighbours", "neighbours+", "auto"])
@pytest.mark.parametrize("gone", [(1,), (2,), (1, 2)])
def test_inner_stages_are_rebuilt_from_their_neighbours_also_two_beside_each_other(
    mode: str, gone: tuple[int, ...]
) -> None:
    decision = resumed(mode, [lost(r) if r in gone else report(r, 9) for r in range(4)])
    assert decision.step == 9
    assert {rank for rank, source in decision.sources.items() if source.kind == "neighbours"} == set(gone)


def test_the_holder_of_the_embedding_is_rebuilt_only_if_another_live_rank_has_that_too() -> None:
    plain = decide("neighbours", [lost(0), *(report(r, 9) for r in (1, 2, 3))])
    assert isinstance(plain, Impossible)
    assert plain.missing == (0,)
    assert plain.why == "stage 0 (rank 0): no live rank has layer 0, nor a layer of the same kind"
    shadowed = [lost(0, layers=SHADOWED), *(report(r, 9, layers=SHADOWED) for r in (1, 2, 3))]
    assert source_kinds(resumed("neighbours+", shadowed)) == "neighbours live live live"
    both = [lost(0, layers=SHADOWED), lost(1, layers=SHADOWED), *(report(r, 9, layers=SHADOWED) for r in (2, 3))]
    failed = decide("neighbours+", both)
    assert isinstance(failed, Impossible)
    assert failed.missing == (0, 1)


def test_losing_both_ends_or_all_but_one_stage_gives_a_source_or_an_error_that_names_them() -> None:
    ends = [lost(r, layers=SHADOWED) if r in (0, 3) else report(r, 9, layers=SHADOWED) for r in range(4)]
    assert source_kinds(resumed("neighbours+", ends)) == "neighbours live live neighbours"
    one = [lost(r, layers=SHADOWED) if r != 1 else report(r, 9, layers=SHADOWED) for r in range(4)]
    failed = decide("auto", one)
    assert isinstance(failed, Impossible)
    assert failed.missing == (2, 3), "the embedding is on rank 1 too, the head is nowhere"
    assert failed.why.startswith("stage 2 (rank 2): ")


def test_without_an_inexact_source_all_ranks_go_back_to_a_common_checkpoint() -> None:
    disk = {4, 6}
    reports = [lost(0, disk=disk), *(report(r, 9, disk=disk) for r in (1, 2, 3))]
    for mode in ("neighbours", "stale", "auto"):
        decision = resumed(mode, reports)
        assert decision.step == 6
        assert source_kinds(decision) == "disk disk disk disk"


def test_an_embedding_continues_from_its_initial_weights_only_if_nothing_else_is_left() -> None:
    def reports(disk: set[int]) -> list[Join]:
        return [lost(0, disk=disk).with_trainer(has_initial=True), *(report(r, 9, disk=disk) for r in (1, 2, 3))]

    for mode in ("neighbours", "auto"):
        assert source_kinds(resumed(mode, reports(set()))) == "neighbours live live live"
        assert source_kinds(resumed(mode, reports({4}))) == "disk disk disk disk"
    for mode in ("exact", "stale"):
        assert isinstance(decide(mode, reports(set())), Impossible)


def test_a_lost_stage_alone_returns_to_its_newest_older_snapshot() -> None:
    held = {rank: {0, 5} for rank in range(4)}
    decision = resumed("stale", [report(r, 9, held=held) if r != 2 else lost(2, held=held) for r in range(4)])
    assert decision.step == 9
    assert decision.sources[2] == Source("stale", step=5)
    assert {decision.sources[r] for r in (0, 1, 3)} == {Source("live")}


def test_a_snapshot_of_the_present_step_is_exact_and_comes_first() -> None:
    held = {2: {5, 9}}
    decision = resumed("stale", [report(r, 9) if r != 2 else lost(2, held=held) for r in range(4)])
    assert decision.sources[2] == Source("snapshot")


def test_a_stale_copy_can_come_from_other_hosts() -> None:
    reports = [report(r, 9) if r != 2 else lost(2) for r in range(4)]
    assert resumed("stale", reports, {2: frozenset({3, 6})}).sources[2] == Source("stale", step=6)
    alone = decide("stale", reports)
    assert isinstance(alone, Impossible)
    assert alone.why == "stage 2 (rank 2): no older snapshot of it is left"


def test_all_replicas_of_a_stage_go_back_to_the_same_older_step() -> None:
    """State of two replicas is snapshotted half by each: a step counts only if both halves are there."""
    held = {2: {3, 5}, 6: {3}}
    reports = [report(r, 9) for r in (0, 1, 3, 4, 5, 7)]
    reports += [lost(2, peers=(2, 6), held=held), lost(6, peers=(2, 6))]
    decision = resumed("stale", reports)
    assert decision.sources[2] == decision.sources[6] == Source("stale", step=3)


def test_a_live_replica_is_exact_in_every_mode() -> None:
    reports = [report(r, 9, peers=(2, 6) if r == 6 else ()) for r in (0, 1, 3, 4, 5, 6, 7)]
    for mode in MODES:
        assert resumed(mode, [*reports, lost(2, peers=(2, 6))]).sources[2] == Source("peer", 6)


def test_auto_takes_exact_memory_then_stale_then_neighbours_for_each_lost_rank() -> None:
    held = {rank: {8, 9} for rank in range(4)}
    exact = [report(r, 9, held=held) if r != 2 else lost(2, held=held) for r in range(4)]
    assert source_kinds(resumed("auto", exact)) == "live live snapshot live"
    back = [report(r, 9, held={r: {8}}) if r != 2 else lost(2, held={2: {8}}) for r in range(4)]
    assert (resumed("auto", back).step, source_kinds(resumed("auto", back))) == (
        8,
        "snapshot snapshot snapshot snapshot",
    )
    mixed = [report(0, 9), lost(1, held={1: {5}}), lost(2), report(3, 9)]
    decision = resumed("auto", mixed)
    assert decision.step == 9
    assert source_kinds(decision) == "live stale neighbours live"


def test_auto_prefers_the_inexact_sources_to_a_checkpoint_but_not_to_one_of_the_present_step() -> None:
    for disk, kind, step in (({4}, "neighbours", 9), ({4, 9}, "disk", 9)):
        reports = [report(r, 9, disk=disk) if r != 2 else lost(2, disk=disk) for r in range(4)]
        decision = resumed("auto", reports)
        assert (decision.step, decision.sources[2].kind) == (step, kind)


def test_in_exact_mode_a_ready_step_is_applied_unless_some_rank_has_lost_it() -> None:
    held = {rank: {6, 7} for rank in range(4)}
    for lives in itertools.product((-1, 7, 8), repeat=3):
        reports = [report(r, live, ready=8 if live == 7 else -1, held=held) for r, live in enumerate((8, *lives))]
        decision = resumed("exact", reports)
        if -1 in lives:
            assert decision == decide_resume(reports)
            assert decision.step == 7
        else:
            assert decision.step == 8
            assert source_kinds(decision) == " ".join("live" if live == 8 else "ready" for live in (8, *lives))


def test_the_order_of_reports_changes_nothing() -> None:
    reports = [report(0, 8), report(1, 7, ready=8), lost(2, held={2: {5}}), report(3, 8)]
    for mode in MODES:
        assert len({repr(decide(mode, list(order))) for order in itertools.permutations(reports)}) == 1


def test_a_start_is_no_loss_in_any_mode() -> None:
    for mode in MODES:
        assert decide(mode, [report(r, -1) for r in range(4)]) == Resume(0, fresh=True)
        assert resumed(mode, [report(r, -1, disk={7}) for r in range(4)]).step == 7


def test_ranks_with_the_same_layers_are_one_stage() -> None:
    assert stages([report(rank, 9) for rank in range(8)]) == {0: 0, 1: 1, 2: 2, 3: 3, 4: 0, 5: 1, 6: 2, 7: 3}


def script_stages(lost, *, step=20, disk=(), replicas=1, held=None, **script_fields):
    """The decision for a script's four stages, each of whose ranks is on its own host."""
    reports = []
    for rank in range(4 * replicas):
        kept = {} if rank in lost else {rank: frozenset((held or {}).get(rank, (step - 1, step)))}
        script = ScriptJoin(snapshot_every=1, layers={at: KINDS[at] for at in EVEN[rank % 4]}, **script_fields)
        reports.append(Join(rank, -1, (rank,), kept, frozenset(disk), of_script=script))
    return decide("exact", reports)


def rebuilt(decision):
    return {rank: source.step for rank, source in decision.sources.items() if source.kind == "neighbours"}


def test_a_scripts_lost_stages_are_rebuilt_at_the_newest_step_that_all_others_have():
    decision = script_stages({1, 2}, disk={10}, held={3: (18, 19)})
    assert (decision.step, rebuilt(decision)) == (19, {1: -1, 2: -1})
    assert {decision.sources[rank].kind for rank in (0, 3)} == {"snapshot"}


def test_under_auto_a_scripts_lost_stages_take_their_weights_from_the_newest_checkpoint():
    def saved(**options):
        sources = script_stages({1, 2}, **options).sources
        return [sources[rank].checkpoint_step for rank in range(4)]

    assert saved(disk={5, 10}, prefers_checkpoint=True) == [0, 10, 10, 0]
    assert saved(prefers_checkpoint=True) == saved(disk={5, 10}) == [0] * 4


def test_a_scripts_stage_is_not_rebuilt_while_an_exact_state_is_near():
    assert script_stages(set(), held={2: (18, 19)}) == Resume(19, sources=dict.fromkeys(range(4), Source("snapshot")))
    assert script_stages({1}, disk={18}) == Resume(18, sources=dict.fromkeys(range(4), Source("disk")))
    assert script_stages({1}, step=2) == Impossible(2, (1,))


def test_a_scripts_edge_layers_come_only_from_a_replica_or_a_checkpoint():
    assert script_stages({0}) == Impossible(20, (0,))
    assert script_stages({0}, disk={10}).step == 10
    assert rebuilt(script_stages({0}, replicas=2)) == {0: -1}
    assert script_stages({0}, replicas=2, sharded=True) == Impossible(20, (0,))


def test_all_ranks_of_a_scripts_sharded_stage_are_rebuilt_with_the_shards_that_are_left():
    assert rebuilt(script_stages({1}, replicas=2, sharded=True)) == {1: -1, 5: 20}
