"""The snapshot manager's client. Calls block, have a deadline, and may be made from any thread.

    ManagerClient(...) ── hello ──▶ manager            one request at a time; each connection is one lease
      .arena(slot, index, nbytes)  ▸ writable MappedBuffer: buffer.begin() ▸ bytes ▸ buffer.finish()
      .copied(slot, index, step)   ▸ returns when the manager has seen COPIED in its own mapping
      .list() .open(slot, index)   ▸ private MappedBuffer of a SEALED buffer: buffer.read() ▸ buffer.verify()

The client neither retries nor reconnects, because only the caller can decide how to handle a lost manager. After
PeerLost the client is closed, but its buffers remain mapped and can be offered to the next manager with adopt(). Tables
and tensors stay in shared memory and never cross the socket. A returned MappedBuffer owns the received descriptor.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from holdfast.proto.errors import SnapshotError

from ..ipc.rpc import Client, FrameLimits
from .deadlines import allowance_s
from .memfd import MappedBuffer

LIMITS: Final = FrameLimits(64 << 10)
_PREPARED_MAX: Final = 512  # each takes a descriptor
QUICK_S: Final = 3.0
"""The deadline of requests that need no real work. If it expires, the manager or its host is stopped."""


@dataclass(frozen=True, slots=True)
class BufferInfo:
    """A description of one snapshot buffer that the manager holds.

    Attributes:
        slot: The slot that the buffer belongs to.
        index: The buffer's index within the slot.
        step: The step in the buffer's header.
        state: EMPTY, FILLING, COPIED, SEALED or CORRUPT. COPIED and SEALED buffers can be opened.
        nbytes: The buffer's size.
        fill: The number of snapshots that have been started in this memory.
        partition: The number of the layer partition that the snapshot was taken under (proto/planning/plan.py).
        memory: Identifies the underlying memory, so that a replaced buffer can be detected.
    """

    slot: int
    index: int
    step: int
    state: str
    nbytes: int
    fill: int = 0
    partition: int = 0
    memory: int = field(default=0, compare=False)

    @property
    def whole(self) -> bool:
        """Whether the buffer holds a complete snapshot and can be opened."""
        return self.state in ("COPIED", "SEALED")


class ManagerClient(Client):
    """A connection to the host's snapshot manager.

    Methods identify a buffer by `slot`, the rank whose state it holds, and `index`, its index within the slot. Every
    method raises PeerLost if the manager is gone or misses the deadline.

    Args:
        socket_name: The name of the manager's abstract Unix socket.
        job: The job's id.
        token: The job's secret token.
        role: "rank", "standby", "agent", "saver", "admin" or "protector". It determines the permitted calls.
        rank: The caller's rank, or -1.
        incarnation: The incarnation of the calling rank.
        trainer: The number, within the script, of the trainer whose buffers are accessed. 0 selects the newest trainer
            that has a snapshot.
        timeout_s: The base deadline of a call. Calls that process data add time in proportion to its size.

    Raises:
        PeerLost: No manager is running.
    """

    def __init__(
        self,
        socket_name: str,
        *,
        job: str,
        token: str,
        role: str,
        rank: int = -1,
        incarnation: int = 0,
        trainer: int = 0,
        timeout_s: float = 10.0,
    ) -> None:
        self._job = job
        self._quick_s = min(timeout_s, QUICK_S)
        identity = {
            "job": job,
            "token": token,
            "role": role,
            "rank": rank,
            "incarnation": incarnation,
            "trainer": trainer,
        }
        super().__init__(
            socket_name, "snapshot manager", limits=LIMITS, timeout_s=timeout_s, hello_s=self._quick_s, **identity
        )

    # ---- ranks ------------------------------------------------------------------------------------------

    def expect(self, slot: int, nbytes: int) -> None:
        """Declare that each buffer of `slot` will need `nbytes`. This allocates nothing."""
        self._call("expect", self._quick_s, slot=slot, nbytes=nbytes)

    def admit(self, *, parity: bool = False, report: bool = False) -> str:
        """Check that all memory declared on this host fits.

        Args:
            parity: Wait briefly for the parity service to declare its memory.
            report: Request the summary line for the user.

        Returns:
            The summary line for the first caller that requests it, otherwise "".

        Raises:
            SnapshotError: The host does not have enough memory.
        """
        wait_ms = int(QUICK_S * 1000) if parity else 0
        return str(self._call("admit", self._timeout_s + QUICK_S, wait_ms=wait_ms, report=report)["line"])

    def arena(self, slot: int, index: int, nbytes: int, node: int | None = None) -> MappedBuffer:
        """Map a buffer for writing, allocating it if it is missing or too small.

        Args:
            slot: The buffer's slot.
            index: The buffer's index within the slot.
            nbytes: The minimum size.
            node: The preferred NUMA node for new memory.

        Returns:
            The writable mapping.

        Raises:
            SnapshotError: The host does not have enough memory.
        """
        reply = self._call(
            "arena", self._working_s(nbytes), want_fd=True, slot=slot, index=index, nbytes=nbytes, node=node
        )
        return MappedBuffer(reply["fd"], self._job, slot=slot, index=index)

    def copied(self, slot: int, index: int, step: int) -> None:
        """Report that `step` has been copied into a buffer.

        Raises:
            SnapshotIncomplete: The manager's mapping of the buffer does not hold a complete snapshot of that step.
        """
        self._call("copied", self._quick_s, slot=slot, index=index, step=step)

    def adopt(self, slot: int, index: int, mapped: MappedBuffer) -> bool:
        """Offer a buffer that is still mapped to a manager that may have been restarted.

        Args:
            slot: The buffer's slot.
            index: The buffer's index within the slot.
            mapped: The caller's mapping.

        Returns:
            True if the manager now holds this memory. False if it has a newer snapshot, which arena() returns.

        Raises:
            SnapshotError: `mapped` is closed.
            SnapshotCorrupt: The memory is not a valid buffer of this job.
        """
        if mapped.fd < 0:
            raise SnapshotError("cannot offer a closed snapshot buffer to the manager", slot=slot, index=index)
        return bool(self._call("adopt", self._quick_s, fd=mapped.fd, slot=slot, index=index)["adopted"])

    def drop(self, slot: int, index: int) -> None:
        """Free a buffer's memory."""
        self._call("drop", self._quick_s + allowance_s(self.held_bytes()), slot=slot, index=index)

    # ---- all processes----------------------------------------------------------------------------------

    def list(self) -> tuple[BufferInfo, ...]:
        """Return every buffer that the manager holds, sorted by slot and index."""
        return tuple(BufferInfo(**row) for row in self._call("list", self._quick_s)["buffers"])

    def watch(self, since: int, wait_s: float) -> tuple[int, tuple[BufferInfo, ...]]:
        """Wait for the list of buffers to change. Other calls on this client block in the meantime.

        Args:
            since: The last version that the caller has seen.
            wait_s: The maximum time to wait for another version.

        Returns:
            The current version and the list of buffers.
        """
        reply = self._call("watch", wait_s + QUICK_S, since=since, wait_ms=int(wait_s * 1000))
        return int(reply["version"]), tuple(BufferInfo(**row) for row in reply["buffers"])

    def open(self, slot: int, index: int) -> MappedBuffer:
        """Map a complete snapshot for reading.

        Returns:
            A private mapping. The caller must still read() and verify() it.

        Raises:
            SnapshotIncomplete: The buffer does not exist or holds no complete snapshot.
            SnapshotCorrupt: The snapshot is marked corrupt.
        """
        reply = self._call("open", self._working_s(), want_fd=True, slot=slot, index=index)
        return MappedBuffer(reply["fd"], self._job, slot=slot, index=index, writable=False)

    def corrupt(self, slot: int, index: int, step: int) -> bool:
        """Report a digest mismatch in the snapshot of `step`, which the manager then checks itself.

        Returns:
            True if the snapshot is marked corrupt. False if the manager finds it intact or overwritten.
        """
        return bool(self._call("corrupt", self._working_s(), slot=slot, index=index, step=step)["marked"])

    def verified(self, slot: int, index: int, fill: int) -> None:
        """Report that all data of this fill was just read and matches its sealed digest."""
        self._call("verified", self._quick_s, slot=slot, index=index, fill=fill)

    def verify(self, slot: int, index: int, fill: int, since_ns: int) -> None:
        """Return once some process of this host has verified this fill after `since_ns` (time.monotonic_ns).

        Raises:
            SnapshotCorrupt: The data does not match its sealed digest. The buffer is then marked corrupt.
            SnapshotIncomplete: The buffer was overwritten.
        """
        self._call("verify", self._working_s(), slot=slot, index=index, fill=fill, since_ns=since_ns)

    def held_bytes(self) -> int:
        """Return the total size of the buffers that the manager holds, or their declared size if that is larger."""
        return int(self._call("size")["nbytes"])

    def _working_s(self, nbytes: int = 0) -> float:
        """Return the deadline of a request that may compete for the manager's CPUs with work on every buffer."""
        return self._timeout_s + allowance_s(nbytes + self.held_bytes())

    def stats(self) -> dict[str, Any]:
        """Return the manager's counters, memory use, connections by role, and pid."""
        stats = self._call("stats", self._quick_s)["stats"]
        assert isinstance(stats, dict)
        return stats

    # ---- parity service and agent -----------------------------------------------------------------------

    def prepare(self, sizes: Sequence[int]) -> None:
        """Start to allocate the buffers that this host will need, unless it has some. Only for the parity service.

        Args:
            sizes: Their sizes in bytes, the most needed first.
        """
        self._call("prepare", self._quick_s, sizes=[*sizes[:_PREPARED_MAX]])

    def seal(self, slot: int, index: int, memory: int, fill: int, digest: bytes) -> bool:
        """Seal a fill with a digest that the parity service computed. Only that service may call this.

        Args:
            slot: The buffer's slot.
            index: The buffer's index within the slot.
            memory: The `BufferInfo.memory` of the buffer that was digested.
            fill: The fill that was digested.
            digest: The digest of all of its data.

        Returns:
            Whether the buffer is now SEALED with this digest.

        Raises:
            SnapshotIncomplete: The buffer's memory was replaced.
        """
        values: dict[str, Any] = {"slot": slot, "index": index, "memory": memory, "fill": fill, "digest": digest.hex()}
        reply = self._call("seal", self._quick_s, **values)
        return bool(reply["sealed"])

    def bye(self) -> None:
        """End the job: the manager frees all memory and exits. Only an agent or an admin may call this."""
        self._call("bye", self._quick_s)
