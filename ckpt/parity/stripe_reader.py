"""Reads and verifies a stripe block by block, with several blocks in flight per source and failover between shards.

    available shards ─▶ k streams ─▶ read(b): {index: bytes of block b, or None for zeros}
                            │ lost, slow, overwritten, or digest mismatch
                            └──▶ the next shard takes over from block b

A block is returned only if its digest matches the seal record, so the decoder's input is always correct. Invariants:

- read() returns at least k shards of equal length, or raises SnapshotIncomplete with what was missing.
- Each stream holds one block in memory and has at most twice `window` blocks in flight.
"""

import contextlib
import logging
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Final

from holdfast.proto.closing import Closing
from holdfast.proto.errors import PeerLost, SnapshotCorrupt, SnapshotIncomplete

from ..ipc.rpc import WIDE
from .local_snapshots import Local, LocalBuffer
from .options import BLOCK_BYTES, ParityOptions
from .peers import LOST, Peers
from .seal_record import BlockDigests, blocks_of, digest_of_block

log = logging.getLogger("holdfast.protect")


@dataclass(frozen=True, slots=True)
class StripeShard:
    """One shard of a stripe and its location."""

    index: int
    """Its number in the code: data from 0, parity from k."""
    host: int
    slot: int
    step: int
    token: int
    """Identifies the fill that contains it; see local_snapshots.LocalBuffer."""
    blocks: BlockDigests
    name: str

    def has(self, block: int) -> bool:
        """Whether the shard extends into this block. Otherwise the block is all zeros."""
        return block < blocks_of(self.blocks.stop - self.blocks.start)


@dataclass(frozen=True, slots=True)
class Sources:
    """Where shards are read from."""

    local: Local
    peers: Peers
    options: ParityOptions
    me: Callable[[], int]
    suspect: Callable[[LocalBuffer], None]

    def stream(self, shard: StripeShard, first: int, until: int) -> _LocalStream | _RemoteStream:
        """Open a stream of the shard's blocks from `first` up to `until`."""
        return _LocalStream(self, shard) if shard.host == self.me() else _RemoteStream(self, shard, first, until)

    def report(self, shard: StripeShard) -> None:
        """Notify the shard's owner of a digest mismatch, so that it verifies the buffer."""
        if shard.host == self.me():
            held = self.local.find(shard.slot, shard.step, token=shard.token)
            if held is not None:
                self.suspect(held)
            return
        with contextlib.suppress(*LOST), self.peers.channel(shard.host) as channel:
            channel.ask({"op": "corrupt", "slot": shard.slot, "step": shard.step, "token": shard.token})


class _LocalStream:
    """A shard in this host's memory, read in place."""

    def __init__(self, sources: Sources, shard: StripeShard) -> None:
        self.shard: Final = shard
        self._local = sources.local
        self._room: bytearray | None = None

    def take(self, block: int, size: int, into: memoryview | None) -> memoryview:
        """One block, padded with zeros to `size`."""
        shard = self.shard
        held = self._local.find(shard.slot, shard.step, token=shard.token)
        if held is None:
            raise SnapshotIncomplete("the snapshot has been overwritten", slot=shard.slot, step=shard.step)
        data = held.view(*shard.blocks.span(block))
        if digest_of_block(data) != shard.blocks.digest(block):
            raise SnapshotCorrupt("a block does not match its seal record", shard=shard.name, block=block)
        if into is None and len(data) == size:
            return data
        if into is None:
            self._room = self._room or bytearray(BLOCK_BYTES)
            into = memoryview(self._room)[:size]
        into[: len(data)] = data
        into[len(data) :] = bytes(size - len(data))
        return into

    def ask(self) -> None:
        """A local shard needs no prefetch."""

    def close(self) -> None:
        """A local shard holds no channel."""

    drop = close


class _RemoteStream:
    """A shard on another host, prefetched several blocks at a time."""

    def __init__(self, sources: Sources, shard: StripeShard, first: int, until: int) -> None:
        self.shard: Final = shard
        self._peers = sources.peers
        self._window = min(sources.options.window, WIDE.payload_bytes // BLOCK_BYTES)
        self._channel = sources.peers.borrow(shard.host)
        self._room: memoryview | None = None
        self._asked = first
        self._taken = first
        self._coming = 0
        """Unread blocks of the current reply."""
        self._groups: deque[int] = deque()
        self._until = min(until, blocks_of(shard.blocks.stop - shard.blocks.start))

    def ask(self) -> None:
        """Keep `window` to twice `window` blocks in flight. With smaller requests, overhead rivals transfer time."""
        shard = self.shard
        while self._asked < min(self._taken + self._window + 1, self._until):
            after = min(self._asked + self._window, self._until)
            start, stop = shard.blocks.span(self._asked)[0], shard.blocks.span(after - 1)[1]
            where = {"slot": shard.slot, "step": shard.step, "token": shard.token}
            self._channel.request({"op": "read", **where, "offset": start, "length": stop - start})
            self._groups.append(stop - start)
            self._asked = after

    def take(self, block: int, size: int, into: memoryview | None) -> memoryview:
        """One block, padded with zeros to `size`. Blocks are taken in order."""
        shard = self.shard
        self.ask()
        if not self._coming:
            _, nbytes = self._channel.answer()
            wanted = self._groups.popleft()
            if nbytes != wanted:
                raise PeerLost("wrong reply length from a peer", shard=shard.name, wanted=wanted, found=nbytes)
            self._coming = blocks_of(nbytes)
        start, stop = shard.blocks.span(block)
        nbytes = stop - start
        if into is None:
            self._room = self._room or memoryview(bytearray(BLOCK_BYTES))
            into = self._room[:size]
        self._channel.take(into[:nbytes])
        right = digest_of_block(into[:nbytes]) == shard.blocks.digest(block)
        self._taken, self._coming = block + 1, self._coming - 1
        if (not self._coming or not right) and not self._same_fill(block):
            raise SnapshotIncomplete("overwritten while it was read", shard=shard.name)
        if not right:
            raise SnapshotCorrupt("a block does not match its seal record", shard=shard.name, block=block)
        into[nbytes:] = bytes(size - nbytes)
        return into

    def _same_fill(self, block: int) -> bool:
        """Discard the rest of the reply and read its last byte, which is 1 if the fill was not overwritten."""
        scrap = memoryview(bytearray(BLOCK_BYTES if self._coming else 1))
        for other in range(block + 1, block + 1 + self._coming):
            start, stop = self.shard.blocks.span(other)
            self._channel.take(scrap[: stop - start])
        self._coming = 0
        self._channel.take(scrap[:1])
        return scrap[0] == 1

    def close(self) -> None:
        """Return the channel to the pool, or close it if replies are outstanding."""
        if self._coming:
            self._channel.close()
        else:
            self._peers.give_back(self.shard.host, self._channel)

    def drop(self) -> None:
        """Close the channel after an error."""
        self._channel.close()


class StripeReader(Closing):
    """Reads the blocks of one stripe in order.

    Args:
        lengths: The real length of each data shard, available or not. A shard is zero beyond its length.
        avoid: Hosts that have failed or stalled. They are tried last, and the reader adds to the set.
        until: The first block that will not be read.
    """

    def __init__(
        self,
        sources: Sources,
        shards: Iterable[StripeShard],
        *,
        k: int,
        chunk: int,
        lengths: Mapping[int, int],
        named: Mapping[str, object],
        avoid: set[int] | None = None,
        until: int | None = None,
    ) -> None:
        me = sources.me()
        self._sources = sources
        self._avoid = avoid if avoid is not None else set()
        self._spare = sorted(shards, key=lambda s: (s.host in self._avoid, s.host != me, s.index, s.host))
        self._tried: set[StripeShard] = set()
        self._active: dict[int, _LocalStream | _RemoteStream] = {}
        self._k = k
        self._chunk = chunk
        self._lengths = lengths
        self._named = dict(named)
        self._until = blocks_of(chunk) if until is None else until
        self.failed: list[str] = []
        self.used: dict[str, None] = {}

    def size(self, block: int) -> int:
        """Bytes of that block in the (padded) chunk."""
        return min(BLOCK_BYTES, self._chunk - block * BLOCK_BYTES)

    def read(self, block: int, into: memoryview | None = None) -> dict[int, memoryview | None]:
        """Return at least k shards of one block. The views are valid until the next call."""
        size = self.size(block) if into is None else len(into)
        have = self._zeros(block)
        while True:
            for index, stream in list(self._active.items()):
                if index in have or not stream.shard.has(block):
                    continue
                try:
                    have[index] = stream.take(block, size, into)
                except LOST as error:
                    self._drop(stream, error)
            if len(have) >= self._k:
                return have
            self._open(block, have)

    def ask(self, block: int) -> None:
        """Prefetch from `block` on for a later read(), which reports any failure."""
        have: dict[int, memoryview | None] = dict(self._zeros(block))
        with contextlib.suppress(SnapshotIncomplete):
            while len(have) + len(self._active) < self._k:
                self._open(block, have)
        for stream in list(self._active.values()):
            try:
                stream.ask()
            except LOST as error:
                self._drop(stream, error)

    def close(self) -> None:
        """Release all channels."""
        while self._active:
            _, stream = self._active.popitem()
            stream.close()

    def _zeros(self, block: int) -> dict[int, memoryview | None]:
        """Return the data shards that end before this block."""
        return {index: None for index in range(self._k) if self._lengths.get(index, 0) <= block * BLOCK_BYTES}

    def _open(self, block: int, have: Mapping[int, memoryview | None]) -> None:
        """Open one more stream."""
        while self._spare:
            shard = self._spare.pop(0)
            if shard.index in self._active or shard.index in have or not shard.has(block):
                continue
            try:
                self._active[shard.index] = self._sources.stream(shard, block, self._until)
            except LOST as error:
                self._note(shard, error)
                continue
            self.used[shard.name] = None
            return
        raise SnapshotIncomplete(
            "too few intact shards to decode the stripe",
            **self._named,
            block=block,
            needed=self._k,
            found=len(have),
            failed=self.failed,
        )

    def _drop(self, stream: _LocalStream | _RemoteStream, error: BaseException) -> None:
        shard = stream.shard
        del self._active[shard.index]
        stream.drop()
        self._note(shard, error)

    def _note(self, shard: StripeShard, error: BaseException) -> None:
        log.info("shard lost: %s: %s", shard.name, error or type(error).__name__)
        self.failed.append(f"{shard.name}: {error or type(error).__name__}")
        if isinstance(error, SnapshotCorrupt):
            self._sources.report(shard)
        elif not isinstance(error, SnapshotIncomplete):
            self._avoid.add(shard.host)
            self._spare.sort(key=lambda other: other.host in self._avoid)
            if shard not in self._tried:
                # The connection failure may be transient, so retry once after all other shards.
                self._tried.add(shard)
                self._spare.append(shard)
