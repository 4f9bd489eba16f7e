"""The resume decision, as values."""

import itertools
from dataclasses import replace

from holdfast.proto.ids import NO_STEP
from holdfast.proto.messages.rank import Join, ScriptJoin, Source, TrainerJoin
from holdfast.proto.recovery.resume_step import (
    Impossible,
    Resume,
    decide_resume,
    epoch_ends,
    spreads_under_audit,
    without_live_states,
)


def report(rank: int, live: int, held: dict[int, set[int]] | None = None, peers: tuple[int, ...] | None = None) -> Join:
    kept = {slot: frozenset(steps) for slot, steps in (held or {}).items()}
    return Join(rank, live, peers or (rank,), kept)


def resume_step(reports: list[Join]) -> int:
    decision = decide_resume(reports)
    assert isinstance(decision, Resume)
    return decision.step


def test_old_snapshots_on_the_former_host_of_a_rank_hide_none_of_its_newer_ones() -> None:
    for newer, older in itertools.permutations((0, 1)):
        reports = {newer: report(newer, 5, {2: {4, 5}}), older: report(older, 5, {2: {1, 2}}), 2: report(2, -1)}
        assert resume_step([reports[rank] for rank in range(3)]) == 5


def test_each_rank_gets_the_cheapest_source_and_replicas_serve_in_turn() -> None:
    held = {3: {5}}
    reports = [report(0, 5, peers=(0, 1, 2)), report(1, -1, peers=(0, 1, 2)), report(2, 5, peers=(0, 1, 2))]
    decision = decide_resume([*reports, report(3, -1, held)])
    assert isinstance(decision, Resume)
    assert decision.sources == {
        0: Source("live"),
        1: Source("peer", 2),
        2: Source("live"),
        3: Source("snapshot"),
    }


def test_a_step_may_end_an_epoch_until_some_rank_has_begun_the_next() -> None:
    def ends(*marks: tuple[int, int]) -> set[int]:
        scripts = [ScriptJoin(epoch_end=known, possible_epoch_end=possible) for known, possible in marks]
        return epoch_ends([replace(report(rank, -1), of_script=script) for rank, script in enumerate(scripts)])

    assert ends((0, 0), (0, 0)) == set()
    assert ends((0, 7), (0, 0)) == {7}
    assert ends((0, 7), (0, 8)) == {8}
    assert ends((0, 7), (7, 8)) == {7, 8}


def test_a_job_without_any_state_starts_fresh() -> None:
    assert decide_resume([report(0, -1), report(1, -1)]) == Resume(0, fresh=True)


def test_survivors_stay_where_they_are_when_the_dead_rank_has_a_snapshot_of_that_step() -> None:
    held = {0: {6, 7}, 1: {6, 7}}
    assert resume_step([report(0, 7, held), report(1, -1, held)]) == 7


def test_a_step_is_redone_when_the_dead_ranks_snapshot_of_it_was_incomplete() -> None:
    held = {0: {6, 7}, 1: {6}}
    assert resume_step([report(0, 7, held), report(1, -1, held)]) == 6


def test_survivors_a_step_apart_meet_at_the_step_that_all_can_reach() -> None:
    held = {0: {6, 7}, 1: {6, 7}, 2: {6, 7}}
    assert resume_step([report(0, 8, held), report(1, 7, held), report(2, -1, held)]) == 7


def test_a_step_applied_by_all_is_kept_although_no_snapshot_has_it() -> None:
    held = {0: {7}, 1: {7}}
    assert resume_step([report(0, 8, held), report(1, 8, held)]) == 8


def test_a_live_replica_is_a_source_without_any_snapshot() -> None:
    assert resume_step([report(0, 5, peers=(0, 1)), report(1, -1, peers=(0, 1))]) == 5


def test_half_of_a_replicated_snapshot_is_no_snapshot() -> None:
    held = {0: {4, 5}, 1: {4}}
    assert resume_step([report(0, -1, held, (0, 1)), report(1, -1, held, (0, 1))]) == 4


def test_without_any_source_the_lost_ranks_are_named() -> None:
    assert decide_resume([report(0, 5), report(1, -1), report(2, -1)]) == Impossible(5, (1, 2))


def test_the_order_of_the_reports_does_not_matter() -> None:
    held = {0: {6, 7}, 1: {6, 7}, 2: {6}}
    reports = [report(0, 8, held), report(1, 7, held), report(2, -1, held)]
    assert {resume_step(list(order)) for order in itertools.permutations(reports)} == {6}


def test_a_solo_rank_gets_nothing_from_a_replicas_memory() -> None:
    held = {0: frozenset({5}), 1: frozenset({5})}
    pair = [Join(0, 5, (0, 1), {}), Join(1, NO_STEP, (0, 1), {})]
    assert decide_resume(pair) == Resume(5, sources={0: Source("live"), 1: Source("peer", 0)})
    assert decide_resume(pair, solo=True) == Impossible(5, (1,))
    assert decide_resume(pair, held, solo=True) == Resume(5, sources={0: Source("live"), 1: Source("parity")})


def test_under_an_audit_a_lost_replica_comes_from_the_snapshots_and_not_from_a_survivor() -> None:
    held = {0: {4}, 1: {4}}
    joins = {rank: report(rank, live, held, peers=(0, 1)) for rank, live in enumerate((7, NO_STEP))}
    assert not spreads_under_audit(decide_resume(list(joins.values())), joins)
    joins = {rank: replace(joined, of_trainer=TrainerJoin(is_audited=True)) for rank, joined in joins.items()}
    assert spreads_under_audit(decide_resume(list(joins.values())), joins)
    assert resume_step(list(without_live_states(joins).values())) == 4
