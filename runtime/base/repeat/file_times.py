"""Compares the times of files with this host's clock. A file server stamps them with its own, which may differ."""

import contextlib
import ctypes
import functools
import os
import posix
import struct
import time
from pathlib import Path
from typing import Final

AT_FDCWD: Final = -100
SKEW_MAX_S: Final = 3600.0
"""A file whose time is further from a moment is compared without a look at its server's clock."""
_CLOCK_REALTIME_COARSE: Final = 5
_AT_SYMLINK_NOFOLLOW: Final = 0x100
_STATX_BTIME: Final = 0x800
_STATX: Final = struct.Struct("=I76xqI164x")  # stx_mask and stx_btime


def file_time() -> float:
    """The earliest time that a local file can get from now on. File times lag behind time.time()."""
    return time.clock_gettime(_CLOCK_REALTIME_COARSE)


def birth_time(path: str) -> float | None:
    """When a file was created, if its file system records that. The files of a disk image may have the time 0."""
    statx = getattr(ctypes.CDLL(None), "statx", None)
    result = ctypes.create_string_buffer(_STATX.size)
    if statx is None or statx(AT_FDCWD, os.fsencode(path), _AT_SYMLINK_NOFOLLOW, _STATX_BTIME, result):
        return None
    mask, seconds, nanoseconds = _STATX.unpack(result.raw)
    return seconds + nanoseconds / 1e9 if mask & _STATX_BTIME and seconds else None


def is_since(path: str, stamp: float, moment: float) -> bool:
    """Whether `stamp`, one of the times of this file, is no earlier than a moment of this host."""
    if abs(stamp - moment) > SKEW_MAX_S:
        return stamp >= moment
    return stamp - _lead_s(os.path.dirname(os.path.abspath(path))) >= moment


def is_born_since(path: str, moment: float) -> bool:
    """Like is_since() for its creation. A file without that time counts as old."""
    return is_since(path, birth_time(path) or 0.0, moment)


def lead_from(stamp: float, before: float, after: float) -> float:
    """By how much a clock is ahead, if it has given `stamp` to a file that was created between two local times."""
    earliest = before // 1 if stamp.is_integer() else before  # Some file systems store only seconds.
    return 0.0 if earliest <= stamp <= after else stamp - (before + after) / 2


@functools.lru_cache(maxsize=1024)
def _lead_s(folder: str) -> float:
    """The outermost writable folder of the file system is probed, because scripts list and sort their own."""
    devices = {}
    real = Path(os.path.realpath(folder))
    for candidate in (real, *real.parents):
        with contextlib.suppress(OSError):
            devices[candidate] = posix.stat(candidate).st_dev
    own_device = next(iter(devices.values()), None)
    for candidate, device in reversed(devices.items()):
        if device == own_device and (lead_s := _probe(candidate)) is not None:
            return lead_s
    return 0.0


@functools.cache
def _probe(folder: Path) -> float | None:
    """No policy of interceptor.py sees posix's functions."""
    name = folder / f".holdfast-clock-{os.urandom(8).hex()}"
    with contextlib.suppress(OSError), contextlib.ExitStack() as cleanup:
        before = file_time()
        try:
            descriptor = posix.open(folder, os.O_TMPFILE | os.O_WRONLY, 0o600)
        except OSError:  # NFS has no files without a name.
            descriptor = posix.open(name, os.O_CREAT | os.O_EXCL | os.O_WRONLY, 0o600)
            cleanup.callback(posix.unlink, name)
        cleanup.callback(posix.close, descriptor)
        return lead_from(posix.fstat(descriptor).st_mtime, before, time.time())
    return None
