"""Waits for the collectives that ZeRO-2, ZeRO-3 and tensor parallelism run inside a forward or backward pass."""

from __future__ import annotations

from dataclasses import dataclass

from holdfast.proto.lease import Phase

from ..comm.group import Group
from ..comm.mailbox import Work
from ..rank.fault_injection import Injector
from ..rank.heartbeat import Lease


@dataclass(slots=True)
class InPass:
    """The connections and the position of one run of the executor."""

    group: Group
    lease: Lease
    injector: Injector | None
    step: int
    microbatch: int = -1

    def wait(self, work: Work, point: str) -> None:
        """Wait without appearing hung. `point` names the collective for fault injection. Raises Fenced or PeerLost."""
        phase = self.lease.page.phase
        if self.injector is not None:
            self.injector.at(point, self.step, self.microbatch)
        self.lease.renew(Phase.WAITING)
        self.group.wait(work)
        self.lease.renew(phase)
