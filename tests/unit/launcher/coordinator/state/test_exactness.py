"""An inexact run is reported as such until it is exact again. Also covers the options that allow inexact recovery."""

import argparse

import pytest

from holdfast.launcher.cli.arguments import SnapshotPlan, plan_snapshots
from holdfast.launcher.cli.status import describe
from holdfast.launcher.coordinator import dispatch
from holdfast.launcher.coordinator.events import rank_events
from holdfast.launcher.coordinator.job import Job
from holdfast.launcher.coordinator.state.actions import Record
from holdfast.launcher.coordinator.state.exactness import Exactness
from holdfast.proto.errors import ConfigError
from holdfast.proto.messages.agent import Announce, RankExited
from holdfast.proto.messages.rank import Fetched, Form, Hello, Join, Restored, Source, TrainerJoin
from holdfast.proto.recovery.resume_step import Resume

STAGES = {0: 0, 1: 1, 2: 2}
EXACT = {0: 0, 1: 0, 2: 0}


def lossy(step: int) -> Resume:
    return Resume(step, sources={0: Source("live"), 1: Source("stale", step=step - 3), 2: Source("neighbours")})


def test_inexact_recoveries_are_described_with_stages_and_ages_and_remembered() -> None:
    exactness = Exactness()
    formation = exactness.formed(lossy(8), EXACT, STAGES)
    assert (
        formation.description == "stage 1 went back alone to step 5 (3 steps old); stage 2 rebuilt from its neighbours"
    )
    assert {rank: lossy.facts for rank, lossy in formation.ranks.items()} == {
        1: {"rung": "stale", "stage": 1, "step": 5, "age": 3},
        2: {"rung": "neighbours", "stage": 2},
    }
    exactness.formed(lossy(8), EXACT, STAGES)
    exactness.recovered(formation)
    exactness.formed(Resume(9, sources={0: Source("live")}), {0: 9}, STAGES)
    assert (
        exactness.last_line()
        == f"done, NOT exact since step 9; inexact recoveries: 1, the last: {formation.description}"
    )


def test_a_rank_that_was_rebuilt_before_the_recovery_broke_off_is_live_and_still_not_exact() -> None:
    exactness = Exactness()
    first = exactness.formed(lossy(8), EXACT, STAGES)
    again = Resume(8, sources={0: Source("neighbours"), 1: Source("live"), 2: Source("live")})
    second = exactness.formed(again, {0: 0, 1: 9, 2: 0}, STAGES, first)
    assert sorted(second.ranks) == [0, 1], "rank 2 joined with a state that is not the rebuilt one"
    assert second.description == "stage 0 rebuilt from its neighbours; stage 1 went back alone to step 5 (3 steps old)"
    third = exactness.formed(
        Resume(8, sources={rank: Source("live") for rank in STAGES}), {0: 9, 1: 9, 2: 9}, STAGES, second
    )
    assert sorted(third.ranks) == [0, 1]
    assert third.since == 9


def test_an_exact_run_has_no_last_line() -> None:
    exactness = Exactness()
    assert exactness.formed(Resume(3, sources={0: Source("ready")}), EXACT, STAGES).description == ""
    assert exactness.last_line() == ""


def test_a_new_coordinator_and_a_resumed_run_learn_the_inexact_step_from_the_ranks() -> None:
    exactness = Exactness()
    exactness.record(0)
    exactness.record(7)
    exactness.record(5)
    assert exactness.last_line() == "done, NOT exact since step 5"


def test_back_at_a_checkpoint_from_before_the_run_is_exact_again() -> None:
    exactness = Exactness()
    exactness.formed(lossy(8), EXACT, STAGES)
    carried = dict.fromkeys(STAGES, 9)
    exactness.formed(Resume(10, sources={rank: Source("disk") for rank in STAGES}), carried, STAGES)
    assert exactness.since == 9, "that checkpoint comes from the inexact run"
    exactness.formed(Resume(8, sources={rank: Source("live") for rank in STAGES}), carried, STAGES)
    assert exactness.since == 9, "these states are from before the loss, but they carry it"
    exactness.formed(Resume(8, sources={rank: Source("disk") for rank in STAGES}), carried, STAGES)
    assert exactness.since == 0


def test_the_job_records_announces_and_shows_a_recovery_that_was_not_exact() -> None:
    job = Job(3)
    for rank in range(3):
        rank_events.on_rank_started(job, 1, rank, 0, 100 + rank, 0, "fresh")
        rank_events.on_rank_hello(job, 2, Hello(rank, 0, 100 + rank, 0, job.membership.world_size, 0, -1))

    def join(generation: int, live: dict[int, int]) -> list[object]:
        actions: list[object] = []
        for rank, step in live.items():
            join = Join(
                rank,
                step,
                (rank,),
                {},
                incarnation=int(step < 0),
                until=9,
                of_trainer=TrainerJoin(layers={rank: "block"}, recovery="auto"),
            )
            actions += rank_events.on_join(job, 3, rank, generation, join)
        return actions

    join(1, {0: 4, 1: 4, 2: 4})
    rank_events.on_rank_exited(job, 10, RankExited(1, 0, "SIGKILL", detected_ns=10, last_progress_ns=4))
    rank_events.on_rank_started(job, 11, 1, 1, 201, 0, "standby")
    rank_events.on_rank_hello(job, 12, Hello(1, 1, 201, 0, job.membership.world_size, 0, -1))
    actions = join(2, {0: 6, 1: -1, 2: 6})
    (form,) = [action for action in actions if isinstance(action, Form)]
    assert (form.resume_step, form.members[1].source) == (6, Source("neighbours"))
    rank_events.on_restored(job, 1, Restored(2, 6, (Fetched("neighbours", 8, 2),), "averaged", restored_ns=20))
    done = rank_events.on_committed(job, 0, 2, 7, 30, 1.0, True)
    (record,) = [action.event for action in done if isinstance(action, Record)]
    assert record["exact"] is False
    assert record["inexact"] == {"1": {"rung": "neighbours", "stage": 1, "how": "averaged"}}
    (line,) = [action.line for action in done if isinstance(action, Announce)]
    assert line.endswith("resumed from step 6, step 7 committed; NOT exact: stage 1 rebuilt from its neighbours")
    shown = describe("j", "", dispatch.status(job))
    assert "NOT exact since step 7 (1 inexact recoveries; last: stage 1 rebuilt from its neighbours)" in shown
    last: list[object] = []
    for rank in range(3):
        incarnation = int(rank == 1)
        last += rank_events.on_rank_exited(
            job, 40, RankExited(rank, incarnation, "", detected_ns=1, last_progress_ns=1, finished=True)
        )
    lines = [action.line for action in last if isinstance(action, Announce)]
    assert lines == [job.recoveries.exactness.last_line()], "once, and with the job's end"


def asked(**given: object) -> SnapshotPlan:
    known = {"recovery": "exact", "stale_every": None, "snapshots": "on", "checkpoint_dir": "", "checkpoint_every": 70}
    known |= {"snapshot_every": ""}
    return plan_snapshots(argparse.Namespace(**{**known, **given}))


def test_each_mode_takes_the_snapshots_that_it_needs() -> None:
    assert asked() == SnapshotPlan(True, 0)
    assert asked(recovery="neighbours") == SnapshotPlan(False, 0)
    assert asked(recovery="neighbours+", checkpoint_dir="d") == SnapshotPlan(True, 70)
    assert asked(recovery="stale") == SnapshotPlan(True, 50)
    assert asked(recovery="stale", stale_every=7) == SnapshotPlan(True, 7)
    assert asked(recovery="auto", snapshots="off") == SnapshotPlan(False, 0)


@pytest.mark.parametrize(
    ("given", "line"),
    [
        ({"stale_every": 5}, "--stale-every applies only to --recovery stale, not to exact"),
        ({"recovery": "stale", "stale_every": 0}, "--stale-every must be at least 1, got 0"),
        ({"recovery": "stale", "snapshots": "off"}, "needs snapshots: remove --snapshots off"),
    ],
)
def test_contradictory_options_are_refused_in_one_line(given: dict[str, object], line: str) -> None:
    with pytest.raises(ConfigError, match=line):
        asked(**given)
