"""Recording from a rank's lease page into the run's folder, also with a disk that is full or hangs."""

import math
import os
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from holdfast.launcher.agent.ranks.spawner import Program
from holdfast.launcher.agent.ranks.watcher import Slot
from holdfast.launcher.agent.telemetry.recorder import Recorder, next_pause_s
from holdfast.launcher.records.files import RunRecords, open_run
from holdfast.proto.lease import COMMIT, PAGE_BYTES, RING, STEADY_COMMITS, LeasePage, Phase, StepCommit, Word
from holdfast.runtime.base.rank.heartbeat import Lease


@pytest.fixture
def recorder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Recorder]:
    monkeypatch.setenv("HOLDFAST_REPORT", "1")
    monkeypatch.setattr("holdfast.launcher.agent.telemetry.recorder.CLOSE_S", 120.0)  # for a loaded machine
    (tmp_path / "events.jsonl").touch()
    (tmp_path / "events.d").mkdir()
    made = Recorder(tmp_path / "events.jsonl", "job", "node", lambda: 0, 1)
    yield made
    made.close("finished", leads=True, deadline=None)


def live_and_die(recorder: Recorder, incarnation: int, steps: range) -> None:
    """A process of rank 0."""
    slot = Slot.vacant(0, 0, incarnation, 0)
    recorder.follow(slot, Program(command=(), environment={}, stdout="", stderr="", error_file="", python=None))
    lease = Lease(slot.page.lease)
    lease.joined(incarnation + 1, steps.start - 1)
    for step in steps:
        lease.committed(step, 1 / step, 0.1, 8)
        lease.measured(step, {"grad_norm": 2 * step})
    slot.page.close()


def commit_losses(recorder: Recorder, rank: int, generation: int, losses: dict[int, float], has_loss: bool) -> None:
    slot = Slot.vacant(rank, rank, generation - 1, 0)
    slot.page.lease.set(Word.HAS_LOSS, has_loss)
    lease = Lease(slot.page.lease)
    lease.joined(generation, min(losses) - 1)
    for step, loss in losses.items():
        lease.committed(step, loss, 0.1, 8)
    recorder.follow(slot, Program(command=(), environment={}, stdout="", stderr="", error_file="", python=None))
    slot.page.close()


def test_the_last_stages_loss_fills_in_for_rank_0_through_a_change_of_stages(
    recorder: Recorder, tmp_path: Path
) -> None:
    commit_losses(recorder, 0, 1, {1: math.nan, 2: 0.5, 3: math.nan}, has_loss=False)
    commit_losses(recorder, 1, 1, {1: 9.0, 2: 9.0, 3: 9.0}, has_loss=False)
    commit_losses(recorder, 2, 1, {1: 1.0, 2: 2.0, 3: 3.0}, has_loss=True)
    commit_losses(recorder, 0, 2, {3: math.nan, 4: math.nan}, has_loss=False)
    commit_losses(recorder, 1, 2, {3: 3.5, 4: 4.0}, has_loss=True)
    recorder.close("finished", leads=True, deadline=None)
    records = RunRecords([tmp_path / "events.jsonl"])
    assert records.refresh().steps.recent["loss"].tolist() == [1.0, 0.5, 3.0, 3.5, 4.0]
    assert [loss for commits in records.commits({}) for loss in commits["loss"]] == [1.0, 0.5, 3.0, 3.5, 4.0]
    assert [path.name[:8] for path in records.files("losses-*")] == ["losses-1", "losses-2"]


def test_a_live_reader_waits_for_a_loss_that_another_host_records_later(tmp_path: Path) -> None:
    def append(name: str, step: int, loss: float) -> None:
        with (tmp_path / "events.d" / name).open("ab") as file:
            file.write(COMMIT.pack(*StepCommit(time.time() + 4, 0.1, loss, step, 0, 1, 1)))

    (tmp_path / "events.d").mkdir()
    (tmp_path / "events.jsonl").touch()
    records = RunRecords([tmp_path / "events.jsonl"])
    records.refresh()
    append("losses-1-0.bin", 1, 1.0)
    for step in (1, 2):
        append("steps-0.bin", step, math.nan)
    assert records.refresh().steps.recent["loss"].tolist() == [1.0]
    append("losses-1-0.bin", 2, 2.0)
    assert records.refresh().steps.recent["loss"].tolist() == [1.0, 2.0]


@pytest.mark.parametrize(
    ("step_s", "age_s", "expected_s"),
    [(0.001, 99, 0.1), (0.01, 99, 0.32), (0.1, 9, 1.0), (0.1, 99, 3.0), (2.0, 9, 2.0), (60.0, 99, 3.0)],
    ids=str,
)
def test_the_recorder_wakes_as_seldom_as_the_ring_allows(step_s: float, age_s: float, expected_s: float) -> None:
    pause_s = 0.1
    for _ in range(20):
        commits = round(pause_s / step_s)
        assert commits < RING
        pause_s = next_pause_s(pause_s, commits=commits, step_s=step_s, age_s=age_s)
    assert pause_s == pytest.approx(expected_s, rel=0.05)
    assert next_pause_s(pause_s, commits=0, step_s=step_s, age_s=age_s) == pause_s, "in an evaluation"
    assert next_pause_s(pause_s, commits=1, step_s=0.0, age_s=age_s) == 0.1, "new steps may have any length"


def test_the_monitor_thread_wakes_twice_a_second_once_short_steps_are_steady() -> None:
    lease = Lease(LeasePage(memoryview(bytearray(PAGE_BYTES))))
    lease.renew(Phase.SCRIPT)
    pauses = []
    for step in range(1, STEADY_COMMITS + 1):
        lease.committed(step, 1.0, 0.01, 8)
        pauses.append(lease.page.pause_s)
    assert pauses == [0.1] * (STEADY_COMMITS - 1) + [0.5]
    lease.renew(Phase.RECOVERING)
    assert lease.page.pause_s == 0.1


def test_a_reader_that_is_late_gets_the_newest_commits_in_order() -> None:
    page, taken = LeasePage(memoryview(bytearray(PAGE_BYTES))), 0
    for more in (0, 200, 200, 1000, 1):
        steps = range(taken, taken + more)
        for step in steps:
            page.add_commit(StepCommit(1.0, 1.0, 1.0, step, 0, 1, 1))
        taken, packed = page.commits(taken)
        assert [StepCommit(*one).step for one in COMMIT.iter_unpack(packed)] == list(steps[1 - RING :])


def test_the_monitor_thread_answers_with_the_stack_of_the_training_thread() -> None:
    lease = Lease(LeasePage(memoryview(bytearray(PAGE_BYTES))))
    lease.page.set(Word.STACK_ASKED, 7)
    assert not lease.page.stack
    monitor = threading.Thread(target=lease.beat)
    monitor.start()
    monitor.join()
    assert "test_the_monitor_thread_answers" in lease.page.stack


def test_steps_of_short_lived_processes_are_recorded_after_a_partial_record(recorder: Recorder, tmp_path: Path) -> None:
    (tmp_path / "events.d/steps-00000000.bin").write_bytes(b"torn")
    live_and_die(recorder, 0, range(1, 4))
    live_and_die(recorder, 1, range(3, 6))
    recorder.close("failed", leads=False, deadline=None)
    assert list(open_run(str(tmp_path)).model.steps.curve()["loss"]) == [1 / step for step in range(1, 6)]
    assert list(open_run(str(tmp_path)).model.steps.scalar_curves()["grad_norm"]["value"]) == [2, 4, 6, 8, 10]
    assert ">failed<" in (tmp_path / "report.html").read_text()


def test_a_full_disk_only_logs_two_lines(
    recorder: Recorder, tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "events.d/steps-00000001.bin").symlink_to("/dev/full")
    (tmp_path / "report.html").mkdir()
    monkeypatch.setattr("holdfast.launcher.observe.report.page_path", lambda wanted: wanted)  # so that the write fails
    live_and_die(recorder, 0, range(1, 4))
    live_and_die(recorder, 1, range(4, 6))
    recorder.close("finished", leads=True, deadline=None)
    steps, report = capsys.readouterr().err.splitlines()
    assert "No space left on device; training continues" in steps
    assert "no report: IsADirectoryError" in report


def test_a_hanging_disk_delays_neither_steps_nor_a_stop(
    recorder: Recorder, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    os.mkfifo(stuck := tmp_path / "events.d/steps-00000000.bin")
    live_and_die(recorder, 0, range(1, 4 * RING))
    recorder.close("stopped", leads=True, deadline=time.monotonic())
    assert "no time for a report" in capsys.readouterr().err
    reader = os.open(stuck, os.O_RDONLY | os.O_NONBLOCK)
    recorder.close("stopped", leads=True, deadline=None)
    os.close(reader)
