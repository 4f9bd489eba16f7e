"""Detects whether tensors were written to, without copying them.

Torch's version counter misses writes through `.data`, numpy and raw pointers, so this asks the kernel:

* Pages are write-protected with userfaultfd in asynchronous mode (Linux 6.7). A write succeeds at once and clears a
  bit in /proc/self/pagemap.
* Where userfaultfd is unavailable, a private file mapping is still tracked: a write turns its page into an anonymous
  one, which pagemap also shows. Pretrained weights that were loaded with mmap are such memory.
* A file mapping also changes when the file does, so the file's size and change time are compared.
* Small tensors, and the partial pages at the ends of large ones, are compared with a copy of their bytes.

A GPU offers nothing like that, but reads its memory far faster than it copies it, so it computes checksums instead.

Invariant: a tensor is reported as unchanged only if one of these shows it. Pinned and shared memory can change without
this process's page tables showing it, and is never tracked.
"""

from __future__ import annotations

import contextlib
import ctypes
import fcntl
import mmap
import os
import platform
import struct
import weakref
from bisect import bisect_left, bisect_right
from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import takewhile
from pathlib import Path
from typing import Final

import numpy as np
import torch

from .backend import host_memory
from .checksums import checksums

COMPARED_BYTES: Final = 64 << 10
"""Smaller tensors are compared instead of protected."""
PROTECTED_MAX: Final = 8192
"""Each protected range splits a mapping in three, and a process has at most 65,530 mappings by default."""
CHANGES_MAX: Final = 3
"""A tensor that was found changed this many times in a row is not tracked any more."""

_USERFAULTFD: Final = {"x86_64": 323, "aarch64": 282}
_USER_MODE_ONLY: Final = 1
_UFFDIO_API, _UFFDIO_REGISTER, _UFFDIO_WRITEPROTECT = 0xC018AA3F, 0xC020AA00, 0xC018AA06
_API, _WP_UNPOPULATED, _WP_ASYNC, _REGISTER_WP, _MODE_WP = 0xAA, 1 << 13, 1 << 15, 2, 1
_PRESENT, _SWAPPED, _FILE, _PROTECTED = (np.uint64(1 << bit) for bit in (63, 62, 61, 57))

_Key = tuple[int, int, torch.Size, tuple[int, ...], torch.dtype]
"""Address, bytes, shape, strides and type. A tensor on a GPU has a negative number in place of its address."""
_Stamp = tuple[int, int, int]
"""A file's inode, size and change time."""


@dataclass(frozen=True, slots=True)
class _Area:
    """One line of /proc/self/maps."""

    start: int
    stop: int
    private: bool
    inode: int
    path: str


@dataclass(frozen=True, slots=True)
class _Baseline:
    """What is known about a tensor from the moment at which tracking began."""

    tensor: torch.Tensor
    """Keeps the memory from being reused."""
    pages: range
    protected: bool
    edges: tuple[tuple[int, bytes], ...]
    """Address and content of the bytes outside of `pages`."""
    files: tuple[tuple[str, _Stamp | None], ...]


@dataclass(frozen=True, slots=True)
class _Checksum:
    """The baseline of a tensor on a GPU."""

    position: int
    device: torch.device
    value: int


class WriteTracker:
    """Tracks the tensors of the latest call to look(). One thread at a time."""

    def __init__(self, devices: Collection[torch.device] = ()) -> None:
        """Tensors on a GPU are tracked only if it is among `devices`."""
        self._devices = devices
        self._baselines: dict[_Key, _Baseline | _Checksum | None] = {}
        self._changes: Counter[_Key] = Counter()
        self._version = 0

    def look(self, tensors: Sequence[torch.Tensor]) -> tuple[int, int]:
        """Return how many of the leading `tensors` are tracked, and a version of their content.

        If two calls return the same pair, nothing wrote to those tensors between the end of the first call and the
        start of the second. Those on a GPU are read on its current stream, and are only known to have had the same
        content in both calls: check a copy of them with matches().
        """
        keyed = list(takewhile(bool, (_key(tensor, at, self._devices) for at, tensor in enumerate(tensors))))
        wanted = {key: tensor for key, tensor in zip(keyed, tensors, strict=False) if key is not None}
        known = self._baselines
        summed = [(~key[0], one.device) for key, one in wanted.items() if key[0] < 0 and known.get(key, True)]
        sums = {keyed[found.position]: found for found in _checksums(tensors, summed)}
        # All are checked before any is protected again, because tensors may overlap.
        changed = {key for key in wanted if (old := known.get(key)) and not self._is_unchanged(old, sums.get(key))}
        self._changes = Counter({key: self._changes[key] + 1 for key in changed})
        fresh = changed | wanted.keys() - known.keys()
        self._version += bool(fresh) or list(wanted) != list(known)
        areas = _areas() if fresh else []
        self._baselines = {}
        for key, tensor in wanted.items():
            if key not in fresh:
                self._baselines[key] = known[key]
            elif self._changes[key] >= CHANGES_MAX:
                self._baselines[key] = None
            else:
                self._baselines[key] = sums.get(key) if key[0] < 0 else self._track(key, tensor, areas)
        return len(list(takewhile(lambda key: key and self._baselines[key], keyed))), self._version

    def matches(self, copies: Sequence[torch.Tensor]) -> bool | None:
        """Whether host copies of the leading tensors have the latest look()'s checksums. None for lack of memory."""
        seen = [one for one in self._baselines.values() if isinstance(one, _Checksum) and one.position < len(copies)]
        found = _checksums(copies, [(one.position, one.device) for one in seen])
        return found == set(seen) if len(found) == len(seen) else None

    def _track(self, key: _Key, tensor: torch.Tensor, areas: list[_Area]) -> _Baseline | None:
        start, stop = key[0], key[0] + key[1]
        if stop - start < COMPARED_BYTES:
            return _Baseline(tensor, range(0), False, _contents((start, stop)), ())
        first = bisect_right(areas, start, key=lambda area: area.stop)
        inside = areas[first : bisect_left(areas, stop, key=lambda area: area.start)]
        if self._pagemap < 0 or not inside or not all(area.private for area in inside) or tensor.is_pinned():
            return None
        files = {area.path: _stamp(area.path) for area in inside if area.inode}
        if any(area.inode and (files[area.path] or (0,))[0] != area.inode for area in inside):
            return None  # The file was deleted or replaced, so a write to it would go unnoticed.
        pages = range(-(-start // mmap.PAGESIZE), stop // mmap.PAGESIZE)
        protected = self._protect(pages)
        if not protected and not all(area.inode for area in inside):
            return None
        edges = _contents((start, pages.start * mmap.PAGESIZE), (pages.stop * mmap.PAGESIZE, stop))
        baseline = _Baseline(tensor, pages, protected, edges, tuple(files.items()))
        return baseline if protected or self._is_unchanged(baseline) else None

    def _is_unchanged(self, baseline: _Baseline | _Checksum, now: _Checksum | None = None) -> bool:
        if isinstance(baseline, _Checksum):
            return baseline == now
        if any(ctypes.string_at(address, len(content)) != content for address, content in baseline.edges):
            return False
        if any(_stamp(path) != stamp for path, stamp in baseline.files):
            return False
        if not baseline.pages:
            return True
        flags = _flags(self._pagemap, baseline.pages)
        if len(flags) != len(baseline.pages):
            return False
        if baseline.protected:
            return bool(np.bitwise_and.reduce(flags) & _PROTECTED)
        return not (flags[flags & _FILE == 0] & (_PRESENT | _SWAPPED)).any()

    def _protect(self, pages: range) -> bool:
        if self._userfaultfd < 0 or sum(map(_is_protected, self._baselines.values())) >= PROTECTED_MAX:
            return False
        span = pages.start * mmap.PAGESIZE, len(pages) * mmap.PAGESIZE
        try:
            fcntl.ioctl(self._userfaultfd, _UFFDIO_REGISTER, struct.pack("4Q", *span, _REGISTER_WP, 0))
            fcntl.ioctl(self._userfaultfd, _UFFDIO_WRITEPROTECT, struct.pack("3Q", *span, _MODE_WP))
        except OSError:  # For example, another userfaultfd has registered this memory.
            return False
        return True

    @cached_property
    def _pagemap(self) -> int:
        """A descriptor for /proc/self/pagemap; -1 if that is missing, or does not show a test write."""
        with contextlib.suppress(OSError), mmap.mmap(-1, mmap.PAGESIZE, mmap.MAP_PRIVATE) as probe:
            descriptor = self._owned(os.open("/proc/self/pagemap", os.O_RDONLY | os.O_CLOEXEC))
            probe[0] = 1
            page = ctypes.addressof(ctypes.c_char.from_buffer(probe)) // mmap.PAGESIZE
            if (_flags(descriptor, range(page, page + 1)) & (_PRESENT | _FILE)).tolist() == [_PRESENT]:
                return descriptor
        return -1

    @cached_property
    def _userfaultfd(self) -> int:
        """A userfaultfd descriptor; -1 if the kernel is too old, or a seccomp profile forbids the system call."""
        number = _USERFAULTFD.get(platform.machine())
        descriptor = ctypes.CDLL(None).syscall(number, os.O_CLOEXEC | _USER_MODE_ONLY) if number else -1
        if descriptor >= 0:
            with contextlib.suppress(OSError):
                features = struct.pack("3Q", _API, _WP_UNPOPULATED | _WP_ASYNC, 0)
                fcntl.ioctl(self._owned(descriptor), _UFFDIO_API, features)
                return descriptor
        return -1

    def _owned(self, descriptor: int) -> int:
        weakref.finalize(self, os.close, descriptor).atexit = False  # a copy may be under way when Python exits
        return descriptor


def _checksums(tensors: Sequence[torch.Tensor], wanted: Sequence[tuple[int, torch.device]]) -> set[_Checksum]:
    """The checksums of the tensors at these positions, each computed by its device unless that is out of memory."""
    found: set[_Checksum] = set()
    for device in {device for _, device in wanted}:
        positions = [position for position, where in wanted if where == device]
        with contextlib.suppress(torch.OutOfMemoryError):
            values = checksums([tensors[position] for position in positions], device)
            found.update(_Checksum(position, device, value) for position, value in zip(positions, values, strict=True))
    return found


def _key(tensor: torch.Tensor, position: int, devices: Collection[torch.device]) -> _Key | None:
    span = host_memory(tensor) if tensor.numel() else (0, 0)
    if span is None and type(tensor) is torch.Tensor and tensor.device in devices:
        span = ~position, tensor.nbytes
    return None if span is None else (*span, tensor.shape, tensor.stride(), tensor.dtype)


def _is_protected(baseline: _Baseline | _Checksum | None) -> bool:
    return isinstance(baseline, _Baseline) and baseline.protected


def _contents(*spans: tuple[int, int]) -> tuple[tuple[int, bytes], ...]:
    return tuple((start, ctypes.string_at(start, stop - start)) for start, stop in spans if start < stop)


def _flags(pagemap: int, pages: range) -> np.ndarray:
    return np.frombuffer(os.pread(pagemap, 8 * len(pages), 8 * pages.start), dtype=np.uint64)


def _stamp(path: str) -> _Stamp | None:
    try:
        status = os.stat(path)
    except OSError:
        return None
    return status.st_ino, status.st_size, status.st_ctime_ns


def _areas() -> list[_Area]:
    """This process's mappings by address; none if they cannot be read."""
    found = []
    with contextlib.suppress(OSError):
        for line in os.fsdecode(Path("/proc/self/maps").read_bytes()).split("\n")[:-1]:
            span, permissions, _, _, inode, *path = line.split(maxsplit=5)
            start, stop = (int(address, 16) for address in span.split("-"))
            found.append(_Area(start, stop, permissions.endswith("p"), int(inode), "".join(path)))
    return found
