"""madvise() hints for memory that is about to be filled. A kernel that does not support a hint ignores it.

`populate` maps an arena's pages in advance. The memory is already allocated, but the first store to each page would
still fault.

`enlarge` requests huge pages for fresh memory, so that each fault maps 2 MiB instead of 4 KiB where the system allows
it. Loading into new memory then takes a third less time.

`allocate` gets all pages of fresh memory in one call, for blocks that are mostly too small for huge pages.

`allocate_huge` gives huge pages to shared memory, for which most systems ignore the hint of `enlarge`.
"""

import ctypes
import mmap
import os
from collections.abc import Callable
from typing import Final

_POPULATE_READ: Final = 22
"""Added in Linux 5.14; Python has no constant for it. For shared memory it also maps pages writable, in batches."""
_POPULATE_WRITE: Final = 23
_HUGEPAGE: Final = 14
_COLLAPSE: Final = 25
"""Added in Linux 6.1. Of the settings in /sys/kernel/mm/transparent_hugepage/shmem_enabled, only "deny" prevents it."""
_MAP_FIXED: Final = 0x10
_HUGE: Final = 2 << 20


def _libc_madvise() -> Callable[[int, int, int], int]:
    function = ctypes.CDLL(None).madvise  # mmap.madvise() would hold the GIL during the call
    function.argtypes = [ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int]
    return function


_madvise: Final = _libc_madvise()


def populate(memory: memoryview, start: int, stop: int) -> None:
    """Map the pages of bytes [start, stop) of a writable, page-aligned mapping."""
    start, stop = start // mmap.PAGESIZE * mmap.PAGESIZE, min(stop, memory.nbytes)
    if start < stop:
        held = ctypes.c_char.from_buffer(memory, start)  # prevents unmapping while the GIL is released
        _madvise(ctypes.addressof(held), stop - start, _POPULATE_READ)


def allocate(address: int, nbytes: int) -> None:
    """Allocate the whole pages in a range of private memory, without changing their content."""
    low, high = -(-address // mmap.PAGESIZE) * mmap.PAGESIZE, (address + nbytes) // mmap.PAGESIZE * mmap.PAGESIZE
    if low < high:
        _madvise(low, high - low, _POPULATE_WRITE)


def allocate_huge(fd: int, start: int, stop: int) -> int:
    """Allocate the unwritten bytes [start, stop) of a memfd in huge pages. Returns how far the kernel has had any."""
    low, high = start // _HUGE * _HUGE, stop // _HUGE * _HUGE
    map_at = ctypes.CDLL(None).mmap
    map_at.argtypes = [ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int, ctypes.c_int, ctypes.c_int, ctypes.c_long]
    map_at.restype = ctypes.c_void_p
    with mmap.mmap(-1, 2 * _HUGE) as window:  # The mapping must be aligned, and Python cannot choose its address.
        address = -(-ctypes.addressof(ctypes.c_char.from_buffer(window)) // _HUGE) * _HUGE
        for offset in range(low, high, _HUGE):
            os.pwrite(fd, b"\0", offset + _HUGE - 1)  # The kernel skips a block without any page.
            mapped = map_at(address, _HUGE, mmap.PROT_READ, mmap.MAP_SHARED | _MAP_FIXED, fd, offset)
            if mapped != address or _madvise(address, _HUGE, _COLLAPSE):
                break
            start = offset + _HUGE
    return start


def enlarge(memory: memoryview) -> None:
    """Request huge pages for the aligned 2 MiB blocks of writable memory. Pages already touched are unaffected."""
    if memory.nbytes < _HUGE:
        return
    held = ctypes.c_char.from_buffer(memory)
    start = ctypes.addressof(held)
    low, high = -(-start // _HUGE) * _HUGE, (start + memory.nbytes) // _HUGE * _HUGE
    if low < high:
        _madvise(low, high - low, _HUGEPAGE)
