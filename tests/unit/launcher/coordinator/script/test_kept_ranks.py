"""Under --keep-ranks one lost rank is replaced alone, and anything else on the way restarts all ranks."""

from __future__ import annotations

import pytest

from holdfast.launcher.coordinator import dispatch
from holdfast.launcher.coordinator.events import host_events, rank_events
from holdfast.launcher.coordinator.job import Job
from holdfast.launcher.coordinator.state.actions import Action, Record
from holdfast.proto.ids import NO_STEP
from holdfast.proto.messages.agent import Adopt, RankExited
from holdfast.proto.messages.rank import (
    CannotStay,
    CanStay,
    Form,
    Hello,
    Join,
    RestartPolicy,
    Restored,
    ScriptJoin,
    SnapshotReport,
)

from support.coordinator import S, host, of

RANKS, STORE, PATIENCE_S = range(3), "host1:7", 5
ALL = [(0, False)]
"""A restart of all ranks begins with rank 0, which does not run its setup alone."""


class Script:
    """Three ranks on three hosts, which have offered to stay."""

    def __init__(self, *, offer: bool = True, held: tuple[int, ...] = (6,)) -> None:
        self.job, self.offer = Job(3, lease_ns=1000 * S), offer
        self.held = dict.fromkeys(RANKS, frozenset(held))
        for rank in RANKS:
            dispatch.on_agent_hello(self.job, S, host(rank, capacity=2), [(rank, 0, 100 + rank)])
        self.join(*RANKS)

    def say(self, rank: int, message: CanStay | CannotStay) -> list[Action]:
        return rank_events.on_keep_report(self.job, S, rank, self.job.ranks[rank].incarnation, message)

    def join(self, *ranks: int, store: str = "") -> list[Action]:
        job, actions = self.job, list[Action]()
        for rank in ranks:
            if not (record := job.ranks[rank]).connected:
                rank_events.on_rank_hello(
                    job, S, Hello(rank, record.incarnation, 1, record.host, 3, policy=RestartPolicy.RESTART_ALL)
                )
            if self.offer:
                self.say(rank, CanStay(job.membership.generation, PATIENCE_S, store))
            own = {"incarnation": record.incarnation, "of_script": ScriptJoin(snapshot_every=1)}
            joined = Join(rank, -1, (rank,), {rank: self.held[rank]}, **own)
            actions += rank_events.on_join(job, S, rank, job.membership.generation, joined)
        for index in RANKS:
            actions += job.publisher.on_agent_acknowledged(index, job.term, job.publisher.number)
        return actions

    def lose(self, rank: int, *, finished: bool = False) -> list[Action]:
        return rank_events.on_rank_exited(
            self.job, S, RankExited(rank, self.job.ranks[rank].incarnation, "SIGKILL", finished=finished)
        )

    def replace(self, rank: int) -> list[Action]:
        self.lose(rank)
        return [*self.join(*(other for other in RANKS if other != rank)), *self.join(rank, store=STORE)]

    def restore(self, *ranks: int) -> None:
        for rank in ranks:
            rank_events.on_restored(self.job, rank, Restored(self.job.membership.generation, 6))

    def commit(self) -> dict[str, object]:
        """Returns the event of the recovery."""
        actions = rank_events.on_committed(self.job, 0, self.job.membership.generation, 7, 2 * S, 1.0, True)
        (event,) = (one.event for one in of(Record, actions) if one.event["event"] == "recovery")
        return event


def started(actions: list[Action]) -> list[tuple[int, bool]]:
    return [(one.rank, one.policy is RestartPolicy.KEEP_HEALTHY) for one in of(Adopt, actions)]


def test_only_the_lost_rank_starts_and_all_meet_in_its_store_time_after_time() -> None:
    script = Script()
    assert started(script.lose(1)) == [(1, True)]
    assert started(dispatch.on_agent_hello(script.job, S, host(1, capacity=2), [(1, 0, 101)])) == [(1, True)], (
        "a lost order"
    )
    rank_events.on_rank_started(script.job, S, 1, 1, 9, 1, "standby")
    assert started(script.job.restart.on_store(STORE)) == []
    script.join(0, 2)
    assert started(dispatch.on_tick(script.job, 100 * S)) == [], "the replacement's setup may take any time"
    (form,) = of(Form, script.join(1, store=STORE))
    assert (form.store, [member.incarnation for member in form.members]) == (STORE, [0, 1, 0])
    assert script.commit()["kept_ranks"] == [0, 2]
    assert started(script.lose(0)) == [(0, True)]


@pytest.mark.parametrize(("held", "superseded"), [({6}, -1), ({6, 7}, 7)])
def test_the_ranks_learn_which_later_step_an_earlier_generation_has_left(held: set[int], superseded: int) -> None:
    script = Script()
    script.held[0] = frozenset(held)
    (form,) = of(Form, script.replace(1))
    assert (form.resume_step, form.superseded_step) == (6, superseded)


def test_without_offers_all_ranks_restart_and_no_reason_is_given() -> None:
    script = Script(offer=False)
    assert started(script.lose(1)) == ALL
    script.join(*RANKS)
    event = script.commit()
    assert (event["kept_ranks"], "why_not_kept" in event) == ([], False)


def test_a_refusal_lasts_as_long_as_the_process_that_made_it() -> None:
    script = Script()
    assert script.say(2, CannotStay(1, "has no guard")) == []
    assert started(script.lose(1)) == ALL
    assert rank_events.on_keep_report(script.job, S, 2, 0, CannotStay(1, "has no guard", waits=True)) == []
    (form,) = of(Form, script.join(*RANKS))
    assert (form.store, script.commit()["why_not_kept"]) == ("", "rank 2 has no guard")
    assert started(script.lose(1)) == [(1, True)]


@pytest.mark.parametrize(
    ("event", "why"),
    [
        (lambda script: script.lose(2), "the replacement of rank 1 was interrupted"),
        (lambda script: script.lose(1), "the replacement of rank 1 was interrupted"),
        (lambda script: script.lose(2, finished=True), "rank 2 exited instead of rejoining"),
        (lambda script: script.say(2, CannotStay(1, "has finished")), "rank 2 has finished"),
        (lambda script: dispatch.on_tick(script.job, (1 + PATIENCE_S) * S), "rank 2 did not rejoin within 5 s"),
    ],
)
def test_any_other_event_before_all_have_joined_restarts_all_ranks(event, why) -> None:
    script = Script()
    script.lose(1)
    script.join(0)
    assert dispatch.next_tick_ns(script.job) <= (1 + PATIENCE_S) * S
    assert started(dispatch.on_tick(script.job, PATIENCE_S * S)) == []
    assert started(event(script)) == ALL
    script.join(*RANKS)
    recovery = script.commit()
    assert (recovery["kept_ranks"], recovery["why_not_kept"]) == ([], why)


@pytest.mark.parametrize(("restored", "limit_s"), [((0, 1), PATIENCE_S), ((0, 1, 2), 10 * PATIENCE_S)])
def test_ranks_that_are_stuck_after_joining_are_restarted(restored, limit_s) -> None:
    script = Script()
    script.replace(1)
    script.restore(*restored)
    assert started(dispatch.on_tick(script.job, limit_s * S)) == []
    assert started(dispatch.on_tick(script.job, (limit_s + 1) * S)) == ALL


def test_ranks_that_resume_from_the_last_step_may_take_any_time_after_their_loop() -> None:
    script = Script()
    script.replace(1)
    script.restore(0)
    assert script.say(0, CannotStay(2, "has finished its loop")) == []
    script.restore(1, 2)
    assert started(dispatch.on_tick(script.job, 100 * PATIENCE_S * S)) == []


def test_a_lost_host_restarts_all_ranks() -> None:
    job = Script().job
    assert started([*host_events.on_agent_gone(job, S, 1), *host_events.on_probe(job, S, 1, refused=True)]) == ALL


@pytest.mark.parametrize("first_update", [1, 8])
def test_a_first_snapshot_that_the_lost_rank_lacks_means_starting_again(first_update) -> None:
    script = Script(held=())
    script.job.membership.step = first_update
    script.held = {0: frozenset({first_update}), 1: frozenset(), 2: frozenset({first_update})}
    (form,) = of(Form, script.replace(1))
    assert (form.fresh, form.store) == (True, STORE)


def test_a_later_snapshot_that_the_lost_rank_lacks_does_not() -> None:
    script = Script(held=())
    for rank in range(3):
        report = SnapshotReport(script.job.membership.generation, 7, frozenset({7}))
        script.job.recoveries.on_holds(rank, report, 0, NO_STEP)
    script.job.membership.step = 8
    script.held = {0: frozenset({7, 8}), 1: frozenset(), 2: frozenset({7, 8})}
    assert not any(form.fresh for form in of(Form, script.replace(1)))
