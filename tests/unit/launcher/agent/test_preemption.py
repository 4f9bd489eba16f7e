"""A file, a command or a time limit as a stop notice."""

import math
import signal
from pathlib import Path
from types import SimpleNamespace

import pytest

from holdfast.launcher.agent import preemption
from holdfast.launcher.agent.preemption import Preemption, TimeLimit
from holdfast.launcher.agent.services.checkpoint_options import Saving
from holdfast.launcher.agent.services.write_limit import StopSignals, signalled_end_s


def answer(watch: Preemption) -> str:
    """Run the command once."""
    assert watch.notice() == ""
    assert watch._process is not None
    watch._process.wait(30)
    return watch.notice()


def test_a_file_is_a_notice_once_it_exists(tmp_path: Path) -> None:
    watch = Preemption(str(tmp_path / "notice"), "")
    assert not watch.notice()
    (tmp_path / "notice").touch()
    assert watch.notice()


def test_a_command_is_run_until_it_succeeds(tmp_path: Path) -> None:
    watch = Preemption("", f"test -e {tmp_path}/notice")
    assert not answer(watch)
    (tmp_path / "notice").touch()
    assert answer(watch)


def test_a_command_that_does_not_exist_is_reported_once(capfd: pytest.CaptureFixture[str]) -> None:
    watch = Preemption("", "/no/such/program")
    assert [answer(watch), answer(watch)] == ["", ""]
    assert capfd.readouterr().err.count("cannot run") == 1


def test_a_command_that_hangs_is_killed_and_is_no_notice(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(preemption, "COMMAND_S", 0.0)
    watch = Preemption("", "sleep 600")
    assert watch.notice() == ""
    command = watch._process
    assert watch.notice() == ""
    assert watch._process is None
    assert command.returncode == -signal.SIGKILL


@pytest.mark.parametrize(("write_s", "ahead_s"), [(0, 20), (1, 20), (170, 350), (900, 500)])
def test_a_job_stops_in_time_for_its_measured_write(write_s, ahead_s, monkeypatch) -> None:
    pending = []
    stops = []
    now = 0
    monkeypatch.setattr(preemption, "time", SimpleNamespace(time=lambda: now))
    monkeypatch.setattr(preemption, "os", SimpleNamespace(getpid=int, kill=lambda *_: stops.append(now)))
    limit = TimeLimit(1000, lambda: Saving().stop_s(write_s if now else 0), has_state=lambda: True, is_ending=bool)
    signals = StopSignals()
    limit.start(SimpleNamespace(later=lambda _, call: pending.append(call)), signals)
    while pending:
        now += 1
        pending.pop()()
    assert stops == [1000 - ahead_s]
    signals.record(signal.SIGTERM, now)
    assert signals.times_s == [], "the limit's own signal is a notice"


@pytest.mark.parametrize(
    ("arrivals", "ends"),
    [
        ("notice USR1", False),
        ("notice USR1 TERM", False),
        ("USR1 notice TERM", False),
        ("notice notice TERM", False),
        ("TERM USR1", False),
        ("TERM TERM", True),
        ("notice USR1 TERM TERM", True),
    ],
)
def test_only_a_second_signal_that_is_no_notice_ends_the_last_write(arrivals: str, ends: bool) -> None:
    signals = StopSignals()
    for index, name in enumerate(arrivals.split()):
        if name == "notice":
            signals.expect_own()
        signals.record(signal.SIGUSR1 if name == "USR1" else signal.SIGTERM, 30.0 * index)
    assert math.isfinite(signalled_end_s(signals.times_s)) == ends


def test_a_short_grace_period_still_leaves_time_to_end_the_ranks() -> None:
    assert Saving(grace_s=1).stop_s(2) == 14
