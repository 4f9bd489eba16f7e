"""Training jobs that run at their own pace, and that a benchmark follows through their step logs and events."""

import contextlib
import json
import os
import subprocess
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import psutil

from holdfast.benchmarks.testing.report import lines

DEADLINE_S = 900.0
Entry = dict[str, Any]
"""A line of a step log, or an event."""


def log_step(rank: int, step: int, **fields: object) -> None:
    """In a rank, append a step with its monotonic time to the rank's log."""
    with Path(f"steps-{rank}.jsonl").open("a") as log:
        log.write(json.dumps({"step": step, "ns": time.monotonic_ns(), "pid": os.getpid(), **fields}) + "\n")


class LoggedJob(contextlib.ExitStack):
    """Launchers in a temporary folder. Leaving the context kills them and their descendants."""

    poll_s = 0.02

    def __init__(self, parent: str | None = None) -> None:
        super().__init__()
        folder = tempfile.TemporaryDirectory(prefix="holdfast-bench-", dir=parent, ignore_cleanup_errors=True)
        self.folder = Path(self.enter_context(folder)).absolute()
        self.launchers: list[psutil.Popen] = []

    def start(self, command: Sequence[object], env: Mapping[str, str] | None = None) -> psutil.Popen:
        """Start a launcher. Any but the first may fail without ending the job."""
        words = [str(word) for word in command]
        env = {**os.environ, "OMP_NUM_THREADS": "1", **(env or {})}
        with (self.folder / "log").open("ab") as log:
            launcher = psutil.Popen(words, cwd=self.folder, env=env, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        self.launchers.append(launcher)
        self.callback(_kill_tree, launcher)
        return launcher

    def processes(self) -> list[psutil.Process]:
        """The launchers and their descendants."""
        tree = []
        for launcher in self.launchers:
            with contextlib.suppress(psutil.NoSuchProcess):
                tree += [launcher, *launcher.children(recursive=True)]
        return tree

    def steps(self, rank: int = 0) -> list[Entry]:
        return lines(self.folder / f"steps-{rank}.jsonl")

    def events(self, kind: str) -> list[Entry]:
        return [event for event in lines(self.folder / "events.jsonl") if event["event"] == kind]

    def output(self) -> str:
        """Return the end of the job's output."""
        return (self.folder / "log").read_text(errors="replace")[-3000:]

    def wait[T](self, condition: Callable[[], T]) -> T:
        """Return the first true result. Raises RuntimeError, with the job's output, if the job ends or stalls."""
        deadline_s = time.monotonic() + DEADLINE_S
        while True:
            has_ended = self.launchers[0].poll() or all(launcher.poll() is not None for launcher in self.launchers)
            if result := condition():
                return result
            if has_ended or time.monotonic() > deadline_s:
                raise RuntimeError(f"{self.output()}\nthe job ended or stalled before the measurement was complete")
            time.sleep(self.poll_s)

    def await_step(self, accept: Callable[[Entry], bool], rank: int = 0) -> Entry:
        """Wait for the first step of a rank that `accept` returns true for."""
        return self.wait(lambda: list(filter(accept, self.steps(rank))))[0]

    def train(self, steps: int) -> None:
        """Wait until rank 0 has logged this many more steps."""
        count = len(self.steps()) + steps
        self.wait(lambda: len(self.steps()) >= count)

    def finish(self) -> None:
        """Wait for the job to succeed."""
        self.wait(lambda: all(launcher.poll() == 0 for launcher in self.launchers))


def _kill_tree(launcher: psutil.Popen) -> None:
    with contextlib.suppress(psutil.NoSuchProcess):
        for process in (launcher, *launcher.children(recursive=True)):
            with contextlib.suppress(psutil.NoSuchProcess):
                process.kill()
    launcher.wait()
