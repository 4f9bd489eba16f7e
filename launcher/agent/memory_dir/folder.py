"""`HOLDFAST_MEMORY`: a folder in shared memory for checkpoints that a script writes itself, with any framework.

    script ──▶ step-20.pt, checkpoint-30/ ──┬─▶ tidy()      removes old entries when they take too much memory
                                            ├─▶ restart()   removes partial entries before the ranks restart
    disk ◀──────────────────────────────────┴── copy_to()   saves the newest complete entry; fill() loads it

The folder outlives the ranks and is removed however the job ends: the snapshot manager removes it if the agent is
killed. An *entry* is a file or folder directly inside it with a number in its name. Everything else is left to the
script. The script does not report when an entry is complete, so `is_complete` looks for evidence that a killed writer
could not have left. Invariants:

* The newest complete entry is never removed while ranks are running.
* After `restart()` every entry is complete.
"""

from __future__ import annotations

import contextlib
import os
import re
import shutil
import tempfile
import time
import zipfile
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from holdfast.ckpt.memory.memfd import room
from holdfast.ckpt.universal.disk import Unsynced
from holdfast.ckpt.universal.folder_moves import is_unfinished, publish
from holdfast.proto.log import job_log

from ...processes import has_descriptors

MEMORY: Final = Path("/dev/shm")
ROOM_LEAST_BYTES: Final = 256 << 20
OLDER_PART: Final = 0.25
"""The fraction of the initially available memory that entries may take before old ones are removed."""
KEPT: Final = 2
"""Minimum number of complete entries per host in a multi-host job: another host may not have finished the newest."""
TIDY_S: Final = 1.0
SETTLED_S: Final = 1.0
"""Other ranks may still be writing their small files into a folder when one rank writes the final file."""
LAST_WRITTEN: Final = (".metadata", "trainer_state.json")  # by torch.distributed.checkpoint; by transformers' Trainer
_ENTRY: Final = re.compile(r"(?!\.|tmp).*\d.*(?<!\.tmp)(?<!\.part)")


@dataclass(frozen=True, slots=True)
class OwnCheckpoint:
    """An entry: a checkpoint that is complete or still being written."""

    path: Path
    changed_s: float
    """When anything in it was last written, created or removed, in seconds since the epoch."""
    nbytes: int


def entries(folder: Path) -> list[OwnCheckpoint]:
    """The entries of a folder, oldest first. Empty if the folder does not exist."""
    found = []
    for path in folder.iterdir() if folder.is_dir() else ():
        if _ENTRY.fullmatch(path.name):
            with contextlib.suppress(FileNotFoundError):  # the script is removing or moving it
                inside = [one.lstat() for one in (path, *path.rglob("*"))]
                found.append(
                    OwnCheckpoint(path, max(one.st_mtime for one in inside), sum(one.st_size for one in inside))
                )
    # File times have the resolution of a kernel tick, within which a small script can write several entries.
    return sorted(found, key=lambda entry: (entry.changed_s, [*map(int, re.findall(r"\d+", entry.path.name))]))


def is_complete(entry: OwnCheckpoint, *, followed: bool, lived_until_s: float) -> bool:
    """Whether an entry is complete, given that its writer may have been killed at any time after `lived_until_s`.

    `followed` means that a newer entry has been started, so the writer had finished this one.
    """
    try:
        if entry.path.is_file():
            with entry.path.open("rb") as file:
                if file.read(4) == b"PK\3\4":
                    return zipfile.is_zipfile(entry.path)  # torch.save() writes the table of contents last
        status = entry.path.lstat()
    except FileNotFoundError:  # the script has just removed it
        return False
    if status.st_ctime_ns > status.st_mtime_ns:
        return True  # it was renamed after it was written
    ended = any((entry.path / name).exists() for name in LAST_WRITTEN)
    return followed or (ended and entry.changed_s + SETTLED_S < lived_until_s)


class MemoryFolder:
    """One host's folder. Only torch's main thread calls its methods, except for `held()`."""

    def __init__(self, job: str, *, number: int = 0, memory: Path = MEMORY) -> None:
        """`number` is this host's number. Raises OSError if there is not enough shared memory."""
        if not os.path.ismount(memory):
            raise OSError(f"{memory} is not a mounted in-memory file system")
        free = min(room().available_bytes, shutil.disk_usage(memory).free)
        if free < ROOM_LEAST_BYTES:
            raise OSError(f"{memory} has {free >> 20} MiB left")
        self.root = Path(tempfile.mkdtemp(prefix=f"holdfast-{job}-", dir=memory))
        self.path.mkdir()
        self.number = number
        self.kept = self.hosts = 1
        self._borrowed = ""  # an entry that only other hosts wrote
        self._most_bytes = int(free * OLDER_PART)
        self._lived_until_s = 0.0
        self._tidied_s = 0.0
        self.ended_well = False
        """All ranks have exited by themselves, so no write was interrupted."""

    @property
    def path(self) -> Path:
        """The folder that the ranks are given."""
        return self.root / "memory"

    def mirror_of(self, writer: int) -> Path:
        """The folder that holds the copies of that host's entries."""
        return self.root / f"mirror-{writer}"

    def held(self) -> dict[int, list[OwnCheckpoint]]:
        """The complete entries stored here, oldest first, by the number of the host that wrote them."""
        copies = {int(path.name.removeprefix("mirror-")): entries(path) for path in self.root.glob("mirror-*")}
        return {**copies, self.number: self._complete(entries(self.path))}

    def begin_with(self, entry: Path | None, number: int, *, writes: bool) -> None:
        """Replace all entries with the one that the hosts have agreed on, which is staged below `root`."""
        for path in [*(one.path for one in entries(self.path)), *self.root.glob("mirror-*")]:
            remove(path)
        self.number, self._borrowed = number, entry.name if entry is not None and not writes else ""
        if entry is not None:
            os.utime(entry, (time.time() - SETTLED_S,) * 2)  # so it counts as renamed, even with a coarse clock
            entry.rename(self.path / entry.name)

    def move(self) -> None:
        """Rename the folder, because the snapshot manager that is about to exit removes the old path."""
        self.root = self.root.rename(tempfile.mkdtemp(prefix=self.root.name[:-8], dir=self.root.parent))

    def tidy(self) -> None:
        """While all ranks are alive, remove entries older than the newest complete one until the rest fit the limit."""
        self._lived_until_s = time.time()
        self._restore()
        if time.monotonic() < self._tidied_s + TIDY_S or not has_descriptors():
            return
        self._tidied_s = time.monotonic()
        found = entries(self.path)
        newest, taken = self._complete(found)[-self.kept :], sum(entry.nbytes for entry in found)
        for entry in found:
            if not newest or entry is newest[0] or taken <= self._most_bytes:
                return
            remove(entry.path)
            taken -= entry.nbytes

    def restart(self) -> None:
        """Remove the entries that may be partial. Call it when no rank is alive and all are about to restart."""
        self._restore()
        found = entries(self.path)
        torn = [entry for entry, complete in self._judged(found) if not complete]
        for entry in torn:
            job_log.warning(f"{entry.path.name} may be incomplete: removed from {self.path}")
            remove(entry.path)

    def fill(self, folder: Path) -> None:
        """Load the newest entries that `copy_to()` wrote to `folder`."""
        paths = [entry.path for entry in entries(folder) if entry.path.is_file() or any(entry.path.iterdir())]
        for path in [path for path in paths if not is_unfinished(path)][-self.kept :]:
            _copy(path, self.path)

    def copy_to(self, folder: Path, writer: int | None = None) -> Path | None:
        """Copy the newest complete entry to a folder on disk, replacing one of the same name. None if there is none.

        With `writer`, copy that host's mirrored entry instead, unless that host has already saved it.
        """
        newest = self.held()[self.number if writer is None else writer][::-1][: self.kept]
        copied = [_copy(one.path, folder) for one in newest if writer is None or not (folder / one.path.name).exists()]
        return next(iter(copied), None)

    def close(self) -> None:
        """Remove the folder."""
        shutil.rmtree(self.root, ignore_errors=True)

    def _restore(self) -> None:
        """Recreate the folder. With systemd's RemoveIPC=yes, a logout removes the user's files in shared memory."""
        with contextlib.suppress(OSError):  # the script reports the error when it writes there
            if not self.root.exists():
                self.root.mkdir(0o700)
                job_log.warning(f"{self.root} was removed by another process: the checkpoints in it are lost")
            self.path.mkdir(exist_ok=True)

    def _judged(self, found: list[OwnCheckpoint]) -> list[tuple[OwnCheckpoint, bool]]:
        until_s = self._lived_until_s
        return [
            (entry, self.ended_well or is_complete(entry, followed=entry is not found[-1], lived_until_s=until_s))
            for entry in found
        ]

    def _complete(self, found: list[OwnCheckpoint]) -> list[OwnCheckpoint]:
        return [entry for entry, complete in self._judged(found) if complete and entry.path.name != self._borrowed]


def _copy(path: Path, folder: Path) -> Path:
    """Copy an entry into `folder`. It gets its final name only when the copy is complete."""
    target, partial = folder / path.name, folder / f".{path.name}.{path.parent.name}.part"
    folder.mkdir(parents=True, exist_ok=True)
    remove(partial)
    if path.is_dir():
        shutil.copytree(path, partial, symlinks=True)
    else:
        shutil.copy2(path, partial)
    remove(target)
    publish(partial, target, Unsynced())
    return target


def remove(path: Path) -> None:
    """Remove a file or folder if it exists."""
    if path.is_dir() and not path.is_symlink():
        shutil.rmtree(path, ignore_errors=True)
    else:
        path.unlink(missing_ok=True)
