"""A rank's view of the parity that its host keeps: what is protected, what is held, and how to get a slot rebuilt.

    page (shared word) ──▶ protected(): newest step whose parity this host holds, without a call
    protector          ◀── keep(step), rebuild(slot, step), announce(step) and deliver(parity of replicated state)

Everything is best effort but rebuild: without a protector training goes on unprotected, and says so. Not here:
encoding and decoding (ckpt/parity), who keeps what (the placement, made by the coordinator).
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Mapping
from typing import Final

from holdfast.ckpt.memory.client import SmpClient
from holdfast.ckpt.memory.deadlines import allowance_s
from holdfast.ckpt.parity.client import NO_DUTY, PARITY_SLOT, ProtectedPage, ProtectorClient, Rebuilt
from holdfast.ckpt.parity.replica_delivery import Delivery, Image, ParityWork
from holdfast.ckpt.parity.seal_record import SealRecord
from holdfast.proto.errors import HoldfastError, PeerLost, SnapshotError
from holdfast.proto.ids import NO_STEP
from holdfast.proto.messages import HeldParity
from holdfast.proto.recovery.durability import STEP_MAX

from ..rank.config import Identity

log = logging.getLogger(__name__)

REBUILD_S: Final = 600.0
"""Only bounds what no fence ends: the protector's own deadlines notice hosts that are gone."""
REBUILD_READS: Final = 8
"""A rebuild reads K times a host's state, and a host holds it twice: this allows for K = 16."""
REBUILD_MAX_S: Final = 86_000.0
"""The protector refuses a deadline of a day or more."""


class ParityClient:
    """`protected` is of the main thread, `keep` and `announce` of the copy thread, never both at once.

    A delivery may run beside either: a protector that it finds lost is noticed by the next of them.
    """

    def __init__(self, identity: Identity) -> None:
        self._identity = identity
        self._client: ProtectorClient | None = None
        self._page: ProtectedPage | None = None
        self._rebuilding: ProtectorClient | None = None
        self._delivery: Delivery | None = None
        self._missed = False
        self._alarms = 0
        self._alarm = ""
        self.placement = 0
        """Number of the placement of this generation; 0: the job has no parity."""

    def protected(self) -> tuple[int, int]:
        """(placement, step) that this host has protected; (0, NO_STEP) for nothing."""
        if not self._identity.protector:
            return 0, NO_STEP
        try:
            if self._client is not None and self._client.is_lost:  # the page of a dead protector never changes again
                raise PeerLost("the protector has ended")
            if self._page is None:
                self._page = self._connected().page()
            placement, step = self._page.read()
            self._look(self._page.alarms())
        except (HoldfastError, OSError) as error:  # mapping the page takes a descriptor
            self._lost(error)
            return 0, NO_STEP
        return max(0, placement), STEP_MAX if step >= NO_DUTY else step

    def alarm(self) -> str:
        """That replicas were found to differ, in words, once; empty if they were not."""
        found, self._alarm = self._alarm, ""
        return found

    def keep(self, step: int) -> bool:
        """`step` is protected on every host: nobody overwrites its parity until a newer one is. False: nobody heard."""
        if not self._identity.protector:
            return False
        if step == NO_STEP:
            return True
        try:
            self._connected().keep(step)
        except HoldfastError as error:
            self._lost(error)
            return False
        return True

    def announce(self, slot: int, step: int) -> ParityWork | None:
        """This rank is about to keep `step` in `slot`: the parity that it can compute for its host."""
        if not self._identity.protector or not self.placement:
            return None
        try:
            if self._delivery is None:
                self._delivery = Delivery(self._connected(), slot)
            return self._delivery.announce(step, self.placement)
        except HoldfastError as error:
            self._lost(error)
            return None

    def deliver(self, work: ParityWork, images: Mapping[int, Image]) -> None:
        """Compute it, from this rank's replica, until let_go(). If this raises, the protector fetches the data."""
        if (delivery := self._delivery) is not None:
            delivery.deliver(work, images)

    def let_go(self) -> None:
        """The live state is about to change: nothing reads it any more when this returns (any thread)."""
        if (delivery := self._delivery) is not None:
            delivery.stop()

    def rebuild(self, slot: int, step: int, partition: int, host_bytes: int) -> Rebuilt:
        """Have this host's snapshot manager hold `slot` after `step`, as it was kept under that partition.

        `host_bytes`: the size of a host's snapshots. SnapshotIncomplete: not enough shards.
        """
        if not self._identity.protector:
            raise SnapshotError("no protector on this host", slot=slot, step=step)
        try:
            self._rebuilding = self._connected()
            deadline_s = min(REBUILD_S + allowance_s(REBUILD_READS * host_bytes), REBUILD_MAX_S)
            return self._rebuilding.rebuild(slot, step, partition=partition, deadline_s=deadline_s)
        except PeerLost as error:
            self._lost(error)
            raise SnapshotError("the protector was lost while it rebuilt", slot=slot, step=step) from error
        finally:
            self._rebuilding = None

    def interrupt(self) -> None:
        """End a rebuild or delivery that is under way (any thread): a newer generation decides anew."""
        self.let_go()
        if (client := self._rebuilding) is not None:
            client.close()

    def _look(self, alarms: int) -> None:
        """Learn why, if replicas were found to differ since."""
        if alarms > self._alarms:
            self._alarm = str(self._connected().status()["mismatch"])
            self._alarms = alarms
            log.error("%s", self._alarm)

    def _connected(self) -> ProtectorClient:
        if self._client is None:
            identity = self._identity
            self._client = ProtectorClient(
                identity.protector, job=identity.job, token=identity.token, role="rank", timeout_s=2.0
            )
            self._missed = False
        return self._client

    def _lost(self, error: Exception) -> None:
        if not self._missed:  # it is asked at every step, and may take a moment to be there again
            log.warning("no protector: %s", error)
        self._missed = True
        with contextlib.suppress(OSError):
            if self._page is not None:
                self._page.close()
            if self._client is not None:
                self._client.close()
        self._client, self._page, self._delivery, self._alarms = None, None, None, 0


def held_parity(client: SmpClient) -> tuple[HeldParity, ...]:
    """The parity that a host's snapshot manager holds whole."""
    held: dict[tuple[int, int, int, int], list[int]] = {}
    for half in client.list():
        if half.slot != PARITY_SLOT or not half.whole:
            continue
        try:
            with client.open(half.slot, half.half) as mapped:
                table = mapped.half.read()
        except SnapshotError as error:
            log.warning("parity that cannot be read: %s", error)
            continue
        partition, *others = {SealRecord.from_json(record).partition for record in table.metadata["records"]}
        if others:
            continue  # it gives nothing back that ranks could go on from
        for entry in table.entries:
            if entry.state == "parity":
                _, stripe, index = entry.name.split(".")
                key = (int(table.metadata["placement"]), int(stripe), int(index), partition)
                held.setdefault(key, []).append(table.step)
    return tuple(HeldParity(*key[:3], frozenset(steps), key[3]) for key, steps in sorted(held.items()))
