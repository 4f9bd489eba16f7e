"""`HOLDFAST_MEMORY`: a folder in memory for checkpoints that a script writes itself, with whatever framework.

    script ──▶ step-20.pt, checkpoint-30/ ──┬─▶ tidy()      older ones go when they take too much memory
                                            ├─▶ restart()   what was being written goes before the ranks start again
    disk ◀──────────────────────────────────┴── copy_to()   the newest whole one, at the end; fill() is the way back

It outlives the ranks and ends with the job, whatever way that ends: the snapshot manager removes it if we are killed.
An *entry* is a file or folder directly in it with a number in its name; all else is the script's alone. Nobody says
when one is whole: that is told from what a killed process cannot have left (`whole`). Not here: how entries get to
other hosts (memory_mirror.py). Invariants: the newest whole entry is never removed while ranks run; after restart() no
entry is there that is not whole.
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

from ...processes import has_descriptors, tell

MEMORY: Final = Path("/dev/shm")
ROOM_LEAST_BYTES: Final = 256 << 20
OLDER_PART: Final = 0.25
"""Part of the memory available at the start that entries may take before older ones go."""
KEPT: Final = 2
"""Whole entries that each of several hosts keeps at least: another one may not have finished the newest."""
TIDY_S: Final = 1.0
SETTLED_S: Final = 1.0
"""Other ranks write their small files into a folder at the same time as the one that writes its last."""
LAST_WRITTEN: Final = (".metadata", "trainer_state.json")  # by torch.distributed.checkpoint; by transformers' Trainer
_ENTRY: Final = re.compile(r"(?!\.|tmp).*\d.*(?<!\.tmp)(?<!\.part)")


@dataclass(frozen=True, slots=True)
class OwnCheckpoint:
    """A checkpoint, or what is to become one."""

    path: Path
    changed_s: float
    """When anything in it was last written, made or removed (seconds since 1970)."""
    nbytes: int


def entries(folder: Path) -> list[OwnCheckpoint]:
    """Oldest first; none if there is no such folder."""
    found = []
    for path in folder.iterdir() if folder.is_dir() else ():
        if _ENTRY.fullmatch(path.name):
            with contextlib.suppress(FileNotFoundError):  # the script removes it, or moves it
                inside = [one.lstat() for one in (path, *path.rglob("*"))]
                found.append(
                    OwnCheckpoint(path, max(one.st_mtime for one in inside), sum(one.st_size for one in inside))
                )
    return sorted(found, key=lambda entry: entry.changed_s)


def whole(entry: OwnCheckpoint, *, followed: bool, lived_until_s: float) -> bool:
    """Whether all of an entry is there, though its writer may have been killed at any time after `lived_until_s`.

    `followed`: a newer one has been begun, so that its writer was done with this one.
    """
    try:
        if entry.path.is_file() and _begins_as_zip(entry.path):
            return zipfile.is_zipfile(entry.path)  # torch.save() writes the table of contents last
        status = entry.path.lstat()
    except FileNotFoundError:  # the script has just removed it
        return False
    if status.st_ctime_ns > status.st_mtime_ns:
        return True  # it was given its name after it was written
    ended = any((entry.path / name).exists() for name in LAST_WRITTEN)
    return followed or (ended and entry.changed_s + SETTLED_S < lived_until_s)


def _begins_as_zip(path: Path) -> bool:
    with path.open("rb") as file:
        return file.read(4) == b"PK\3\4"


class MemoryFolder:
    """See the module's docstring. All calls but held() are made by torch's main thread."""

    def __init__(self, job: str, *, number: int = 0, memory: Path = MEMORY) -> None:
        """`number`: of this host. Raises OSError if there is no memory for it."""
        if not os.path.ismount(memory):
            raise OSError(f"{memory} is no file system in memory")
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
        """All ranks have ended by themselves: nothing was broken off."""

    @property
    def path(self) -> Path:
        """What ranks are told."""
        return self.root / "memory"

    def mirror_of(self, writer: int) -> Path:
        """Where copies of that host's entries lie."""
        return self.root / f"mirror-{writer}"

    def held(self) -> dict[int, list[OwnCheckpoint]]:
        """Number of a host -> its whole entries that are here, oldest first."""
        copies = {int(path.name.removeprefix("mirror-")): entries(path) for path in self.root.glob("mirror-*")}
        return {**copies, self.number: self._whole(entries(self.path))}

    def begin_with(self, entry: Path | None, number: int, *, writes: bool) -> None:
        """All hosts have agreed on an entry, which lies below `root`: it takes the place of all others."""
        for path in [*(one.path for one in entries(self.path)), *self.root.glob("mirror-*")]:
            remove(path)
        self.number, self._borrowed = number, entry.name if entry is not None and not writes else ""
        if entry is not None:
            os.utime(entry, (time.time() - SETTLED_S,) * 2)  # named after it was written, also by a coarse clock
            entry.rename(self.path / entry.name)

    def move(self) -> None:
        """Give it another name: the snapshot manager that is about to end removes what has the old one."""
        self.root = self.root.rename(tempfile.mkdtemp(prefix=self.root.name[:-8], dir=self.root.parent))

    def tidy(self) -> None:
        """All ranks live. Older entries than the newest whole one go, oldest first, while all take too much memory."""
        self._lived_until_s = time.time()
        self._restore()
        if time.monotonic() < self._tidied_s + TIDY_S or not has_descriptors():
            return
        self._tidied_s = time.monotonic()
        found = entries(self.path)
        newest, taken = self._whole(found)[-self.kept :], sum(entry.nbytes for entry in found)
        for entry in found:
            if not newest or entry is newest[0] or taken <= self._most_bytes:
                return
            remove(entry.path)
            taken -= entry.nbytes

    def restart(self) -> None:
        """No rank lives, and all are about to start again. What they find is whole."""
        self._restore()
        found = entries(self.path)
        torn = [entry for entry, is_whole in self._judged(found) if not is_whole]
        for entry in torn:
            tell(f"{entry.path.name} may not be whole: removed from {self.path}")
            remove(entry.path)

    def fill(self, folder: Path) -> None:
        """Begin with the newest entry that copy_to() has left there."""
        for entry in entries(folder)[-self.kept :]:
            _copy(entry.path, self.path)

    def copy_to(self, folder: Path, writer: int | None = None) -> Path | None:
        """Copy the newest whole entry into a folder on disk, over one of the same name. None: there is none.

        `writer`: of that host instead, unless it has done so itself.
        """
        newest = self.held()[self.number if writer is None else writer][::-1][: self.kept]
        copied = [_copy(one.path, folder) for one in newest if writer is None or not (folder / one.path.name).exists()]
        return next(iter(copied), None)

    def close(self) -> None:
        """The job is over."""
        shutil.rmtree(self.root, ignore_errors=True)

    def _restore(self) -> None:
        """A logout removes a user's files in memory where systemd has RemoveIPC=yes."""
        with contextlib.suppress(OSError):  # the script that writes there will tell
            if not self.root.exists():
                self.root.mkdir(0o700)
                tell(f"somebody has removed {self.root}: what was kept in it is lost")
            self.path.mkdir(exist_ok=True)

    def _judged(self, found: list[OwnCheckpoint]) -> list[tuple[OwnCheckpoint, bool]]:
        return [
            (entry, self.ended_well or whole(entry, followed=entry is not found[-1], lived_until_s=self._lived_until_s))
            for entry in found
        ]

    def _whole(self, found: list[OwnCheckpoint]) -> list[OwnCheckpoint]:
        return [entry for entry, is_whole in self._judged(found) if is_whole and entry.path.name != self._borrowed]


def _copy(path: Path, folder: Path) -> Path:
    """It has its name there once it is whole."""
    target, partial = folder / path.name, folder / f".{path.name}.{path.parent.name}.part"
    folder.mkdir(parents=True, exist_ok=True)
    remove(partial)
    if path.is_dir():
        shutil.copytree(path, partial, symlinks=True)
    else:
        shutil.copy2(path, partial)
    remove(target)
    return partial.rename(target)


def remove(path: Path) -> None:
    """A file or a folder, if it is there."""
    if path.is_dir() and not path.is_symlink():
        shutil.rmtree(path, ignore_errors=True)
    else:
        path.unlink(missing_ok=True)
