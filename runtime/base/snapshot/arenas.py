"""A rank's memory in its host's snapshot manager: reserving, mapping, listing and freeing it.

The buffers outlive both the rank and the manager: a new rank finds them there, and a new manager is offered them.
"""

import contextlib
import logging
import threading
import time
from collections.abc import Iterator
from concurrent.futures import Future, wait
from functools import partial

from holdfast.ckpt.memory.budget import NO_ROOM_ADVICE, PARITY_SLOT
from holdfast.ckpt.memory.client import ManagerClient
from holdfast.proto.errors import ConfigError, HoldfastError, PeerLost, SnapshotError
from holdfast.proto.ids import NO_STEP
from holdfast.proto.lease import Phase
from holdfast.proto.log import terminal
from holdfast.proto.messages.rank import HeldParity

from ..background import in_background
from ..device.backend import Device, numa_node
from ..rank.session import Session
from ..state.owner import StateOwner
from ..state.tensor_views import whole_sizes
from .buffer import SnapshotBuffer
from .double_buffer import BufferTable, former
from .parity_client import held_parity
from .replica_shards import capture
from .schedule import Readiness

log = logging.getLogger(__name__)

_TIMEOUT_S = 10.0
_RETRY_S = 0.02
_LARGE_BYTES = 16 << 20
_POSTPONED_S = 30.0
"""Without a spare core, large buffers delay the first steps. They are allocated after this time, or when needed."""


def connect_manager(session: Session, store: int) -> ManagerClient:
    """Connect to one store of this host's snapshot manager. Raises PeerLost."""
    identity = session.identity
    who = {"rank": identity.rank, "incarnation": identity.incarnation, "trainer": store}
    return ManagerClient(
        identity.manager_socket, job=identity.job, token=identity.token, role="rank", timeout_s=_TIMEOUT_S, **who
    )


@contextlib.contextmanager
def _refusing() -> Iterator[None]:
    """Refuse a job whose snapshots do not fit. A manager that is away allocates them at the first copy."""
    try:
        yield
    except SnapshotError as error:
        raise ConfigError(f"{error}; {NO_ROOM_ADVICE}") from None
    except PeerLost as error:
        log.warning("the snapshot manager is not available yet: %s", error)


class Arenas:
    """One rank's buffers. The copy thread uses them during a copy, and the main thread otherwise."""

    def __init__(self, owner: StateOwner, session: Session, device: Device, *, has_spare_core: bool) -> None:
        self._has_spare_core = has_spare_core
        self._owner = owner
        self._session = session
        self._device = device
        self._slot = session.identity.rank
        self.enabled = session.identity.snapshots and bool(session.identity.manager_socket)
        self.table = BufferTable()
        self.host_bytes = 0
        """Size of all snapshots and parity on this host. Deadlines grow with it."""
        self._client: ManagerClient | None = None
        self._connecting = threading.Lock()  # A stop connects from the heartbeat's thread.
        self._buffers: dict[int, SnapshotBuffer] = {}
        self._awaits_admission = False
        self.pending_bytes = 0
        """The size of each main buffer, while they are known to fit but have not been mapped."""
        self._requests: list[Future[None]] = []
        self._is_released = threading.Event()
        self._image_bytes: int | None = None

    def steps(self) -> list[int]:
        """Return each main buffer's complete step under the current partition, or NO_STEP."""
        return [step if under == self._owner.partition else NO_STEP for step, under in self.table.contents()]

    def connect(self) -> ManagerClient:
        """Return the connection to the manager. A restarted one is first offered the buffers. Raises PeerLost."""
        with self._connecting:
            if self._client is not None and not self._client.is_lost:
                return self._client
            return self._connect_again()

    def _connect_again(self) -> ManagerClient:
        self._disconnect()
        client = self._client = connect_manager(self._session, self._session.trainer)
        for index, buffer in list(self._buffers.items()):
            # Offer empty buffers too: a buffer that the manager does not have must not be written to.
            with contextlib.suppress(SnapshotError):
                if client.adopt(self._slot, index, buffer.mapped):
                    continue
            self.table.record(index, NO_STEP)
            self._unmap(index)
        return client

    def await_manager(self) -> None:
        """Give the agent time to restart a manager that has died, because no later step will get a snapshot."""
        deadline_s = time.monotonic() + _TIMEOUT_S
        while time.monotonic() < deadline_s:
            with contextlib.suppress(PeerLost):
                self.connect()
                return
            time.sleep(_RETRY_S)

    def _disconnect(self) -> None:
        client = self._client
        self._client = None
        if client is not None:
            client.close()

    def reconnect(self) -> None:
        """After an error: offer the manager, or its successor, the buffers that this rank still maps."""
        self._disconnect()
        try:
            self.connect()
        except (PeerLost, SnapshotError, ConfigError) as error:
            log.warning("the snapshot manager is unavailable: %s", error)

    def buffer(self, index: int, nbytes: int) -> SnapshotBuffer:
        """Return a main buffer or a spare of at least this size. The manager allocates it if needed."""
        buffer = self._buffers.get(index)
        if buffer is None or buffer.mapped.nbytes < nbytes:
            nbytes = max(nbytes, self.pending_bytes)  # A pending request would replace a smaller buffer.
            mapped = self.connect().arena(self._slot, index, nbytes, numa_node(self._device.device))
            if buffer is not None:  # Unlocking may wait for the device, which a just-in-time snapshot must not.
                in_background(buffer.close, "holdfast-unmap")
            buffer = self._buffers[index] = SnapshotBuffer(mapped, self._device)
        return buffer

    def _unmap(self, *indices: int) -> None:
        for index in indices:
            if (buffer := self._buffers.pop(index, None)) is not None:
                buffer.close()

    def discard(self, index: int) -> None:
        """Clear this buffer so that no rank restores from it."""
        self.table.record(index, NO_STEP)
        if index in self._buffers:
            self._buffers[index].mapped.buffer.clear()

    def drop(self, slot: int, step: int | None = None) -> None:
        """Drop this host's snapshot of rank `slot` after `step`, or all of them if None, so that none is resumed."""
        for buffer in self.connect().list():
            if buffer.slot == slot and step in (None, buffer.step):
                self.connect().drop(slot, buffer.index)

    def drop_unfinished(self) -> None:
        """Give up the memory of this rank's buffers that another process may still be filling."""
        with contextlib.suppress(PeerLost):  # The parity service ends with its manager.
            for buffer in self.connect().list() if self.enabled else ():
                if buffer.slot == self._slot and buffer.state == "FILLING":
                    self._unmap(buffer.index)
                    self.connect().drop(self._slot, buffer.index)

    def drop_foreign(self, step: int) -> None:
        """Drop the snapshots before `step` that a recovery has left here for the ranks of other hosts."""
        hosts = self._session.hosts
        elsewhere = {rank for rank, host in hosts.items() if host != hosts[self._slot]}
        with contextlib.suppress(PeerLost, SnapshotError):
            for buffer in self.connect().list() if elsewhere else ():
                if buffer.slot in elsewhere and buffer.whole and buffer.step < step:
                    self.connect().drop(buffer.slot, buffer.index)

    def reserve(self) -> None:
        """Reserve the memory of both buffers. Raises ConfigError with the sizes if there is not enough.

        The first processes of a job only declare their size here. They allocate once the first generation has formed,
        because the entire host's need is known then.
        """
        if not self.enabled:
            return
        identity = self._session.identity
        self._awaits_admission = not identity.incarnation and (bool(identity.agent) or identity.own_loop)
        with _refusing():
            if not self._awaits_admission:
                self._allocate(self._sizes()[1])
                return
            with contextlib.suppress(PeerLost):  # reported when the memory is allocated
                self.connect().expect(self._slot, self._sizes()[1])

    def _allocate(self, nbytes: int, most: int | None = None) -> None:
        missing = self._missing(nbytes)[:most]
        self._request_all(missing[1:], nbytes)
        for buffer in missing:
            self.buffer(buffer, nbytes)
        self.host_bytes = self.connect().held_bytes()

    def _missing(self, nbytes: int) -> list[int]:
        """A smaller buffer from another plan has the state to resume from. It grows when it is overwritten."""
        own = [buffer for buffer in self.connect().list() if buffer.slot == self._slot]
        smaller = {buffer.index for buffer in own if buffer.whole and buffer.nbytes < nbytes}
        return sorted(self.table.main.keys() - self._buffers.keys() - smaller)

    def _request_all(self, indices: list[int], nbytes: int, delay_s: float = 0.0) -> list[Future[None]]:
        request = partial(self._request, nbytes=nbytes, node=numa_node(self._device.device), delay_s=delay_s)
        large = indices if nbytes > _LARGE_BYTES else []
        return [in_background(partial(request, index), "holdfast-allocate") for index in large]

    def _request(self, index: int, *, nbytes: int, node: int | None, delay_s: float) -> None:
        """Have a buffer allocated in advance. The main thread's request waits for it, and reports any error."""
        if self._is_released.wait(delay_s):
            return
        with contextlib.suppress(HoldfastError), connect_manager(self._session, self._session.trainer) as client:
            client.arena(self._slot, index, nbytes, node).close()

    def _admit(self, *, parity: bool, trains_first: bool) -> None:
        """Check that the host's buffers fit. Large ones are allocated during the first steps."""
        client = self.connect()
        if line := client.admit(parity=parity, report=True):
            terminal.debug(line)
        nbytes = self._sizes()[1]
        if not trains_first or nbytes <= _LARGE_BYTES:
            self._allocate(nbytes)
            return
        self.pending_bytes = nbytes
        self.host_bytes = client.held_bytes()
        self._requests = self._request_all(self._missing(nbytes), nbytes, 0.0 if self._has_spare_core else _POSTPONED_S)

    def finish_allocation(self, *, copies: bool) -> None:
        """Call at each commit while there are `pending_bytes`. Only one that `copies` waits. Raises ConfigError."""
        is_allocated = all(request.done() for request in self._requests)
        if not (copies or is_allocated):
            return
        self._session.lease.renew(Phase.WAITING)  # the manager's deadlines bound it
        with _refusing():
            self._allocate(self.pending_bytes, most=None if is_allocated else 1)
        if is_allocated or self.table.main.keys() <= self._buffers.keys():
            self.pending_bytes = 0
        self._prepare_buffers()
        self._session.lease.renew(Phase.SCRIPT)

    def _prepare_buffers(self) -> None:
        for buffer in list(self._buffers.values()):
            buffer.prepare()

    @property
    def readiness(self) -> Readiness:
        """How far the work on the main buffers has come that is needed only once."""
        buffers = [buffer for index in self.table.main if (buffer := self._buffers.get(index)) is not None]
        large = [buffer for buffer in buffers if buffer.mapped.nbytes > _LARGE_BYTES]
        if self.pending_bytes or not all(buffer.is_prepared for buffer in large):
            return Readiness.PREPARING
        return Readiness.READY if large else Readiness.IMMEDIATE

    def prepare(self, step: int, *, parity: bool, trains_first: bool = False) -> None:
        """Prepare the buffers for a generation that resumes after `step`. Raises ConfigError.

        `trains_first` means that no snapshot is taken before the next commit.
        """
        if self._awaits_admission:
            self._awaits_admission = False
            self._session.lease.renew(Phase.WAITING)
            with _refusing():
                self._admit(parity=parity, trains_first=trains_first)
            self._session.lease.renew(Phase.RECOVERING)
        # Unlike a main buffer, a spare is not overwritten soon, so drop any step in it that will be recomputed.
        for spare, held in list(self.table.spares.items()):
            if held > step:
                self._unmap(spare)
                self.connect().drop(self._slot, spare)
                self.table.record(spare, NO_STEP)
        self._prepare_buffers()

    def release(self) -> None:
        """Free all buffers except the last snapshot, and unmap that one."""
        self._is_released.set()
        wait(self._requests)
        try:
            with self.connect() as client:
                for buffer in self.table.unneeded_at_end():
                    client.drop(self._slot, buffer)
        except (PeerLost, SnapshotError) as error:
            log.warning("the snapshot manager is unavailable: %s", error)
        self._unmap(*self._buffers)

    def retain_former(self, step: int, partition: int) -> None:
        """Reload the table from the manager, and retain the snapshot of `step` under an earlier partition."""
        self._unmap(*self._buffers)  # any rank of this host may have had them refilled, with a different size
        self.held()
        self.table.former = former(self.table.contents(), self._owner.partition, (step, partition), NO_STEP)

    def held(self) -> dict[int, dict[int, frozenset[int]]]:
        """Return the complete snapshots on this host as partition -> slot -> steps, with the newest partition last."""
        if not self.enabled:
            return {}
        try:
            listed = self.connect().list()
        except (PeerLost, SnapshotError) as error:
            log.warning("the snapshot manager is unavailable: %s", error)
            self.reconnect()
            return {self._owner.partition: {self._slot: frozenset(self.steps()) - {NO_STEP}}}
        held: dict[int, dict[int, frozenset[int]]] = {}
        self.table.clear()
        for buffer in sorted(listed, key=lambda buffer: buffer.partition):
            if buffer.whole and buffer.slot != PARITY_SLOT:
                slots = held.setdefault(buffer.partition, {})
                slots[buffer.slot] = slots.get(buffer.slot, frozenset()) | {buffer.step}
                if buffer.slot == self._slot:
                    self.table.record(buffer.index, buffer.step, buffer.partition)
        return held

    def held_parity(self) -> tuple[HeldParity, ...]:
        """Return the parity that this host holds."""
        if not self.enabled or not self._session.identity.parity_service:
            return ()
        try:
            return held_parity(self.connect())
        except (PeerLost, SnapshotError) as error:
            log.warning("the snapshot manager is unavailable: %s", error)
            return ()

    def image_bytes(self) -> int:
        """Return the snapshot bytes that parity covers once the optimizer has its state, or 0 without parity."""
        if not self.enabled or not self._session.identity.parity_service:
            return 0
        if self._image_bytes is None:
            self._image_bytes = self._sizes(at_most=True)[0]
        return self._image_bytes

    def invalidate_size(self) -> None:
        """Invalidate the cached snapshot size after repartitioning."""
        self._image_bytes = None

    def _sizes(self, *, at_most: bool = False) -> tuple[int, int]:
        """Return the image and arena sizes after the first step. `at_most` is for parity, whose size cannot grow."""
        entries, meta, is_share = capture(self._owner, self._slot)
        future = [entry for entry in self._owner.future_entries(at_most=at_most) if not entry.shared]
        return whole_sizes(entries, future, meta, replicated=is_share)
