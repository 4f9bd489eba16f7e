"""Stop notices other than signals: --preemption-file, --preemption-command and the scheduler's time limit.

Each is turned into a SIGTERM to the agent, so there is only one way to stop (shutdown.py). That signal does not count
towards a second one, because the scheduler's own signal is expected to follow a notice.

The time limit is read once from SLURM_JOB_END_TIME, which does not follow later changes of the limit.
"""

import math
import os
import signal
import subprocess
import time
from collections.abc import Callable
from typing import Final

from holdfast.proto.log import job_log
from holdfast.proto.slow_storage import StorageQueue

from ..processes import kill_group
from .event_loop import Loop
from .services.write_limit import StopSignals

POLL_S: Final = 0.5
COMMAND_S: Final = 10.0
"""A command that has not exited after this long is killed and run again."""
CANNOT_RUN: Final = (126, 127)
"""Exit codes of the shell for a command that is not executable, or not found."""


def stop_for_notice(signals: StopSignals, message: str) -> None:
    """Log `message`, and stop this host as SIGTERM does."""
    job_log.warning(message)
    signals.expect_own()
    os.kill(os.getpid(), signal.SIGTERM)


class Preemption:
    """Polls for a notice in the loop thread without blocking it."""

    def __init__(self, path: str, command: str) -> None:
        """Either may be empty. `command` is run by the shell."""
        self._path, self._command = path, command
        self._process: subprocess.Popen[bytes] | None = None
        self._deadline = 0.0
        self._warned = False
        self._has_file = False
        self._checks = StorageQueue(flushes_at_exit=False)

    def start(self, loop: Loop, signals: StopSignals) -> None:
        """Start polling."""
        if self._path or self._command:
            loop.later(POLL_S, lambda: self._poll(loop, signals))

    def _poll(self, loop: Loop, signals: StopSignals) -> None:
        if notice := self.notice():
            stop_for_notice(signals, f"stop notice: {notice}")
        else:
            self.start(loop, signals)

    def _check_file(self) -> None:
        self._has_file |= os.path.exists(self._path)

    def notice(self) -> str:
        """A description of the notice, or an empty string if there is none yet."""
        if self._path:
            self._checks.poll(self._check_file)
        if self._has_file:
            return f"{self._path} exists"
        if self._process is not None:
            code = self._process.poll()
            if code == 0:
                return "--preemption-command exited with 0"
            if code in CANNOT_RUN and not self._warned:
                self._warned = True
                job_log.warning(f"warning: the shell cannot run --preemption-command {self._command!r} (exit {code})")
            if code is not None or time.monotonic() > self._deadline:
                self.close()
        elif self._command:
            # The command stays in the agent's session: reap_orphans() would consume the exit code of a child in
            # another.
            quiet = subprocess.DEVNULL
            self._process = subprocess.Popen(
                self._command, shell=True, stdin=quiet, stdout=quiet, stderr=quiet, process_group=0
            )
            self._deadline = time.monotonic() + COMMAND_S
        return ""

    def close(self) -> None:
        """Kill the command if it is running."""
        process, self._process = self._process, None
        if process is not None and process.poll() is None:
            kill_group(process.pid)
            process.wait()


class TimeLimit:
    """Stops the job in time to save before the allocation ends, since the scheduler's own grace period is unknown.

    Args:
        end_time: When the allocation ends, in seconds since the epoch; infinite if there is no limit.
        stop_s: The time that a stop needs. It is the grace period until a checkpoint has been measured.
        has_state: Whether the job has state to save. A job without any is left to run until the limit.
        is_ending: Whether the host is already shutting down.
    """

    def __init__(
        self,
        end_time: float,
        stop_s: Callable[[], float],
        *,
        has_state: Callable[[], bool],
        is_ending: Callable[[], bool],
    ) -> None:
        self._end_time = end_time
        self._stop_s = stop_s
        # A slow write must leave time to train, or a chain of short allocations would make no progress.
        self._longest_s = max(stop_s(), (end_time - time.time()) / 2)
        self._has_state, self._is_ending = has_state, is_ending

    def start(self, loop: Loop, signals: StopSignals) -> None:
        """Start polling, unless the allocation is shorter than the grace period: every run would then stop at once."""
        if time.time() + self._stop_s() < self._end_time < math.inf:
            self._poll(loop, signals)

    def _poll(self, loop: Loop, signals: StopSignals) -> None:
        left_s = self._end_time - time.time()
        if left_s > min(self._stop_s(), self._longest_s) or not self._has_state():
            loop.later(1.0, lambda: self._poll(loop, signals))
        elif not self._is_ending():
            stop_for_notice(signals, f"the allocation ends in {left_s:.0f} s: stopping")
