"""The parts of the parity service that need no process: seal records, buffer choice, and the shared page."""

import random
import threading
import time
from typing import Any

import pytest
import xxhash

from holdfast.ckpt.ipc.handshake import Key
from holdfast.ckpt.ipc.rpc import WIDE, Call, Server
from holdfast.ckpt.ipc.sockets import listen
from holdfast.ckpt.memory.arena import ArenaBuffer, HeaderWord
from holdfast.ckpt.memory.client import BufferInfo
from holdfast.ckpt.memory.digest import digest_of
from holdfast.ckpt.memory.table import ArenaEntry, arena_bytes
from holdfast.ckpt.parity.change_signal import ChangeCounter
from holdfast.ckpt.parity.encode import Duty, _Pusher
from holdfast.ckpt.parity.options import BLOCK_BYTES, ParityOptions
from holdfast.ckpt.parity.peers import Peers, parse_inventory
from holdfast.ckpt.parity.placement.place import place
from holdfast.ckpt.parity.placement.redundancy import HostInfo, Redundancy, SlotInfo
from holdfast.ckpt.parity.rebuild import RebuildCounters, RebuildTurns, SlotRebuild, least_needed
from holdfast.ckpt.parity.seal_record import (
    BlockDigests,
    SealRecord,
    blocks_of,
    cut,
    digest_of_block,
    image_end_of,
    measure,
)
from holdfast.ckpt.parity.shared_page import NO_DUTY, ProtectedPage, ProtectedPageWriter
from holdfast.ckpt.parity.store import CompleteParity, choose_buffer
from holdfast.ckpt.parity.stripe_reader import Sources
from holdfast.proto.errors import ProtocolViolation, SnapshotError, SnapshotIncomplete

JOB = "job"
ENTRIES = [ArenaEntry("w", "weight", "U8", (5000,), 0, 5000), ArenaEntry("r", "extra", "U8", (70,), 0, 70)]


def sealed(metadata: Any = None) -> tuple[ArenaBuffer, SealRecord, bytes]:
    """A sealed buffer, its record and its tail."""
    buffer = ArenaBuffer(bytearray(arena_bytes(ENTRIES, metadata)), JOB)
    buffer.format()
    for entry in buffer.begin(7, bytes(32), 2, ENTRIES, metadata):
        buffer.view(entry)[:] = random.Random(entry.name).randbytes(entry.nbytes)
    buffer.finish()
    found = buffer.judge()
    assert found is not None
    assert isinstance(found[1], bytes)
    buffer.seal(found[0], found[1])
    offset, length, data_bytes = map(
        buffer.word, (HeaderWord.TABLE_OFFSET, HeaderWord.TABLE_BYTES, HeaderWord.DATA_BYTES)
    )
    end = image_end_of(buffer.read(7), offset)
    chunks, digest = measure(buffer.memory, [(0, end - 4096)], first=4096, data_bytes=data_bytes)
    assert digest == buffer.sealed_digest().hex()
    tail = bytes(buffer.memory[end : offset + length])
    record = SealRecord(
        slot=3,
        step=7,
        fill=1,
        plan=bytes(32).hex(),
        incarnation=2,
        table_offset=offset,
        table_bytes=length,
        data_bytes=data_bytes,
        image_end=end,
        data_digest=digest,
        tail_digest=digest_of(tail).hex(),
        placement=-1,
        chunks=chunks,
    )
    return buffer, record, tail


# ---- records --------------------------------------------------------------------------------------------


def test_a_record_survives_json() -> None:
    _, record, _ = sealed()
    assert SealRecord.from_json(record.to_json()) == record
    assert record.image_bytes == len(range(4096, record.image_end))


@pytest.mark.parametrize(
    "change",
    [
        {"slot": -1},
        {"step": True},
        {"fill": "1"},
        {"placement": -2},
        {"plan": "00"},
        {"data_digest": "zz" * 16},
        {"image_end": 100},
        {"image_end": 1 << 40},
        {"data_bytes": 1 << 40},
        {"chunks": None},
        {"chunks": [[0, 10, ""]]},
        {"chunks": [[0, 10, "00" * 16]]},
        {"chunks": [[10, 5, ""]]},
        {"chunks": [[0, 10, "00" * 8], [5, 12, "00" * 8]]},
        {"chunks": [[0, 1 << 30, "00" * 8 * 1024]]},
        {"chunks": [["0", 10, "00" * 8]]},
        {"extra": 1},
    ],
    ids=repr,
)
def test_a_record_with_an_invalid_field_is_refused(change: dict[str, Any]) -> None:
    value = sealed()[1].to_json()
    with pytest.raises(ProtocolViolation):
        SealRecord.from_json({**value, **change})
    with pytest.raises(ProtocolViolation):
        SealRecord.from_json([value])


def test_one_pass_gives_the_digests_of_all_blocks_and_of_all_data() -> None:
    rng = random.Random(1)
    data = memoryview(rng.randbytes(4096 + 3 * BLOCK_BYTES + 777))
    ranges = [(0, BLOCK_BYTES + 5), (BLOCK_BYTES + 5, 2 * BLOCK_BYTES), (2 * BLOCK_BYTES, 3 * BLOCK_BYTES + 100)]
    for data_bytes in (3 * BLOCK_BYTES + 777, 3 * BLOCK_BYTES + 60, 10, 0):
        chunks, whole = measure(data, ranges, first=4096, data_bytes=data_bytes)
        blocks = [data[4096:][:data_bytes][at : at + BLOCK_BYTES] for at in range(0, data_bytes, BLOCK_BYTES)]
        total = sum(xxhash.xxh3_128_intdigest(block, seed) for seed, block in enumerate(blocks))
        assert whole == (total % (1 << 128)).to_bytes(16, "little").hex()
    for chunk, (start, stop) in zip(chunks, ranges, strict=True):
        assert blocks_of(stop - start) * 8 == len(chunk.digests)
        for block, first, last in chunk.spans():
            assert chunk.digest(block) == digest_of_block(data[4096 + first : 4096 + last])
        assert list(chunk.spans())[-1][2] == stop


def test_chunks_are_clipped_to_the_image_and_what_they_leave_is_the_last_one() -> None:
    assert cut([(0, 100), (100, 200)], 150) == [(0, 100), (100, 150)]
    assert cut([(0, 100), (100, 200)], 90) == [(0, 90), (100, 100)]
    assert cut([(0, 100)], 150) == [(0, 100), (100, 150)]
    assert cut([], 7) == [(0, 7)]
    assert cut([], 0) == []


def test_the_image_ends_at_the_extra_of_replicated_state_only() -> None:
    for metadata, whole in (({"replicated": True}, False), ({"replicated": 1}, True), (None, True)):
        buffer, record, tail = sealed(metadata)
        table = buffer.read()
        assert (record.image_end == record.table_offset) == whole
        if not whole:
            assert record.image_end == table.entries[1].offset
        assert len(tail) == record.tail_bytes


def test_a_chunk_that_is_not_in_a_record_is_an_error_and_no_other_chunk() -> None:
    record = sealed()[1]
    assert record.chunk(0) == record.chunks[0]
    with pytest.raises(SnapshotError, match="has no such chunk"):
        record.chunk(4096)


# ---- which buffer is overwritten ------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("kept", "keep", "everywhere", "overwritten"),
    [
        ([], -1, set(), 0),
        ([CompleteParity(0, 1, 5)], -1, set(), 1),
        ([CompleteParity(1, 1, 5)], 5, set(), 0),
        ([CompleteParity(0, 1, 5), CompleteParity(1, 1, 6)], -1, set(), 0),
        ([CompleteParity(0, 1, 6), CompleteParity(1, 1, 5)], -1, set(), 1),
        ([CompleteParity(0, 1, 5), CompleteParity(1, 1, 6)], 5, set(), 1),
        ([CompleteParity(0, 1, 5), CompleteParity(1, 1, 6)], 6, set(), 0),
        ([CompleteParity(0, 1, 5), CompleteParity(1, 1, 6)], -1, {(1, 5)}, 1),
        ([CompleteParity(0, 1, 5), CompleteParity(1, 1, 6)], -1, {(1, 5), (1, 6)}, 0),
        ([CompleteParity(0, 1, 6), CompleteParity(1, 2, 6)], 6, set(), 1),
        ([CompleteParity(0, 1, 6), CompleteParity(1, 2, 6)], 6, {(2, 6)}, 0),
        ([CompleteParity(0, 2, 6), CompleteParity(1, 1, 6)], 6, set(), 0),
        ([CompleteParity(0, 1, 9), CompleteParity(1, 2, 6)], 6, set(), 0),
    ],
)
def test_the_retained_buffer_and_one_complete_everywhere_are_not_overwritten(
    kept: list[CompleteParity], keep: int, everywhere: set[tuple[int, int]], overwritten: int
) -> None:
    assert choose_buffer(kept, keep, lambda number, step: (number, step) in everywhere) == overwritten


@pytest.mark.parametrize(
    ("held", "filled"),
    [
        ([], 0),
        ([(5, "SEALED")], 1),
        ([(5, "SEALED"), (6, "COPIED")], 0),
        ([(6, "COPIED"), (5, "SEALED")], 1),
        ([(5, "SEALED"), (6, "FILLING")], 1),
        ([(6, "CORRUPT"), (5, "SEALED")], 0),
    ],
)
def test_a_rebuilt_step_replaces_an_incomplete_buffer_or_else_the_older(
    held: list[tuple[int, str]], filled: int
) -> None:
    there = [BufferInfo(3, buffer, step, state, 100) for buffer, (step, state) in enumerate(held)]
    assert least_needed([0, 1], there) == filled
    assert least_needed([1], there) == 1, "the other one was not offered"


# ---- the page, change signals----------------------------------------------------------------------------


def test_a_page_returns_what_was_stored_and_is_read_only() -> None:
    writer = ProtectedPageWriter()
    with ProtectedPage(writer.descriptor()) as page:
        assert page.read() == (-1, -1)
        for word in ((0, 0), (4, 17), (4, NO_DUTY), (-1, -1)):
            writer.store(*word)
            assert page.read() == writer.load() == word
        with pytest.raises(TypeError):
            page._words[1] = 3
        writer._words[0] += 1  # a writer that died between two stores
        assert page.read() == (-1, -1)
    writer.close()


def test_a_reader_of_the_page_never_sees_a_torn_pair() -> None:
    writer = ProtectedPageWriter()
    ended = threading.Event()

    def write() -> None:
        for number in range(30_000):
            writer.store(number, number)
        ended.set()

    with ProtectedPage(writer.descriptor()) as page:
        thread = threading.Thread(target=write)
        thread.start()
        while not ended.is_set():
            placement, step = page.read()
            assert placement == step
        thread.join()
    writer.close()


def test_an_earlier_change_ends_a_wait_at_once_and_propagates_one_way() -> None:
    news = ChangeCounter()
    local = ChangeCounter(news)
    seen, there = local.count, news.count
    local.bump()
    assert local.wait(seen, 5.0) == seen + 1
    assert news.wait(there, 5.0) == there + 1
    seen = local.count
    news.bump()
    assert local.wait(seen, 0.01) == seen, "what others hold is no news for them"


# ---- who works on what ----------------------------------------------------------------------------------


def test_a_duty_names_the_slots_whose_records_are_needed_and_the_group_that_must_agree() -> None:
    slots = [SlotInfo(i, i, 1_000_000) for i in range(8)]
    hosts = [HostInfo(i, f"h{i}") for i in range(8)]
    whole = place(slots, hosts, Redundancy(6, 2), 1)
    duty = Duty.of(whole, 0)
    assert duty.group == frozenset(range(8))
    assert duty.hosts == frozenset(range(8))
    assert duty.slots == {c.slot for n, _ in duty.stripes for c in whole.stripes[n].data}
    pairs = place(slots, hosts, Redundancy(1, 1), 1)
    duty = Duty.of(pairs, 0)
    assert 0 in duty.hosts
    assert len(duty.hosts) < 8, "hosts that share no stripe do not wait for one another"
    for host in duty.hosts:
        assert Duty.of(pairs, host).hosts == duty.hosts


@pytest.mark.parametrize(
    "answer",
    [
        {},
        {"version": 1, "slots": [[1, 2, 3]], "parity": []},
        {"version": 1, "slots": [[1, 2, 3, "4"]], "parity": []},
        {"version": 1, "slots": [], "parity": [[1, 2, True]]},
        {"version": "1", "slots": [], "parity": []},
        {"version": 1, "slots": {}, "parity": []},
    ],
    ids=repr,
)
def test_an_invalid_inventory_is_refused(answer: dict[str, Any]) -> None:
    with pytest.raises(ProtocolViolation):
        parse_inventory(answer)


def test_a_chunk_knows_its_blocks() -> None:
    chunk = BlockDigests(10, 10 + BLOCK_BYTES + 1, b"a" * 8 + b"b" * 8)
    assert list(chunk.spans()) == [(0, 10, 10 + BLOCK_BYTES), (1, 10 + BLOCK_BYTES, 11 + BLOCK_BYTES)]
    assert chunk.digest(1) == b"b" * 8
    assert blocks_of(0) == 0


def test_a_chunk_of_parity_is_reported_complete_only_if_every_block_was_accepted() -> None:
    asked: list[str] = []

    def take(call: Call) -> dict[str, Any]:
        asked.append(call.header["op"])
        if len(asked) == 1:
            raise SnapshotIncomplete("the seal records of this step have not arrived yet")
        return {}

    listener, address = listen("127.0.0.1")
    key, options = Key("job", "token"), ParityOptions()
    server = Server(listener, key.welcome, {op: (("peer",), take) for op in ("write", "written")}, limits=WIDE)
    serving = threading.Thread(target=server.run)
    serving.start()
    peers = Peers(key, ChangeCounter(), options)
    peers.set_hosts({1: address})
    here: Any = None
    pusher = _Pusher(Sources(here, peers, options, lambda: 0, lambda held: None), 1, {})
    for block in range(2):
        pusher.push(block * BLOCK_BYTES, memoryview(b"parity"))
    pusher.finish()
    while server.callers():
        threading.Event().wait(0.005)
    server.close()
    serving.join()
    assert asked == ["write", "write"]


def test_a_rebuild_of_another_step_ends_the_one_before_and_begins_when_that_has_ended() -> None:
    turns, begun = RebuildTurns(), threading.Event()
    unused: Any = None
    deadline = time.monotonic() + 20.0
    before, after = (
        SlotRebuild(unused, unused, unused, RebuildCounters(), 1, step, 0, buffers=(0, 1), deadline=deadline)
        for step in (5, 4)
    )

    def ask() -> None:
        with turns.turn(after):
            begun.set()

    def go_on() -> None:
        while not begun.wait(0.005) and time.monotonic() < deadline:
            before.check_deadline()

    thread = threading.Thread(target=ask)
    with turns.turn(before):
        thread.start()
        with pytest.raises(SnapshotIncomplete):
            go_on()
        assert not begun.is_set()
    thread.join()
    assert begun.is_set()
