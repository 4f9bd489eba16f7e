"""A snapshot buffer is either complete or not restorable, regardless of when its writer dies.

The crash tests stop the writer before its n-th store, for every n, and then open the buffer with a new reader.
"""

import json
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from holdfast.ckpt.memory.arena import ArenaBuffer, BufferState
from holdfast.ckpt.memory.digest import Prefix, digest_while
from holdfast.ckpt.memory.memfd import RESERVE_BYTES, MappedBuffer, Room, create, read_only, room
from holdfast.ckpt.memory.table import ArenaEntry, Table, arena_bytes, layout
from holdfast.proto.errors import ConfigError, SnapshotCorrupt, SnapshotError, SnapshotIncomplete
from holdfast.proto.linux import lacks_seal

PLAN = bytes(range(32))
ENTRIES = [
    ArenaEntry("0.weight", "weight", "F32", (3, 5), 0, 15),
    ArenaEntry("0.weight", "exp_avg", "F32", (3, 5), 5, 10),
    ArenaEntry("1.bias", "weight", "BF16", (7,), 0, 7),
    ArenaEntry("empty", "buffer", "I64", (0, 4), 0, 0),
    ArenaEntry("flag", "buffer", "BOOL", (), 0, 1),
]
META = ["d", "lr", ["f", "0x1p-3"]]
USED_HEADER_BYTES = 160
WORD = {name: 8 * index for index, name in enumerate(["magic", "version", "state", "verdict", "step"])}
TABLE_OFFSET, TABLE_BYTES, DATA_OFFSET, DATA_BYTES = 48, 56, 64, 72


def memory() -> bytearray:
    """An EMPTY arena with room for ENTRIES."""
    buffer = bytearray(arena_bytes(ENTRIES, META))
    ArenaBuffer(buffer, "job").format()
    return buffer


def content(step: int, entry: ArenaEntry) -> bytes:
    return bytes((step * 7 + len(entry.state) + i) % 251 for i in range(entry.nbytes))


def write(buffer: ArenaBuffer, step: int) -> None:
    for entry in buffer.begin(step, PLAN, 2, ENTRIES, META):
        buffer.view(entry)[:] = content(step, entry)
    buffer.finish()


def judge(buffer: bytearray) -> None:
    """Digest and seal the buffer, as the manager does after `copied`."""
    arena = ArenaBuffer(buffer, "job")
    verdict = arena.judge()
    assert verdict is not None
    assert isinstance(verdict[1], bytes)
    arena.seal(verdict[0], verdict[1])


def sealed(step: int = 4) -> bytearray:
    buffer = memory()
    write(ArenaBuffer(buffer, "job"), step)
    judge(buffer)
    return buffer


def check_whole(buffer: bytearray, step: int) -> Table:
    """Check that a new reader finds every byte of `step`."""
    arena = ArenaBuffer(buffer, "job")
    table = arena.read(step, PLAN)
    arena.verify()
    for entry in table.entries:
        assert bytes(arena.view(entry)) == content(step, entry)
    arena.confirm(table)
    return table


def read_and_verify(buffer: bytearray) -> Table:
    arena = ArenaBuffer(buffer, "job")
    table = arena.read()
    arena.verify()
    return table


# ---- layout ---------------------------------------------------------------------------------------------


def test_entries_are_aligned_and_do_not_overlap() -> None:
    offsets, end = layout(ENTRIES)
    assert offsets == (4096, 4160, 4224, 4288, 4288)
    assert end == 4289


def test_arena_bytes_are_enough_for_names_that_json_makes_six_times_longer() -> None:
    entries = [ArenaEntry(f"\u00e4\u4e2d{i}" * 40, "\u00e4" * 9, "U8", (1,) * 9, 0, 1) for i in range(300)]
    meta = ["b", "x" * 100_000]
    buffer = bytearray(arena_bytes(entries, meta))
    arena = ArenaBuffer(buffer, "job")
    arena.format()
    arena.begin(2**62, PLAN, 2**62, entries, meta)
    arena.finish()
    assert arena.read().metadata == meta


def test_a_growing_step_number_does_not_need_a_larger_buffer() -> None:
    assert arena_bytes(ENTRIES, {"step": 9}) == arena_bytes(ENTRIES, {"step": 10**12})


def test_a_written_snapshot_is_read_back() -> None:
    table = check_whole(sealed(), 4)
    assert (table.metadata, table.incarnation, table.fill) == (META, 2, 1)
    assert [(e.name, e.state, e.dtype, e.shape, e.start, e.stop) for e in table.entries] == [
        (e.name, e.state, e.dtype, e.shape, e.start, e.stop) for e in ENTRIES
    ]


# ---- a crash at any store -------------------------------------------------------------------------------


class Crash(Exception):
    """The writer was killed here."""


class Dying:
    """A memoryview that lets `fuse` stores through, counted over all the views that share it."""

    def __init__(self, view: memoryview, fuse: list[int]) -> None:
        self._view = view
        self._fuse = fuse

    def __getitem__(self, index: Any) -> Any:
        return self._view[index]

    def __setitem__(self, index: Any, value: Any) -> None:
        if self._fuse[0] == 0:
            raise Crash
        self._fuse[0] -= 1
        self._view[index] = value

    @property
    def nbytes(self) -> int:
        return self._view.nbytes


def dying(buffer: bytearray, stores: int) -> tuple[ArenaBuffer, list[int]]:
    arena, fuse = ArenaBuffer(buffer, "job"), [stores]
    for name in ("_words", "_bytes"):
        setattr(arena, name, Dying(getattr(arena, name), fuse))
    return arena, fuse


def fill_until_it_dies(buffer: bytearray, step: int, stores: int) -> bool:
    """Return whether the writer survived to the end of its fill."""
    arena, fuse = dying(buffer, stores)
    try:
        for entry in arena.begin(step, PLAN, 2, ENTRIES, META):
            if entry.nbytes:
                Dying(arena.view(entry), fuse)[:] = content(step, entry)
        arena.finish()
    except Crash:
        return False
    return True


def test_a_partially_written_buffer_is_never_restorable() -> None:
    outcomes = []
    for stores in range(100):
        buffer = sealed(4)
        lived = fill_until_it_dies(buffer, 6, stores)
        state = ArenaBuffer(buffer, "job").state
        outcomes.append(state)
        if state is BufferState.SEALED:
            check_whole(buffer, 4)
        elif state is BufferState.COPIED:
            judge(buffer)
            check_whole(buffer, 6)
        else:
            assert state is BufferState.FILLING
            with pytest.raises(SnapshotIncomplete, match="FILLING"):
                ArenaBuffer(buffer, "job").read()
            assert ArenaBuffer(buffer, "job").judge() is None
        if lived:
            break
    assert outcomes[0] is BufferState.SEALED
    assert outcomes[-1] is BufferState.COPIED
    assert len(outcomes) > 10
    assert set(outcomes[1:-1]) == {BufferState.FILLING}


def test_a_buffer_can_be_sealed_again_if_the_manager_dies_while_sealing() -> None:
    for stores in range(3):
        buffer = memory()
        write(ArenaBuffer(buffer, "job"), 4)
        verdict = ArenaBuffer(buffer, "job").judge()
        assert verdict is not None
        assert isinstance(verdict[1], bytes)
        arena, _ = dying(buffer, stores)
        if stores < 2:
            with pytest.raises(Crash):
                arena.seal(verdict[0], verdict[1])
            assert ArenaBuffer(buffer, "job").state is BufferState.COPIED
            judge(buffer)
        else:
            arena.seal(verdict[0], verdict[1])
        check_whole(buffer, 4)


def test_a_new_writer_can_reuse_the_buffer_of_a_dead_one() -> None:
    buffer = sealed(4)
    assert not fill_until_it_dies(buffer, 6, 5)
    write(ArenaBuffer(buffer, "job"), 6)
    judge(buffer)
    assert check_whole(buffer, 6).fill == 3


# ---- two writers of one header --------------------------------------------------------------------------


def test_a_late_verdict_does_not_apply_to_the_next_fill() -> None:
    buffer = memory()
    rank, manager = ArenaBuffer(buffer, "job"), ArenaBuffer(buffer, "job")
    write(rank, 4)
    verdict = manager.judge()
    assert verdict is not None
    assert isinstance(verdict[1], bytes)
    rank.begin(6, PLAN, 2, ENTRIES, META)
    manager.seal(verdict[0], verdict[1])
    assert manager.state is BufferState.FILLING
    rank.finish()
    assert manager.state is BufferState.COPIED
    manager.condemn(verdict[0])
    assert manager.state is BufferState.COPIED


def test_a_buffer_overwritten_while_it_is_digested_gets_no_verdict() -> None:
    buffer = memory()
    rank = ArenaBuffer(buffer, "job")
    write(rank, 4)

    class Slow(ArenaBuffer):
        def data(self) -> memoryview:
            if rank.state is BufferState.COPIED:
                rank.begin(6, PLAN, 2, ENTRIES, META)
            return super().data()

    assert Slow(buffer, "job").judge() is None


def test_a_buffer_overwritten_after_its_last_byte_was_digested_gets_no_verdict(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    buffer = memory()
    rank = ArenaBuffer(buffer, "job")
    write(rank, 4)

    def slow(data: memoryview, wanted: Callable[[], bool], known: Prefix) -> bytes | None:
        digest = digest_while(data, wanted, known)
        rank.begin(6, PLAN, 2, ENTRIES, META)
        return digest

    monkeypatch.setattr("holdfast.ckpt.memory.arena.digest_while", slow)
    assert ArenaBuffer(buffer, "job").judge() is None


def test_a_reader_detects_that_the_buffer_was_overwritten() -> None:
    buffer = sealed(4)
    rank, reader = ArenaBuffer(buffer, "job"), ArenaBuffer(buffer, "job")
    table = reader.read(4, PLAN)
    write(rank, 6)
    judge(buffer)
    with pytest.raises(SnapshotIncomplete, match="overwritten"):
        reader.confirm(table)


def test_a_digest_is_stored_once_so_that_a_later_flip_stays_visible() -> None:
    buffer = sealed(4)
    buffer[4100] ^= 1
    arena = ArenaBuffer(buffer, "job")
    assert arena.judge() is None
    arena.seal(1, digest_while(arena.data(), lambda: True))
    with pytest.raises(SnapshotCorrupt, match="does not match its sealed digest"):
        arena.verify()


def test_finish_is_refused_if_another_writer_began_a_fill() -> None:
    buffer = memory()
    old, new = ArenaBuffer(buffer, "job"), ArenaBuffer(buffer, "job")
    old.begin(4, PLAN, 0, ENTRIES, META)
    new.begin(5, PLAN, 1, ENTRIES, META)
    with pytest.raises(SnapshotError, match="this writer did not start"):
        old.finish()
    new.finish()
    assert new.peek()[:3] == (BufferState.COPIED, 5, 2)


# ---- what a reader refuses ------------------------------------------------------------------------------


def test_no_flipped_bit_of_the_header_changes_what_is_restored() -> None:
    good = sealed(4)
    table = check_whole(good, 4)
    refused = 0
    for bit in range(8 * USED_HEADER_BYTES):
        bad = bytearray(good)
        bad[bit // 8] ^= 1 << bit % 8
        try:
            found = read_and_verify(bad)
        except SnapshotError:
            refused += 1
        else:
            assert found == table
    assert refused > 8 * (USED_HEADER_BYTES - 8)


def test_every_flipped_byte_of_data_and_table_is_found() -> None:
    good = sealed(4)
    end = int.from_bytes(good[TABLE_OFFSET : TABLE_OFFSET + 8], "little")
    end += int.from_bytes(good[TABLE_BYTES : TABLE_BYTES + 8], "little")
    data_end = layout(ENTRIES)[1]
    for index in [*range(4096, data_end), *range((data_end + 63) // 64 * 64, end)]:
        bad = bytearray(good)
        bad[index] ^= 0x10
        with pytest.raises(SnapshotCorrupt):
            ArenaBuffer(bad, "job").verify()


@pytest.mark.parametrize("word", [TABLE_OFFSET, TABLE_BYTES, DATA_OFFSET, DATA_BYTES])
@pytest.mark.parametrize("value", [2**63, 2**64 - 1, 2**64 - 4096, 0, None])
def test_hostile_lengths_are_refused_before_they_are_used(word: int, value: int | None) -> None:
    buffer = sealed(4)
    hostile = len(buffer) + 1 if value is None else value
    buffer[word : word + 8] = hostile.to_bytes(8, "little")
    short = hostile == 0 and word in (TABLE_BYTES, DATA_BYTES)
    with pytest.raises(SnapshotCorrupt, match="table" if short else "is outside the snapshot buffer"):
        read_and_verify(buffer)


@pytest.mark.parametrize(
    "rows",
    [
        [["a", "weight", "F32", [4], 0, 4, 1 << 40]],
        [["a", "weight", "F32", [4], 0, 4, 0]],
        [["a", "weight", "F32", [4], 0, 4, -64]],
        [["a", "weight", "F32", [1 << 60], 0, 1 << 60, 4096]],
        [["a", "weight", "F32", [4], 0, 5, 4096]],
        [["a", "weight", "F32", [4], -1, 4, 4096]],
        [["a", "weight", "PY", [4], 0, 4, 4096]],
        [["a", "weight", "F32"]],
        "nonsense",
        None,
    ],
)
def test_a_table_with_a_valid_digest_and_malicious_rows_is_refused(rows: Any) -> None:
    buffer = sealed(4)
    arena = ArenaBuffer(buffer, "job")
    original = Table.encoded

    def hostile(self: Table) -> bytes:
        text = original(self).decode()
        start, stop = text.index('"entries":'), text.index(',"metadata"')
        return (text[:start] + '"entries":' + json.dumps(rows) + text[stop:]).encode()

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Table, "encoded", hostile)
        write(arena, 6)
    with pytest.raises(SnapshotCorrupt):
        arena.read()
    verdict = arena.judge()
    assert verdict is not None
    assert isinstance(verdict[1], SnapshotCorrupt)


def test_a_wrong_step_plan_job_or_state_is_named_in_the_error() -> None:
    buffer = sealed(4)
    with pytest.raises(SnapshotIncomplete, match=r"another step \[step=4 fill=1 wanted=5\]"):
        ArenaBuffer(buffer, "job").read(5)
    with pytest.raises(SnapshotIncomplete, match="another plan"):
        ArenaBuffer(buffer, "job").read(4, bytes(32))
    with pytest.raises(SnapshotCorrupt, match="another job"):
        ArenaBuffer(buffer, "other").read()
    with pytest.raises(SnapshotCorrupt, match="not a snapshot buffer"):
        ArenaBuffer(bytearray(8192), "job").read()
    with pytest.raises(SnapshotIncomplete, match="EMPTY"):
        ArenaBuffer(memory(), "job").read()
    with pytest.raises(SnapshotCorrupt, match="smaller"):
        ArenaBuffer(bytearray(100), "job")


def test_a_fill_that_does_not_fit_leaves_the_previous_step_intact() -> None:
    buffer = sealed(4)
    arena = ArenaBuffer(buffer, "job")
    huge = [ArenaEntry("a", "weight", "F32", (1 << 20,), 0, 1 << 20)]
    with pytest.raises(SnapshotError, match="too small"):
        arena.begin(6, PLAN, 2, huge, META)
    with pytest.raises(SnapshotError, match="same piece twice"):
        arena.begin(6, PLAN, 2, [ENTRIES[0], ENTRIES[0]], META)
    with pytest.raises(ValueError, match="not JSON compliant"):
        arena.begin(6, PLAN, 2, ENTRIES, float("nan"))
    check_whole(buffer, 4)


def test_an_unsupported_dtype_is_named() -> None:
    with pytest.raises(ConfigError, match="dtype=I128"):
        ArenaEntry("a", "weight", "I128", (1,), 0, 1)


# ---- the memory under it --------------------------------------------------------------------------------


def test_new_memory_cannot_shrink_under_its_readers() -> None:
    fd = create(1 << 16)
    try:
        assert not lacks_seal(fd)
        with pytest.raises(PermissionError):
            os.ftruncate(fd, 4096)
        assert os.pread(fd, 1 << 17, 0) == bytes(1 << 16)
    finally:
        os.close(fd)


def test_a_view_outlives_the_arena_that_it_was_taken_from() -> None:
    mapped = MappedBuffer(create(arena_bytes(ENTRIES, META)), "job", slot=0, index=0)
    mapped.buffer.format()
    placed = mapped.buffer.begin(1, PLAN, 0, ENTRIES, META)
    view = mapped.buffer.view(placed[0])
    view[:] = content(1, placed[0])
    mapped.close()
    mapped.close()
    assert bytes(view) == content(1, placed[0])
    with pytest.raises(ValueError, match="released"):
        mapped.buffer.view(placed[0])


def test_a_reader_cannot_change_what_it_reads() -> None:
    fd = create(arena_bytes(ENTRIES, META))
    with MappedBuffer(fd, "job", slot=0, index=0) as mapped:
        mapped.buffer.format()
        write(mapped.buffer, 4)
        with MappedBuffer(read_only(fd), "job", slot=0, index=0, writable=False) as reader:
            entry = reader.buffer.read(4).entries[0]
            reader.buffer.view(entry)[:4] = b"\xff" * 4
            assert bytes(mapped.buffer.view(entry)) == content(4, entry)
            with pytest.raises(AssertionError, match="private copy"):
                reader.buffer.begin(6, PLAN, 0, ENTRIES, META)


def _host(root: Path, *, available_kib: int, cgroup: str, files: dict[str, str]) -> str:
    (root / "proc/self").mkdir(parents=True)
    (root / "proc/meminfo").write_text(f"MemTotal: 99 kB\nMemAvailable:   {available_kib} kB\n")
    (root / "proc/self/cgroup").write_text(cgroup)
    for name, text in files.items():
        path = root / "sys/fs/cgroup" / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
    return str(root)


@pytest.mark.parametrize(
    ("has_cpu", "has_memory", "available_kib"),
    [
        pytest.param("0-1", "0-2", 2 * 1111, id="the memory of a GPU"),
        pytest.param("0,3", "0,2", 1111, id="also a node without memory"),
        pytest.param("0-2", "0-2", 9000, id="an ordinary host"),
        pytest.param("", "0-2", 9000, id="unknown CPUs"),
        pytest.param("0,4", "0,2,4", 9000, id="an unreadable node"),
    ],
)
def test_only_numa_nodes_with_cpus_have_room(has_cpu: str, has_memory: str, available_kib: int, tmp_path: Path) -> None:
    root = _host(tmp_path, available_kib=9000, cgroup="", files={})
    nodes = tmp_path / "sys/devices/system/node"
    sizes = {"MemTotal": 5000, "MemFree": 1000, "Active(file)": 100, "Inactive(file)": 10, "SReclaimable": 1}
    for node in range(3):
        (nodes / f"node{node}").mkdir(parents=True)
        lines = [f"Node {node} {name}:   {kib} kB\n" for name, kib in sizes.items()]
        (nodes / f"node{node}/meminfo").write_text("".join(lines))
    (nodes / "has_cpu").write_text(f"{has_cpu}\n")
    (nodes / "has_memory").write_text(f"{has_memory}\n")
    assert room(root) == Room(available_kib * 1024, "host")


def test_available_memory_is_limited_by_the_tightest_cgroup(tmp_path: Path) -> None:
    files = {
        "memory.max": "max\n",
        "memory.current": "5\n",
        "pod/memory.max": str(10 << 30),
        "pod/memory.current": str(7 << 30),
        "pod/memory.stat": f"anon 1\ninactive_file {1 << 30}\n",
        "pod/task/memory.max": str(20 << 30),
        "pod/task/memory.current": str(1 << 30),
    }
    root = _host(tmp_path, available_kib=30 << 20, cgroup="0::/pod/task\n", files=files)
    assert room(root) == Room(4 << 30, "cgroup memory.max")


def test_available_memory_with_cgroup_v1_and_without_a_limit(tmp_path: Path) -> None:
    files = {
        "memory/job/memory.limit_in_bytes": str(2 << 30),
        "memory/job/memory.usage_in_bytes": str(1 << 30),
        "memory/memory.limit_in_bytes": "9223372036854771712",
        "memory/memory.usage_in_bytes": str(3 << 30),
    }
    cgroup = "5:cpu,cpuacct:/x\n4:memory:/job\n"
    root = _host(tmp_path / "v1", available_kib=8 << 20, cgroup=cgroup, files=files)
    assert room(root) == Room(1 << 30, "cgroup memory.limit_in_bytes")
    root = _host(tmp_path / "free", available_kib=8 << 20, cgroup="0::/\n", files={})
    assert room(root) == Room(8 << 30, "host")


@pytest.mark.parametrize(
    ("cgroup", "prefix", "names", "stat"),
    [
        ("0::", "", ("max", "current"), "active_file 300\ninactive_file 400\nfile_dirty 150\nslab_reclaimable 50"),
        (
            "4:memory:",
            "memory/",
            ("limit_in_bytes", "usage_in_bytes"),
            "inactive_file 0\ntotal_active_file 300\ntotal_inactive_file 400\ntotal_dirty 90\ntotal_writeback 10",
        ),
    ],
)
def test_clean_page_cache_below_a_parents_limit_is_available(
    tmp_path: Path, cgroup: str, prefix: str, names: tuple[str, str], stat: str
) -> None:
    values = {names[0]: "1000", names[1]: "990", "stat": f"shmem 200\n{stat}\n"}
    files = {f"{prefix}job/memory.{name}": value for name, value in values.items()}
    root = _host(tmp_path, available_kib=8 << 20, cgroup=f"{cgroup}/job/task\n", files=files)
    assert room(root) == Room(610, f"cgroup memory.{names[0]}")


def test_the_limit_of_a_v1_parent_outside_the_container_counts(tmp_path: Path) -> None:
    values = {"limit_in_bytes": "9223372036854771712", "usage_in_bytes": "100", "stat": "hierarchical_memory_limit 900"}
    files = {f"memory/memory.{name}": value for name, value in values.items()}
    assert (
        room(_host(tmp_path, available_kib=8 << 20, cgroup="4:memory:/pod/one\n", files=files)).available_bytes == 800
    )


def test_insufficient_memory_is_reported_with_sizes_before_allocating(tmp_path: Path) -> None:
    root = _host(tmp_path, available_kib=RESERVE_BYTES // 1024 + 4, cgroup="", files={})
    os.close(create(4096, root=root))
    with pytest.raises(SnapshotError, match=f"needed_bytes=8192 available_bytes={RESERVE_BYTES + 4096}"):
        create(8192, root=root)
