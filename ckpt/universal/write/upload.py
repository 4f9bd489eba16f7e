"""Uploads tensors from memory to object storage, as the payload files of a checkpoint. Nothing is staged on disk.

    parts ──▶ layout ──▶ for each file, on one of many threads: header ▸ chunks ▸ digests ──▶ one streaming upload

The name of every file contains the checkpoint's id, so two attempts at one checkpoint never write the same object.
object_commit.py makes the files a checkpoint. Each thread holds a few upload parts, and with compression at most one
file of COMPRESSED_FILE_BYTES_MAX. The streams of a large checkpoint pass through upload_workers.py.
"""

import contextlib
import os
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from itertools import chain
from typing import Final

from ...memory.memfd import room
from ...remote.location import Location
from ...remote.store import STREAMS_MAX
from ..chunks import Buffer, Codec, chunk_bytes_for, digest
from ..disk import explained
from ..layout import PlannedFile, make_layout
from ..model import Checkpoint, FileFacts, Slab, TensorState
from .archive import packed_chunks, packed_header, packed_slab
from .journal import Packed
from .save import Chosen, Part, bytes_of, choose_parts
from .upload_workers import UploadWorkers, worker_count

JOBS: Final = 8
"""The fewest streams."""
FILE_BYTES_MAX: Final = 256 << 20
"""Files are the unit of parallelism. A larger tensor gets a file of its own."""
COMPRESSED_FILE_BYTES_MAX: Final = 32 << 20
"""The header precedes the data and has its compressed sizes, so a larger file has to be compressed twice."""

_Source = Callable[[int], Iterator[Buffer]]
"""Yields the bytes of a tensor in chunks of a given size."""
_Upload = Callable[[Iterable[Buffer], int], None]
_Written = tuple[list[Slab], FileFacts]


def stream_count(nbytes: int, available_bytes: int) -> int:
    """The number of files to upload at once. A store limits each connection's rate, so it grows with the data.

    Each stream gets about two full files, and must have the size of one in free memory, which covers its buffers.
    """
    return max(JOBS, min(STREAMS_MAX, nbytes // (2 * FILE_BYTES_MAX), available_bytes // FILE_BYTES_MAX))


def upload_payload(
    target: Location,
    parts: Sequence[Part],
    *,
    checkpoint_id: str,
    writer: int = 0,
    archive: bool = False,
    on_block: Callable[[], None] = lambda: None,
) -> Checkpoint:
    """Upload the tensors, and describe them and their files. The first error stops all uploads.

    Args:
        target: The checkpoint's prefix.
        parts: The data. If they leave a gap, IncompleteError is raised before any upload.
        checkpoint_id: Identifies this attempt. See object_commit.new_id().
        writer: Distinguishes the hosts that upload files for one attempt.
        archive: Compress the chunks with zstd.
        on_block: Called from any thread before each chunk. It may raise to stop the uploads.
    """
    chosen = choose_parts(parts)
    limit = COMPRESSED_FILE_BYTES_MAX if archive else FILE_BYTES_MAX
    layout = make_layout(chosen, tile=False, file_bytes_max=limit, checkpoint_id=checkpoint_id)
    ranges = {plan.key: found for plan, found in chosen.items()}
    members: dict[str, list[TensorState]] = {file.path: [] for file in layout.files}
    for tensor in sorted(layout.states.values(), key=lambda one: (one.slabs[0].span.offset, one.nbytes)):
        members[tensor.slabs[0].span.file].append(tensor)
    errors: list[BaseException] = []
    states: dict[tuple[str, str], TensorState] = {}
    facts: dict[str, FileFacts] = {}
    lock = threading.Lock()

    def chunks(tensor: TensorState, size: int) -> Iterator[Buffer]:
        for chunk in _chunks(ranges[tensor.key], size):
            if errors:
                raise errors[0]
            on_block()
            yield chunk

    def upload(file: PlannedFile) -> None:
        path = f"{file.path.removesuffix('.safetensors')}.{checkpoint_id}-{writer}.safetensors"
        tensors = members[file.path]
        slabs = [replace(one.slabs[0], span=replace(one.slabs[0].span, file=path)) for one in tensors]
        try:
            with explained(target / path, "uploading a checkpoint"):
                send = _send_compressed if archive else _send_raw
                sources: list[_Source] = [partial(chunks, tensor) for tensor in tensors]
                slabs, written = send(partial(workers.upload, target / path), file, slabs, sources)
        except BaseException as error:
            errors.append(error)
            raise
        with lock:
            facts[path] = written
            states.update({one.key: replace(one, slabs=(slab,)) for one, slab in zip(tensors, slabs, strict=True)})

    nbytes = sum(plan.nbytes for plan in chosen)
    available = room().available_bytes
    streams = stream_count(nbytes, available)
    workers = UploadWorkers(min(streams, worker_count(nbytes, available, len(os.sched_getaffinity(0)))))
    with contextlib.closing(workers), ThreadPoolExecutor(streams, thread_name_prefix="checkpoint-upload") as pool:
        list(pool.map(upload, sorted(layout.files, key=lambda file: -file.nbytes)))
    return Checkpoint(target, "holdfast", dict(sorted(states.items())), id=checkpoint_id, files=facts)


def _chunks(ranges: Chosen, size: int) -> Iterator[Buffer]:
    """Yield consecutive ranges in chunks of `size` bytes. Only a chunk that spans two ranges is copied."""
    carried = b""
    for part, start, stop in ranges:
        rest = bytes_of(part, start, stop)
        while len(carried) + len(rest) >= size and rest:
            head, rest = rest[: size - len(carried)], rest[size - len(carried) :]
            yield carried + head if carried else head
            carried = b""
        carried += rest
    if carried:
        yield carried


def _send_raw(upload: _Upload, file: PlannedFile, slabs: list[Slab], sources: list[_Source]) -> _Written:
    digests: list[list[str]] = [[] for _ in slabs]

    def blocks() -> Iterator[Buffer]:
        yield file.header
        for slab, source, found in zip(slabs, sources, digests, strict=True):
            for chunk in source(slab.chunk_bytes):
                found.append(digest(chunk))
                yield chunk

    upload(blocks(), file.nbytes)
    written = [replace(slab, digests=tuple(found)) for slab, found in zip(slabs, digests, strict=True)]
    return written, FileFacts(file.nbytes, digest(file.header))


def _send_compressed(upload: _Upload, file: PlannedFile, slabs: list[Slab], sources: list[_Source]) -> _Written:
    codec = Codec()

    def stored(index: int) -> Iterator[Buffer]:
        for chunk in sources[index](chunk_bytes_for(slabs[index].nbytes, archive=True)):
            yield codec.compress(chunk, slabs[index].dtype) or chunk

    fits = file.nbytes - len(file.header) <= COMPRESSED_FILE_BYTES_MAX
    kept = [list(stored(index)) for index in range(len(slabs))] if fits else []
    sizes = [sum(map(len, chunks)) for chunks in kept or map(stored, range(len(slabs)))]
    header = packed_header(file, sizes)
    packed: Packed = []
    blocks = packed_chunks(slabs, kept or map(stored, range(len(slabs))), len(header), packed)
    nbytes = len(header) + sum(sizes)
    upload(chain([header], blocks), nbytes)
    return [packed_slab(slab, *one) for slab, one in zip(slabs, packed, strict=True)], FileFacts(nbytes, digest(header))
