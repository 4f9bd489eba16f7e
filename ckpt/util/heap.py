"""Gives a new process a heap of huge pages for the state that it is about to build in host memory.

    reserve_heap() ──▶ the setup, the restore and the first step allocate from it ──▶ trim_heap()

malloc would map each tensor separately, take a fault for every 4 KiB, and unmap the setup's temporaries only to map
others for the restore. It prefers free blocks of its heap to that, so none of its settings has to change.
With another allocator than glibc's, nothing happens.
"""

from __future__ import annotations

import ctypes
import os
import resource
from typing import Final

from .madvise import allocate, enlarge
from .parallel import map_spans

BLOCK_BYTES: Final = 31 << 20
"""glibc takes blocks of up to 32 MiB from its heap, once it has unmapped one of that size."""
LEAST_BYTES: Final = 256 << 20
_top_blocks: Final[list[int]] = []
"""malloc returns only the memory above its highest block to the system."""


class _Statistics(ctypes.Structure):
    """glibc's `struct mallinfo2`."""

    _fields_ = (
        *((name, ctypes.c_size_t) for name in ("arena", "ordblks", "smblks", "hblks", "hblkhd")),
        *((name, ctypes.c_size_t) for name in ("usmblks", "fsmblks", "uordblks", "fordblks", "keepcost")),
    )


def allocated_bytes() -> int:
    """The memory that malloc has handed out, or 0 if it does not say. Never more than has been resident."""
    read = getattr(ctypes.CDLL(None), "mallinfo2", None)
    if read is None:
        return 0
    read.restype = _Statistics
    statistics = read()
    return int(min(statistics.uordblks + statistics.hblkhd, resource.getrusage(resource.RUSAGE_SELF).ru_maxrss << 10))


def _glibc() -> ctypes.CDLL:
    libc = ctypes.CDLL(None)
    for function in (libc.malloc, libc.free, libc.sbrk, libc.malloc_trim):
        function.argtypes = [ctypes.c_size_t]
        function.restype = ctypes.c_size_t
    return libc


def grow_heap(expected_bytes: int) -> None:
    """Reserve what allocated_bytes() still lacks of `expected_bytes`, if that is much."""
    missing_bytes = expected_bytes - allocated_bytes() if expected_bytes else 0
    if missing_bytes >= LEAST_BYTES:
        reserve_heap(missing_bytes)


def reserve_heap(nbytes: int) -> None:
    """Leave malloc with about that much free, resident memory."""
    if not hasattr(ctypes.CDLL(None), "malloc_trim"):
        return
    libc = _glibc()
    libc.free(libc.malloc(BLOCK_BYTES))
    start = libc.sbrk(0)
    blocks = sorted(libc.malloc(BLOCK_BYTES) for _ in range(nbytes // BLOCK_BYTES + 1))
    stop = libc.sbrk(0)
    if start <= blocks[-1] < stop:
        enlarge(memoryview((ctypes.c_char * (stop - start)).from_address(start)))
        map_spans(lambda span: allocate(span.start, span.stop - span.start), range(start, blocks[-1], 1 << 20))
        _top_blocks.append(blocks.pop())
        os.register_at_fork(before=trim_heap)  # A loader's workers would keep the unused pages.
    for block in blocks:
        libc.free(block)


def trim_heap() -> None:
    """Give back what is unused of a grown heap. Other threads have heaps of their own, so there may be much."""
    while _top_blocks:
        block = _top_blocks.pop()
        libc = _glibc()
        libc.free(block)
        libc.malloc_trim(0)
