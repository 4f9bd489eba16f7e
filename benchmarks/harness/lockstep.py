"""Training jobs that take steps only when the benchmark lets them, so that several can stay alive and take turns.

    Job.advance(n) ── "run until step k" over a Unix socket ──▶ Gate.wait() in every rank
                   ◀── step, time and loss after each step ───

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
import subprocess
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import psutil

SOCKET = "turns.sock"
"""The socket's name in the job's working directory."""
DEADLINE_S = 300.0
SAMPLE_S = 0.05
IDLE_S = 0.15
"""A job is idle when it uses less than a fifth of a core for this long."""


class Gate:
    """A rank's end of the socket."""

    def __init__(self) -> None:
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._socket.connect(SOCKET)
        self._target = 0

    def wait(self, done: int, loss: float | None) -> bool:
        """Report that `done` steps are complete, then wait for permission to run another. False: end the loop."""
        report = {"rank": int(os.environ["RANK"]), "pid": os.getpid(), "step": done, "loss": loss}
        self._socket.send(json.dumps({**report, "time_s": time.monotonic()}).encode())
        while self._target <= done:
            if not (message := self._socket.recv(64)):
                return False
            self._target = int(message)
        return True


def proc_bytes(processes: Sequence[psutil.Process], file: str, field: str) -> int:
    """The sum of a field of /proc/PID/`file` over the processes that are still alive."""
    total = 0
    for process in processes:
        with contextlib.suppress(OSError, IndexError):
            total += 1024 * int(Path(f"/proc/{process.pid}/{file}").read_text().split(f"\n{field}:")[1].split()[0])
    return total


class Job:
    """A launcher and its ranks. Methods raise RuntimeError, with the job's output, if it ends or stalls."""

    def __init__(self, command: Sequence[str], ranks: int) -> None:
        self.step = 0
        self._ranks = ranks
        self._reports: dict[int, dict[int, Any]] = {}  # by step, then by rank
        self._peak_private_bytes = 0
        self._folder = tempfile.TemporaryDirectory(prefix="holdfast-bench-", ignore_cleanup_errors=True)
        self._log = Path(self._folder.name, "log")
        self._listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._listener.bind(str(self._log.with_name(SOCKET)))
        self._listener.listen()
        self._selector = selectors.DefaultSelector()
        self._selector.register(self._listener, selectors.EVENT_READ)
        environment = {**os.environ, "OMP_NUM_THREADS": "1"}
        with self._log.open("wb") as log:
            self._launcher = psutil.Popen(
                command, cwd=self._folder.name, env=environment, stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )

    def advance(self, steps: int) -> list[float]:
        """Run that many steps back to back and wait for background work to end. Returns each step's seconds."""
        self._collect()
        first, ends = self.step + 1, [time.monotonic()]
        self._release(self.step + steps)
        self._await_idle()
        ends += [self._end_s(step) for step in range(first, self.step + 1)]
        return [end - start for start, end in itertools.pairwise(ends)]

    def recover(self) -> float:
        """Kill the last rank. Returns the seconds until all ranks have completed the next step."""
        killed_s = time.monotonic()
        os.kill(self._reports[self.step][self._ranks - 1]["pid"], signal.SIGKILL)
        self._release(self.step + 1)
        return self._end_s(self.step) - killed_s

    def losses(self) -> list[float]:
        """Return each step's loss, averaged over the ranks that reported one."""
        steps = [self._reports[step].values() for step in range(1, self.step + 1)]
        return [statistics.fmean(one["loss"] for one in reports if one["loss"] is not None) for reports in steps]

    def reset_peak(self) -> None:
        """Leave what has happened so far out of peak_bytes()."""
        self._peak_private_bytes = 0

    def peak_bytes(self) -> int:
        """The peak PSS of the process tree, shared memory included.

        Reading PSS walks the page tables, which would slow the steps. So PSS is read now, while the job is idle, and
        the peak of anonymous memory above its present size is added. That is a counter, sampled during the steps.
        """
        tree = self._tree()
        transient = max(0, self._peak_private_bytes - proc_bytes(tree, "status", "RssAnon"))
        return proc_bytes(tree, "smaps_rollup", "Pss") + transient

    def close(self) -> None:
        """Let the ranks leave their loops, and kill whatever has not ended soon after."""
        tree = self._tree()
        for key in list(self._selector.get_map().values()):
            key.fileobj.close()
        self._selector.close()
        for process in psutil.wait_procs(tree, timeout=20)[1]:
            with contextlib.suppress(psutil.NoSuchProcess):
                process.kill()
        self._launcher.wait()
        self._folder.cleanup()

    def _tree(self) -> list[psutil.Process]:
        with contextlib.suppress(psutil.NoSuchProcess):
            return [self._launcher, *self._launcher.children(recursive=True)]
        return []

    def _end_s(self, step: int) -> float:
        return max(report["time_s"] for report in self._reports[step].values())

    def _release(self, target: int) -> None:
        self.step = target
        for key in self._selector.get_map().values():
            if key.fileobj is not self._listener:
                self._send_target(key.fileobj)
        self._collect()

    def _send_target(self, connection: Any) -> None:
        with contextlib.suppress(OSError):  # The rank was killed.
            connection.send(str(self.step).encode())

    def _collect(self) -> None:
        """Receive reports until all ranks have reached the target."""
        tree, deadline_s = self._tree(), time.monotonic() + DEADLINE_S
        while len(self._reports.get(self.step, ())) < self._ranks:
            if self._launcher.poll() is not None or time.monotonic() > deadline_s:
                output = self._log.read_text(errors="replace")[-3000:]
                raise RuntimeError(f"{output}\nthe job ended or stalled before it completed step {self.step}")
            self._poll(tree)

    def _await_idle(self) -> None:
        """A snapshot or checkpoint that is still being written must not slow the next job's turn."""
        tree, deadline_s, used_s = self._tree(), time.monotonic() + DEADLINE_S, -1.0
        while (now_s := _cpu_s(tree)) - used_s > IDLE_S / 5 or _waits_for_disk(tree):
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
                self._reports.setdefault(report["step"], {})[report["rank"]] = report
                return
        self._selector.unregister(connection)
        connection.close()


def _cpu_s(processes: Sequence[psutil.Process]) -> float:
    total = 0.0
    for process in processes:
        with contextlib.suppress(psutil.NoSuchProcess):
            total += sum(process.cpu_times()[:2])
    return total


def _waits_for_disk(processes: Sequence[psutil.Process]) -> bool:
    for process in processes:
        with contextlib.suppress(OSError):
            if any(") D " in stat.read_text() for stat in Path(f"/proc/{process.pid}/task").glob("*/stat")):
                return True
    return False
