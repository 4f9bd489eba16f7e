"""A thread that enforces the start-up deadlines (control/startup_deadlines.py) on torch's main thread.

The guard interrupts calls to the rendezvous store and replaces their error with the real reason. It also decides
whether the script or a lost host is to blame when a rank fails before any rank has protected its state.
"""

import contextlib
import threading
import time
from collections.abc import Iterator
from datetime import timedelta
from typing import Final

from torch.distributed import DistError
from torch.distributed.elastic.rendezvous import RendezvousError

from holdfast.proto.errors import HoldfastError, JobFailed, TryAgain

from ..options import JobOptions
from .control.client import CONNECT_S
from .control.liveness_port import Ending, farewell, refuses
from .control.startup_deadlines import ARRIVAL_NS, StartupDeadlines
from .host import HostServices
from .ranks.activity import BUSY, processor_ns
from .rendezvous.store_deadlines import disconnect_from

POLL_S: Final = 0.25
STOPPED_S: Final = 5.0
"""Minimum time that a rank may stay stopped before any rank has connected, while it could not be replaced."""
RENDEZVOUS_SLACK_S: Final = 60.0
SETTLE_S: Final = 2.0
"""The death of a host's ranks may be noticed this much earlier than the death of its agent."""
BLOCKED_S: Final = 5.0
"""A main thread that has not acted on a decision for this long is blocked in the store."""


class StartupGuard:
    """Guards one agent's start-up. Its methods are called by torch's main thread."""

    def __init__(self, options: JobOptions, *, protects: bool) -> None:
        """`protects` is whether --protect shows that the script will protect its state. If not, see `_stranded`."""
        self._options = options
        self._protects = protects
        self._waiting: tuple[float, str] | None = None  # the deadline, and the message for missing it
        self._watched: tuple[HostServices, StartupDeadlines] | None = None
        self._last: tuple[HostServices, StartupDeadlines] | None = None  # also set during a new rendezvous
        self._idle: tuple[float, int] | None = None  # since when a host has been gone, and the ranks' CPU time then
        self._restart_at: float | None = None
        self.may_restart = False
        """Whether torchrun has restarts left."""
        self._stopped_s = 0.0  # counted per poll, so that it does not grow while the agent is stopped too
        self._error: HoldfastError | None = None
        self._ended = threading.Event()

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """Guard the agent's run. Raises TryAgain in place of the store's errors during the start-up."""
        threading.Thread(target=self._run, name="holdfast-startup", daemon=True).start()
        try:
            yield
        except (DistError, RendezvousError) as error:
            if self._error is not None:
                raise self._error from None
            if self._protects and self._watched is not None:
                first_line = str(error).partition("\n")[0]
                raise self._blame(f"the rendezvous was lost with its host ({first_line})") from None
            if (lost := self._lost_host()) or self._failed_elsewhere():
                raise self._blame(lost) from None
            raise
        finally:
            self._ended.set()

    def rendezvous(self, timeout: timedelta | None) -> contextlib.AbstractContextManager[None]:
        """Set a deadline for torch's rendezvous, which consists of two waits that its own `timeout` should end."""
        if timeout is None:
            return contextlib.nullcontext()
        return self._waiting_for("the host of the rendezvous", 2 * timeout.total_seconds() + RENDEZVOUS_SLACK_S)

    @contextlib.contextmanager
    def exchange(self) -> Iterator[None]:
        """Set a deadline for an exchange through the store with hosts that have just passed the rendezvous."""
        try:
            with self._waiting_for("another host", max(self._options.host_wait_s, ARRIVAL_NS / 1e9), " (--host-wait)"):
                yield
        except DistError as error:
            first_line = str(error).partition("\n")[0]
            raise self._error or self._blame(f"a host was lost right after the rendezvous ({first_line})") from None

    @contextlib.contextmanager
    def _waiting_for(self, peer: str, seconds: float, option: str = "") -> Iterator[None]:
        self._waiting = time.monotonic() + seconds, f"{peer} did not answer within {seconds:g} s{option}"
        try:
            yield
        finally:
            self._waiting = None

    def watch(self, host: HostServices | None) -> None:
        """Watch a host whose services are up and whose ranks are about to start. Pass None during a new rendezvous."""
        self._watched = self._idle = self._restart_at = None
        if host is not None:
            wait_ns, lease_ns = int(self._options.host_wait_s * 1e9), int(self._options.host_lease_s * 1e9)
            deadlines = StartupDeadlines(time.monotonic_ns(), hosts=host.site.hosts, wait_ns=wait_ns, lease_ns=lease_ns)
            self._watched = self._last = host, deadlines

    @property
    def wants_restart(self) -> bool:
        """Whether the ranks are waiting for a lost host, so that torchrun should restart them."""
        return self._restart_at is not None

    def rank_failed(self) -> None:
        """Handle a rank that failed before any rank protected its state.

        Raises TryAgain if a lost host is the likely cause. Otherwise torchrun restarts the ranks or reports the
        failure.
        """
        if not self.may_restart and (lost := self._lost_host()):
            error = self._blame(f"{lost}, and a rank of this host then failed")
            if isinstance(error, TryAgain):
                raise error

    def say_farewell(self, ending: Ending) -> None:
        """Notify the other hosts that this one exits because its script has ended, unless another host already has."""
        if self._last is not None:
            host = self._last[0]
            for other in host.session.cluster.hosts:
                if other.index != host.index and not other.lost and ending not in host.endings:
                    refuses(other.liveness_port, CONNECT_S, farewell(host.token, ending))

    def _lost_host(self) -> str:
        """Describe the lost host, if any, of a job that has no protected state yet. Waits briefly for evidence."""
        if self._last is None or self._last[0].site.hosts == 1 or self._last[0].supervisor.managed:
            return ""
        host, deadlines = self._last
        began = time.monotonic()
        while not (lost := host.session.lost_host(deadlines)):
            founders = {other.index: other for other in host.session.cluster.hosts if other.index < host.site.hosts}
            # The coordinator probes all hosts, but cannot report the loss of its own host.
            if 0 in founders and refuses(founders[0].liveness_port, CONNECT_S):
                return f"host 0 ({founders[0].name}) was lost (its agent is gone)"
            patience_s = SETTLE_S if len(founders) == host.site.hosts else ARRIVAL_NS / 1e9
            if self._failed_elsewhere() or time.monotonic() - began > patience_s:
                return "" if founders else "the first host's coordinator has never answered"
            self._ended.wait(POLL_S)
        return "" if "finished" in host.endings else lost

    def _blame(self, reason: str) -> HoldfastError:
        """The error for a missing host. If the script failed there, it would fail again, so no retry is suggested."""
        if self._failed_elsewhere():
            return JobFailed("the script failed on another host; see that host's output")
        if self._protects or self._last is None:
            return TryAgain(f"the job did not start: {reason}. Nothing was trained; run it again")
        return TryAgain(f"{reason}; run the job again")

    def _failed_elsewhere(self) -> bool:
        return self._last is not None and "failed" in self._last[0].endings

    # ---- the guard's thread ---------------------------------------------------------------------------

    def _run(self) -> None:
        while not self._ended.wait(POLL_S):
            waiting, watched = self._waiting, self._watched
            if waiting is not None and (reason := self._why_unanswered(*waiting)):
                self._error = self._blame(reason)
                return disconnect_from(self._options.endpoint)
            if watched is None or watched[0].ending:
                continue
            host, deadlines = watched
            if host.supervisor.managed and not host.site.several:
                return None  # it has started, and will have no further rendezvous
            if reason := self._overdue(host, deadlines):
                self._error = self._blame(reason)
                host.end(self._error)
                if not host.site.leads or not self._ended.wait(BLOCKED_S):  # c10d's store may be on any host
                    disconnect_from(self._options.endpoint)
                return None
            if host.supervisor.managed and not host.site.leads and host.session.is_lost(0):
                disconnect_from(self._options.endpoint)  # a managed job continues without the rendezvous
                self._watched = None if host.session.cluster.members else self._watched

    def _why_unanswered(self, deadline_s: float, message: str) -> str:
        """Why the other hosts will not answer in the rendezvous, or an empty string while they may."""
        if self._last is not None and self._last[0].session.last_beat.managed and not self._last[0].ending:
            return "this host's ranks cannot restart, because those of another host have reached protect() or a Trainer"
        return message if time.monotonic() > deadline_s else ""

    def _overdue(self, host: HostServices, deadlines: StartupDeadlines) -> str:
        supervisor = host.supervisor
        if "finished" in host.endings:
            return ""  # an unprotected script has finished there, so that host is not missed
        if not (supervisor.managed or self._protects):
            return self._stranded(host, deadlines) if host.site.hosts > 1 else ""
        grace_s = self._options.limits.stop_grace_ns / 1e9
        stopped = supervisor.stopped_ranks() if grace_s and not supervisor.managed else []
        self._stopped_s = self._stopped_s + POLL_S if stopped else 0.0
        if self._stopped_s > max(STOPPED_S, grace_s):
            return f"rank {stopped[0]} has been stopped for {self._stopped_s:.0f} s (--stop-grace)"
        return host.session.overdue(deadlines) if host.site.hosts > 1 else ""

    def _stranded(self, host: HostServices, deadlines: StartupDeadlines) -> str:
        """Apply the deadline for a script that may or may not protect its state later.

        Its ranks may not need the lost host, so they are terminated only after they have been idle for --host-wait.
        """
        lost = host.session.lost_host(deadlines)
        now, wait_s = time.monotonic(), self._options.host_wait_s
        reason = f"{lost}, and the ranks of this host have been idle for {wait_s:g} s (--host-wait)"
        if not lost:
            self._idle = self._restart_at = None
        elif self._restart_at is not None:
            return reason if now - self._restart_at > BLOCKED_S else ""
        elif self._idle is None or now - self._idle[0] > max(wait_s, SETTLE_S):
            pids = host.supervisor.rank_pids()
            used_ns = sum(map(processor_ns, pids)) // max(1, len(pids))
            before, self._idle = self._idle, (now, used_ns)
            if pids and before is not None and abs(used_ns - before[1]) / 1e9 < BUSY * (now - before[0]):
                if not self.may_restart or self._failed_elsewhere():
                    return reason
                self._restart_at = now
        return ""
