"""Checkpoints that a script writes to HOLDFAST_MEMORY: detecting partial ones, saving them and mirroring them."""

from __future__ import annotations

import json
import os
import shutil
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch

from holdfast.ckpt.ipc.handshake import Key, connect
from holdfast.launcher.agent.memory_dir import folder as memory_folder
from holdfast.launcher.agent.memory_dir.folder import SETTLED_S, MemoryFolder
from holdfast.launcher.agent.memory_dir.lifecycle import HostMemory, load_from_disk, save_to_disk
from holdfast.launcher.agent.memory_dir.mirror import BLOCK_BYTES, MemoryMirror, choose
from holdfast.launcher.agent.services.checkpoint_options import Saving
from holdfast.proto.errors import ConfigError, JobFailed


@pytest.fixture
def memory() -> Iterator[MemoryFolder]:
    made = MemoryFolder("test")
    yield made
    made.close()
    assert not made.path.exists()


def names(folder: Path) -> list[str]:
    return sorted(path.name for path in folder.iterdir())


def tick(memory: MemoryFolder) -> None:
    """Wait until the file system's clock has advanced, so that later changes have a later timestamp."""
    probe = memory.path / "probe"
    probe.touch()
    before = probe.stat().st_mtime_ns
    while probe.stat().st_mtime_ns == before:
        probe.touch()
    probe.unlink()


def torn(path: Path) -> None:
    """Write a file as a rank leaves it if it is killed in torch.save()."""
    torch.save({"weight": torch.zeros(10_000)}, path)
    with path.open("r+b") as file:
        file.truncate(30_000)


def test_entries_with_the_same_time_are_ordered_by_their_numbers(tmp_path: Path) -> None:
    for step in (9, 100, 8, 10):
        (path := tmp_path / f"step-{step}.pt").touch()
        os.utime(path, (1, 1))
    assert [one.path.stem for one in memory_folder.entries(tmp_path)] == ["step-8", "step-9", "step-10", "step-100"]


def test_a_partial_torch_file_is_removed_and_the_previous_one_stays(memory: MemoryFolder) -> None:
    torch.save({"step": 10}, memory.path / "step-10.pt")
    torn(memory.path / "step-20.pt")
    memory.restart()
    assert names(memory.path) == ["step-10.pt"]


def test_a_partial_file_stays_incomplete_when_a_later_one_is_started(memory: MemoryFolder) -> None:
    torn(memory.path / "step-20.pt")
    torch.save({"step": 30}, memory.path / "step-30.pt")
    memory.restart()
    assert names(memory.path) == ["step-30.pt"]


@pytest.mark.parametrize("last", [".metadata", "trainer_state.json"])
def test_a_folder_is_complete_once_its_framework_has_written_the_last_file(memory: MemoryFolder, last: str) -> None:
    folder = memory.path / "checkpoint-20"
    folder.mkdir()
    (folder / "model.safetensors").write_bytes(b"x")
    (folder / last).write_text("{}")
    memory._lived_until_s = time.time() + 2 * SETTLED_S  # the other ranks have had that time
    memory.restart()
    assert names(memory.path) == ["checkpoint-20"]
    (folder / last).unlink()
    memory.restart()
    assert names(memory.path) == []


def test_a_folder_is_incomplete_while_other_ranks_may_still_be_writing(memory: MemoryFolder) -> None:
    folder = memory.path / "checkpoint-20"
    folder.mkdir()
    (folder / "trainer_state.json").write_text("{}")
    memory._lived_until_s = time.time()
    memory.restart()
    assert names(memory.path) == []


def test_an_entry_of_unknown_format_is_complete_if_renamed_or_followed_by_another(memory: MemoryFolder) -> None:
    for name in ("10", "20"):
        (memory.path / f"state-{name}").mkdir()
        (memory.path / f"state-{name}" / "rank0").write_text("x")
        tick(memory)
    memory.restart()
    assert names(memory.path) == ["state-10"]
    writing = memory.path / "state-20.tmp"
    writing.mkdir()
    (writing / "rank0").write_text("x")
    tick(memory)
    writing.rename(memory.path / "state-20")
    memory.restart()
    assert names(memory.path) == ["state-10", "state-20"]


def test_files_without_a_number_in_their_name_are_left_alone(memory: MemoryFolder) -> None:
    (memory.path / "runs").mkdir()
    torn(memory.path / "last.pt")
    memory.restart()
    assert names(memory.path) == ["last.pt", "runs"]


def test_old_entries_are_removed_only_above_the_limit_and_never_the_newest_complete_one(
    memory: MemoryFolder, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(memory_folder, "TIDY_S", 0.0)
    for step in (10, 20, 30):
        torch.save({"step": torch.zeros(1000)}, memory.path / f"step-{step}.pt")
        tick(memory)
    torn(memory.path / "step-40.pt")
    memory.tidy()
    assert len(names(memory.path)) == 4
    memory._most_bytes = 1
    memory.tidy()
    assert names(memory.path) == ["step-30.pt", "step-40.pt"]


def test_the_newest_complete_entry_is_saved_to_disk_and_loaded_back(memory: MemoryFolder, tmp_path: Path) -> None:
    (tmp_path / "step-20.pt").write_text("of an earlier run")
    assert memory.copy_to(tmp_path) is None
    torch.save({"step": 20}, memory.path / "step-20.pt")
    torn(memory.path / "step-30.pt")
    assert memory.copy_to(tmp_path) == tmp_path / "step-20.pt"
    assert names(tmp_path) == ["step-20.pt"]
    shutil.rmtree(memory.path)
    memory.path.mkdir()
    memory.fill(tmp_path)
    assert torch.load(memory.path / "step-20.pt") == {"step": 20}


def test_every_entry_is_complete_after_a_successful_exit(memory: MemoryFolder, tmp_path: Path) -> None:
    (memory.path / "state-20").mkdir()
    (memory.path / "state-20" / "rank0.json").write_text(json.dumps({"step": 20}))
    memory.ended_well = True
    assert memory.copy_to(tmp_path) == tmp_path / "state-20"


def test_missing_shared_memory_raises_a_clear_error(tmp_path: Path) -> None:
    with pytest.raises(OSError, match="is not a mounted in-memory file system"):
        MemoryFolder("test", memory=tmp_path)


# ---- several hosts ----------------------------------------------------------------------------------------------


def test_hosts_resume_from_the_newest_entry_that_survives_for_all_writers() -> None:
    assert choose([{0: []}, {1: []}]) == ("", {})
    assert choose([{0: ["s-9", "s-10"]}, {1: [], 0: ["s-9"]}]) == ("s-10", {0: 0})
    assert choose([{0: ["s-9", "s-10"], 1: ["s-9"]}, {1: []}]) == ("s-9", {0: 0, 1: 0})
    with pytest.raises(JobFailed, match="s-10 of host 0, s-9 of host 1"):
        choose([{0: ["s-10"], 1: ["s-9"]}, {1: []}])


def test_each_host_gets_all_parts_and_its_own_version_of_a_shared_file_name() -> None:
    def write(host: int, step: int) -> None:
        folder = folders[host].path / "tmp"
        (folder / "parts").mkdir(parents=True)
        (folder / "parts" / str(host)).write_bytes(bytes([step]) * (BLOCK_BYTES + host))
        (folder / "own").write_text(str(host))
        os.utime(folder, (1, 1))
        folder.rename(folder.with_name(f"step-{step}"))

    def restart() -> list[str]:
        def gather(host: int, value: object) -> list[object]:
            barrier.wait()
            told[host] = value
            barrier.wait()
            return list(told)

        barrier, told = threading.Barrier(3, timeout=60), [None] * 3
        with ThreadPoolExecutor(3) as pool:
            list(pool.map(lambda host: mirrors[host].agree(host, partial(gather, host)), range(3)))
        return [path.name for folder in folders for path in folder.path.iterdir()]

    with ExitStack() as stack:
        folders = [stack.enter_context(closing(MemoryFolder("test", number=host))) for host in range(3)]
        mirrors = [stack.enter_context(closing(MemoryMirror(one, Key("j", "t"), "127.0.0.1"))) for one in folders]
        for host, step in ((0, 1), (1, 1), (0, 2)):
            write(host, step)
        assert restart() == ["step-1"] * 3
        assert [(one.path / "step-1" / "own").read_text() for one in folders] == ["0", "1", "0"]
        assert (folders[2].path / "step-1/parts/1").read_bytes() == b"\1" * (BLOCK_BYTES + 1)
        write(0, 2)
        assert restart() == ["step-1"] * 3
        write(0, 2)
        write(1, 2)
        assert restart() == ["step-2"] * 3, "a host that writes nothing does not hold the others back"
        with closing(connect(mirrors[0].address, Key("j", "t"), patience_s=60)) as channel, pytest.raises(EOFError):
            channel.ask({"op": "read", "writer": 0, "file": "../../../../etc/passwd", "at": 0})


def test_a_failed_save_is_reported_and_resuming_on_too_few_hosts_is_refused(
    memory: MemoryFolder, tmp_path: Path
) -> None:
    torch.save({}, memory.path / "step-1.pt")
    (tmp_path / "file").touch()
    assert save_to_disk(memory, Saving(folder=tmp_path / "file"), None) is False
    memory.number, memory.hosts = 2, 3
    assert save_to_disk(memory, Saving(folder=tmp_path), None)
    memory.number, memory.hosts = 0, 2
    with pytest.raises(ConfigError, match="parts of 3 hosts: resume on 3 hosts, not 2"):
        load_from_disk(memory, tmp_path)


def test_a_host_has_state_to_save_once_a_checkpoint_is_complete(memory: MemoryFolder) -> None:
    run: Any = None
    host = HostMemory(run)
    assert not host.has_checkpoints()
    host.folder = memory
    assert not host.has_checkpoints()
    torch.save(torch.zeros(1), memory.path / "step-1.pt")
    assert host.has_checkpoints()
