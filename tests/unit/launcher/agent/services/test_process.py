"""Supervision of a daemon: when it is restarted, and how it is stopped."""

import contextlib
import os
import signal
from collections.abc import Iterator
from pathlib import Path
from queue import SimpleQueue
from typing import Any

import pytest

from holdfast.launcher.agent.event_loop import Loop
from holdfast.launcher.agent.services import process
from holdfast.launcher.agent.services.process import LocalJob, Service
from holdfast.proto.errors import ConfigError, JobFailed

DEADLINE_S = 20.0
UP = 'echo "{\\"pid\\": $$}" > /dev/fd/$5'
"""The arguments are --job ID --token-env VARIABLE --news-fd N, which sh numbers from 0."""


class Helper(Service):
    title = "helper"

    def __init__(self, folder: Path, script: str) -> None:
        super().__init__(LocalJob("j", "t", folder))
        self.command = ("sh", "-c", script)
        self.news: SimpleQueue[dict[str, Any]] = SimpleQueue()
        self.meant = False
        self.silent = False

    def on_news(self, news: dict[str, Any]) -> None:
        self.news.put(news)

    def on_end(self, code: int) -> bool:
        return self.meant

    def answers(self) -> bool:
        return not self.silent and super().answers()

    def up(self) -> int:
        """Return the PID of the next process that reports that it is ready."""
        return int(self.news.get(timeout=DEADLINE_S)["pid"])


@contextlib.contextmanager
def kept(helper: Helper) -> Iterator[int]:
    """Supervise the helper for the duration of the context, and yield its first PID."""
    crashes: list[BaseException] = []
    loop = Loop(crashes.append)
    helper.child.start()
    helper.child.await_up()
    helper.child.watch(loop)
    loop.start()
    try:
        yield helper.up()
    finally:
        loop.stop()
    assert crashes == []


def test_a_dead_daemon_is_restarted_and_an_expected_exit_is_not_reported(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    helper = Helper(tmp_path, f"{UP}; cat")
    with kept(helper) as first:
        pids = [first]
        for helper.meant in (False, True):
            os.kill(pids[-1], signal.SIGKILL)
            pids.append(helper.up())
    assert len(set(pids)) == 3
    assert capsys.readouterr().err == "[holdfast] the helper ended (SIGKILL); restarting it\n"
    assert helper.child.end(DEADLINE_S) == 0
    assert helper.child.pid == 0


def test_an_unresponsive_daemon_is_replaced(tmp_path: Path) -> None:
    helper = Helper(tmp_path, f"{UP}; cat")
    helper.patience_s = 0.05
    with kept(helper) as first:
        helper.silent = True
        assert helper.up() != first
    helper.child.end(0.0)


def test_a_stopped_daemon_is_replaced_or_woken_for_its_last_work(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(process, "ASK_S", 0.01)
    helper = Helper(tmp_path, f"{UP}; cat; kill -STOP $$; exit 7")
    helper.patience_s = 0.05
    with kept(helper) as first:
        os.kill(first, signal.SIGSTOP)
        assert helper.up() != first
    assert helper.child.end(DEADLINE_S) == 7


@pytest.mark.parametrize(("code", "error"), [(2, ConfigError), (3, JobFailed)])
def test_the_last_log_line_of_a_daemon_that_fails_to_start_becomes_the_error(
    tmp_path: Path, code: int, error: type[Exception]
) -> None:
    helper = Helper(tmp_path, f"echo 'holdfast: error: no room' >&2; exit {code}")
    helper.child.start()
    with pytest.raises(error, match="no room"):
        helper.child.await_up()
    helper.child.end(0.0)


def test_a_stopping_daemon_may_finish_its_work_within_the_grace_period(tmp_path: Path) -> None:
    for script, grace_s, code in (("cat; exit 7", DEADLINE_S, 7), ("sleep 100", 0.0, None)):
        helper = Helper(tmp_path, script)
        helper.child.start()
        assert helper.child.end(grace_s) == code
