"""The other hosts: their addresses, pooled connections to them, and the inventory that each one reports.

One thread per watched host long-polls its inventory, fetches the seal records that are missing here, and notifies local
waiters. A host that does not respond is treated as holding nothing. Invariants:

- A channel that had an error, or that has outstanding replies, is never reused.
- A record is cached under its host, slot, step, fill token and placement.
"""

import contextlib
import json
import logging
import threading
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from holdfast.proto.errors import HoldfastError, PeerLost, ProtocolViolation

from ..ipc.handshake import Key, connect
from ..ipc.rpc import WIDE, Channel
from ..ipc.sockets import readable
from .change_signal import ChangeCounter
from .options import ParityOptions
from .seal_record import SealRecord

log = logging.getLogger("holdfast.protect")

LOST: Final = (OSError, EOFError, HoldfastError)
"""The exceptions of a call to a peer that is gone, slow, violates the protocol, or refuses the request."""


@dataclass(frozen=True, slots=True)
class Inventory:
    """The sealed and digested buffers of one host."""

    version: int = 0
    slots: Mapping[tuple[int, int], tuple[int, int]] = field(default_factory=dict)
    """(slot, step) -> (token of the fill, placement of its record)."""
    parity: Mapping[tuple[int, int], int] = field(default_factory=dict)
    """(placement, step) -> token of the fill."""

    def to_json(self) -> dict[str, Any]:
        """Serialize in the form that parse_inventory() reads."""
        slots = [[*key, *value] for key, value in self.slots.items()]
        return {
            "version": self.version,
            "slots": slots,
            "parity": [[*key, token] for key, token in self.parity.items()],
        }


@dataclass(frozen=True, slots=True)
class Sealed:
    """A seal record and the mirrored tail of its buffer."""

    record: SealRecord
    tail: bytes


class Peers:
    """Connections to all other hosts, and a cache of their inventories and seal records."""

    def __init__(self, key: Key, changes: ChangeCounter, options: ParityOptions) -> None:
        self._key = key
        self._changes = changes
        self._options = options
        self._lock = threading.Lock()
        self._addresses: dict[int, str] = {}
        self._idle: dict[int, list[Channel]] = {}
        self._watches: dict[int, _Watch] = {}
        self._inventories: dict[int, Inventory] = {}
        self._records: dict[tuple[int, int, int, int, int], Sealed] = {}
        self._wanted: tuple[frozenset[int], int] = frozenset(), -1

    # ---- membership --------------------------------------------------------------------------------------

    def set_hosts(self, addresses: Mapping[int, str]) -> None:
        """Set the addresses of the other hosts, by number, and close connections to any other address."""
        with self._lock:
            gone = [host for host, address in self._addresses.items() if addresses.get(host) != address]
            self._addresses = dict(addresses)
            idle = [channel for host in gone for channel in self._idle.pop(host, [])]
        for channel in idle:
            channel.close()
        for host in gone:
            self._unwatch(host)

    def hosts(self) -> list[int]:
        with self._lock:
            return sorted(self._addresses)

    def watch(self, hosts: Iterable[int], slots: frozenset[int], placement: int) -> None:
        """Follow these hosts, and fetch the records of these slots under that placement."""
        with self._lock:
            wanted = {host for host in hosts if host in self._addresses}
            self._wanted = slots, placement
            leave = [host for host in self._watches if host not in wanted]
            enter = [_Watch(self, host) for host in sorted(wanted) if host not in self._watches]
            self._watches.update((watch.host, watch) for watch in enter)
            self._records = {key: sealed for key, sealed in self._records.items() if key[4] == placement}
            stay = [watch for host, watch in self._watches.items() if host in wanted and watch not in enter]
        for host in leave:
            self._unwatch(host)
        for watch in enter:
            threading.Thread(target=watch.run, name=f"watch-{watch.host}", daemon=True).start()
        for watch in stay:
            watch.again()

    def inventories(self) -> dict[int, Inventory]:
        """Return the latest inventory of each watched host that is responding."""
        with self._lock:
            return dict(self._inventories)

    def record(self, slot: int, step: int, placement: int) -> tuple[int, int, Sealed] | None:
        """Return (host, token, record) of a host that holds this snapshot, if the record has been fetched."""
        with self._lock:
            for host, inventory in self._inventories.items():
                token, number = inventory.slots.get((slot, step), (-1, -1))
                sealed = self._records.get((host, slot, step, token, placement))
                if number == placement and sealed is not None:
                    return host, token, sealed
        return None

    # ---- connections ------------------------------------------------------------------------------------

    @contextlib.contextmanager
    def channel(self, host: int) -> Iterator[Channel]:
        """Borrow a channel for a `with` block. It returns to the pool unless an error occurs."""
        channel = self.borrow(host)
        try:
            yield channel
        except BaseException:
            channel.close()
            raise
        self.give_back(host, channel)

    def borrow(self, host: int, *, patience_s: float = 0.0) -> Channel:
        """Return a channel that the caller must give back or close. Raises PeerLost if connecting fails."""
        with self._lock:
            address = self._addresses.get(host)
            idle = self._idle.get(host, [])
            while idle and not patience_s:
                channel = idle.pop()
                if not readable(channel.sock):  # a readable idle channel is closed or has unrequested data
                    return channel
                channel.close()
        if address is None:
            raise PeerLost("no such host", host=host)
        return connect(address, self._key, patience_s=patience_s or self._options.io_s)

    def give_back(self, host: int, channel: Channel) -> None:
        """Return a channel to the pool, or close it if it cannot be reused."""
        with self._lock:
            keep = channel.owed == 0 and host in self._addresses
            if keep:
                self._idle.setdefault(host, []).append(channel)
        if not keep:
            channel.close()

    def is_behind(self, host: int, step: int) -> bool:
        with self.channel(host) as channel:
            return channel.ask({"op": "behind", "step": step})[0].get("behind") is True

    def survey(self, host: int, patience_s: float) -> Inventory:
        channel = self.borrow(host, patience_s=patience_s)
        try:
            answer, _ = channel.ask({"op": "inventory", "since": 0, "wait_ms": 0})
            return parse_inventory(answer)
        finally:
            channel.close()

    def fetch_sealed(self, host: int, header: Mapping[str, Any]) -> Sealed:
        with self.channel(host) as channel:
            return ask_sealed(channel, header)

    # ---- watches ----------------------------------------------------------------------------------------

    def _unwatch(self, host: int) -> None:
        with self._lock:
            watch = self._watches.pop(host, None)
            self._inventories.pop(host, None)
            self._records = {key: sealed for key, sealed in self._records.items() if key[0] != host}
        if watch is not None:
            watch.close()
        self._changes.bump()

    def update_inventory(self, host: int, watch: _Watch, inventory: Inventory | None) -> None:
        """Store a watched host's inventory. None means that the host stopped responding."""
        with self._lock:
            if self._watches.get(host) is not watch:
                return
            if inventory is None:
                self._inventories.pop(host, None)
            else:
                self._inventories[host] = inventory
            known = {(s, t, f, n) for (s, t), (f, n) in inventory.slots.items()} if inventory is not None else set()
            self._records = {k: v for k, v in self._records.items() if k[0] != host or k[1:] in known}
        self._changes.bump()

    def lacking(self, host: int, inventory: Inventory) -> list[tuple[int, int, int, int, int]]:
        """Return the keys of the needed records in this inventory that have not been fetched."""
        with self._lock:
            slots, placement = self._wanted
            rows = [(host, slot, step, *rest) for (slot, step), rest in inventory.slots.items() if slot in slots]
            return [key for key in rows if key[4] == placement and key not in self._records]

    def learned(self, key: tuple[int, int, int, int, int], sealed: Sealed) -> None:
        """Store a fetched record."""
        with self._lock:
            self._records[key] = sealed
        self._changes.bump()


class _Watch:
    """The thread that follows one host."""

    def __init__(self, peers: Peers, host: int) -> None:
        self.host: Final = host
        self._peers = peers
        self._channel: Channel | None = None
        self._ended = threading.Event()
        self._again = threading.Event()

    def run(self) -> None:
        """Follow the host until close() is called."""
        options = self._peers._options
        while not self._ended.is_set():
            try:
                self._channel = self._peers.borrow(self.host)
                self._follow(self._channel, options)
            except LOST as error:
                if not self._again.is_set():
                    log.info("host %d is not responding: %s", self.host, error or type(error).__name__)
                    self._peers.update_inventory(self.host, self, None)
            finally:
                if self._channel is not None:
                    self._channel.close()
            if self._again.is_set():
                self._again.clear()
            else:
                self._ended.wait(options.retry_s)

    def again(self) -> None:
        """Restart the watch, because the set of needed records has changed."""
        self._again.set()
        if self._channel is not None:
            self._channel.wake()  # interrupts the long poll; run() reconnects

    def close(self) -> None:
        self._ended.set()
        if self._channel is not None:
            self._channel.wake()

    def _follow(self, channel: Channel, options: ParityOptions) -> None:
        since = 0
        while not self._ended.is_set():
            wait_ms = int(options.poll_s * 1000)
            answer, _ = channel.ask({"op": "inventory", "since": since, "wait_ms": wait_ms}, wait_s=options.poll_s)
            inventory = parse_inventory(answer)
            since = inventory.version
            self._peers.update_inventory(self.host, self, inventory)
            for key in self._peers.lacking(self.host, inventory):
                _, slot, step, token, _ = key
                sealed = ask_sealed(channel, {"op": "record", "slot": slot, "step": step, "token": token})
                self._peers.learned(key, sealed)


def ask_sealed(channel: Channel, header: Mapping[str, Any]) -> Sealed:
    """Request a record and its tail. The tail may have any size, so it follows the frame with the record."""
    _, payload = channel.ask(header)
    try:
        value = json.loads(payload)
    except (ValueError, RecursionError) as error:
        raise ProtocolViolation("the seal record is not valid JSON", reason=str(error)) from error
    record = SealRecord.from_json(value)
    # Memory is taken as bytes arrive, and not for the size that the peer states.
    sizes = (min(left, WIDE.payload_bytes) for left in range(record.tail_bytes, 0, -WIDE.payload_bytes))
    return Sealed(record, b"".join(map(channel.payload, sizes)))


def parse_inventory(answer: Mapping[str, Any]) -> Inventory:
    """Validate and parse a peer's inventory."""
    slots, parity = answer.get("slots"), answer.get("parity")
    if not isinstance(slots, list) or not isinstance(parity, list) or type(answer.get("version")) is not int:
        raise ProtocolViolation("malformed inventory")
    for row, length in [(row, 4) for row in slots] + [(row, 3) for row in parity]:
        if not isinstance(row, list) or len(row) != length or any(type(value) is not int for value in row):
            raise ProtocolViolation("malformed row in a host's list of snapshots")
    return Inventory(
        answer["version"],
        {(slot, step): (token, placement) for slot, step, token, placement in slots},
        {(placement, step): token for placement, step, token in parity},
    )
