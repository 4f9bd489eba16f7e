"""Training jobs that take steps only when the benchmark lets them, so that several can stay alive and take turns.

    Job.advance(n) ── "run until step k" over a Unix socket ──▶ Gate.wait() in every rank
                   ◀── step, time and loss after each step ───

A rank that replaces a killed one connects by itself and receives the current target. Closing the socket ends the job.
"""

import contextlib
import itertools
import json
import os
import selectors
import signal
import socket
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import psutil

from holdfast.benchmarks.harness.logged import LoggedJob

SOCKET = "turns.sock"
"""The socket's name in the job's working directory."""
DEADLINE_S = 300.0
SAMPLE_S = 0.05
IDLE_S = 0.15
"""A job is idle when it uses less than a tenth of a core, and another tenth for each launcher, for this long."""


class Gate:
    """A rank's end of the socket."""

    def __init__(self, rank: int | None = None) -> None:
        self._rank = int(os.environ["RANK"]) if rank is None else rank
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._socket.connect(SOCKET)
        self._target = 0

    def wait(self, done: int, loss: float | None, **more: object) -> bool:
        """Report that `done` steps are complete, then wait for permission to run another. False: end the loop.

        `ranks` in `more` gives the number of ranks that trained in the step, if that may be fewer than all.
        """
        report = {"rank": self._rank, "pid": os.getpid(), "step": done, "loss": loss, **more}
        self._socket.send(json.dumps({**report, "time_s": time.monotonic()}).encode())
        while self._target <= done:
            if not (message := self._socket.recv(65536)):
                return False
            self._target = json.loads(message)
        return True


class Job(LoggedJob):
    """Launchers and their ranks. Methods raise RuntimeError, with the job's output, if it ends or stalls."""

    ending_s = 8.0
    """The time in which the ranks may end by themselves."""

    def __init__(
        self, command: Sequence[str], ranks: int, *others: Sequence[str], env: Mapping[str, str] | None = None
    ) -> None:
        """`others` are the commands of further launchers, such as those of other hosts."""
        super().__init__()
        self.step = 0
        self._ranks = ranks
        self._reports: dict[int, dict[int, Any]] = {}  # by step, then by rank
        self._listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._listener.bind(str(self.folder / SOCKET))
        self._listener.listen()
        self._selector = selectors.DefaultSelector()
        self._selector.register(self._listener, selectors.EVENT_READ)
        for launcher in (command, *others):
            self.start(launcher, env)
        self.callback(self._end)

    def advance(self, steps: int) -> list[float]:
        """Run that many steps back to back and wait for background work to end. Returns each step's seconds."""
        self._collect()
        first, ends = self.step + 1, [time.monotonic()]
        self._release(self.step + steps)
        self._await_idle()
        ends += [self.end_s(step) for step in range(first, self.step + 1)]
        return [end - start for start, end in itertools.pairwise(ends)]

    def run(self, steps: int) -> float:
        """Run that many steps back to back, and return their seconds. Background work may continue."""
        self._collect()
        began_s = time.monotonic()
        self._send(self.step + steps)
        while not self._complete() and self._selector.select(DEADLINE_S / 10):
            self._poll()
        self._collect()
        return self.end_s(self.step) - began_s

    def begin(self, steps: int) -> None:
        """Let the job run that many steps, without waiting for them."""
        self._send(self.step + steps)

    def is_training(self) -> bool:
        """Receive the reports that have arrived, and return whether some are still to come."""
        while self._selector.select(0):
            self._poll()
        return not self._complete()

    def rest(self) -> float:
        """Wait for background work to end, and return its CPU time."""
        used_s = cpu_s(tree := self.processes())
        self._await_idle()
        return cpu_s(tree) - used_s

    def reports(self) -> list[dict[str, Any]]:
        """Wait for the current step, and return the ranks' reports of it."""
        self._collect()
        return list(self._reports[self.step].values())

    def kill(self, rank: int, after_s: float = 0.0) -> float:
        """Start a step, kill a rank that long after, and wait for the step. Returns the monotonic time of the kill."""
        victim, due_s = self._reports[self.step][rank]["pid"], time.monotonic() + after_s
        if after_s:
            self._send(self.step + 1)
            time.sleep(max(0.0, due_s - time.monotonic()))
        killed_s = time.monotonic()
        os.kill(victim, signal.SIGKILL)
        self._release(self.step + (not after_s))
        return killed_s

    def _end(self) -> None:
        """Let the ranks leave their loops, and kill whatever has not ended soon after."""
        tree = self.processes()
        for key in list(self._selector.get_map().values()):
            key.fileobj.close()
        self._selector.close()
        for process in psutil.wait_procs(tree, timeout=self.ending_s)[1]:
            with contextlib.suppress(psutil.NoSuchProcess):
                process.kill()

    def end_s(self, step: int) -> float:
        """The monotonic time at which the last rank completed that step."""
        return max(report["time_s"] for report in self._reports[step].values())

    def _release(self, target: int) -> None:
        self._send(target)
        self._collect()

    def _send(self, target: int) -> None:
        self.step = target
        for key in self._selector.get_map().values():
            if key.fileobj is not self._listener:
                self._send_target(key.fileobj)

    def _send_target(self, connection: Any) -> None:
        with contextlib.suppress(OSError):  # The rank was killed.
            connection.send(json.dumps(self.step).encode())

    def _collect(self) -> None:
        """Receive reports until all ranks have reached the target."""
        if self._complete():
            return
        deadline_s = time.monotonic() + DEADLINE_S
        while not self._complete():
            if any(one.poll() is not None for one in self.launchers) or time.monotonic() > deadline_s:
                raise RuntimeError(f"{self.output()}\nthe job ended or stalled before it completed step {self.step}")
            self._poll()

    def _complete(self) -> bool:
        reports = self._reports.get(self.step, {}).values()
        return len(reports) >= min((one.get("ranks", self._ranks) for one in reports), default=1)

    def _await_idle(self) -> None:
        """A snapshot or checkpoint that is still being written must not slow the next job's turn."""
        tree, deadline_s, used_s = self.processes(), time.monotonic() + DEADLINE_S, -1.0
        while (now_s := cpu_s(tree)) - used_s > IDLE_S * (1 + len(self.launchers)) / 10 or _is_waiting(tree):
            if time.monotonic() > deadline_s:
                raise RuntimeError(f"the job does not become idle after step {self.step}")
            used_s = now_s
            for _ in range(round(IDLE_S / SAMPLE_S)):
                self._poll()

    def _poll(self) -> None:
        for key, _ in self._selector.select(SAMPLE_S):
            if key.fileobj is self._listener:
                connection = self._listener.accept()[0]
                self._selector.register(connection, selectors.EVENT_READ)
                self._send_target(connection)
            else:
                self._receive(key.fileobj)

    def _receive(self, connection: Any) -> None:
        with contextlib.suppress(ConnectionResetError):
            if message := connection.recv(4096):
                self._record(json.loads(message))
                return
        self._selector.unregister(connection)
        connection.close()

    def _record(self, report: dict[str, Any]) -> None:
        self._reports.setdefault(report["step"], {})[report["rank"]] = report


def cpu_s(processes: Sequence[psutil.Process]) -> float:
    """Read each process's CPU-time clock, which is more precise than the ticks in /proc."""
    total = 0.0
    for process in processes:
        with contextlib.suppress(OSError):
            total += time.clock_gettime(~process.pid << 3 | 2)
    return total


def _is_waiting(processes: Sequence[psutil.Process]) -> bool:
    """Whether a thread waits for the disk, or a process of low priority for a core."""
    for process in processes:
        with contextlib.suppress(OSError, psutil.NoSuchProcess):
            if any(") D " in stat.read_text() for stat in Path(f"/proc/{process.pid}/task").glob("*/stat")):
                return True
            if process.nice() > 0 and process.status() == psutil.STATUS_RUNNING:
                return True
    return False
