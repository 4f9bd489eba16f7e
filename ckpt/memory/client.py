"""The client of the snapshot manager: blocking calls with a deadline, from any thread.

    SmpClient(...) ── hello ──▶ manager            one request at a time, one connection = one lease
      .arena(slot, half, nbytes)  ▸ MappedHalf, writable: half.begin() ▸ bytes ▸ half.finish()
      .copied(slot, half, step)   ▸ returns when the manager has seen COPIED in the memory that it holds
      .list() .open(slot, half)   ▸ MappedHalf, a private view of a SEALED half: half.read() ▸ half.verify()

Does not retry and does not reconnect: whoever uses it knows what a lost manager means for it. After PeerLost
the client is closed, and the arenas that were handed out are still mapped: offer them to the next manager
with adopt(). Tables and tensors never travel here: they lie in the arenas. Invariant: a descriptor that arrives is
owned by the MappedHalf returned.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, Final

from holdfast.proto.errors import SnapshotError

from ..ipc.rpc import Client, FrameLimits
from .deadlines import allowance_s
from .memfd import MappedHalf

__all__ = ["HalfInfo", "MappedHalf", "SmpClient"]

LIMITS: Final = FrameLimits(64 << 10)
QUICK_S: Final = 3.0
"""Deadline of what the manager answers without working: it is stopped, or its host is, if this passes."""


@dataclass(frozen=True, slots=True)
class HalfInfo:
    """One half that the manager holds."""

    slot: int
    half: int
    step: int
    state: str
    """EMPTY, FILLING, COPIED, SEALED or CORRUPT; COPIED and SEALED ones can be opened."""
    nbytes: int
    fill: int = 0
    partition: int = 0
    """Number of the partition of the job under which its state was made (proto/plan.py)."""
    memory: int = field(default=0, compare=False)
    """Tells memory that was replaced by other memory."""

    @property
    def whole(self) -> bool:
        """Whether it can be opened."""
        return self.state in ("COPIED", "SEALED")


class SmpClient(Client):
    """A connection to the host's snapshot manager. Raises PeerLost when there is none."""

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
        """`trainer`: number of the one in the script whose halves are meant; 0: the newest that has any."""
        self._job = job
        self._quick_s = min(timeout_s, QUICK_S)
        who = {"job": job, "token": token, "role": role, "rank": rank, "incarnation": incarnation, "trainer": trainer}
        super().__init__(
            socket_name, "snapshot manager", limits=LIMITS, timeout_s=timeout_s, hello_s=self._quick_s, **who
        )

    # ---- ranks ------------------------------------------------------------------------------------------

    def expect(self, slot: int, nbytes: int) -> None:
        """Declare that each half of `slot` will need `nbytes`. Allocates nothing."""
        self._call("expect", self._quick_s, slot=slot, nbytes=nbytes)

    def admit(self, *, parity: bool = False, report: bool = False) -> str:
        """Raise SnapshotError unless all memory that was declared on this host fits.

        `parity`: wait a moment for the protector's declaration. `report`: return a line for the user, if no other
        caller has got it.
        """
        wait_ms = int(QUICK_S * 1000) if parity else 0
        return str(self._call("admit", self._timeout_s + QUICK_S, wait_ms=wait_ms, report=report)["line"])

    def arena(self, slot: int, half: int, nbytes: int) -> MappedHalf:
        """Memory of at least `nbytes` for this half. Raises SnapshotError when the host has no room."""
        reply = self._call("arena", self._working_s(nbytes), want_fd=True, slot=slot, half=half, nbytes=nbytes)
        return MappedHalf(reply["fd"], self._job, slot=slot, index=half)

    def copied(self, slot: int, half: int, step: int) -> None:
        """Tell that `step` is COPIED. SnapshotIncomplete if the memory that it holds says otherwise."""
        self._call("copied", self._quick_s, slot=slot, half=half, step=step)

    def adopt(self, slot: int, half: int, mapped: MappedHalf) -> bool:
        """Offer memory to a manager that may be new. False: it has something newer; ask for its arena()."""
        if mapped.fd < 0:
            raise SnapshotError("a closed arena cannot be offered", slot=slot, half=half)
        return bool(self._call("adopt", self._quick_s, fd=mapped.fd, slot=slot, half=half)["adopted"])

    def drop(self, slot: int, half: int) -> None:
        """Give a half's memory back."""
        self._call("drop", self._quick_s + allowance_s(self.held_bytes()), slot=slot, half=half)

    # ---- everybody --------------------------------------------------------------------------------------

    def list(self) -> tuple[HalfInfo, ...]:
        """Every half that it holds, by slot and half."""
        return tuple(HalfInfo(**row) for row in self._call("list", self._quick_s)["halves"])

    def watch(self, since: int, wait_s: float) -> tuple[int, tuple[HalfInfo, ...]]:
        """(version, list) as soon as the version is not `since`, or after `wait_s`. Occupies this client."""
        reply = self._call("watch", wait_s + QUICK_S, since=since, wait_ms=int(wait_s * 1000))
        return int(reply["version"]), tuple(HalfInfo(**row) for row in reply["halves"])

    def open(self, slot: int, half: int) -> MappedHalf:
        """A private view of a half that is whole. The reader still has to read() and verify() it."""
        reply = self._call("open", self._working_s(), want_fd=True, slot=slot, half=half)
        return MappedHalf(reply["fd"], self._job, slot=slot, index=half, writable=False)

    def corrupt(self, slot: int, half: int, step: int) -> bool:
        """Report a digest mismatch. False: the manager, looking itself, finds that step intact, or gone."""
        return bool(self._call("corrupt", self._working_s(), slot=slot, half=half, step=step)["marked"])

    def verified(self, slot: int, half: int, fill: int) -> None:
        """Report that all data of this fill was just read and has its sealed digest."""
        self._call("verified", self._quick_s, slot=slot, half=half, fill=fill)

    def verify(self, slot: int, half: int, fill: int, since_ns: int) -> None:
        """Return once some process of this host has verified this fill after `since_ns` (time.monotonic_ns).

        Raises:
            SnapshotCorrupt: The data does not have its sealed digest. The half is then marked corrupt.
            SnapshotIncomplete: The half was overwritten.
        """
        self._call("verify", self._working_s(), slot=slot, half=half, fill=fill, since_ns=since_ns)

    def held_bytes(self) -> int:
        """The size of all halves that the manager holds or has been told to expect."""
        return int(self._call("size")["nbytes"])

    def _working_s(self, nbytes: int = 0) -> float:
        """The deadline of a request that may share the manager's CPUs with work on every half of the host."""
        return self._timeout_s + allowance_s(nbytes + self.held_bytes())

    def stats(self) -> dict[str, Any]:
        stats = self._call("stats", self._quick_s)["stats"]
        assert isinstance(stats, dict)
        return stats

    # ---- protectors, agents -----------------------------------------------------------------------------

    def seal(self, slot: int, half: int, memory: int, fill: int, digest: bytes) -> bool:
        """Protectors: all data of that fill have this digest, as they lie there. Whether the half is SEALED with it.

        SnapshotIncomplete: other memory than the one of that number is there.
        """
        values: dict[str, Any] = {"slot": slot, "half": half, "memory": memory, "fill": fill, "digest": digest.hex()}
        reply = self._call("seal", self._quick_s, **values)
        return bool(reply["sealed"])

    def bye(self) -> None:
        """The job is over: the manager ends and frees everything (agents only)."""
        self._call("bye", self._quick_s)
