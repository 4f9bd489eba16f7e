"""Shards read over a real connection in this process: prefetching, and failures between blocks."""

import random
import socket
import threading
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Any

import pytest

from holdfast.ckpt.ipc.handshake import Key
from holdfast.ckpt.ipc.rpc import WIDE, Server
from holdfast.ckpt.memory.arena import ArenaBuffer, BufferState, HeaderWord
from holdfast.ckpt.memory.table import ArenaEntry, arena_bytes
from holdfast.ckpt.parity.change_signal import ChangeCounter
from holdfast.ckpt.parity.local_snapshots import Local, LocalBuffer
from holdfast.ckpt.parity.options import BLOCK_BYTES, ParityOptions
from holdfast.ckpt.parity.peer_requests import PeerService
from holdfast.ckpt.parity.peers import Peers
from holdfast.ckpt.parity.seal_record import BlockDigests, SealRecord, blocks_of, measure
from holdfast.ckpt.parity.stripe_reader import Sources, StripeReader, StripeShard
from holdfast.proto.errors import SnapshotIncomplete

JOB, KEY = "job", Key("job", "token")
NO: Any = None
"""Stands in for collaborators that these tests do not use: the snapshot manager and the parity store."""


def held(nbytes: int, seed: int) -> LocalBuffer:
    """A sealed buffer with its record, in memory of this process."""
    entries = [ArenaEntry("w", "weight", "U8", (nbytes,), 0, nbytes)]
    buffer = ArenaBuffer(bytearray(arena_bytes(entries, None)), JOB)
    buffer.format()
    for entry in buffer.begin(7, bytes(32), 0, entries, None):
        buffer.view(entry)[:] = random.Random(seed).randbytes(entry.nbytes)
    buffer.finish()
    end, length, data = map(buffer.word, (HeaderWord.TABLE_OFFSET, HeaderWord.TABLE_BYTES, HeaderWord.DATA_BYTES))
    chunks, digest = measure(buffer.memory, [(0, nbytes)], first=4096, data_bytes=data)
    record = SealRecord(0, 7, 1, bytes(32).hex(), 0, end, length, data, end, digest, bytes(16).hex(), 1, chunks)
    return LocalBuffer(0, 0, 1, buffer, BufferState.SEALED, 7, 1, record)


@dataclass
class Machine:
    """A host that serves one buffer and records the corruption reports that it receives."""

    held: LocalBuffer
    suspected: list[LocalBuffer] = field(default_factory=list)
    server: Server = NO
    address: str = ""

    def start(self, listener: socket.socket) -> None:
        local = Local(NO, JOB, ChangeCounter())
        local._held[0, 0] = self.held
        service = PeerService(local, NO, suspect=self.suspected.append, changes=ChangeCounter())
        self.server = Server(listener, KEY.welcome, service.operations, limits=WIDE, patience_s=20.0)
        self.address = f"127.0.0.1:{listener.getsockname()[1]}"
        threading.Thread(target=self.server.run, daemon=True).start()

    @property
    def blocks(self) -> BlockDigests:
        assert self.held.record is not None
        return self.held.record.chunks[0]

    def shard(self, host: int) -> StripeShard:
        return StripeShard(0, host, 0, 7, self.held.token, self.blocks, f"host {host}")

    def right(self, block: int) -> bytes:
        return bytes(self.held.view(*self.blocks.span(block)))


Start = Callable[..., tuple[list[Machine], Sources]]


@pytest.fixture
def start() -> Iterator[Start]:
    servers: list[Server] = []

    def made(*nbytes: int, options: ParityOptions = ParityOptions()) -> tuple[list[Machine], Sources]:  # noqa: B008
        machines = [Machine(held(size, 5)) for size in nbytes]
        for machine in machines:
            machine.start(socket.create_server(("127.0.0.1", 0)))
            servers.append(machine.server)
        peers = Peers(KEY, ChangeCounter(), options)
        peers.set_hosts({host: machine.address for host, machine in enumerate(machines, 1)})
        return machines, Sources(Local(NO, JOB, ChangeCounter()), peers, options, lambda: 0, lambda held: None)

    yield made
    for server in servers:
        server.close()


def reader(sources: Sources, machines: list[Machine], **options: Any) -> StripeReader:
    blocks = machines[0].blocks
    length = blocks.stop - blocks.start
    shards = [machine.shard(host) for host, machine in enumerate(machines, 1)]
    return StripeReader(sources, shards, k=1, chunk=length, lengths={0: length}, named={}, **options)


def taken(one: StripeReader, block: int) -> bytes:
    data = one.read(block)[0]
    assert data is not None
    return bytes(data)


@pytest.mark.parametrize("nbytes", [1, BLOCK_BYTES, 4 * BLOCK_BYTES, 13 * BLOCK_BYTES + 5])
def test_all_blocks_come_in_order_and_the_link_serves_the_next_reader(start: Start, nbytes: int) -> None:
    machines, sources = start(nbytes)
    for _ in range(2):
        with reader(sources, machines) as one:
            one.ask(0)
            found = [taken(one, block) for block in range(blocks_of(nbytes))]
        assert found == [machines[0].right(block) for block in range(blocks_of(nbytes))]
    assert [channel.owed for channel in sources.peers._idle[1]] == [0]


def test_a_reader_that_needs_one_block_has_one_block_sent(start: Start) -> None:
    machines, sources = start(9 * BLOCK_BYTES)
    with reader(sources, machines, until=4) as one:
        assert taken(one, 3) == machines[0].right(3)
    assert [channel.owed for channel in sources.peers._idle[1]] == [0], "nothing else is under way, so it is kept"


def test_a_reader_that_stops_early_leaves_no_bytes_to_the_next_one(start: Start) -> None:
    machines, sources = start(4 * BLOCK_BYTES)
    for stop in (1, 2, 3, 4):
        with reader(sources, machines) as one:
            assert [taken(one, block) for block in range(stop)] == [machines[0].right(block) for block in range(stop)]


@pytest.mark.parametrize("bad", [0, 2, 3, 5, 8])
def test_a_flipped_bit_anywhere_in_what_was_asked_for_at_once_is_found_at_its_block(start: Start, bad: int) -> None:
    machines, sources = start(9 * BLOCK_BYTES, 9 * BLOCK_BYTES)
    right = machines[1].right
    machines[0].held.view(*machines[0].blocks.span(bad))[77] ^= 4
    with reader(sources, machines) as one:
        found = [taken(one, block) for block in range(9)]
    assert found == [right(block) for block in range(9)]
    assert len(one.failed) == 1
    assert one.failed[0].startswith("host 1: a block does not match its seal record")
    assert machines[0].suspected == [machines[0].held]


def test_bytes_of_the_next_fill_are_never_returned_and_are_not_reported_as_corruption(start: Start) -> None:
    # More data is in flight than the sockets hold, so the buffer is overwritten while the host is sending. If this
    # thread is descheduled, that happens between two blocks, and the host reports at once that the data is gone.
    machines, sources = start(20 * BLOCK_BYTES, options=ParityOptions(window=16))
    machine = machines[0]
    right = [machine.right(block) for block in range(20)]
    found = []
    with reader(sources, machines) as one:
        found.append(taken(one, 0))
        entries = [ArenaEntry("w", "weight", "U8", (20 * BLOCK_BYTES,), 0, 20 * BLOCK_BYTES)]
        for entry in machine.held.buffer.begin(8, bytes(32), 0, entries, None):
            machine.held.buffer.view(entry)[:] = bytes(entry.nbytes)
        with pytest.raises(SnapshotIncomplete, match=r"overwritten while it was read|not on this host"):
            found += [taken(one, block) for block in range(1, 20)]
    assert found == right[: len(found)]
    assert machine.suspected == []


def test_a_host_that_has_failed_before_is_the_last_resort(start: Start) -> None:
    machines, sources = start(3 * BLOCK_BYTES, 3 * BLOCK_BYTES)
    with reader(sources, machines, avoid={1}) as one:
        assert taken(one, 0) == machines[1].right(0)
    assert list(one.used) == ["host 2"]
    with reader(sources, machines[:1], avoid={1}) as alone:
        assert taken(alone, 0) == machines[0].right(0), "it is better than nobody"
