"""Supervision of one daemon: start it, read its reports, restart it when it dies, and stop it with the job.

    start() ──▶ process ──▶ on_news() for each JSON line that it writes to --news-fd; the first means "ready"
       ▲           └──▶ dies, or stops answering and is killed ──▶ on_end() ──┐
       └───────── at once, or after a backoff if it was short-lived ◀─────────┘
    end(grace_s) ──▶ its stdin closes ──▶ it finishes its work and exits, or is killed

A daemon runs in its own session with the job's stop signals blocked (ckpt/ipc/launch.py). Schedulers send those signals
to every process; only the agent reacts, and it stops each daemon once the daemon has no work left.
"""

import contextlib
import functools
import os
import signal
import subprocess
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from holdfast.ckpt.ipc.launch import NewsPipe, start_daemon
from holdfast.proto import exit_codes
from holdfast.proto.errors import ConfigError, JobFailed, TryAgain
from holdfast.proto.inputs.records import open_record
from holdfast.proto.linux import ProcessHandle
from holdfast.proto.log import job_log

from ...processes import can_start_python, has_descriptors, is_stopped
from ..event_loop import Loop
from ..ranks.failure_detector import describe_exit

START_DEADLINE_S: Final = 60.0
BACKOFF_FIRST_S: Final = 0.1
BACKOFF_MOST_S: Final = 5.0
STABLE_S: Final = 5.0  # a process that lived this long resets the backoff
ASK_S: Final = 1.0
ASKS: Final = 3  # health checks within a daemon's patience
CHECK_MOST_S: Final = 1.5  # how long a health check may take
GOODBYE_S: Final = 3.0
_TAIL_BYTES: Final = 1 << 16


@dataclass(frozen=True, slots=True)
class LocalJob:
    """The job on this host: its name, its token, and a folder that is removed when it ends."""

    job: str
    token: str = field(repr=False)
    directory: Path

    @property
    def saver_page(self) -> Path:
        """Path of the saver's page. Ranks get it at startup, because a script may request checkpoints later."""
        return self.directory / "saver.page"


class Service:
    """Base class for the behaviour that differs between daemons. Its `child` calls the on_* methods.

    They run in the event loop's thread, or in the thread that starts the process if there is no loop yet.
    """

    title: str
    command: tuple[str, ...]
    patience_s: float = 0.0
    """A process that does not answer for this long is killed. 0 disables the health check."""

    def __init__(self, here: LocalJob) -> None:
        self.here: Final = here
        self.child: Final = Child(self)

    def arguments(self) -> Sequence[str]:
        """Return the next process's arguments, apart from those common to all daemons."""
        return ()

    def on_start(self, pid: int) -> None:
        """Called when a process has started."""

    def on_news(self, news: dict[str, Any]) -> None:
        """Called for each JSON line that the process reports."""

    def on_end(self, code: int) -> bool:
        """Called when it has exited. Return True if that was expected, to restart it at once and silently."""
        return False

    def is_heard(self) -> bool:
        """Whether a process that is not stopped is known to be healthy without a request (a dedicated thread)."""
        return False

    def answers(self) -> bool:
        """Run a health check, in the same thread. By default it suffices that the process is not stopped."""
        return True

    def close(self) -> None:
        """Stop the daemon at the end of the job (any thread, after the loop has stopped)."""
        self.child.end(GOODBYE_S)


class Child:
    """The supervised process of a Service, across restarts."""

    def __init__(self, service: Service) -> None:
        self._service = service
        self._log = service.here.directory / f"{service.title.replace(' ', '-')}.log"
        self._process: subprocess.Popen[bytes] | None = None
        self._handle: ProcessHandle | None = None
        self._news: NewsPipe | None = None
        self._is_up = False
        self._started_s = self._delay_s = 0.0
        self._loop: Loop | None = None
        self._ending = threading.Event()
        self._probe = threading.Thread(target=self._check_health, name=f"holdfast-probe-{service.title}", daemon=True)

    @property
    def pid(self) -> int:
        """The process ID, or 0 while no process is running."""
        process = self._process
        return process.pid if process is not None else 0

    def start(self) -> None:
        """Start the process."""
        service, here = self._service, self._service.here
        with open(self._log if self._log.parent.is_dir() else os.devnull, "ab") as log:
            self._news, self._is_up = NewsPipe(), False
            self._process = start_daemon(
                service.command,
                service.arguments(),
                job=here.job,
                token=here.token,
                news=self._news,
                stdout=log,
                stderr=log,
            )
        assert self._process.stdin is not None
        os.set_blocking(self._process.stdin.fileno(), False)
        self._started_s = time.monotonic()
        self._service.on_start(self._process.pid)

    def await_up(self) -> None:
        """Wait until the process reports that it is ready.

        Raises ConfigError if it rejects its arguments, TryAgain if it is killed or frozen, and JobFailed if it fails.
        """
        assert self._process is not None
        if self._news is not None and not self._is_up:
            self._deliver(self._news.wait(START_DEADLINE_S))
        if self._is_up:
            return
        with contextlib.suppress(subprocess.TimeoutExpired):
            self._process.wait(1.0)
        code, title = self._process.poll(), self._service.title
        if code is None or code < 0:
            why = f"it did not report within {START_DEADLINE_S:.0f} s" if code is None else describe_exit(code)
            raise TryAgain(f"the {title} did not start: {why}")
        reason = self._last_line() or describe_exit(code)
        if code == exit_codes.USAGE:
            raise ConfigError(reason)
        raise (TryAgain if code == exit_codes.AGAIN else JobFailed)(f"the {title} did not start: {reason}")

    def watch(self, loop: Loop) -> None:
        """From now on, read the process's reports in `loop` and restart it when it dies."""
        self._loop = loop
        self._watch_process()
        if self._service.patience_s:
            self._probe.start()

    def write(self, line: bytes) -> None:
        """Write to the process's stdin. Never blocks, and does nothing if the process is gone."""
        process = self._process
        if process is not None and process.stdin is not None:
            with contextlib.suppress(OSError, ValueError):
                process.stdin.write(line)

    def kill(self) -> None:
        """Kill the process, which triggers a restart."""
        process = self._process
        if process is not None:
            process.kill()

    def end(self, grace_s: float) -> int | None:
        """Close stdin and wait for the process, killing it after `grace_s` (any thread, after the loop has stopped).

        Returns its exit code, or None if it had to be killed or was not running.
        """
        deadline = functools.cache(lambda: time.monotonic() + grace_s)  # It runs once the health check has ended.
        return self.end_within(lambda: deadline() - time.monotonic())

    def end_within(self, time_left_s: Callable[[], float]) -> int | None:
        """Like end(), with a limit that may change. It is asked for at least once a second."""
        self._ending.set()
        if self._probe.ident is not None:
            self._probe.join(self._service.patience_s)
        process = self._process
        if process is None:
            return None
        assert process.stdin is not None
        process.stdin.close()
        try:
            while process.poll() is None and (left_s := time_left_s()) > 0:
                process.send_signal(signal.SIGCONT)  # a stopped saver would never write the last checkpoint
                with contextlib.suppress(subprocess.TimeoutExpired):
                    process.wait(min(left_s, ASK_S))
                self._read_news()
            in_time = process.poll() is not None
        finally:
            process.kill()  # no effect if it has exited; a signal may have interrupted the wait
            code = self._reap(process)
        return code if in_time else None

    # ---- the loop's thread ----------------------------------------------------------------------------

    def _watch_process(self) -> None:
        assert self._loop is not None
        assert self._process is not None
        self._handle = ProcessHandle(self._process.pid)
        self._loop.watch(self._handle.fileno(), self._ended)
        if self._news is not None:
            self._loop.watch(self._news.fileno(), self._read_news)

    def _read_news(self) -> None:
        if self._news is not None:
            self._deliver(self._news.read())

    def _deliver(self, reports: Sequence[dict[str, Any]]) -> None:
        """Pass reports on to the service, and close the pipe if it has ended."""
        if self._news is not None and self._news.ended:
            self._close_news()
        for report in reports:
            self._is_up = True
            self._service.on_news(report)

    def _close_news(self) -> None:
        if self._news is not None:
            self._unwatch(self._news.fileno())
            self._news.close()
            self._news = None

    def _unwatch(self, descriptor: int) -> None:
        if self._loop is not None:
            self._loop.unwatch(descriptor)

    def _ended(self) -> None:
        assert self._loop is not None
        assert self._process is not None
        code = self._reap(self._process)
        if self._service.on_end(code):
            self._restart()
            return
        reason = self._last_line() if code > 0 else ""
        how = f"{describe_exit(code)}: {reason}" if reason else describe_exit(code)
        job_log.warning(f"the {self._service.title} ended ({how}); restarting it")
        self._loop.later(self._next_delay_s(), self._restart)

    def _next_delay_s(self) -> float:
        """Return the restart delay: none at first, then growing while processes keep dying early."""
        if time.monotonic() - self._started_s > STABLE_S:
            self._delay_s = 0.0
        delay_s, self._delay_s = self._delay_s, min(BACKOFF_MOST_S, max(BACKOFF_FIRST_S, 2 * self._delay_s))
        return delay_s

    def _restart(self) -> None:
        assert self._loop is not None
        if not can_start_python():
            self._loop.later(BACKOFF_FIRST_S, self._restart)
            return
        self.start()
        self._watch_process()

    def _reap(self, process: subprocess.Popen[bytes]) -> int:
        """Reap an exited process, deliver its remaining reports and close its descriptors."""
        if self._handle is not None:
            self._unwatch(self._handle.fileno())
            self._handle.close()
            self._handle = None
        code = process.wait()
        assert process.stdin is not None
        process.stdin.close()
        self._read_news()
        self._close_news()
        self._process = None
        return code

    def _last_line(self) -> str:
        """Return the log's last line without Holdfast's prefix. For a failed process this is its error."""
        with contextlib.suppress(OSError, ValueError), open_record(self._log) as file:
            file.seek(max(0, os.fstat(file.fileno()).st_size - _TAIL_BYTES))
            lines = file.read(_TAIL_BYTES).decode(errors="replace").strip().splitlines()
            if lines:
                return lines[-1].removeprefix("holdfast: error: ")
        return ""

    # ---- health check thread --------------------------------------------------------------------------

    def _check_health(self) -> None:
        """Kill a process that is alive but unresponsive, which a pidfd cannot detect.

        A stopped or spinning coordinator keeps its streams open, so every rank would wait for it forever. Restarting it
        costs training nothing, so a false alarm does little harm.
        """
        answered_s, watched = time.monotonic(), self.pid
        asked_s = answered_s
        pause_s = self._service.patience_s / ASKS
        while not self._ending.wait(pause_s):
            # The time in which the whole host was frozen does not count against the daemon.
            answered_s = min(
                time.monotonic(), answered_s + max(0.0, time.monotonic() - asked_s - pause_s - CHECK_MOST_S)
            )
            asked_s = time.monotonic()
            stopped = is_stopped(watched)
            patience_s = self._service.patience_s if self._is_up or stopped else START_DEADLINE_S
            is_heard = not stopped and self._service.is_heard()
            # Without a free descriptor the check cannot run, so its failure would mean nothing.
            if is_heard or not has_descriptors() or (not stopped and self._service.answers()) or self.pid != watched:
                answered_s, watched = time.monotonic(), self.pid
                continue
            if asked_s - answered_s < patience_s or not watched or self._ending.is_set():
                continue
            job_log.warning(
                f"the {self._service.title} has not answered for {time.monotonic() - answered_s:.0f} s; killing it"
            )
            self.kill()
            answered_s = time.monotonic()
