"""All calls that modify the disk, and the translation of file system errors into one-line messages.

Writers go through a `Disk`, so a test can substitute one that fails or crashes at the n-th call. This module does not
depend on the checkpoint format. Invariants:

* pwrite() writes all of its data or raises;
* after fsync_directory(), a rename in that folder survives a power loss (except with `Unsynced`, or where the file
  system cannot sync folders).
"""

import contextlib
import ctypes
import errno
import os
import shutil
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import ClassVar, Final

from holdfast.proto.inputs.limits import InputError
from holdfast.proto.inputs.values import parse_path
from holdfast.proto.linux import if_supported

from ..remote.location import Location, Place, locate
from .errors import IncompleteError, ObjectStoreError, StorageError, UsageError

WRITE_BACK_BYTES: Final = 256 << 10
"""Writeback starts immediately for writes of at least this size. Smaller writes wait for the fsync."""
_SYNC_FILE_RANGE_WRITE: Final = 2
_LIBC: Final = ctypes.CDLL(None, use_errno=True)
_FULL = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG)


@contextlib.contextmanager
def explained(path: Place | str, doing: str, *, part: str = "") -> Iterator[None]:
    """Convert an OSError in the block to a StorageError that names the operation and the file.

    If `part` is given, it names a required file of the checkpoint, and a missing file raises IncompleteError instead.
    For a Location, the error is an ObjectStoreError.
    """
    try:
        yield
    except OSError as error:
        if part and isinstance(error, FileNotFoundError):
            raise IncompleteError("a file of the checkpoint is missing", file=part) from error
        if isinstance(path, Location):
            raise ObjectStoreError(f"{error.strerror or error} while {doing}", file=str(path)) from error
        if error.errno in _FULL:
            free = free_bytes(Path(path))
            raise StorageError(f"no space left while {doing}", file=str(path), free_bytes=free) from error
        raise StorageError(f"{error.strerror or error} while {doing}", file=str(path)) from error


@contextlib.contextmanager
def if_readable(place: Place, doing: str) -> Iterator[None]:
    """Ignore a local OSError. An object store's raises ObjectStoreError, as an outage must not look like absence."""
    with explained(place, doing) if isinstance(place, Location) else contextlib.suppress(OSError):
        yield


def local_path(given: Path | str) -> Path:
    """A path argument of the checkpoint library, with `~` expanded. Raises UsageError for a URL."""
    try:
        return parse_path(given)
    except InputError as error:
        raise UsageError(error.message) from None


def place_of(given: Place | str) -> Place:
    """A path or URL argument of the checkpoint library. Raises UsageError if it is malformed or not supported."""
    try:
        return locate(given)
    except InputError as error:
        raise UsageError(error.message) from None


def is_below(place: Place, folder: Place) -> bool:
    """Whether `place` is `folder` or is inside it, after following links."""
    return Path(str(place.resolve())).is_relative_to(str(folder.resolve()))


def free_bytes(path: Path) -> int:
    """Return the free bytes on the file system of an absolute path, which need not exist yet."""
    for folder in (path, *path.parents):
        with contextlib.suppress(OSError):
            return shutil.disk_usage(folder).free
    return 0


def refuse_existing(target: Place, *, parent: bool = False) -> None:
    """Raise UsageError if `target` exists or, with `parent`, if the parent folder of a local target does not."""
    with explained(target, "checking the target"):
        exists = target.exists() if isinstance(target, Location) else os.path.lexists(target)
    if exists:
        raise UsageError("the target already exists: choose another name or remove it", target=str(target))
    if parent and isinstance(target, Path) and not target.absolute().parent.is_dir():
        raise UsageError(
            "the target's parent folder does not exist: create it first", folder=str(target.absolute().parent)
        )


class Disk:
    """The calls that modify the disk. They raise OSError, so callers wrap each complete operation in explained()."""

    durable: ClassVar[bool] = True
    """Whether data survives a power loss once fsync() has returned."""

    def open(self, path: Path) -> int:
        return os.open(path, os.O_RDWR | os.O_CLOEXEC | os.O_NOFOLLOW | os.O_CREAT, 0o666)

    @contextlib.contextmanager
    def writing(self, path: Path, *, sync: bool = True) -> Iterator[int]:
        """Open the file for the duration of the block. With `sync`, fsync it if the block succeeds."""
        fd = self.open(path)
        try:
            yield fd
            if sync:
                self.fsync(fd)
        finally:
            os.close(fd)

    def allocate(self, fd: int, nbytes: int) -> None:
        """Set the file's size and reserve its blocks where supported, so that a full disk is detected early."""
        if nbytes:
            with if_supported():
                _fallocate(fd, nbytes)
        os.ftruncate(fd, nbytes)

    def pwrite(self, fd: int, data: memoryview, offset: int) -> None:
        while data.nbytes:
            done = os.pwrite(fd, data, offset)
            if done >= WRITE_BACK_BYTES and self.durable:
                write_back(fd, offset, done)
            data, offset = data[done:], offset + done

    def append(self, fd: int, data: bytes) -> None:
        view = memoryview(data)
        while view.nbytes:
            view = view[os.write(fd, view) :]

    def fsync(self, fd: int) -> None:
        os.fsync(fd)

    def fsync_file(self, path: Path) -> None:
        """Make a file durable. Write all new files before syncing any, so that the first fsync commits all names."""
        self._fsync_path(path, os.O_NOFOLLOW)

    def fsync_directory(self, path: Path) -> None:
        """Make a folder's entries durable. Some network and FUSE file systems have no such call."""
        with if_supported():
            self._fsync_path(path, os.O_DIRECTORY)

    def _fsync_path(self, path: Path, flags: int) -> None:
        fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC | flags)
        try:
            self.fsync(fd)
        finally:
            os.close(fd)

    def mkdir(self, path: Path) -> None:
        path.mkdir(exist_ok=True)

    def rename(self, source: Path, target: Path) -> None:
        os.rename(source, target)

    def unlink(self, path: Path) -> None:
        path.unlink(missing_ok=True)

    def remove_tree(self, path: Path) -> None:
        shutil.rmtree(path)

    def replace_file(self, path: Path, data: bytes) -> None:
        """Replace a file atomically and durably. A crash before the rename, the commit point, keeps the old file."""
        fresh = path.with_name(f".{path.name}.tmp-{os.urandom(4).hex()}")
        self.write_file(fresh, data)
        self.rename(fresh, path)
        self.fsync_directory(path.parent)

    def write_file(self, path: Path, data: bytes, *, sync: bool = True) -> None:
        """Write a complete file. With `sync`, it is durable on return."""
        self.write_blocks(path, (data,), sync=sync)

    def write_blocks(self, path: Path, blocks: Iterable[bytes | memoryview], *, sync: bool = True) -> int:
        """Write a file block by block and return its size. With `sync`, it is durable on return."""
        size = 0
        with self.writing(path, sync=sync) as fd:
            os.ftruncate(fd, 0)
            for block in blocks:
                self.pwrite(fd, memoryview(block), size)
                size += memoryview(block).nbytes
        return size


class Unsynced(Disk):
    """A Disk that skips fsync, for targets that can be recreated.

    If the disk fails or fills up during the kernel's later writeback, no error is reported.
    """

    durable: ClassVar[bool] = False

    def fsync(self, fd: int) -> None:
        del fd


def write_back(fd: int, offset: int, nbytes: int) -> None:
    """Ask the kernel to start writing a range to disk, without waiting for it.

    With only a final fsync, the disk is idle during the computation and the process is idle during the write. The
    kernel also throttles a writer that has many dirty pages, to a fifth of the disk's speed in one measurement. This
    call is only a hint, so its errors are ignored.
    """
    _LIBC.sync_file_range(fd, ctypes.c_int64(offset), ctypes.c_int64(nbytes), _SYNC_FILE_RANGE_WRITE)


def _fallocate(fd: int, nbytes: int) -> None:
    """Unlike posix_fallocate(), this does not write every block where the file system lacks the call, as NFS 3 does."""
    while _LIBC.fallocate(fd, 0, ctypes.c_int64(0), ctypes.c_int64(nbytes)):
        if (number := ctypes.get_errno()) != errno.EINTR:
            raise OSError(number, os.strerror(number))
