"""Verified reads of any region of any tensor, with little read amplification.

    region ─▶ copies per slab ─▶ byte ranges ─▶ blocks <= 4 MiB ─▶ pread ─▶ digests ─▶ scatter into `out`
                                 (complete chunks, if verified)     directly into `out` if contiguous

The reader avoids mmap, because one page fault at a time is the slowest way to read from a network file system. It uses
one block of memory per job, regardless of the tensor's size, and converts dtypes only on request. In object storage,
neighbouring blocks share a request, and several requests run at once (objects.py). Invariants:

* with `verify`, a read that touches a chunk with a wrong digest raises;
* reading an element that no slab holds raises, instead of returning the buffer's previous contents.
"""

import threading
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from functools import partial
from typing import Any, Final

import xxhash

from holdfast.proto.closing import Closing

from ..dtypes import ITEM_BYTES
from ..util.madvise import enlarge
from .chunks import Codec, digest, stored_offsets
from .dtype_conversion import convert
from .errors import CorruptError, IncompleteError, UsageError
from .files import BLOCK_BYTES, open_files, scratch
from .geometry import StridedCopy, is_flat, pieces_of, region_size, taken, united
from .model import Checkpoint, Region, Slab, TensorState
from .objects import REQUESTS_IN_FLIGHT, STRIDE_GAP_BYTES, Objects, RangeRead, requests_for
from .strided import copy as strided_copy
from .zstd_stream import STEP_BYTES, StreamCursors

GAP_BYTES: Final = 16 << 10
"""Gaps up to this size are read through, because a second call would cost as much. Unverified reads only."""

Range = tuple[int, int]


def needed(found: Iterable[StridedCopy], item: int, gap: int) -> list[Range]:
    """Return the sorted byte ranges of the span that the copies read, merging ranges at most `gap` bytes apart."""
    ranges: list[Range] = []
    for copy in found:
        ranges += [(low * item, high * item) for low, high in _ranges(copy.source, copy.dims, max(gap // item, 0))]
    return united(ranges, gap)


def _ranges(start: int, dims: tuple[tuple[int, int, int], ...], gap: int) -> Iterator[Range]:
    extents = [1]
    for count, step, _ in reversed(dims):
        extents.append((count - 1) * step + extents[-1])
    if not dims or all(step - extents[-2 - at] <= gap for at, (_, step, _) in enumerate(dims)):
        yield start, start + extents[-1]
        return
    count, step, _ = dims[0]
    for index in range(count):
        yield from _ranges(start + index * step, dims[1:], gap)


def clip(copy: StridedCopy, low: int, high: int) -> Iterator[StridedCopy]:
    """Yield the parts of a copy whose source elements are in [low, high)."""
    if copy.source >= high or copy.source + copy.extent <= low:
        return
    if low <= copy.source and copy.source + copy.extent <= high:
        yield copy
        return
    count, source_step, target_step = copy.dims[0]
    rest = copy.dims[1:]
    inner = copy.extent - (count - 1) * source_step
    if not source_step:  # an expanded dim: every index reads the same elements
        first, last, begin, end = 0, count, 0, 0
    else:
        first = max(0, (low - copy.source - inner) // source_step + 1)
        last = min(count, -(-(high - copy.source) // source_step))
        begin = min(max(first, -(-(low - copy.source) // source_step)), last)
        end = max(begin, min(last, (high - inner - copy.source) // source_step + 1))
    if begin < end:
        dims = ((end - begin, source_step, target_step), *rest) if end - begin > 1 else rest
        yield StridedCopy(copy.source + begin * source_step, copy.target + begin * target_step, dims)
    for index in [*range(first, begin), *range(max(end, begin), last)]:
        yield from clip(
            StridedCopy(copy.source + index * source_step, copy.target + index * target_step, rest), low, high
        )


class Reader(Closing):
    """Reads tensors from one checkpoint. Thread-safe."""

    def __init__(self, checkpoint: Checkpoint, *, verify: bool = True, jobs: int = 1) -> None:
        if jobs < 1:
            raise UsageError("the number of jobs must be at least 1", jobs=jobs)
        self.checkpoint: Final = checkpoint
        self.bytes_wanted = 0
        """The number of bytes that callers have requested."""
        self._count = threading.Lock()
        self._verify = verify
        self._files = open_files(checkpoint.root, links=checkpoint.foreign, downloaded=checkpoint.downloaded)
        self._local = threading.local()
        self._gap = GAP_BYTES
        if isinstance(self._files, Objects):
            self._gap, jobs = STRIDE_GAP_BYTES, max(jobs, REQUESTS_IN_FLIGHT)
        self._streams = StreamCursors()
        self._pool = ThreadPoolExecutor(jobs, "checkpoint-read") if jobs > 1 else None

    @property
    def bytes_read(self) -> int:
        """The number of bytes read from files. Dividing it by `bytes_wanted` gives the read amplification."""
        return self._files.bytes_read

    def read(self, name: str, state: str, region: Region | None = None, out: Any = None, *, dtype: str = "") -> Any:
        """Read a region of a tensor in row-major order.

        Args:
            name: The parameter's name.
            state: The state to read, such as "weight" or "exp_avg".
            region: A box, a flat range, or None for the entire tensor.
            out: A writable, contiguous buffer of the exact size. By default a new one is allocated.
            dtype: The dtype to convert to. By default the bytes are returned as stored.

        Returns:
            A byte view of the filled buffer.

        Raises:
            IncompleteError: The tensor or some of its elements are missing.
            CorruptError: A digest does not match.
            UsageError: The region or `out` does not fit the tensor.
        """
        tensor = self.checkpoint.tensor(name, state)
        if dtype and dtype != tensor.dtype:
            return self._converted(tensor, region, out, dtype)
        view = self._output_buffer(tensor, region, out)
        self._run(self._tasks(tensor, region, view))
        return view

    def read_many(self, wanted: Iterable[tuple[str, str, Region | None, Any]]) -> None:
        """Perform several reads, distributing them over the jobs together.

        Args:
            wanted: (name, state, region, out) for each read, as for read().
        """
        tasks: list[Callable[[], None]] = []
        for name, state, region, out in wanted:
            tensor = self.checkpoint.tensor(name, state)
            tasks += self._tasks(tensor, region, self._output_buffer(tensor, region, out))
        self._run(tasks)

    def stream(self, name: str, state: str, block_bytes: int = BLOCK_BYTES) -> Iterator[tuple[int, int, memoryview]]:
        """Read an entire tensor in blocks.

        Args:
            name: The parameter's name.
            state: The state to read.
            block_bytes: The maximum size of a block.

        Yields:
            (start, stop, bytes) for consecutive flat ranges.
        """
        tensor = self.checkpoint.tensor(name, state)
        step = max(1, block_bytes // ITEM_BYTES[tensor.dtype])
        for start in range(0, tensor.elements, step):
            stop = min(start + step, tensor.elements)
            yield start, stop, self.read(name, state, (start, stop))

    def opaque(self, name: str) -> bytes:
        """Return the content of the opaque file `name`."""
        return b"".join(self.opaque_blocks(name))

    def opaque_blocks(self, name: str) -> Iterator[bytes]:
        """The bytes of an opaque file in blocks. Raises CorruptError after the last block if its digest differs."""
        span = self.checkpoint.opaque.get(name)
        if span is None:
            raise IncompleteError("no such opaque file", name=name)
        found = xxhash.xxh3_128()
        for offset in range(span.offset, span.stop, BLOCK_BYTES):
            data = bytearray(min(BLOCK_BYTES, span.stop - offset))
            self._files.read_into(span.file, offset, data)
            found.update(data)
            yield bytes(data)
        facts = self.checkpoint.files.get(span.file)
        digested = facts is not None and facts.rest and facts.nbytes == span.nbytes
        if self._verify and facts and digested and found.hexdigest() != facts.rest:
            raise CorruptError("digest mismatch", file=span.file, range=(0, span.nbytes))

    # ---- from regions to tasks ----------------------------------------------------------------------------

    def _output_buffer(self, tensor: TensorState, region: Region | None, out: Any) -> memoryview:
        """Return `out`, or a new buffer, for the elements of the region."""
        nbytes = region_size(region, tensor.shape, f"{tensor.name}:{tensor.state}") * ITEM_BYTES[tensor.dtype]
        with self._count:
            self.bytes_wanted += nbytes
        return buffer(out, nbytes, tensor)

    def _tasks(self, tensor: TensorState, region: Region | None, out: memoryview) -> list[Callable[[], None]]:
        size = region_size(region, tensor.shape)
        item = ITEM_BYTES[tensor.dtype]
        enlarge(out)
        tasks: list[Callable[[], None]] = []
        held = 0
        for slab in tensor.slabs:
            found = taken(slab, region, tensor.shape)
            if not found:
                continue
            held += sum(copy.elements for copy in found)
            if slab.codec == "zstd-stream":
                tasks.append(partial(self._stream_blocks, tensor, slab, found, out))
                continue
            full_chunks = (bool(slab.digests) and self._verify) or slab.codec != "raw"
            for low, high in self._blocks(slab, found, item, full_chunks=full_chunks):
                inside = [c for c in found if c.source * item < high and (c.source + c.extent) * item > low]
                task: Callable[[], None] = partial(self._block, tensor, slab, inside, low, high, out)
                if isinstance(self._files, Objects):
                    task = RangeRead(slab.span.file, *_stored_range(slab, low, high), task)
                tasks.append(task)
        if held != size:
            problem = "elements are missing" if held < size else "elements are stored twice"
            raise IncompleteError(problem, name=tensor.name, state=tensor.state, region=region, held=held, wanted=size)
        return tasks

    def _blocks(self, slab: Slab, found: list[StridedCopy], item: int, *, full_chunks: bool) -> Iterator[Range]:
        """Yield the byte ranges to read: each at most BLOCK_BYTES, and aligned to chunks if `full_chunks`."""
        chunk = slab.chunk_bytes if full_chunks else item
        ranges = needed(found, item, chunk if full_chunks else self._gap)
        step = max(BLOCK_BYTES // chunk, 1) * chunk
        reached = 0
        for low, high in ranges:
            low, high = max(low // chunk * chunk, reached), min(-(-high // chunk) * chunk, slab.nbytes)
            while low < high:
                stop = min((low // step + 1) * step if full_chunks else low + step, high)
                yield low, stop
                low = reached = stop

    def _run(self, tasks: list[Callable[[], None]]) -> None:
        if isinstance(self._files, Objects) and (reads := [task for task in tasks if isinstance(task, RangeRead)]):
            tasks = [task for task in tasks if not isinstance(task, RangeRead)]
            tasks += [partial(self._files.serve, request) for request in requests_for(reads)]
        if self._pool is None or len(tasks) < 2:
            for task in tasks:
                task()
            return
        futures = [self._pool.submit(task) for task in tasks]
        try:
            for future in futures:
                future.result()
        finally:  # no thread may write into `out` after this method returns
            for future in futures:
                future.cancel()
            wait(futures)

    # ---- one block ----------------------------------------------------------------------------------------

    def _stream_blocks(self, tensor: TensorState, slab: Slab, found: list[StridedCopy], out: memoryview) -> None:
        """Read a zstd stream's blocks in order, because each further thread would decompress it from the start."""
        for low, high in self._blocks(slab, found, ITEM_BYTES[tensor.dtype], full_chunks=False):
            self._block(tensor, slab, found, low, high, out)

    def _block(
        self, tensor: TensorState, slab: Slab, found: list[StridedCopy], low: int, high: int, out: memoryview
    ) -> None:
        item = ITEM_BYTES[tensor.dtype]
        if slab.codec == "zstd-planes":
            data = self._decoded(tensor, slab, low, high)
        elif slab.codec == "zstd-stream":
            data = scratch(self._local, high - low)
            self._streams.read(slab.span, self._stored(tensor, slab), slab.skip + low, data, last=high == slab.nbytes)
        else:
            direct = self._direct(found, low, high, item, out)
            data = direct if direct is not None else scratch(self._local, high - low)
            self._files.read_into(slab.span.file, slab.span.offset + low, data)
            if slab.digests and self._verify:
                size = slab.chunk_bytes
                for start in range(low, high, size):
                    part = data[start - low : min(start + size, high) - low]
                    self._check(tensor, slab, start // size, slab.span.offset + start, part)
            if direct is not None:
                return
        for copy in found:
            for part_ in clip(copy, low // item, high // item):
                strided_copy(data, part_.source - low // item, out, part_.target, part_.dims, item)

    @staticmethod
    def _direct(found: list[StridedCopy], low: int, high: int, item: int, out: memoryview) -> memoryview | None:
        """Return the part of `out` to read the block into directly, if all of it is requested and contiguous."""
        if len(found) != 1 or len(found[0].dims) > 1 or found[0].run != found[0].elements:
            return None
        copy = found[0]
        first, last = copy.source * item, (copy.source + copy.elements) * item
        if low < first or high > last:
            return None
        start = copy.target * item + low - first
        return out[start : start + high - low]

    def _decoded(self, tensor: TensorState, slab: Slab, low: int, high: int) -> memoryview:
        """Return bytes [low, high) of a compressed slab. The range must be aligned to chunks."""
        offsets = stored_offsets(slab)
        size = slab.chunk_bytes
        first, last = low // size, -(-high // size)
        stored = scratch(self._local, offsets[last] - offsets[first], "stored")
        self._files.read_into(slab.span.file, slab.span.offset + offsets[first], stored)
        data = scratch(self._local, high - low)
        if not hasattr(self._local, "codec"):
            self._local.codec = Codec()
        for chunk in range(first, last):
            part = stored[offsets[chunk] - offsets[first] : offsets[chunk + 1] - offsets[first]]
            if slab.digests and self._verify:
                self._check(tensor, slab, chunk, slab.span.offset + offsets[chunk], part)
            start = chunk * size - low
            want = min(size, slab.nbytes - chunk * size)
            data[start : start + want] = self._local.codec.decompress(part, want, slab.dtype, slab.span.file)
        return data

    def _stored(self, tensor: TensorState, slab: Slab) -> Iterator[memoryview]:
        """Yield the stored bytes of a zstd stream in order, each chunk after its digest has been checked."""
        size = slab.chunk_bytes or STEP_BYTES
        for chunk, offset in enumerate(range(slab.span.offset, slab.span.stop, size)):
            data = memoryview(bytearray(min(size, slab.span.stop - offset)))
            self._files.read_into(slab.span.file, offset, data)
            if slab.digests and self._verify:
                self._check(tensor, slab, chunk, offset, data)
            yield data

    def _check(self, tensor: TensorState, slab: Slab, chunk: int, offset: int, data: memoryview) -> None:
        found = digest(data)
        if found != slab.digests[chunk]:
            raise CorruptError(
                "digest mismatch",
                name=tensor.name,
                state=tensor.state,
                file=slab.span.file,
                range=(offset, offset + data.nbytes),
                expected=slab.digests[chunk],
                found=found,
            )

    def _converted(self, tensor: TensorState, region: Region | None, out: Any, dtype: str) -> memoryview:
        """Read and convert in parts along the flat range or dim 0, which needs only a few blocks of memory."""
        size = region_size(region, tensor.shape, f"{tensor.name}:{tensor.state}")
        view = buffer(out, size * ITEM_BYTES[dtype], tensor)
        done = 0
        for part in _parts(region, tensor, size):
            data = convert(self.read(tensor.name, tensor.state, part), tensor.dtype, dtype)
            view[done : done + data.nbytes] = data.data.cast("B")
            done += data.nbytes
        return view

    def close(self) -> None:
        if self._pool is not None:
            self._pool.shutdown()
        self._streams.close()
        self._files.close()


def _stored_range(slab: Slab, low: int, high: int) -> Range:
    """Return the range of the file that stores bytes [low, high) of a slab."""
    if slab.codec != "raw":
        offsets = stored_offsets(slab)
        low, high = offsets[low // slab.chunk_bytes], offsets[-(-high // slab.chunk_bytes)]
    return slab.span.offset + low, slab.span.offset + high


def _parts(region: Region | None, tensor: TensorState, size: int) -> Iterator[Region]:
    step = BLOCK_BYTES // ITEM_BYTES[tensor.dtype]
    if region is None or region == () or is_flat(region):
        start = region[0] if region else 0
        for low in range(start, start + size, step):
            yield low, min(low + step, start + size)
        return
    yield from pieces_of(region, step)


def buffer(out: Any, nbytes: int, tensor: TensorState) -> memoryview:
    """Return `out` as a byte view, or allocate a buffer. Raises UsageError if `out` is unsuitable."""
    if out is None:
        import numpy

        out = numpy.empty(nbytes, numpy.uint8)  # a bytearray would be zeroed first
    view = memoryview(out)
    if view.nbytes != nbytes or view.readonly or not view.c_contiguous:
        raise UsageError(
            "the output must be a writable, contiguous buffer of the region's size",
            name=tensor.name,
            state=tensor.state,
            bytes=view.nbytes,
            expected=nbytes,
        )
    return view.cast("B") if nbytes else memoryview(bytearray())
