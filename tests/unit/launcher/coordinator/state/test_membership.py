"""Single decisions about generations. Complete histories are in sim/test_membership.py."""

import pytest

from holdfast.launcher.coordinator.events import rank_events
from holdfast.launcher.coordinator.generation.forming import REPORT_NS
from holdfast.launcher.coordinator.job import Job
from holdfast.launcher.coordinator.state.actions import Action, Record
from holdfast.launcher.coordinator.state.membership import State
from holdfast.launcher.event_log import last_generation
from holdfast.proto.messages.agent import Announce, RankExited, StopJob
from holdfast.proto.messages.rank import Fence, Fetched, Form, Hello, Join, Restored

HELD = {0: frozenset({4, 5}), 1: frozenset({4, 5})}


def joined(
    rank: int, incarnation: int = 0, live: int = 0, plan: str = "p", until: int = 9, held: object = None
) -> Join:
    kept = HELD if held is None else {}
    return Join(rank, live, (rank,), kept, incarnation=incarnation, plan=plan, until=until)


def of(kind: type, actions: list[Action]) -> list[Action]:
    return [action for action in actions if isinstance(action, kind)]


def formed(held: object = None) -> Job:
    """Two ranks that formed generation 1 at step 5."""
    job = Job(2)
    for rank in (0, 1):
        rank_events.on_rank_started(job, 1, rank, 0, 100 + rank, "h", "fresh")
        rank_events.on_rank_hello(job, 2, Hello(rank, 0, 100 + rank, "h", job.membership.world_size, 0, -1))
    for rank in (0, 1):
        rank_events.on_join(job, 3, rank, 1, joined(rank, live=5, held=held))
    assert job.membership.state is State.RUNNING
    return job


def lose(job: Job, rank: int, incarnation: int = 0) -> list[Action]:
    return rank_events.on_rank_exited(
        job, 10, RankExited(rank, incarnation, "SIGKILL", detected_ns=10, last_progress_ns=4)
    )


def replace(job: Job, rank: int, incarnation: int = 1) -> list[Action]:
    rank_events.on_rank_started(job, 11, rank, incarnation, 200 + rank, "h", "standby")
    return rank_events.on_rank_hello(
        job, 12, Hello(rank, incarnation, 200 + rank, "h", job.membership.world_size, 0, -1)
    )


def test_a_lost_rank_begins_a_new_generation_that_its_replacement_is_ordered_to_join() -> None:
    job = formed()
    (fence,) = of(Fence, lose(job, 1))
    assert isinstance(fence, Fence)
    assert (fence.generation, fence.ranks) == (2, (0,))
    (fence,) = of(Fence, replace(job, 1))
    assert isinstance(fence, Fence)
    assert (fence.generation, fence.ranks) == (2, (1,))
    assert of(Form, rank_events.on_join(job, 13, 0, 2, joined(0, live=5))) == []
    (form,) = of(Form, rank_events.on_join(job, 14, 1, 2, joined(1, 1, live=0)))
    assert isinstance(form, Form)
    assert (form.generation, form.resume_step, form.ranks) == (2, 5, (0, 1))


def test_messages_of_an_older_generation_or_incarnation_change_nothing() -> None:
    job = formed()
    lose(job, 1)
    replace(job, 1)
    assert of(Form, rank_events.on_join(job, 13, 1, 1, joined(1, 1))) == []
    assert lose(job, 1, incarnation=0) == []
    assert rank_events.on_committed(job, 0, 1, 7, 20, 1.0, True) == []
    assert job.membership.generation == 2


def test_a_goodbye_that_comes_after_the_last_join_completes_the_generation() -> None:
    job = formed()
    lose(job, 1)
    replace(job, 1)
    rank_events.on_join(job, 13, 1, 2, joined(1, 1, live=0, until=5))
    (form,) = of(Form, rank_events.on_goodbye(job, 14, 0, 0, 5))
    assert isinstance(form, Form)
    assert form.solo
    assert form.ranks == (1,)


def test_ranks_of_different_plans_are_refused_with_their_names() -> None:
    job = formed()
    lose(job, 1)
    replace(job, 1)
    rank_events.on_join(job, 13, 0, 2, joined(0, live=5))
    (stop,) = of(StopJob, rank_events.on_join(job, 14, 1, 2, joined(1, 1, plan="q")))
    assert isinstance(stop, StopJob)
    assert stop.exit_code == 2
    assert "disagree on the plan (rank 0: p, rank 1: q)" in stop.reason


def test_nothing_left_after_training_began_is_a_failure_and_never_a_silent_restart() -> None:
    job = formed(held={})
    rank_events.on_committed(job, 0, 1, 6, 5, 1.0, False)
    for rank in (0, 1):
        lose(job, rank)
        replace(job, rank)
    generation = job.membership.generation
    rank_events.on_join(job, 13, 0, generation, joined(0, 1, live=-1, held={}))
    (stop,) = of(StopJob, rank_events.on_join(job, 14, 1, generation, joined(1, 1, live=-1, held={})))
    assert isinstance(stop, StopJob)
    assert stop.exit_code == 1


def test_ranks_with_old_reports_are_asked_once_more_before_the_job_is_stopped() -> None:
    """Parity may have been completed while they waited for a host."""
    job = formed(held={})
    rank_events.on_committed(job, 0, 1, 6, 5, 1.0, False)
    for rank in (0, 1):
        lose(job, rank)
        replace(job, rank)
    generation, now_ns = job.membership.generation, 10 * REPORT_NS
    lost = [joined(rank, 1, live=-1, held={}) for rank in (0, 1)]
    rank_events.on_join(job, 13, 0, generation, lost[0])
    (fence,) = of(Fence, rank_events.on_join(job, now_ns, 1, generation, lost[1]))
    assert isinstance(fence, Fence)
    assert (fence.generation, fence.ranks) == (generation + 1, (0, 1))
    rank_events.on_join(job, now_ns, 0, generation + 1, lost[0])
    assert of(StopJob, rank_events.on_join(job, 2 * now_ns, 1, generation + 1, lost[1])), "once"


def test_a_recovery_ends_with_the_first_commit_and_reports_its_spans() -> None:
    job = formed()
    lose(job, 1)
    replace(job, 1)
    rank_events.on_join(job, 1_000_013, 0, 2, joined(0, live=5))
    rank_events.on_join(job, 2_000_010, 1, 2, joined(1, 1, live=0))
    for rank, kind in ((0, "live"), (1, "snapshot")):
        rank_events.on_restored(job, rank, Restored(2, 5, (Fetched(kind, 10, 1),), restored_ns=3_000_010))
    actions = rank_events.on_committed(job, 0, 2, 6, 5_000_010, 1.0, True)
    (record,), (line,) = of(Record, actions), of(Announce, actions)
    assert isinstance(record, Record)
    assert isinstance(line, Announce)
    assert (record.event["reform_ms"], record.event["restore_ms"], record.event["resume_ms"]) == (2.0, 1.0, 2.0)
    assert record.event["exact"] is True
    assert "rank 1 SIGKILL; resumed from step 5, step 6 committed; exact" in line.line
    assert rank_events.on_committed(job, 1, 2, 6, 5_000_020, 1.0, True) == [], "once"


@pytest.mark.parametrize("left", ["nobody", "the other", "both"])
def test_a_recovery_at_the_last_step_ends_when_its_members_leave(left: str) -> None:
    """No commit follows. `left` lists the ranks that had passed the final barrier when rank 1 died."""
    job = formed()
    leaving = {"nobody": (), "the other": (0,), "both": (0, 1)}[left]
    assert [rank_events.on_goodbye(job, 9, rank, 0, 5) for rank in leaving] == [[]] * len(leaving)
    lose(job, 1)
    replace(job, 1)
    if left == "nobody":
        rank_events.on_join(job, 13, 0, 2, joined(0, live=5, until=5))
    assert of(Form, rank_events.on_join(job, 14, 1, 2, joined(1, 1, live=0, until=5)))
    rank_events.on_restored(job, 1, Restored(2, 5, (Fetched("snapshot", 10, 1),), restored_ns=3_000_010))
    if left == "nobody":
        assert rank_events.on_goodbye(job, 4_000_010, 0, 0, 5) == []
    # The agent's report of the exit may arrive before the rank's own Goodbye.
    exited = rank_events.on_rank_exited(job, 5000010, RankExited(1, 1, "exit 0", finished=True))
    (recovery,) = [one.event for one in exited if isinstance(one, Record) and one.event["event"] == "recovery"]
    assert (recovery["resume_step"], recovery["first_step"], recovery["resume_ms"]) == (5, None, 2.0)
    (line,) = [one.line for one in exited if isinstance(one, Announce)]
    assert "rank 1 SIGKILL; resumed from step 5, which was the last; exact" in line
    assert rank_events.on_goodbye(job, 5_000_020, 1, 1, 5) == [], "once"


def test_a_restarted_coordinator_reads_the_current_generation_from_the_event_log() -> None:
    lines = [
        '{"event":"fence","generation":1}',
        '{"event":"formed","generation":1,"members":{"0":0,"1":0}}',
        '{"event":"committed"}',
    ]
    assert last_generation(lines) == (1, {0: 0, 1: 0})
    assert last_generation([*lines, '{"event":"fence","generation":2}', '{"event":"for']) == (2, {})
    assert last_generation([]) == (0, {})


def test_a_rank_that_another_coordinator_put_into_this_generation_begins_a_newer_one() -> None:
    """It will not join a generation that it is already in, and the ranks that are waiting are not members of it."""
    job = formed()
    lose(job, 1)
    assert job.membership.generation == 2
    (fence,) = of(Fence, rank_events.on_rank_hello(job, 15, Hello(0, 0, 1, 0, job.membership.world_size, 2, 5)))
    assert isinstance(fence, Fence)
    assert fence.generation == 3
    (again,) = of(Fence, rank_events.on_rank_hello(job, 15, Hello(0, 0, 1, 0, job.membership.world_size, 2, 5)))
    assert isinstance(again, Fence)
    assert (again.generation, again.ranks) == (3, (0,)), "a rank from an older generation joins as usual"


def test_the_loss_in_the_status_is_the_last_stages_if_rank_0_has_none() -> None:
    job = formed()
    for rank, step, loss in ((1, 7, 0.5), (0, 8, float("nan"))):
        rank_events.on_committed(job, rank, 1, step, 9, loss, False)
    assert (job.membership.step, job.membership.loss) == (8, 0.5)


def test_the_loss_in_the_status_is_rank_0s_of_the_step_beside_it_also_after_a_rollback() -> None:
    job = formed()
    for rank, step, loss in ((0, 8, 0.25), (1, 8, 0.5), (1, 6, 0.75)):
        rank_events.on_committed(job, rank, 1, step, 9, loss, False)
    assert (job.membership.step, job.membership.loss) == (8, 0.25)
    lose(job, 1)
    replace(job, 1)
    rank_events.on_join(job, 13, 0, 2, joined(0, live=8))
    rank_events.on_join(job, 14, 1, 2, joined(1, 1, live=0))
    assert (job.membership.step, str(job.membership.loss)) == (5, "nan")
