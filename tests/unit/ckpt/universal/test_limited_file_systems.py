"""Checkpoints on file systems that cannot rename folders, lock files or sync folders."""

import contextlib
import errno
import itertools
import os
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from holdfast.ckpt.formats.registry import open_any
from holdfast.ckpt.saver.board import FolderBoard
from holdfast.ckpt.saver.local_store import try_commit
from holdfast.ckpt.universal.disk import Disk, Unsynced
from holdfast.ckpt.universal.errors import CheckpointError, StorageError, UsageError
from holdfast.ckpt.universal.folder_moves import remove_unfinished
from holdfast.ckpt.universal.model import TensorState
from holdfast.ckpt.universal.read import Reader
from holdfast.ckpt.universal.retention import committed, prune, remove_hidden
from holdfast.ckpt.universal.safetensors_header import build_header
from holdfast.ckpt.universal.tools.verify import verify
from holdfast.ckpt.universal.write.output import Folder
from holdfast.ckpt.universal.write.staging import WriteOptions
from holdfast.ckpt.universal.write.writer import Details, Writer
from holdfast.proto.errors import ConfigError

from support.seccomp import without
from support.universal import Bucket


@contextlib.contextmanager
def filled(target: Path, disk: Disk, value: bytes = b"1234") -> Iterator[Writer]:
    with Writer(target, WriteOptions(resume=True), disk) as writer:
        writer.begin([TensorState("w", state, "F32", (1,)) for state in ("weight", "exp_avg")])
        for state in ("weight", "exp_avg"):
            writer.put("w", state, value)
        yield writer


def save(target: Path, disk: Disk) -> None:
    with filled(target, disk) as writer:
        writer.commit(Details(metadata={"trainer": {"step": 1}}))


def save_shards(target: Path, disk: Disk) -> None:
    with Folder(target, disk=disk) as folder:
        for number, name in enumerate("ab", 1):
            data = build_header([(name, "F32", (1,), 4)], {"format": "pt"}) + b"1234"
            disk.write_file(folder.path / f"model-0000{number}-of-00002.safetensors", data)
        folder.text("config.json", "{}")


@pytest.mark.parametrize("write", [save, save_shards])
def test_a_crash_at_any_call_leaves_all_or_nothing(tmp_path: Path, write: Callable[[Path, Disk], None]) -> None:
    target, crashes = tmp_path / "run/step-00000001", []

    def crash() -> None:
        if target.exists():
            crashes.append(shutil.copytree(target, tmp_path / str(len(crashes))))

    target.parent.mkdir()
    write(target, Bucket(crash))
    files = {path.relative_to(target) for path in target.rglob("*")}
    assert os.listdir(target.parent) == [target.name]
    prune(target.parent, [target.name], Bucket(crash))
    assert not os.listdir(target.parent)
    outcomes = []
    for left in crashes:
        complete = {path.relative_to(left) for path in left.rglob("*")} == files
        outcomes.append(complete)
        assert committed(left) == (complete and write is save)
        with contextlib.nullcontext() if complete else pytest.raises(CheckpointError):
            open_any(left)
        remove_unfinished(left, Bucket())
        assert left.exists() == complete
    assert [complete for complete, _ in itertools.groupby(outcomes)] == [False, True, False]


@pytest.mark.parametrize("error", [errno.EPERM, errno.ENOSYS, errno.EOPNOTSUPP, errno.EXDEV, errno.EMFILE])
def test_any_refusal_to_rename_a_folder_leads_to_the_same_checkpoint(tmp_path: Path, error: int) -> None:
    save(tmp_path / "c", Bucket(error=error))
    assert verify(tmp_path / "c") == []


def test_a_commit_fails_if_another_process_removes_its_unfinished_folder(tmp_path: Path) -> None:
    target = tmp_path / "c"

    def remove_once_nearly_complete() -> None:
        if any(target.glob("weights/*.safetensors")):
            remove_unfinished(target, Bucket())

    with pytest.raises(StorageError):
        save(target, Bucket(remove_once_nearly_complete))
    assert not target.exists()


def test_a_commit_fails_if_a_staged_file_was_removed(tmp_path: Path) -> None:
    with filled(tmp_path / "c", Bucket()) as writer:
        writer.stage.finished()
        next(writer.stage.folder.glob("optim/*")).unlink()
        with pytest.raises(StorageError):
            writer.commit()
        remove_hidden(writer.stage.folder, Bucket())
    assert not os.listdir(tmp_path)


def test_a_hosts_part_counts_only_when_it_is_committed(tmp_path: Path) -> None:
    board = FolderBoard(tmp_path, Disk())

    def check() -> None:
        assert ("a.part" in board.names()) == committed(tmp_path / "a.part")

    save(tmp_path / "a.part", Bucket(check))
    assert board.names() == {"a.part"}


@pytest.mark.parametrize("error", [errno.ENOSYS, errno.ENOLCK, errno.EPERM])
def test_two_writers_without_locks_never_mix_their_bytes(tmp_path: Path, error: int) -> None:
    def race() -> None:
        with filled(tmp_path / "c", Unsynced()) as first, filled(tmp_path / "c", Unsynced(), b"5678") as second:
            with Reader(first.commit()) as reader:
                assert bytes(reader.read("w", "weight")) == b"1234"
            with pytest.raises(UsageError, match="already exists"):
                second.commit()

    without(["flock"], error, race)
    assert os.listdir(tmp_path) == ["c"]
    assert verify(tmp_path / "c") == []


def test_the_trial_commit_needs_no_folder_sync_and_leaves_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fsync(fd: int) -> None:
        if os.path.isdir(fd):
            raise OSError(errno.EINVAL, os.strerror(errno.EINVAL))

    monkeypatch.setattr(os, "fsync", fsync)
    try_commit(tmp_path / "new", "--checkpoint-dir")
    assert not os.listdir(tmp_path / "new")


@pytest.mark.parametrize("call", ["rename", "pwrite", "fsync"])
def test_a_folder_that_cannot_commit_is_refused_with_the_remedy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, call: str
) -> None:
    def refuse(*_: object) -> None:
        raise OSError(errno.EPERM, os.strerror(errno.EPERM))

    monkeypatch.setattr(os, call, refuse)
    with pytest.raises(ConfigError, match=r"cannot hold checkpoints: Operation not permitted while .* gs:// URL"):
        try_commit(tmp_path, "--checkpoint-dir")
    assert not os.listdir(tmp_path)
