"""Enforces the deadlines of the start-up (startup.py) on torch's main thread, from a thread of its own.

torch's store client has no timeout that holds against a server that is frozen or without power: every call blocks for
ever. The guard therefore shuts down this process's connections to the rendezvous, which makes the call raise, and
replaces that error by the real reason.
"""

from __future__ import annotations

import contextlib
import os
import socket
import threading
import time
from collections.abc import Iterator
from datetime import timedelta
from typing import Any, Final

from torch.distributed import DistError
from torch.distributed.elastic.rendezvous import RendezvousError

from holdfast.proto.address import split
from holdfast.proto.errors import TryAgain

from ..options import JobOptions
from .bootstrap import RENDEZVOUS_PORT
from .site import HostServices
from .startup import ARRIVAL_NS, StartupDeadlines

POLL_S: Final = 0.25
STOPPED_S: Final = 5.0
"""Least time that a rank may be stopped while no rank has connected, and none could be replaced."""
RENDEZVOUS_SLACK_S: Final = 60.0


class StartupGuard:
    """See the module's docstring. Its methods are for torch's main thread."""

    def __init__(self, options: JobOptions, *, protects: bool) -> None:
        """`protects`: the script's text shows that it will protect its state. Others stay torchrun's until they do."""
        self._options = options
        self._protects = protects
        self._waiting: tuple[float, str] | None = None  # deadline, and what is waited for
        self._watched: tuple[HostServices, StartupDeadlines] | None = None
        self._stopped_s = 0.0  # added up by observation, so that it does not grow while the agent is stopped too
        self._error: TryAgain | None = None
        self._ended = threading.Event()

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """Guard the agent's run. Raises TryAgain in place of the store's errors during the start-up."""
        threading.Thread(target=self._run, name="holdfast-startup", daemon=True).start()
        try:
            yield
        except (DistError, RendezvousError) as error:
            if self._error is None and not (self._protects and self._watched is not None):
                raise
            first_line = str(error).partition("\n")[0]
            raise self._error or _failure(f"the rendezvous is gone with its host ({first_line})") from None
        finally:
            self._ended.set()

    def rendezvous(self, handler: Any) -> contextlib.AbstractContextManager[None]:
        """Bound torch's rendezvous, which consists of two waits that its own timeout should have ended."""
        limits = getattr(getattr(handler, "_settings", None), "timeout", None)  # c10d's; a static one has `timeout`
        timeout = getattr(limits, "join", getattr(handler, "timeout", None))
        if not isinstance(timeout, timedelta):
            return contextlib.nullcontext()
        return self._waiting_for("the host of the rendezvous", 2 * timeout.total_seconds() + RENDEZVOUS_SLACK_S)

    @contextlib.contextmanager
    def exchange(self) -> Iterator[None]:
        """Bound an exchange through the store with hosts that have just passed the rendezvous."""
        try:
            with self._waiting_for("another host", max(self._options.host_wait_s, ARRIVAL_NS / 1e9), " (--host-wait)"):
                yield
        except DistError as error:
            first_line = str(error).partition("\n")[0]
            raise self._error or _failure(f"a host was lost right after the rendezvous ({first_line})") from None

    @contextlib.contextmanager
    def _waiting_for(self, whom: str, seconds: float, option: str = "") -> Iterator[None]:
        self._waiting = time.monotonic() + seconds, f"{whom} did not answer within {seconds:g} s{option}"
        try:
            yield
        finally:
            self._waiting = None

    def watch(self, host: HostServices | None) -> None:
        """The host's services are up, and its ranks about to start; None: torchrun gathers the hosts again."""
        self._watched = None
        if host is not None:
            wait_ns, lease_ns = int(self._options.host_wait_s * 1e9), int(self._options.host_lease_s * 1e9)
            deadlines = StartupDeadlines(time.monotonic_ns(), hosts=host.site.hosts, wait_ns=wait_ns, lease_ns=lease_ns)
            self._watched = host, deadlines

    # ---- the guard's thread ---------------------------------------------------------------------------

    def _run(self) -> None:
        while not self._ended.wait(POLL_S):
            waiting, watched = self._waiting, self._watched
            if waiting is not None and time.monotonic() > waiting[0]:
                self._error = _failure(waiting[1])
                return disconnect_from(self._options.endpoint)
            if watched is None or watched[0].ending:
                continue
            host, deadlines = watched
            if reason := self._overdue(host, deadlines):
                self._error = _failure(reason)
                host.end(self._error)
                return None if host.site.leads else disconnect_from(self._options.endpoint)
            if host.supervisor.managed and not host.site.leads and host.session.is_lost(0):
                disconnect_from(self._options.endpoint)  # a managed job goes on without the rendezvous
                self._watched = self._watched if not host.session.has_started else None

    def _overdue(self, host: HostServices, deadlines: StartupDeadlines) -> str:
        supervisor = host.supervisor
        if not (supervisor.managed or self._protects):
            return ""
        grace_s = self._options.limits.stop_grace_ns / 1e9
        stopped = supervisor.stopped_ranks() if grace_s and not supervisor.managed else []
        self._stopped_s = self._stopped_s + POLL_S if stopped else 0.0
        if self._stopped_s > max(STOPPED_S, grace_s):
            return f"rank {stopped[0]} has been stopped for {self._stopped_s:.0f} s (--stop-grace)"
        return host.session.overdue(deadlines) if host.site.hosts > 1 else ""


def _failure(reason: str) -> TryAgain:
    return TryAgain(f"the job did not start: {reason}. Nothing was trained; run it again")


def disconnect_from(endpoint: str) -> None:
    """Shut down this process's own connections to the rendezvous at `endpoint`: calls that wait on them raise."""
    try:
        found = socket.getaddrinfo(*split(endpoint, RENDEZVOUS_PORT), type=socket.SOCK_STREAM)
        descriptors = [int(name) for name in os.listdir("/proc/self/fd")]
    except (OSError, ValueError):
        return
    peers = {address[:2] for *_, address in found}
    for descriptor in descriptors:
        with contextlib.suppress(OSError):
            if not os.readlink(f"/proc/self/fd/{descriptor}").startswith("socket:"):
                continue
            with socket.socket(fileno=os.dup(descriptor)) as connection:  # a copy: torch may close its own meanwhile
                if connection.family in (socket.AF_INET, socket.AF_INET6):
                    address, port = connection.getpeername()[:2]
                    if (address.removeprefix("::ffff:"), port) in peers:
                        connection.shutdown(socket.SHUT_RDWR)
