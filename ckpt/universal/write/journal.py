"""The journal that records finished chunks, so that an interrupted write can be resumed.

    ["holdfast-journal",1,PLAN,ID]           first line: the plan's digest and the checkpoint's id
    ["c",SLAB,CHUNK,"DIGEST"]                one line per finished chunk
    ["z",FILE,[[OFFSET,CHUNK_BYTES,[STORED..],[DIGEST..]]..]]     a compressed file and its slabs, in order

Lines are appended without fsync. They survive a killed process, but a power loss may lose them or the data that they
describe. A resumed write therefore reads every chunk again and keeps only those whose digests match. A torn last line
is ignored.

The journal is also the lock of its folder. NFS and Lustre lock a regular file for all hosts, but a folder only for one.
"""

import errno
import fcntl
import json
import os
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from ..disk import Disk
from ..manifest import COMMIT, MANIFEST

FILE_NAME: Final = "JOURNAL"
_MAGIC: Final = "holdfast-journal"
_VERSION: Final = 1

Packed = list[tuple[int, int, tuple[int, ...], tuple[str, ...]]]
"""For each slab of a compressed file: offset, chunk size, stored sizes, digests."""


@dataclass(slots=True)
class JournalContents:
    """The unverified contents of a journal."""

    plan: str
    id: str
    chunks: dict[tuple[int, int], str] = field(default_factory=dict)
    packed: dict[int, Packed] = field(default_factory=dict)


def is_staging(folder: Path) -> bool:
    """Whether a writer may have made this entry, to judge by its content. Raises OSError."""
    if folder.is_symlink() or not folder.is_dir():
        return False
    names = set(os.listdir(folder))
    return FILE_NAME in names or names <= {COMMIT, MANIFEST, "weights", "optim", "state"}


class Journal:
    """The open journal of a folder. Not thread-safe: the writer calls it under its own lock.

    Attributes:
        locked: False if the file system has no locks.

    Raises:
        BlockingIOError: Another writer has the folder.
    """

    def __init__(self, disk: Disk, folder: Path) -> None:
        self._disk = disk
        flags = os.O_RDWR | os.O_CREAT | os.O_APPEND | os.O_NOFOLLOW | os.O_CLOEXEC
        self._fd = os.open(folder / FILE_NAME, flags, 0o666)
        try:
            self.locked: Final = _lock(self._fd, folder / FILE_NAME)
        except BaseException:
            self.close()
            raise

    def read(self) -> JournalContents | None:
        """Parse the journal. Returns None if it is empty or its first line is invalid."""
        with open(self._fd, "rb", closefd=False) as file:  # SMB denies a locked file to other descriptors
            return _parsed(file.read().split(b"\n"))

    def begin(self, plan: str, checkpoint_id: str, *, fresh: bool) -> None:
        if fresh:
            os.ftruncate(self._fd, 0)
            self._disk.append(self._fd, _line([_MAGIC, _VERSION, plan, checkpoint_id]))
        else:  # end a torn last line, so that it does not corrupt the next one
            self._disk.append(self._fd, b"\n")

    def chunks(self, done: Iterable[tuple[int, int, str]]) -> None:
        # json.dumps is too slow for tens of thousands of lines a second, and these values need no escaping.
        text = "".join(f'["c",{slab},{chunk},"{digest}"]\n' for slab, chunk, digest in done)
        self._disk.append(self._fd, text.encode())

    def packed(self, file: int, slabs: Packed) -> None:
        self._disk.append(self._fd, _line(["z", file, slabs]))

    def close(self) -> None:
        os.close(self._fd)


def _line(value: Sequence[Any]) -> bytes:
    return json.dumps(value, separators=(",", ":")).encode() + b"\n"


def _lock(fd: int, path: Path) -> bool:
    try:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        raise
    except OSError:
        return False
    if not (path.exists() and os.path.samestat(os.fstat(fd), path.stat())):
        raise BlockingIOError(errno.EAGAIN, "the previous writer has just committed or removed the folder")
    return True


def _parsed(lines: list[bytes]) -> JournalContents | None:
    match _value(lines[0]):
        case ["holdfast-journal", 1, str(plan), str(checkpoint_id)]:
            contents = JournalContents(plan, checkpoint_id)
        case _:
            return None
    for line in lines[1:]:
        match _value(line):
            case ["c", int(slab), int(chunk), str(digest)]:
                contents.chunks[slab, chunk] = digest
            case ["z", int(file), list(slabs)]:
                contents.packed[file] = [
                    (at, size, tuple(stored), tuple(digests)) for at, size, stored, digests in slabs
                ]
    return contents


def _value(line: bytes) -> Any:
    try:
        return json.loads(line)
    except ValueError:
        return None
