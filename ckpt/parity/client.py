"""The client of a host's parity service: blocking calls with deadlines, for agents, ranks and tests.

    agents:     topology(), reserve()
    all roles:  rebuild(), resumed(), status(), hosts(), keep(), page()

A connection carries one request at a time, so rebuilding two slots concurrently takes two clients. The client neither
retries nor reconnects, and it is closed after PeerLost. A received descriptor is owned by the returned ProtectedPage.
"""

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, Any, Final

from ..ipc.rpc import Client, FrameLimits
from ..memory.deadlines import allowance_s
from ..memory.records import PART_BYTES
from .shared_page import ProtectedPage

if TYPE_CHECKING:
    from holdfast.proto.messages.replacements import Replacements

    from .placement.redundancy import Placement


LIMITS: Final = FrameLimits(4 << 20, PART_BYTES)
"""A header fits a placement of 128 hosts or the status of its stripes. A payload fits a part of a rank's record."""
_GRACE_S: Final = 2.0
"""How long past the service's own deadline a caller waits for the reply."""
_WINDOW_S: Final = 10.0
"""How long the windows that are in flight may take to arrive."""


@dataclass(frozen=True, slots=True)
class Rebuilt:
    """The result of a rebuild. The local snapshot manager holds the slot in the SEALED state."""

    index: int
    nbytes: int
    source: str
    """"held" if it was already here, "copy" if copied from another host, "parity" if decoded."""
    shards: tuple[str, ...]
    """Where the bytes came from, such as "host 3 slot 2" or "host 4 stripe 0.1"."""
    seconds: float


class ParityServiceClient(Client):
    """A connection to this host's parity service. Raises PeerLost if it is not running, ConfigError if refused."""

    def __init__(
        self, control_name: str, *, job: str, token: str, role: str = "agent", timeout_s: float = 10.0
    ) -> None:
        identity = {"job": job, "token": token, "role": role}
        super().__init__(control_name, "protector", limits=LIMITS, timeout_s=timeout_s, hello_s=timeout_s, **identity)

    # ---- agents -----------------------------------------------------------------------------------------

    def topology(
        self,
        number: int,
        me: int,
        hosts: Mapping[int, str],
        placement: Placement | None,
        replacements: Replacements | None = None,
    ) -> bool:
        """Set the hosts ("address:port" by host number) and the placement. Idempotent; the highest `number` wins.

        Returns False if the service already has a newer topology. The call returns immediately: encoding, memory
        allocation and the rebuilds for `replacements` happen in the background.
        """
        text = placement.to_json() if placement is not None else None
        named = {str(host): address for host, address in hosts.items()}
        moved = asdict(replacements) if replacements is not None else None
        reply = self._call("topology", number=number, me=me, hosts=named, placement=text, replacements=moved)
        return bool(reply["accepted"])

    def reserve(self, placement: Placement, *, me: int = -1) -> int:
        """Allocate this host's parity memory for `placement` and return its size in bytes.

        `me` is this host's number, needed if topology() has not set it yet. Raises SnapshotError if there is not enough
        memory.
        """
        nbytes = sum(slot.nbytes for slot in placement.slots) * 2
        wait_s = self._timeout_s + allowance_s(nbytes)
        return int(self._call("reserve", wait_s, placement=placement.to_json(), me=me)["nbytes"])

    def rebuild(
        self, slot: int, step: int, *, partition: int = 0, buffers: Sequence[int] = (0, 1), deadline_s: float = 60.0
    ) -> Rebuilt:
        """Rebuild the snapshot of `slot` at `step` and `partition` into one of `buffers`, and seal it.

        Raises SnapshotIncomplete, naming what is missing, no later than the deadline.
        """
        wait_s = deadline_s + _GRACE_S
        values: dict[str, Any] = {"slot": slot, "step": step, "partition": partition, "buffers": list(buffers)}
        reply = self._call("rebuild", wait_s, **values, deadline_s=deadline_s)
        return Rebuilt(
            reply["index"], reply["nbytes"], reply["source"], tuple(reply["shards"]), float(reply["seconds"])
        )

    # ---- all roles --------------------------------------------------------------------------------------

    def resumed(self, slot: int) -> None:
        """Return once no rebuild that began during the rank's setup writes to the buffers of `slot`."""
        self._call("resumed", self._timeout_s + _WINDOW_S, slot=slot)

    def status(self) -> dict[str, Any]:
        """Return the steps that the service has protected, what its stripes tolerate, and its errors."""
        status = self._call("status")["status"]
        assert isinstance(status, dict)
        return status

    def hosts(self) -> tuple[int, int, dict[int, str]]:
        """Return `number`, `me` and `hosts`, as topology() has last set them."""
        reply = self._call("hosts")
        return reply["number"], reply["me"], dict(reply["hosts"])

    def keep(self, step: int) -> None:
        """Mark `step` as protected on every host. Its parity is retained until a newer step is marked."""
        self._call("keep", step=step)

    def page(self) -> ProtectedPage:
        """Map the shared page, which can be read without a call. Map it again after the service restarts."""
        return ProtectedPage(self._call("page", want_fd=True)["fd"])
