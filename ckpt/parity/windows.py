"""Decodes a lost chunk in windows of a few blocks, which the hosts that hold the stripe's other shards take in turns.

    reader ── decode(window) ──▶ a survivor ◀── the other k-1 shards of that window ── other survivors
           ◀── decoded blocks ──┘

So the reader receives each lost byte once, and the k-fold reading is spread over all survivors' links. A request has
everything that a survivor needs, so survivors keep no state. If one fails, the reader decodes that window itself.

Invariant: the reader compares each block with the lost snapshot's seal record where it has stored it, and so relies
neither on a survivor nor on the network.
"""

import logging
from collections import deque
from collections.abc import Generator, Iterable, Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, replace
from typing import Any, Final

from holdfast.proto.errors import PeerLost, ProtocolViolation, SnapshotCorrupt

from ..ipc.rpc import WIDE, Call, integer
from ..memory.digest import from_hex
from .options import BLOCK_BYTES
from .peers import LOST
from .placement.redundancy import SHARDS_MAX
from .seal_record import BlockDigests, blocks_of, digest_of_block
from .stripe_reader import Sources, StripeReader, StripeShard

log = logging.getLogger("holdfast.protect")

WINDOW_BLOCKS: Final = 4
_IN_FLIGHT_MAX: Final = 16


@dataclass(frozen=True, slots=True)
class Window:
    """The same consecutive blocks of each shard of a stripe. A copy of a snapshot is the only shard of a 1+1 code."""

    k: int
    m: int
    column: int
    """The number of the wanted shard."""
    wanted: BlockDigests
    shards: tuple[StripeShard, ...]
    lengths: Mapping[int, int]
    """The real length of each data shard, available or not."""
    padded_bytes: int
    named: Mapping[str, object]
    """Identifies the stripe in an error."""
    turn: int = 0
    """Selects the host that decodes it."""

    @property
    def parts(self) -> int:
        """How many windows of at most WINDOW_BLOCKS cover the wanted bytes."""
        return -(-blocks_of(self.wanted.stop - self.wanted.start) // WINDOW_BLOCKS)

    def part(self, number: int) -> Window:
        """Return one of those windows."""
        first, size = number * WINDOW_BLOCKS, WINDOW_BLOCKS * BLOCK_BYTES

        def clipped(nbytes: int) -> int:
            return max(0, min(size, nbytes - number * size))

        return replace(
            self,
            wanted=self.wanted.part(first, WINDOW_BLOCKS),
            shards=tuple(replace(shard, blocks=shard.blocks.part(first, WINDOW_BLOCKS)) for shard in self.shards),
            lengths={index: clipped(nbytes) for index, nbytes in self.lengths.items()},
            padded_bytes=clipped(self.padded_bytes),
            turn=self.turn + number,
        )

    def decoder(self, me: int, avoid: set[int]) -> int:
        """Choose the host that decodes it. That is `me` if decoding here takes no more than one shard's traffic."""
        hosts = {shard.host for shard in self.shards if shard.has(0)}
        transfers = sum(nbytes > 0 for nbytes in self.lengths.values()) - (me in hosts)
        others = sorted(hosts - avoid - {me})
        return others[self.turn % len(others)] if others and transfers > 1 else me

    def verify(self, block: int, data: memoryview) -> None:
        """Raise SnapshotCorrupt unless `data` is that block of the wanted shard."""
        if digest_of_block(data) != self.wanted.digest(block):
            raise SnapshotCorrupt("a decoded block does not match its seal record", block=block, **self.named)

    def to_json(self) -> dict[str, Any]:
        """Serialize in the form that from_json() reads."""
        return {
            "k": self.k,
            "m": self.m,
            "column": self.column,
            "wanted": _blocks_json(self.wanted),
            "shards": [
                {name: getattr(shard, name) for name in (*_SHARD_NUMBERS, "name")} | _blocks_json(shard.blocks)
                for shard in self.shards
            ],
            "lengths": [{"index": index, "nbytes": nbytes} for index, nbytes in self.lengths.items()],
            "padded_bytes": self.padded_bytes,
        }

    @staticmethod
    def from_json(value: Mapping[str, Any]) -> Window:
        """Parse a peer's request. Raises ProtocolViolation."""
        k = integer(value, "k", SHARDS_MAX - 1, low=1)
        try:
            shards = tuple(
                StripeShard(
                    **{name: integer(row, name) for name in _SHARD_NUMBERS}, blocks=_blocks(row), name=str(row["name"])
                )
                for row in value["shards"]
            )
            return Window(
                k=k,
                m=integer(value, "m", SHARDS_MAX - k, low=1),
                column=integer(value, "column", k - 1),
                wanted=_blocks(value["wanted"]),
                shards=shards,
                lengths={integer(row, "index"): integer(row, "nbytes") for row in value["lengths"]},
                padded_bytes=integer(value, "padded_bytes", WIDE.payload_bytes),
                named={},
            )
        except (AttributeError, KeyError, TypeError) as error:
            raise ProtocolViolation("malformed window", reason=repr(error)) from error


_SHARD_NUMBERS: Final = ("index", "host", "slot", "step", "token")


def _blocks_json(blocks: BlockDigests) -> dict[str, Any]:
    return {"start": blocks.start, "stop": blocks.stop, "digests": blocks.digests.hex()}


def _blocks(value: Mapping[str, Any]) -> BlockDigests:
    start = integer(value, "start")
    stop = integer(value, "stop", start + WIDE.payload_bytes, low=start)
    return BlockDigests(start, stop, from_hex(value["digests"]))


def fetch(sources: Sources, window: Window, room: memoryview, avoid: set[int]) -> list[str]:
    """Store a window's verified bytes in `room`, and return the names of the shards used. Thread-safe.

    Args:
        avoid: The hosts that have failed or stalled. They decode nothing, and this function adds to the set.

    Raises:
        SnapshotError: Too few shards are intact. The content of `room` is then undefined.
    """
    host = window.decoder(sources.me(), avoid)
    if host != sources.me():
        try:
            return _request(sources, host, window, room, avoid)
        except LOST as error:
            log.info("host %d has not decoded a window: %s", host, error or type(error).__name__)
            avoid.add(host)
    with _reader(sources, window, avoid) as reader:
        for _ in _decode(reader, window, room):
            pass
        return list(reader.used)


def fetch_all(
    sources: Sources, wanted: Iterable[tuple[Window, memoryview]], avoid: set[int]
) -> Generator[tuple[Window, list[str]]]:
    """Fetch windows into their rooms, two for each decoding host at once. Yields each with fetch()'s result, in order.

    Nothing is written after the generator has ended or was closed.
    """
    pending: deque[tuple[Window, Future[list[str]]]] = deque()
    with ThreadPoolExecutor(_IN_FLIGHT_MAX, "window") as pool:
        for window, room in wanted:
            pending.append((window, pool.submit(fetch, sources, window, room, avoid)))
            while len(pending) >= min(2 * window.k, _IN_FLIGHT_MAX):
                oldest, future = pending.popleft()
                yield oldest, future.result()
        for window, future in pending:
            yield window, future.result()


def serve(sources: Sources, call: Call) -> dict[str, Any]:
    """Decode the window of a peer's request. Each block is one answer, and a last one says how they were obtained."""
    window = Window.from_json(call.header)
    avoid = _hosts(call.header)
    with _reader(sources, window, avoid) as reader:
        for data in _decode(reader, window, None):
            call.answer({}, data)
        return {"used": list(reader.used), "avoid": sorted(avoid)}


def _request(sources: Sources, host: int, window: Window, room: memoryview, avoid: set[int]) -> list[str]:
    failover_s = 2 * sources.options.io_s  # The host may itself wait for a silent one.
    with sources.peers.channel(host) as channel:
        channel.request({"op": "decode", **window.to_json(), "avoid": sorted(avoid)})
        for block, _, _ in window.wanted.spans():
            channel.owed += 1
            into = room[block * BLOCK_BYTES :][:BLOCK_BYTES]
            if channel.answer(wait_s=failover_s)[1] != len(into):
                raise PeerLost("wrong reply length from a peer", host=host)
            channel.take(into)
            window.verify(block, into)
        answer, nbytes = channel.answer()
        if nbytes or not isinstance(used := answer.get("used"), list):
            raise ProtocolViolation("malformed end of a window", host=host)
        avoid |= _hosts(answer)
        return list(map(str, used))


def _hosts(message: Mapping[str, Any]) -> set[int]:
    hosts = message.get("avoid")
    if not isinstance(hosts, list) or any(type(host) is not int for host in hosts):
        raise ProtocolViolation("malformed list of hosts")
    return set(hosts)


def _reader(sources: Sources, window: Window, avoid: set[int]) -> StripeReader:
    return StripeReader(
        sources,
        window.shards,
        k=window.k,
        chunk=window.padded_bytes,
        lengths=window.lengths,
        named=window.named,
        avoid=avoid,
        until=blocks_of(window.wanted.stop - window.wanted.start),
    )


def _decode(reader: StripeReader, window: Window, room: memoryview | None) -> Iterator[memoryview]:
    """Yield the verified blocks. They are stored in `room`, or else each is valid until the next."""
    from . import erasure

    code = erasure.Code(window.k, window.m)
    scratch = memoryview(b"")
    reader.ask(0)
    for block, start, stop in window.wanted.spans():
        size = reader.size(block)
        into = None if room is None else room[block * BLOCK_BYTES :][:BLOCK_BYTES]
        if into is not None and len(into) == size:
            padded = into
        else:
            scratch = scratch or memoryview(bytearray(reader.size(0)))
            padded = scratch[:size]
        if code.k == 1:
            reader.read(block, padded)  # a mirror's parity equals its data
        else:
            have = reader.read(block)
            have.pop(window.column, None)
            erasure.decode(code, have, {window.column: padded})
        if into is None:
            into = padded[: stop - start]
        elif into is not padded:
            into[:] = padded[: len(into)]
        window.verify(block, into)
        yield into
