"""A rank's client for its host's parity service: what is protected, and rebuilding a snapshot.

    shared page     ──▶ protected(): newest step whose parity this host holds, read without an RPC
                        is_stalled(): whether this host has stopped storing parity
    parity service  ◀── keep(step), rebuild(slot, step)

Everything except rebuild() is best effort: without the service, training continues unprotected and logs a warning.
ckpt/parity encodes and decodes, and the coordinator decides the placement.
"""

import contextlib
import logging
import time
from typing import Final

from holdfast.ckpt.memory.budget import PARITY_SLOT
from holdfast.ckpt.memory.client import ManagerClient
from holdfast.ckpt.memory.deadlines import allowance_s
from holdfast.ckpt.parity.client import ParityServiceClient, Rebuilt
from holdfast.ckpt.parity.seal_record import SealRecord
from holdfast.ckpt.parity.shared_page import NO_DUTY, ProtectedPage
from holdfast.proto.errors import HoldfastError, PeerLost, SnapshotError
from holdfast.proto.ids import NO_STEP
from holdfast.proto.messages.rank import HeldParity
from holdfast.proto.recovery.durability import STEP_MAX, ParityProgress

from ..rank.config import Identity

log = logging.getLogger(__name__)

REBUILD_S: Final = 600.0
"""A backstop for waits that no fence ends. The service's own deadlines detect lost hosts."""
REBUILD_READS: Final = 8
"""A rebuild reads K times a host's state, and a host holds it twice: this allows for K = 16."""
REBUILD_MAX_S: Final = 86_000.0
"""The parity service rejects a deadline of a day or more."""


class ParityClient:
    """The main thread calls `protected`, and the copy thread calls `keep`, never concurrently."""

    def __init__(self, identity: Identity) -> None:
        self._identity = identity
        self._client: ParityServiceClient | None = None
        self._page: ProtectedPage | None = None
        self._rebuilding: ParityServiceClient | None = None
        self._missed = False
        self._blocks = 0
        self._progress = ParityProgress()
        self.placement = 0
        """Number of this generation's placement, or 0 if the job has no parity."""

    def protected(self) -> tuple[int, int]:
        """Return the (placement, step) that this host has protected, or (0, NO_STEP)."""
        if not self._identity.parity_service:
            return 0, NO_STEP
        try:
            if self._client is not None and self._client.is_lost:  # a dead service's page never changes again
                raise PeerLost("the parity service has exited")
            if self._page is None:
                self._page = self._connected().page()
            placement, step = self._page.read()
            self._blocks = self._page.progress()
        except (HoldfastError, OSError) as error:  # mapping the page takes a descriptor
            self._lost(error)
            return 0, NO_STEP
        return max(0, placement), STEP_MAX if step >= NO_DUTY else step

    def is_stalled(self, steps: tuple[int, int], host_bytes: int) -> bool:
        """Whether parity has stalled on this host while the rank has held these `steps`. Call protected() first.

        No block is stored while the host's snapshots are digested, so their size `host_bytes` extends the limit.
        """
        state = (self.placement, steps, self._blocks)
        return bool(self.placement) and self._progress.is_stalled(time.monotonic(), state, allowance_s(host_bytes))

    def obstacle(self) -> str:
        """Return what keeps this host from storing parity, or "". Call protected() first."""
        if self._missed:
            return "the parity service is not running"
        return self._page.obstacle() if self._page is not None else ""

    def keep(self, step: int) -> None:
        """Retain the parity of `step`, protected on all hosts, until a newer step is."""
        if not self._identity.parity_service or step == NO_STEP:
            return
        try:
            self._connected().keep(step)
        except HoldfastError as error:
            self._lost(error)

    def rebuild(self, slot: int, step: int, partition: int, host_bytes: int) -> Rebuilt:
        """Rebuild the snapshot of `slot` for that step and partition in this host's snapshot manager.

        `host_bytes` is the size of a host's snapshots. Raises SnapshotIncomplete if too few shards are left.
        """
        if not self._identity.parity_service:
            raise SnapshotError("this host has no parity service", slot=slot, step=step)
        try:
            self._rebuilding = self._connected()
            deadline_s = min(REBUILD_S + allowance_s(REBUILD_READS * host_bytes), REBUILD_MAX_S)
            return self._rebuilding.rebuild(slot, step, partition=partition, deadline_s=deadline_s)
        except PeerLost as error:
            self._lost(error)
            raise SnapshotError("the parity service was lost during the rebuild", slot=slot, step=step) from error
        finally:
            self._rebuilding = None

    def end_early_rebuild(self) -> bool:
        """End any rebuild that began during this rank's setup. Returns False if one may still write to a buffer."""
        if not self._identity.parity_service or not self._identity.incarnation:
            return True
        try:
            self._connected().resumed(self._identity.rank)
        except HoldfastError as error:
            self._lost(error)
            return False
        return True

    def interrupt(self) -> None:
        """Abort a rebuild in progress, because a newer generation supersedes it (any thread)."""
        if (client := self._rebuilding) is not None:
            client.close()

    def _connected(self) -> ParityServiceClient:
        if self._client is None:
            identity = self._identity
            self._client = ParityServiceClient(
                identity.parity_service, job=identity.job, token=identity.token, role="rank", timeout_s=2.0
            )
            self._missed = False
        return self._client

    def _lost(self, error: Exception) -> None:
        if not self._missed:  # warn once: it is polled every step, and a restart takes a moment
            log.warning("the parity service is unavailable: %s", error)
        self._missed = True
        with contextlib.suppress(OSError):
            if self._page is not None:
                self._page.close()
            if self._client is not None:
                self._client.close()
        self._client = None
        self._page = None


def held_parity(client: ManagerClient) -> tuple[HeldParity, ...]:
    """Return the complete parity that a host's snapshot manager holds."""
    held: dict[tuple[int, int, int, int], list[int]] = {}
    for buffer in client.list():
        if buffer.slot != PARITY_SLOT or not buffer.whole:
            continue
        try:
            with client.open(buffer.slot, buffer.index) as mapped:
                table = mapped.buffer.read()
        except SnapshotError as error:
            log.warning("cannot read stored parity: %s", error)
            continue
        partition, *others = {SealRecord.from_json(record).partition for record in table.metadata["records"]}
        if others:
            continue  # it mixes partitions, so ranks could not resume from what it decodes to
        for entry in table.entries:
            if entry.state == "parity":
                _, stripe, index = entry.name.split(".")
                key = (int(table.metadata["placement"]), int(stripe), int(index), partition)
                held.setdefault(key, []).append(table.step)
    return tuple(HeldParity(*key[:3], frozenset(steps), key[3]) for key, steps in sorted(held.items()))
