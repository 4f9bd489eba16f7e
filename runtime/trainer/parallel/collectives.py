"""Waits for the collectives that ZeRO-2, ZeRO-3 and tensor parallelism run inside a pass or an update."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from holdfast.proto.lease import Phase

from ...base.rank.fault_injection import Injector
from ...base.rank.heartbeat import Lease
from ..comm.group import Group
from ..comm.mailbox import Work


@dataclass(slots=True)
class InPass:
    """The connections and the position of one run of the executor, or of one update."""

    group: Group
    lease: Lease
    injector: Injector | None
    step: int
    microbatch: int = -1

    def wait(self, work: Work, point: str) -> None:
        """Wait without appearing hung. `point` names the collective for fault injection. Raises Fenced or PeerLost."""
        with self.waiting(point):
            self.group.wait(work)

    @contextmanager
    def waiting(self, point: str = "") -> Iterator[None]:
        """Like wait(), around calls that block."""
        phase = self.lease.page.phase
        if point and self.injector is not None:
            self.injector.at(point, self.step, self.microbatch)
        self.lease.renew(Phase.WAITING)
        yield
        self.lease.renew(phase)
