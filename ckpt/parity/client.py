"""The client of a host's protector: blocking calls with a deadline, for agents, ranks and tests.

    ProtectorClient(control, job=…, token=…, role="agent" | "rank" | "admin") ── hello ──▶ protector
      agent:   .topology(…) .reserve(…) .rebuild(…) .bye()      anybody: .status() .keep(step) .page()
      rank:    .announce(…) .deliver(…) .withdraw(…)            what they are for: deliver.py

One request at a time on one connection: whoever rebuilds two slots at once uses two clients. Does not retry
and does not reconnect; after PeerLost the client is closed. Invariant: a descriptor that arrives is owned by the
ProtectedPage returned.
"""

from __future__ import annotations

import socket
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from ..ipc.rpc import Client, FrameLimits
from ..memory.budget import PARITY_SLOT
from ..memory.deadlines import allowance_s
from .options import BLOCK_BYTES
from .shared_page import NO_DUTY, ProtectedPage

if TYPE_CHECKING:
    from .placement.redundancy import Placement

__all__ = ["NO_DUTY", "PARITY_SLOT", "ProtectedPage", "ProtectorClient", "Rebuilt"]

LIMITS: Final = FrameLimits(4 << 20, BLOCK_BYTES)
"""A placement of 128 hosts, and a status of its stripes, fit in a header; a block of parity is a payload."""
_GRACE_S: Final = 2.0
"""How much later than the protector's own deadline a caller gives up on its answer."""


@dataclass(frozen=True, slots=True)
class Rebuilt:
    """A slot that the local snapshot manager holds SEALED now."""

    half: int
    nbytes: int
    source: str
    """"held": it was there; "copy": from a host that holds it; "parity": decoded."""
    shards: tuple[str, ...]
    """Where the bytes came from, such as "host 3 slot 2" or "host 4 stripe 0.1"."""
    seconds: float


class ProtectorClient(Client):
    """A connection to this host's protector. Raises PeerLost when there is none, ConfigError when refused."""

    def __init__(
        self, control_name: str, *, job: str, token: str, role: str = "agent", timeout_s: float = 10.0
    ) -> None:
        who = {"job": job, "token": token, "role": role}
        super().__init__(control_name, "protector", limits=LIMITS, timeout_s=timeout_s, hello_s=timeout_s, **who)
        # With the default buffer, both processes are woken several times for each block that a rank delivers.
        self._channel.sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 2 * BLOCK_BYTES)

    # ---- agents -----------------------------------------------------------------------------------------

    def topology(self, number: int, me: int, hosts: Mapping[int, str], placement: Placement | None) -> bool:
        """Who is there ("address:port" by host number) and how stripes lie. Idempotent; the newest number wins.

        False: the protector knows a newer one. Returns at once: encoding and arenas come in the background.
        """
        text = placement.to_json() if placement is not None else None
        named = {str(host): address for host, address in hosts.items()}
        return bool(self._call("topology", number=number, me=me, hosts=named, placement=text)["accepted"])

    def reserve(self, placement: Placement, *, me: int = -1) -> int:
        """Take the memory of this host's parity under `placement` now; its bytes. SnapshotError: no room.

        `me`: this host's number, if no topology() has told it yet.
        """
        nbytes = sum(slot.nbytes for slot in placement.slots) * 2
        wait_s = self._timeout_s + allowance_s(nbytes)
        return int(self._call("reserve", wait_s, placement=placement.to_json(), me=me)["nbytes"])

    def rebuild(
        self, slot: int, step: int, *, partition: int = 0, halves: Sequence[int] = (0, 1), deadline_s: float = 60.0
    ) -> Rebuilt:
        """Make the local snapshot manager hold `slot` at `step`, as kept under `partition`, SEALED, in one of `halves`.

        SnapshotIncomplete names what is missing, by the deadline at the latest.
        """
        wait_s = deadline_s + _GRACE_S
        values: dict[str, Any] = {"slot": slot, "step": step, "partition": partition, "halves": list(halves)}
        reply = self._call("rebuild", wait_s, **values, deadline_s=deadline_s)
        return Rebuilt(reply["half"], reply["nbytes"], reply["source"], tuple(reply["shards"]), float(reply["seconds"]))

    def bye(self) -> None:
        """The job is over (agents and admins only)."""
        self._call("bye")

    # ---- everybody --------------------------------------------------------------------------------------

    def status(self) -> dict[str, Any]:
        """{"host", "topology", "placement", "protected", "tolerance", "stripes": [...], "counters", "lag", ...}."""
        status = self._call("status")["status"]
        assert isinstance(status, dict)
        return status

    def keep(self, step: int) -> None:
        """`step` is protected on every host: its parity is not overwritten until a newer one is told."""
        self._call("keep", step=step)

    def page(self) -> ProtectedPage:
        """The shared word; read it as often as you like, without a call. Ask again after a restart."""
        return ProtectedPage(self._call("page", want_fd=True)["fd"])

    # ---- ranks, through deliver.Delivery ----------------------------------------------------------------

    def announce(self, slot: int, step: int, placement: int) -> dict[str, Any]:
        """The rank of `slot` is about to keep `step`: the parity that it is to compute from its replica."""
        return self._call("announce", slot=slot, step=step, placement=placement)

    def deliver(
        self, slot: int, order: int, row: tuple[int, int], block: int, digests: Sequence[str], parity: memoryview
    ) -> None:
        """A block of a parity chunk (stripe, index), and the digests of the data that it is of, by column."""
        values: dict[str, Any] = {"slot": slot, "order": order, "stripe": row[0], "index": row[1], "block": block}
        self._call("deliver", payload=parity, digests=list(digests), **values)

    def withdraw(self, slot: int, order: int) -> None:
        """What is not delivered by now of what was announced will not be."""
        self._call("withdraw", slot=slot, order=order)
