"""Reads other hosts' snapshots, or decodes lost ones, without storing them: for a process beside the parity service.

The reader asks its host's service only for the addresses of all services, and then calls them as a peer does.
Invariants: every byte is verified against its seal record, and a snapshot keeps at most WINDOWS windows in memory
unless it is loaded.
"""

import contextlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import lru_cache, partial
from typing import Final

from holdfast.proto.errors import PeerLost, SnapshotError, SnapshotIncomplete
from holdfast.proto.recovery.save_duty import HostList, by_seniority

from ..ipc.handshake import Key
from ..ipc.rpc import WIDE
from ..memory.client import ManagerClient
from . import windows
from .change_signal import ChangeCounter
from .client import ParityServiceClient
from .local_snapshots import Local
from .options import BLOCK_BYTES, ParityOptions
from .peers import LOST, Inventory, Peers
from .placement.coverage import Coverage, coverage
from .rebuild import table_of
from .seal_record import digest_of_block
from .stripe_reader import Sources
from .survey import Survey, SurveyedStripes, ask_hosts, check_tail, recoverable
from .windows import Window, fetch, fetch_all

WINDOWS: Final = 8
"""Blocks are decoded a window at a time, and the most recent windows serve neighbouring small tensors."""
_NO_HOST: Final = -1


class LostSnapshot:
    """A snapshot that exists only as parity. Its methods are thread-safe, and raise SnapshotError."""

    def __init__(self, layout: SurveyedStripes, slot: int) -> None:
        self._sealed = layout.mirrored(slot)
        self.record: Final = self._sealed.record
        self.table: Final = table_of(self._sealed)
        self._fetch_all = partial(fetch_all, layout.sources, avoid=layout.found.avoid)
        self._chunks = list(layout.chunks_of(slot))
        if max(chunk.wanted.stop for chunk in self._chunks) < self.record.image_bytes:
            raise SnapshotIncomplete("the snapshot is larger than its stripes", slot=slot)
        self._window = lru_cache(WINDOWS)(partial(_decode_window, layout, self._chunks))
        self._image: memoryview | None = None

    def load(self, progress: Callable[[], None]) -> None:
        """Decode the entire image into memory, from which read() then takes it."""
        image = memoryview(bytearray(self.record.image_bytes))
        parts = (chunk.part(number) for chunk in self._chunks for number in range(chunk.parts))
        rooms = ((part, image[part.wanted.start : part.wanted.stop]) for part in parts)
        with contextlib.closing(self._fetch_all(rooms)) as fetched:
            for _ in fetched:
                progress()
        self._image = image

    def read(self, start: int, stop: int) -> Iterator[memoryview]:
        """Yield bytes [start, stop) of the snapshot's data, in order."""
        image_bytes = self.record.image_bytes
        for index, chunk in enumerate(self._chunks):
            while chunk.wanted.start <= start < min(stop, chunk.wanted.stop):
                if self._image is None:
                    number, offset = divmod(start - chunk.wanted.start, windows.WINDOW_BLOCKS * BLOCK_BYTES)
                    piece = self._window(index, number)[offset : offset + stop - start]
                else:
                    piece = self._image[start:stop]
                yield piece
                start += len(piece)
        if start < stop:
            yield memoryview(self._sealed.tail)[start - image_bytes : stop - image_bytes]


class HeldSnapshot:
    """A snapshot that another host holds. Its methods raise SnapshotError."""

    def __init__(self, peers: Peers, host: int, slot: int, step: int, token: int) -> None:
        self._peers = peers
        self._host = host
        self._place = {"slot": slot, "step": step, "token": token}
        with self._reaching():
            sealed = peers.fetch_sealed(host, {"op": "record", **self._place})
        check_tail(sealed)
        self.record: Final = sealed.record
        self.table: Final = table_of(sealed)

    def read(self, start: int, stop: int) -> Iterator[memoryview]:
        """Yield bytes [start, stop) of the snapshot's data, in order. Its host verifies the blocks around them."""
        for offset in range(start, stop, WIDE.payload_bytes):
            request = {"op": "range", **self._place, "offset": offset, "length": min(WIDE.payload_bytes, stop - offset)}
            with self._reaching(), self._peers.channel(self._host) as channel:
                answer, data = channel.ask(request)
            if len(data) != request["length"] or digest_of_block(data).hex() != answer.get("digest"):
                raise SnapshotIncomplete("a range has changed on its way", host=self._host, **self._place)
            yield memoryview(data)

    @contextlib.contextmanager
    def _reaching(self) -> Iterator[None]:
        try:
            yield
        except LOST as error:
            raise SnapshotIncomplete(f"cannot read from host {self._host}: {error}", **self._place) from error


def _decode_window(layout: SurveyedStripes, chunks: Sequence[Window], index: int, number: int) -> memoryview:
    window = chunks[index].part(number)
    decoded = memoryview(bytearray(window.wanted.stop - window.wanted.start))
    fetch(layout.sources, window, decoded, layout.found.avoid)
    return decoded


@dataclass(frozen=True, slots=True)
class Survivors:
    """The hosts that have answered one survey."""

    addresses: tuple[str, ...] = ()
    """The parity services of those that hold snapshots, by seniority."""
    coverage: Coverage = field(default_factory=Coverage)
    layouts: tuple[SurveyedStripes, ...] = ()
    """The stripes of each step that has parity, with the newest placement first."""
    inventories: Mapping[int, Inventory] = field(default_factory=dict)

    def open(self, slot: int, step: int) -> LostSnapshot:
        """Raises SnapshotIncomplete unless these hosts can decode that snapshot."""
        snapshots = [key for inventory in self.inventories.values() for key in inventory.slots if key[0] != slot]
        parity = {host: inventory.parity for host, inventory in self.inventories.items()}
        for layout in self.layouts:
            if layout.found.step == step and step in coverage(snapshots, parity, [layout.placement]).lost.get(slot, ()):
                return LostSnapshot(layout, slot)
        raise SnapshotIncomplete("parity does not cover that snapshot", slot=slot, step=step)


class ParityReader:
    """Reaches the parity services of a job. `control_name` is the socket of the one on this host."""

    def __init__(self, control_name: str, *, job: str, token: str) -> None:
        self.address = ""
        """That of this host's service, once it has a topology."""
        self.known = HostList()
        self._hosts: Mapping[int, str] = {}
        self._job = job
        self._connect = partial(ParityServiceClient, control_name, job=job, token=token, role="saver", timeout_s=2.0)
        self._client: ParityServiceClient | None = None
        self._peers = Peers(Key(job, token), ChangeCounter(), ParityOptions())

    def refresh(self) -> None:
        """Update `address` and `known`. They stay as they are while the service restarts."""
        try:
            self._client = self._client or self._connect()
            number, me, hosts = self._client.hosts()
        except PeerLost:
            self._client = None
            return
        if me in hosts:
            self.address = hosts[me]
            self.known = HostList(number, tuple(by_seniority(hosts)))
            self._hosts = hosts

    def survey(self, manager: ManagerClient) -> Survivors:
        """Ask all hosts what they hold. A silent host delays this by a few seconds."""
        self.refresh()
        self._peers.set_hosts(self._hosts)
        nothing_local = Local(manager, self._job, ChangeCounter())
        sources = Sources(nothing_local, self._peers, ParityOptions(), lambda: _NO_HOST, lambda held: None)
        found = ask_hosts(sources, Survey(0, _NO_HOST))
        covered, layouts = recoverable(sources, None, found)
        addresses = by_seniority({host: self._hosts[host] for host, inventory in found.items() if inventory.slots})
        return Survivors(tuple(addresses), covered, layouts, found)

    def open(self, survivors: Survivors, slot: int, step: int, partition: int) -> HeldSnapshot | LostSnapshot:
        """Open a snapshot on a host that holds it, or else in parity. Raises SnapshotError."""
        for host, inventory in survivors.inventories.items():
            if (held := inventory.slots.get((slot, step))) is not None:
                with contextlib.suppress(SnapshotError):
                    if (found := HeldSnapshot(self._peers, host, slot, step, held[0])).record.partition == partition:
                        return found
        lost = survivors.open(slot, step)
        if lost.record.partition != partition:
            raise SnapshotIncomplete("the parity belongs to another partition", slot=slot, step=step)
        return lost

    def close(self) -> None:
        """Close all connections."""
        self._peers.set_hosts({})
        if self._client is not None:
            self._client.close()
