"""Compresses a finished file chunk by chunk under the same name. The result remains seekable.

    optim/exp_avg-00001-of-00001.safetensors      raw: F32 [768, 3072] ...
        read, check the digests, compress ──▶  .new ──▶ fsync ──▶ rename over the raw file
    optim/exp_avg-00001-of-00001.safetensors      U8 [stored bytes] under the same tensor names

One file at a time needs twice its disk space, and memory use is a few chunks. The rename is the commit point. A crash
before it leaves the complete raw file and possibly a .new file, which a resumed write overwrites.
"""

import os
import threading
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

from ..chunks import Buffer, Codec, chunk_bytes_for, digest
from ..disk import Disk
from ..errors import CorruptError
from ..layout import PlannedFile
from ..model import Slab, Span
from ..safetensors_header import build_header, parse_header
from .journal import Packed

SUFFIX = ".new"


def packed_slab(raw: Slab, offset: int, chunk_bytes: int, stored: tuple[int, ...], digests: tuple[str, ...]) -> Slab:
    """Return a slab's compressed form. Raises CorruptError if the arguments are inconsistent."""
    span = Span(raw.span.file, offset, sum(stored))
    return replace(raw, span=span, codec="zstd-planes", chunk_bytes=chunk_bytes, stored=stored, digests=digests)


def packed_header(file: PlannedFile, sizes: Iterable[int]) -> bytes:
    """Return the header of a file's compressed form, given the stored size of each slab."""
    raw = parse_header(file.header[8:], file.nbytes, file.path)
    return build_header([(one.name, "U8", (n,), n) for one, n in zip(raw.entries, sizes, strict=True)], raw.metadata)


def packed_chunks(slabs: Sequence[Slab], stored: Iterable[Iterable[Buffer]], at: int, out: Packed) -> Iterator[Buffer]:
    """Yield the `stored` chunks of each slab, which are written from offset `at` on, and describe the slab in `out`."""
    for slab, chunks in zip(slabs, stored, strict=True):
        sizes = []
        digests = []
        for chunk in chunks:
            sizes.append(len(chunk))
            digests.append(digest(chunk))
            yield chunk
        out.append((at, chunk_bytes_for(slab.nbytes, archive=True), tuple(sizes), tuple(digests)))
        at += sum(sizes)


def compress_file(
    disk: Disk, folder: Path, file: PlannedFile, slabs: Sequence[Slab], jobs: int
) -> tuple[bytes, Packed]:
    """Replace a finished file with its compressed form, and return its new header and its slabs in the given order.

    `slabs` are the file's slabs with their digests, sorted by offset.
    """
    path = folder / file.path
    fresh = path.with_name(path.name + SUFFIX)
    # Reserve room for the header. The stored sizes are not known yet, but never have more digits than the raw sizes.
    room = len(packed_header(file, (slab.nbytes for slab in slabs)))
    packed: Packed = []
    at = room
    with path.open("rb", buffering=0) as raw, disk.writing(fresh, sync=False) as target:
        source = raw.fileno()
        os.ftruncate(target, 0)
        with ThreadPoolExecutor(jobs, thread_name_prefix="archive") as pool:
            for data in packed_chunks(slabs, (_compressed(pool, jobs, source, slab) for slab in slabs), room, packed):
                disk.pwrite(target, memoryview(data), at)
                at += len(data)
        header = packed_header(file, (sum(sizes) for _, _, sizes, _ in packed))
        body = header[8:] + b" " * (room - len(header))
        header = len(body).to_bytes(8, "little") + body
        disk.pwrite(target, memoryview(header), 0)
        disk.fsync(target)
        disk.rename(fresh, path)
    return header, packed


def _compressed(pool: ThreadPoolExecutor, jobs: int, source: int, slab: Slab) -> Iterator[bytes]:
    """Yield the stored form of each chunk in order, compressing `jobs` chunks at a time."""
    size = chunk_bytes_for(slab.nbytes, archive=True)
    local = threading.local()

    def one(start: int) -> bytes:
        if not hasattr(local, "codec"):
            local.codec = Codec()
        data = os.pread(source, min(size, slab.nbytes - start), slab.span.offset + start)
        # Chunk sizes are powers of two and archive chunks are larger, so each new boundary is also an old one.
        for low in range(0, len(data), slab.chunk_bytes):
            part = memoryview(data)[low : low + slab.chunk_bytes]
            if digest(part) != slab.digests[(start + low) // slab.chunk_bytes]:
                raise CorruptError(
                    "the data read back differs from what was written", file=slab.span.file, offset=start + low
                )
        return local.codec.compress(data, slab.dtype) or data

    starts = range(0, slab.nbytes, size)
    for first in range(0, len(starts), jobs):
        yield from pool.map(one, starts[first : first + jobs])
