"""Snapshot buffers: frozen weights, spares, the host's memory budget, and verification during a restore."""

import contextlib
import ctypes
import mmap
import os
import threading
from collections.abc import Callable
from functools import partial
from pathlib import Path
from threading import Semaphore
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from safetensors.torch import load_file, save_file
from torch import nn

from holdfast.ckpt.memory import memfd
from holdfast.ckpt.memory.budget import PARITY_SLOT
from holdfast.ckpt.memory.client import ManagerClient
from holdfast.ckpt.memory.deadlines import SLOWEST_BYTES_PER_S
from holdfast.ckpt.memory.digest import Prefix, RunningDigest, block_sum, digest_from, digest_while
from holdfast.ckpt.parity.seal_record import measure
from holdfast.ckpt.util import madvise, parallel
from holdfast.proto.errors import ConfigError, PeerLost, SnapshotCorrupt, SnapshotError
from holdfast.proto.ids import NO_STEP
from holdfast.proto.linux import memory_file
from holdfast.proto.messages.rank import Form
from holdfast.proto.recovery.durability import STALL_S, Durability, Holdings
from holdfast.runtime.base.device import backend
from holdfast.runtime.base.device.backend import CpuDevice
from holdfast.runtime.base.device.write_tracking import WriteTracker
from holdfast.runtime.base.snapshot import parity_client
from holdfast.runtime.base.snapshot.buffer import CopyJob, SnapshotBuffer
from holdfast.runtime.base.state.optimizer import OptimizerState
from holdfast.runtime.base.state.owner import Entry
from holdfast.runtime.protect.state.script_state import ScriptState

from support.meter import Meter
from support.protected import DEADLINE_S, Host, cluster, wait_for
from support.snapshot_rank import Rank

pytestmark = pytest.mark.job

MIB = 1 << 20
ELEMENTS = 700_001  # ends inside a page and inside a digest block


def restored(host: Host, step: int) -> dict[str, torch.Tensor]:
    other = Rank(host, torch.zeros(ELEMENTS))
    other.restore(step)
    return other.tensors


def mapped_weight(folder: Path) -> torch.Tensor:
    save_file({"weight": torch.randn(ELEMENTS)}, folder / "model.safetensors")
    return load_file(folder / "model.safetensors")["weight"]


def flip(host: Host, step: int, name: str, at: int = 0, slot: int = 0) -> None:
    """Damage one byte of an entry in a sealed snapshot."""
    assert host.writer is not None
    buffer = next(buffer.index for buffer in host.writer.list() if (buffer.slot, buffer.step) == (slot, step))
    host.writer.open(slot, buffer).close()
    with host.writer.arena(slot, buffer, 1) as mapped:
        entry = next(entry for entry in mapped.buffer.read().entries if name in (entry.name, entry.state))
        mapped.buffer.view(entry)[at] ^= 1


# ---- frozen weights -------------------------------------------------------------------------------------

WRITES: dict[str, Callable[[torch.Tensor, Any], object]] = {
    "data": lambda tensor, alias: tensor.data[ELEMENTS // 2].add_(1),
    "older numpy alias": lambda tensor, alias: alias.__setitem__(5000, 7.0),
    "first element": lambda tensor, alias: tensor.data[0].add_(1),
    "last element": lambda tensor, alias: tensor.data[-1].add_(1),
    "raw pointer": lambda tensor, alias: ctypes.memset(alias.ctypes.data + MIB, 1, 4),
}


@pytest.mark.parametrize("write", WRITES)
@pytest.mark.parametrize("memory", ["heap", "file", "shared"])
def test_a_frozen_weight_is_copied_only_after_a_write(host: Host, tmp_path: Path, memory: str, write: str) -> None:
    shared = torch.frombuffer(mmap.mmap(-1, 4 * ELEMENTS), dtype=torch.float32)
    weight = {"heap": torch.randn(ELEMENTS), "file": mapped_weight(tmp_path), "shared": shared}[memory]
    rank, alias = Rank(host, weight), weight.numpy()
    assert rank.train(2) > weight.nbytes
    assert rank.train(2) < 100
    assert torch.equal(restored(host, 4)["frozen"], weight)
    WRITES[write](weight, alias)
    for step in (5, 6, 7):
        rank.train()
        assert torch.equal(restored(host, step)["frozen"], weight)
        assert restored(host, step)["trained"][0] == step


def test_a_mapped_weight_is_copied_again_when_its_file_changes(host: Host, tmp_path: Path) -> None:
    rank = Rank(host, weight := mapped_weight(tmp_path))
    rank.train(3)
    before = weight.clone()
    with (tmp_path / "model.safetensors").open("r+b") as file:
        file.seek(MIB)
        file.write(bytes(64))
    rank.train()
    assert not torch.equal(weight, before)
    assert torch.equal(restored(host, 4)["frozen"], weight)


def test_a_strided_frozen_weight_is_copied_only_after_a_write(host: Host) -> None:
    rank = Rank(host, weight := torch.randn(2 * ELEMENTS)[::2])
    assert rank.train(2) > weight.nbytes
    assert rank.train(2) < 100
    weight.data[-1] += 1
    rank.train()
    assert torch.equal(restored(host, 5)["frozen"], weight)


def test_damage_to_frozen_weights_is_not_sealed_by_later_snapshots_and_is_repaired(host: Host, tmp_path: Path) -> None:
    assert host.parity_service is not None
    host.parity_service.kill()  # it might find the damage first
    rank = Rank(host, weight := mapped_weight(tmp_path))
    rank.train(2)
    flip(host, 1, "frozen")
    flip(host, 2, "frozen", at=-1)
    rank.train(2)
    with pytest.raises(SnapshotCorrupt):
        restored(host, 3)
    assert torch.equal(restored(host, 4)["frozen"], weight), "bytes after the last complete block are rewritten"
    rank.train()
    assert torch.equal(restored(host, 5)["frozen"], weight)


def test_damage_to_frozen_weights_is_repaired_before_any_reader_finds_it(host: Host, tmp_path: Path) -> None:
    assert host.parity_service is not None
    host.parity_service.kill()
    rank = Rank(host, weight := mapped_weight(tmp_path))
    rank.train(2)
    flip(host, 2, "frozen")
    rank.train(32)
    assert torch.equal(restored(host, 34)["frozen"], weight)


def test_a_script_marks_the_weights_that_need_no_gradient() -> None:
    model = nn.Linear(2, 2)
    state = ScriptState({"model": model}, rank=0, world_size=1, device=torch.device("cpu"))
    assert [entry.frozen for entry in state.entries()] == [False, False]
    model.weight.requires_grad_(False)
    assert [entry.frozen for entry in state.entries()] == [True, False]


def test_the_parity_service_reads_frozen_blocks_once_and_checks_them_then() -> None:
    data = memoryview(bytearray(torch.randint(256, (4096 + 4 * MIB,), dtype=torch.uint8).numpy()))
    frozen = Prefix(2, digest_from(block_sum(data[4096:], range(2))))
    ranges, where = [(0, MIB + 4096), (MIB + 4096, 4 * MIB)], {"first": 4096, "data_bytes": 4 * MIB}
    earlier, _ = measure(data, ranges, **where, frozen=frozen)
    data[4096 + 2 * MIB + 5] ^= 1
    expected = measure(data, ranges, **where)
    data[4096] ^= 1
    assert measure(data, ranges, **where, frozen=frozen, earlier=earlier) == expected
    with pytest.raises(SnapshotCorrupt, match="frozen"):
        measure(data, ranges, **where, frozen=frozen)


# ---- spares ---------------------------------------------------------------------------------------------


def lagging(host: Host) -> Rank:
    """Return a rank whose buffers hold step 1, which has parity, and step 2, which is waiting for it."""
    rank = Rank(host, torch.zeros(ELEMENTS))
    rank.train(2)
    rank.snapshots.durability = Durability(sealed=2, protected=1, placement=1)
    return rank


def test_every_step_is_snapshotted_while_parity_lags(host: Host) -> None:
    rank = lagging(host)
    for held in ({1, 2, 3}, {1, 2, 3, 4}, {1, 2, 4, 5}):
        rank.train()
        assert rank.snapshots.arenas.held()[0][0] == held
    assert (rank.snapshots.skipped, rank.snapshots.arenas.steps()) == (0, [1, 2])
    assert restored(host, 5)["trained"][0] == 5
    for sealed in (2, 6):
        rank.snapshots.durability = Durability(sealed, sealed, placement=1)
        rank.train()
    assert rank.snapshots.arenas.held()[0][0] == {6, 7}


class Stage(Rank):
    """A rank without replicas, whose steps each take half of STALL_S on a virtual clock."""

    def peers(self) -> tuple[int, ...]:
        return (self.session.identity.rank,)

    @staticmethod
    def pair(made: Any, monkeypatch: pytest.MonkeyPatch) -> list[Stage]:
        ranks = [
            Stage(host, torch.randn(made.sizes[0] // 4 - 4096), host.number, 2, parity_service=host.control)
            for host in made.hosts
        ]
        made.tell(made.place((1, 1)))
        for rank in ranks:
            rank.snapshots.redundancy.placement = made.placement.number
        monkeypatch.setattr(parity_client, "time", SimpleNamespace(monotonic=lambda: ranks[0].step * STALL_S / 2))
        return ranks


def step_together(ranks: list[Stage]) -> Durability:
    holdings = [rank.snapshots.holdings() for rank in ranks]
    for rank in ranks:
        rank.retention.record(holdings)
        rank.train()
    return ranks[0].snapshots.durability


def test_parity_that_takes_twenty_steps_finishes_and_rebuilds_a_lost_host(monkeypatch: pytest.MonkeyPatch) -> None:
    with cluster({0: 32 * MIB, 1: 32 * MIB}, 2) as made, contextlib.ExitStack() as stack:
        permits = Semaphore(0)
        for host in made.hosts:
            meter = stack.enter_context(contextlib.closing(Meter(host.address)))
            meter.permits, host.address = permits, meter.address
        ranks = Stage.pair(made, monkeypatch)
        pages = [stack.enter_context(stack.enter_context(host.client()).page()) for host in made.hosts]

        def advances(blocks: int) -> bool:
            permits.release(4)
            return sum(page.progress() for page in pages) > blocks

        for _ in range(22):
            assert step_together(ranks).protected == NO_STEP
            wait_for(partial(advances, sum(page.progress() for page in pages)), "parity stores no block")
        permits.release(1 << 16)
        made.wait_protected(2)
        assert step_together(ranks).protected == 2
        made.hosts[1].kill()
        with made.hosts[0].client() as client:
            assert client.rebuild(1, 2, deadline_s=DEADLINE_S).source == "parity"
        replacement = Stage(made.hosts[0], torch.zeros_like(ranks[1].tensors["frozen"]), 1, 2)
        replacement.restore(2)
        assert replacement.tensors["trained"].tolist() == [2] * 10
        assert torch.equal(replacement.tensors["frozen"], ranks[1].tensors["frozen"])
        made.hosts[0].parity_service.kill()
        sealed = [step_together(ranks[:1]).sealed for _ in range(8)]
        assert sealed[-1] > 23, "parity that has stalled is given up"


def test_a_recomputed_step_does_not_stay_in_a_spare(host: Host) -> None:
    lagging(host).train(2)
    replacement = Rank(host, torch.zeros(ELEMENTS))
    replacement.snapshots.arenas.held()
    replacement.retention.resumed(2, [Holdings(1, 2)])
    assert replacement.snapshots.arenas.held()[0][0] == {1, 2}


def test_without_memory_for_a_spare_the_snapshot_is_skipped(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    rank, asked, arena = lagging(host), [], ManagerClient.arena

    def too_large(client: ManagerClient, slot: int, buffer: int, nbytes: int, node: int | None = None) -> Any:
        asked.append(buffer)
        return arena(client, slot, buffer, 1 << 50)

    monkeypatch.setattr(ManagerClient, "arena", too_large)
    rank.train(3)
    assert (rank.snapshots.skipped, rank.snapshots.arenas.held()[0][0], asked) == (3, {1, 2}, [2])


# ---- the host's memory ----------------------------------------------------------------------------------


def test_the_need_of_the_host_is_printed_once_at_the_debug_level(host, capsys, monkeypatch):
    monkeypatch.setenv("HOLDFAST_LOG_LEVEL", "debug")
    assert host.writer is not None
    ranks = [Rank(host, torch.zeros(ELEMENTS), rank, own_loop=True, world_size=2, ranks=2) for rank in (0, 1)]
    host.writer.expect(PARITY_SLOT, 5_000_000)
    for rank in ranks:
        rank.retention.resumed(0, [Holdings()])
        rank.snapshots.wait_before_update()
    (line,) = capsys.readouterr().err.splitlines()
    assert "needs 15.2 MiB of this host's memory (2 snapshots of 2 ranks 5.62 MiB, parity 9.54 MiB)" in line


def test_a_host_that_is_too_small_is_refused_before_anything_is_allocated(host: Host) -> None:
    assert host.writer is not None
    rank = Rank(host, torch.zeros(ELEMENTS), own_loop=True)
    host.writer.expect(1, 1 << 45)
    with pytest.raises(ConfigError, match=r"not enough memory: protection needs 64.5 TiB .* --snapshots off"):
        rank.retention.resumed(0, [Holdings()])
    assert host.writer.list() == ()


def test_deadlines_grow_with_the_state(host: Host) -> None:
    assert host.writer is not None
    before_s = host.writer._working_s()
    host.writer.expect(0, 500 * SLOWEST_BYTES_PER_S)
    assert host.writer._working_s() == pytest.approx(before_s + 1000 * 129 / 128)  # Buffers have a margin.


@pytest.mark.parametrize("kind", [torch.optim.AdamW, torch.optim.RMSprop, torch.optim.Adagrad, torch.optim.NAdam])
def test_future_optimizer_state_has_the_real_shapes_and_no_memory(kind: Any) -> None:
    trained = {str(shape): nn.Parameter(torch.ones(shape)) for shape in [(), (7,), (9, 1), (3, 2), (5, 5, 4)]}
    state = OptimizerState(kind(trained.values()), trained, Entry)
    future = state.future_entries()
    sum(parameter.sum() for parameter in trained.values()).backward()
    state.optimizer.step()
    real = [entry for name in trained for entry in state.entries(name)]
    assert [(e.name, e.state, e.tensor.shape) for e in future] == [(e.name, e.state, e.tensor.shape) for e in real]
    assert all(entry.tensor.untyped_storage().nbytes() <= 8 for entry in future)


# ---- restore --------------------------------------------------------------------------------------------


def replicas(host: Host) -> list[Rank]:
    ranks = [Rank(host, torch.ones(ELEMENTS), rank, ranks=2) for rank in (0, 1)]
    for rank in ranks:
        rank.train()
    return ranks


def test_the_snapshot_of_the_resume_step_does_not_overwrite_the_fallback_step(host: Host) -> None:
    rank = Rank(host, torch.ones(4))
    rank.train(2)
    rank.step = 3
    rank.retention.formed(Form(2, (), 3, placement=2, fallback_step=1))
    rank.retention.resumed(3, [Holdings(1, 2), Holdings()])
    rank.snapshots.wait_before_update()
    assert sorted(rank.snapshots.arenas.steps()) == [1, 3]


def test_ranks_that_restore_together_verify_each_snapshot_once(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    assert host.writer is not None
    ranks, both, verified = replicas(host), threading.Barrier(2, timeout=60), ManagerClient.verified
    monkeypatch.setattr(ManagerClient, "verified", lambda *call: (both.wait(), verified(*call), both.wait()))
    other = threading.Thread(target=ranks[1].restore, args=(1,))
    other.start()
    ranks[0].restore(1)
    other.join()
    assert host.writer.stats()["verified"] == 0
    monkeypatch.undo()
    ranks[0].restore(1)
    assert host.writer.stats()["verified"] == 1, "an earlier verification does not count for a later restore"


@pytest.mark.parametrize("reader", [0, 1])
def test_damaged_weights_leave_no_state_whichever_rank_kept_them(host: Host, reader: int) -> None:
    assert host.parity_service is not None
    host.parity_service.kill()  # it might find the damage first
    rank = replicas(host)[reader]
    assert host.writer is not None
    flip(host, 1, "frozen", slot=max(host.writer.list(), key=lambda buffer: buffer.nbytes).slot)
    with pytest.raises(SnapshotCorrupt):
        rank.restore(1)
    assert rank.step == NO_STEP
    assert [buffer.state for buffer in host.writer.list()].count("CORRUPT") == 1


def test_damaged_metadata_never_reaches_the_owner(host: Host) -> None:
    rank = replicas(host)[0]
    flip(host, 1, "extra")
    with pytest.raises(SnapshotError):
        rank.restore(1)
    assert rank.loaded == []


def test_unverified_state_is_not_trained_from(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    def lost(*call: Any) -> None:
        raise PeerLost("lost the snapshot manager")

    rank = replicas(host)[0]
    monkeypatch.setattr(ManagerClient, "verify", lost)
    with pytest.raises(PeerLost):
        rank.restore(1)
    assert rank.step == NO_STEP


# ---- several CPUs ---------------------------------------------------------------------------------------


def test_a_digest_is_the_same_on_any_number_of_threads_and_in_any_order(monkeypatch: pytest.MonkeyPatch) -> None:
    data = memoryview(torch.randint(256, (5 * MIB + 3,), dtype=torch.uint8).numpy())
    alone, running, threads = digest_while(data, lambda: True), RunningDigest(data), set()
    running.add(3 * MIB - 1, 3 * MIB + 1)
    monkeypatch.setattr(parallel, "SPAN_BLOCKS_MIN", 1)
    monkeypatch.setattr(parallel, "_threads", lambda: (3, threading.Semaphore(2)))
    assert digest_while(data, lambda: not threads.add(threading.current_thread())) == alone == running.digest()
    assert len(threads) == 3
    swapped = memoryview(b"".join([data[MIB : 2 * MIB], data[:MIB], data[2 * MIB :]]))
    assert digest_while(swapped, lambda: True) != alone


def test_the_cpu_quota_of_a_container_limits_the_threads(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("os.sched_getaffinity", lambda pid: set(range(8)))
    for quota, cpus in (("max", 8), ("250000", 3)):
        (tmp_path / "cpu.max").write_text(f"{quota} 100000\n")
        assert parallel.usable_cpus(tmp_path) == cpus


def test_an_unwritten_buffer_can_be_mapped_in_advance():
    nbytes = 8 << 20
    buffer = SnapshotBuffer(memfd.MappedBuffer(memfd.create(nbytes), "job", slot=0, index=0), CpuDevice())
    address = ctypes.addressof(ctypes.c_char.from_buffer(buffer.mapped.buffer.memory))

    def mapped_bytes():
        mapping = Path("/proc/self/smaps").read_text().partition(f"{address:x}-")[2]
        return 1024 * int(mapping.partition("Rss:")[2].split()[0])

    with contextlib.closing(buffer):
        assert mapped_bytes() < nbytes // 2
        buffer.prepare()
        wait_for(lambda: buffer.is_prepared, "the preparation")
        assert mapped_bytes() == nbytes


def test_a_copy_does_not_wait_for_the_page_locking_which_covers_the_buffer_in_parts(monkeypatch):
    monkeypatch.setattr(backend, "LOCK_BYTES", 1 << 20)
    may_lock = threading.Event()
    locked = []
    device = CpuDevice()
    device.lock = lambda part: (may_lock.wait(60), locked.append(part.nbytes))
    buffer = SnapshotBuffer(memfd.MappedBuffer(memfd.create(5 << 20), "job", slot=0, index=0), device)
    with contextlib.closing(buffer):
        buffer.mapped.buffer.format()
        buffer.prepare()
        buffer.write(CopyJob(7, [], {}, None, bytes(32)), 0, WriteTracker(device.devices), lambda: None)
        assert (buffer.mapped.buffer.read().step, buffer.is_prepared, locked) == (7, False, [])
        may_lock.set()
        wait_for(lambda: buffer.is_prepared, "the preparation")
    assert (sum(locked), max(locked)) == (5 << 20, 1 << 20)


@pytest.mark.parametrize("has_huge_pages", [True, False])
def test_memory_that_grows_is_completely_allocated_and_keeps_its_bytes(monkeypatch, has_huge_pages):
    if not has_huge_pages:
        monkeypatch.setattr(madvise, "_madvise", lambda *_: -1)
    before, after = (1 << 20) + 4096, (7 << 20) + 8192
    with open(memory_file("test"), "r+b", buffering=0) as file:
        file.write(b"x" * before)
        memfd.resize(file.fileno(), before, after, node=None)
        assert os.fstat(file.fileno()).st_blocks * 512 >= after
        assert os.pread(file.fileno(), 2 * after, 0) == b"x" * before + bytes(after - before)
