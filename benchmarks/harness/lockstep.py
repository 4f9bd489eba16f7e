"""Training jobs that take steps only when the benchmark lets them, so that several can stay alive and take turns.

    Job.advance(n) ── "run until step k, and save these steps" over a Unix socket ──▶ Gate.wait() in every rank
                   ◀── step, time and loss after each step ─────────────────────────

A rank that replaces a killed one connects by itself and receives the current target. Closing the socket ends the job.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import selectors
import signal
import socket
import statistics
import time
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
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


@dataclass(frozen=True)
class Turn:
    """The cost of one step of real_size_rank.py, over all processes of its job."""

    step: int
    clock_s: float
    cpu_s: float
    training_s: float
    """The part of `cpu_s` that the ranks spent on the training computation and its collectives."""
    saving: bool
    """Whether a snapshot or checkpoint was being written during the step."""
    first: bool
    """Whether this is the first step that the save overlaps."""
    quiet: bool
    """Whether none was being written, and none began at the end of the step."""


def outside_share(turns: Iterable[Turn]) -> float:
    """Return the CPU time outside the training computation, as a share of the CPU time inside it."""
    cpu_s, training_s = map(sum, zip(*((turn.cpu_s, turn.training_s) for turn in turns), strict=True))
    return cpu_s / training_s - 1


class Gate:
    """A rank's end of the socket."""

    def __init__(self, rank: int | None = None) -> None:
        self.saves: list[int] = []
        """The steps whose state the benchmark wants saved."""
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
            self._target, self.saves = json.loads(message)
        return True


def proc_bytes(processes: Sequence[psutil.Process], file: str, field: str) -> int:
    """The sum of a field of /proc/PID/`file` over the processes that are still alive."""
    total = 0
    for process in processes:
        with contextlib.suppress(OSError, IndexError):
            total += 1024 * int(Path(f"/proc/{process.pid}/{file}").read_text().split(f"\n{field}:")[1].split()[0])
    return total


class Job(LoggedJob):
    """Launchers and their ranks. Methods raise RuntimeError, with the job's output, if it ends or stalls."""

    def __init__(
        self, command: Sequence[str], ranks: int, *others: Sequence[str], env: Mapping[str, str] | None = None
    ) -> None:
        """`others` are the commands of further launchers, such as those of other hosts."""
        super().__init__()
        self.step = 0
        self.saves: list[int] = []
        """The steps whose state the ranks save. Add a step before it is released. -N suppresses the snapshot of N."""
        self.history: list[dict[str, Any]] = []
        """All reports in the order of their arrival, including those of repeated steps."""
        self._ranks = ranks
        self._reports: dict[int, dict[int, Any]] = {}  # by step, then by rank
        self._peak_private_bytes = 0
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
        while not self._complete() and self._selector.select(DEADLINE_S / 10):  # Sampling memory would take a core.
            self._poll(())
        self._collect()
        return self.end_s(self.step) - began_s

    def begin(self, steps: int) -> None:
        """Let the job run that many steps, without waiting for them."""
        self._send(self.step + steps)

    def is_training(self) -> bool:
        """Receive the reports that have arrived, and return whether some are still to come."""
        while self._selector.select(0):
            self._poll(())
        return not self._complete()

    def turn(self, *, settle: bool = False) -> Turn:
        """Run one step. With `settle`, a step that saves lasts until the background work has ended."""
        before, tree = self.reports(), self.processes()
        first = self.step in self.saves or any(one.get("submitted") == self.step for one in before)
        saving = first or any(one["saving"] for one in before)
        used_s, began_s = cpu_s(tree), time.monotonic()
        self._release(self.step + 1)
        after, ended_s = self.reports(), self.end_s(self.step)
        quiet = not (saving or any(one["saving"] for one in after))
        if settle and not quiet:
            self._await_idle()
            ended_s = time.monotonic() - IDLE_S
        training_s = sum(one["training_s"] for one in after)
        return Turn(self.step, ended_s - began_s, cpu_s(tree) - used_s, training_s, saving, first, quiet)

    def rest(self) -> float:
        """Wait for background work to end, and return its CPU time."""
        used_s = cpu_s(tree := self.processes())
        self._await_idle()
        return cpu_s(tree) - used_s

    def cpu_s(self) -> float:
        """The CPU time of the job's live processes."""
        return cpu_s(self.processes())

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

    def recover(self) -> float:
        """Kill the last rank. Returns the seconds until all ranks have completed the next step."""
        killed_s = self.kill(self._ranks - 1)
        return self.end_s(self.step) - killed_s

    def losses(self) -> list[float]:
        """Return each step's loss, averaged over the ranks that reported one."""
        steps = [self._reports[step].values() for step in range(1, self.step + 1)]
        return [statistics.fmean(one["loss"] for one in reports if one["loss"] is not None) for reports in steps]

    def state_bytes(self) -> int:
        """The largest state that a rank has reported after its first step; 0 if none does."""
        return max(one.get("state_bytes", 0) for one in self._reports[1].values())

    def reset_peak(self) -> None:
        """Leave what has happened so far out of peak_bytes()."""
        self._peak_private_bytes = 0

    def peak_bytes(self) -> int:
        """The peak PSS of the process tree, shared memory included.

        Reading PSS walks the page tables, which would slow the steps. So PSS is read now, while the job is idle, and
        the peak of anonymous memory above its present size is added. That is a counter, sampled during the steps.
        """
        tree = self.processes()
        transient = max(0, self._peak_private_bytes - proc_bytes(tree, "status", "RssAnon"))
        return proc_bytes(tree, "smaps_rollup", "Pss") + transient

    def _end(self) -> None:
        """Let the ranks leave their loops, and kill whatever has not ended soon after."""
        tree = self.processes()
        for key in list(self._selector.get_map().values()):
            key.fileobj.close()
        self._selector.close()
        for process in psutil.wait_procs(tree, timeout=8)[1]:
            with contextlib.suppress(psutil.NoSuchProcess):
                process.kill()

    def processes(self) -> list[psutil.Process]:
        """The launchers and their descendants."""
        tree = []
        for launcher in self.launchers:
            with contextlib.suppress(psutil.NoSuchProcess):
                tree += [launcher, *launcher.children(recursive=True)]
        return tree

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
            connection.send(json.dumps([self.step, self.saves]).encode())

    def _collect(self) -> None:
        """Receive reports until all ranks have reached the target."""
        if self._complete():
            return
        tree, deadline_s = self.processes(), time.monotonic() + DEADLINE_S
        while not self._complete():
            if any(one.poll() is not None for one in self.launchers) or time.monotonic() > deadline_s:
                raise RuntimeError(f"{self.output()}\nthe job ended or stalled before it completed step {self.step}")
            self._poll(tree)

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
                self._poll(tree)

    def _poll(self, tree: Sequence[psutil.Process]) -> None:
        self._peak_private_bytes = max(self._peak_private_bytes, proc_bytes(tree, "status", "RssAnon"))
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
                report = json.loads(message)
                self.history.append(report)
                self._reports.setdefault(report["step"], {})[report["rank"]] = report
                return
        self._selector.unregister(connection)
        connection.close()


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
