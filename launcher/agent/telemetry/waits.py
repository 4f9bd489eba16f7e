"""Reports the waits of a host that no leader can report: for the rendezvous, and those of `AgentProtocol.wait`."""

import contextlib
import threading
import time
from collections.abc import Iterator
from typing import Final

from holdfast.proto.log import job_log

from ...messages import NOTABLE_NS, REMINDER_NS
from ..control.protocol import OwnWait
from ..run_context import LocalRun

POLL_S: Final = 1.0


class HostWaits:
    """Any thread may use it."""

    def __init__(self, run: LocalRun, rendezvous: str) -> None:
        """`rendezvous` describes the wait for the other hosts, and is empty if there are none."""
        self._run = run
        self._rendezvous = rendezvous
        self._met_ns = time.monotonic_ns()

    def current(self) -> OwnWait | None:
        """The wait that is worth reporting, if any."""
        now_ns = time.monotonic_ns()
        if (host := self._run.host) is not None:
            self._met_ns = now_ns
            return host.own_wait()
        is_notable = self._rendezvous and now_ns - self._met_ns >= NOTABLE_NS
        return OwnWait(now_ns - self._met_ns, self._rendezvous) if is_notable else None

    def seconds(self) -> float:
        """The length of that wait, or 0."""
        return wait.waited_ns / 1e9 if (wait := self.current()) is not None else 0.0

    def why_stalled(self) -> str | None:
        """Like `RunningHost.why_stalled`, including the host's own waits."""
        if (wait := self.current()) is not None:
            return wait.text
        return host.why_stalled() if (host := self._run.host) is not None else None

    @contextlib.contextmanager
    def announced(self) -> Iterator[None]:
        """Log each wait, and repeat that now and then."""
        ended = threading.Event()
        if self._rendezvous:
            threading.Thread(target=self._announce, args=(ended,), name="holdfast-waits", daemon=True).start()
        try:
            yield
        finally:
            ended.set()

    def _announce(self, ended: threading.Event) -> None:
        said = None
        while not ended.wait(POLL_S):
            if (wait := self.current()) is None:
                said = None
            elif said != (news := (wait.text, wait.waited_ns // REMINDER_NS)):
                said = news
                job_log.info(f"after {wait.waited_ns / 1e9:.0f} s, still {wait.text}")
