"""Digests every chunk of a file, and the bytes between its slabs, in one sequential pass.

    |header|chunk|chunk|chunk .. |gap|chunk ..|        adjacent chunks are read together, in runs of up to 2 MiB
      rest   ────── on_chunks ────  rest

Adoption uses this to compute digests, and verification to compare them. Reading and digesting both release the GIL and
run in `jobs` threads, each with memory for one run. Every byte is read once, except that overlapping slabs, which occur
only in other frameworks' files, are each read separately.
"""

import bisect
import itertools
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from dataclasses import dataclass
from typing import Final

import xxhash

from ..chunks import digest, stored_offsets
from ..files import AnyFiles, scratch
from ..model import Slab

RUN_BYTES: Final = 2 << 20
"""Small enough to stay in a core's cache between reading and digesting."""

OnChunks = Callable[[int, int, Sequence[int], list[str]], None]
"""Receives the slab's index, the first chunk's index, the chunk boundaries in the file, and the digests. It may be
called from any thread. Chunks are batched, because there are tens of thousands a second and one call costs as much as
processing 16 KiB.
"""
Progress = Callable[[int, int], None]
"""Receives the bytes done and the total. It may be called from any thread, but never concurrently."""
OnRun = Callable[[int], None]
"""Receives the size of a run after its chunks were reported. It may be called from any thread."""


@dataclass(frozen=True, slots=True)
class _Part:
    """Adjacent chunks of one slab that are read together."""

    slab: int
    first: int
    edges: list[int]
    """The chunk boundaries as file offsets."""


def counting(progress: Progress | None, total: int) -> OnRun:
    """Return a callback that sums the runs of all threads and files and reports the sum to `progress`."""
    done, lock = 0, threading.Lock()

    def advance(nbytes: int) -> None:
        nonlocal done
        with lock:
            done += nbytes
            if progress is not None:
                progress(done, total)

    return advance


def gaps(slabs: Sequence[Slab], file_bytes: int) -> list[tuple[int, int]]:
    """Byte ranges of a file that no slab covers."""
    found = []
    reached = 0
    for span in sorted((slab.span for slab in slabs), key=lambda span: span.offset):
        if span.offset > reached:
            found.append((reached, span.offset))
        reached = max(reached, span.stop)
    return [*found, (reached, file_bytes)] if reached < file_bytes else found


def rest_digest(files: AnyFiles, path: str, slabs: Sequence[Slab], file_bytes: int) -> str:
    """xxh3-128 of the bytes that no slab covers."""
    state = xxhash.xxh3_128()
    for low, high in gaps(slabs, file_bytes):
        for start in range(low, high, RUN_BYTES):
            data = bytearray(min(RUN_BYTES, high - start))
            files.read_into(path, start, data)
            state.update(data)
    return state.hexdigest()


def scan(
    files: AnyFiles,
    path: str,
    slabs: Sequence[Slab],
    pool: ThreadPoolExecutor,
    jobs: int,
    on_chunks: OnChunks,
    on_run: OnRun,
) -> None:
    """Call `on_chunks` for all chunks of the slabs. Every slab must be in `path` and be chunked."""
    local = threading.local()

    def run(parts: list[_Part]) -> None:
        base = parts[0].edges[0]
        total = parts[-1].edges[-1] - base
        memory = scratch(local, total)
        files.read_into(path, base, memory)
        for part in parts:
            found = [digest(memory[low - base : high - base]) for low, high in itertools.pairwise(part.edges)]
            on_chunks(part.slab, part.first, part.edges, found)
        on_run(total)

    runs = _runs(slabs)
    taking = threading.Lock()
    over = threading.Event()

    def work() -> None:
        try:
            while not over.is_set():
                with taking:
                    parts = next(runs, None)
                if parts is None:
                    return
                run(parts)
        except BaseException:
            over.set()  # one error stops all workers
            raise

    futures = [pool.submit(work) for _ in range(jobs)]
    try:
        wait(futures)
    finally:  # stop the workers on an interrupt, because the caller will close the files
        over.set()
    for future in futures:
        future.result()


def _runs(slabs: Sequence[Slab]) -> Iterator[list[_Part]]:
    """Group contiguous chunks into runs of up to RUN_BYTES, by ascending offset."""
    parts: list[_Part] = []
    end = limit = -1
    for index, slab in sorted(enumerate(slabs), key=lambda pair: pair[1].span.offset):
        edges = [slab.span.offset + low for low in stored_offsets(slab)]
        first = 0
        while first + 1 < len(edges):
            if edges[first] != end or edges[first + 1] > limit:
                if parts:
                    yield parts
                parts = []
                limit = edges[first] + RUN_BYTES
            # Take at least one chunk, and all following ones that end within the limit.
            last = max(bisect.bisect_right(edges, limit) - 1, first + 1)
            parts.append(_Part(index, first, edges[first : last + 1]))
            first, end = last, edges[last]
    if parts:
        yield parts
