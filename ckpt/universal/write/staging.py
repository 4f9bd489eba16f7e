"""The hidden staging folder of a write. It is locked, laid out in advance, filled in any order, and resumable.

    StagedFiles ── put(region, bytes) ──▶ chunk-aligned runs ──▶ digest + pwrite ──▶ journal
          └─ when a file is complete, a background thread fsyncs or compresses it

Every byte's position is known before it arrives, so memory use does not grow with the model. writer.py commits the
folder; a crash before that leaves only this folder. Invariants:

* a chunk is journaled after it is written, and is reused after a crash only if its digest still matches;
* put() may be called from several threads, and a finished chunk is never written again.
"""

import contextlib
import os
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final

import xxhash

from ...dtypes import ITEM_BYTES
from ..chunks import Buffer, digest
from ..disk import Disk, explained
from ..errors import IncompleteError, UsageError
from ..files import BLOCK_BYTES
from ..geometry import StridedCopy, given, region_size, united
from ..layout import FILE_BYTES_MAX, FileLayout, make_layout, plan_digest
from ..manifest import COMMIT
from ..model import FileFacts, Region, Slab, TensorState
from ..strided import dense, view
from .archive import compress_file, packed_slab
from .direct import DirectFile
from .journal import FILE_NAME as JOURNAL
from .journal import Journal, Packed, is_staging


@dataclass(frozen=True, slots=True, kw_only=True)
class WriteOptions:
    """Options of a `Writer`."""

    archive: bool = False
    """Compress chunks with zstd over byte planes. Only Holdfast can then read the weights."""
    tile: bool = False
    """Store large optimizer tensors as tiles along dim 1, which tensor-parallel targets can read cheaply."""
    resume: bool = False
    """Resume an interrupted write of the same plan, and keep the staging folder if this write fails."""
    fsync: bool = True
    """Make the checkpoint durable before the commit returns."""
    direct: bool = False
    """Bypass the page cache where possible. Use it for output that exceeds memory or is not read again soon."""
    file_bytes_max: int = FILE_BYTES_MAX
    """The maximum tensor data per file. A larger tensor gets a file of its own."""
    jobs: int = 2
    """The number of threads that compress, and that save_universal() writes with."""
    id: str = ""
    """The checkpoint's unique id. If empty, a random one is generated."""


class _Partial:
    """A partially written chunk. Offsets are relative to the chunk."""

    def __init__(self) -> None:
        self.ranges: list[tuple[int, int]] = []
        self.hash: Any = xxhash.xxh3_128()
        self.hashed: int = 0

    def add(self, start: int, data: memoryview) -> None:
        stop = start + data.nbytes
        if start == self.hashed:
            self.hash.update(data)
            self.hashed = stop
        self.ranges = united([*self.ranges, (start, stop)])


class SlabProgress:
    """Tracks the written chunks of one slab and their digests. Callers hold a lock around everything but `fresh`.

    A chunk that arrives complete is digested from memory while it is still in the CPU cache. A chunk that arrives in
    parts is hashed incrementally if the parts are in order, and is otherwise read back once complete, so it needs only
    one hash state. A finished chunk never changes: data that arrives for it again is skipped or compared.
    """

    def __init__(self, index: int, file: int, tensor: TensorState, slab: Slab) -> None:
        self.index: Final = index
        self.file: Final = file
        self.tensor: Final = tensor
        self.slab: Final = slab
        self.digests: list[str | None] = [None] * slab.chunks
        self.left: int = slab.chunks
        self._partial: dict[int, _Partial] = {}

    def fresh(self, low: int, high: int) -> Iterator[tuple[int, int]]:
        """Yield the runs of the slab's bytes [low, high) that are in unfinished chunks and must still be written."""
        size = self.slab.chunk_bytes
        start: int | None = None
        for chunk in range(low // size, -(-high // size)):
            if self.digests[chunk] is None:
                start = max(low, chunk * size) if start is None else start
            elif start is not None:
                yield start, chunk * size
                start = None
        if start is not None:
            yield start, high

    def written(
        self, low: int, data: memoryview, complete: dict[int, str], read_back: Callable[[int, int], bytes]
    ) -> list[tuple[int, int, str]]:
        """Record that `data` was written at byte `low` of the slab, and return the chunks that this completes.

        `complete` has the digests of the chunks that `data` covers completely. They are computed outside the lock.
        """
        size, end = self.slab.chunk_bytes, self.slab.nbytes
        done: list[tuple[int, int, str]] = []
        for chunk in range(low // size, -(-(low + data.nbytes) // size)):
            first, last = chunk * size, min((chunk + 1) * size, end)
            known = self.digests[chunk]
            if chunk in complete:
                if known is not None and known != complete[chunk]:
                    raise UsageError(
                        "the same bytes were written twice with different data",
                        name=self.tensor.name,
                        state=self.tensor.state,
                        file=self.slab.span.file,
                        range=(first, last),
                    )
                found = complete[chunk]
            else:
                if known is not None:
                    continue
                partial = self._partial.setdefault(chunk, _Partial())
                start, stop = max(first, low), min(last, low + data.nbytes)
                partial.add(start - first, data[start - low : stop - low])
                if partial.ranges != [(0, last - first)]:
                    continue
                in_order = partial.hashed == last - first
                found = partial.hash.hexdigest() if in_order else digest(read_back(first, last))
            if known is None:
                self.settle(chunk, found)
                done.append((self.index, chunk, found))
        return done

    def digested(self) -> Slab:
        """The slab with the digests of its chunks."""
        return replace(self.slab, digests=tuple(found or "" for found in self.digests))

    def settle(self, chunk: int, found: str) -> None:
        """Mark a chunk as finished with the digest `found`."""
        if self.digests[chunk] is None:
            self.left -= 1
        self.digests[chunk] = found
        self._partial.pop(chunk, None)


class StagedFiles:
    """The folder and files of one write."""

    def __init__(self, target: Path, states: Sequence[TensorState], options: WriteOptions, disk: Disk) -> None:
        plan = plan_digest(states, tile=options.tile, archive=options.archive, file_bytes_max=options.file_bytes_max)
        self.folder = target.parent / f".{target.name}.tmp-{plan[:16]}"
        self.bytes_written = 0
        """Payload bytes written by this process. Chunks reused from an interrupted write are not counted."""
        self.id = ""
        self.layout = FileLayout((), {})
        self._target = target
        self._options = options
        self._disk = disk
        self._lock = threading.Lock()
        self._fds: list[int] = []
        self._direct: list[DirectFile] = []
        self._progress: dict[tuple[str, str], list[SlabProgress]] = {}
        self._by_file: list[list[SlabProgress]] = []
        self._unfinished: list[set[SlabProgress]] = []
        self._headers: list[bytes] = []
        self._packed: dict[int, Packed] = {}
        self._finishing: dict[int, Future[None]] = {}
        with explained(self.folder, "creating the checkpoint's staging folder"):
            self._journal = self._claim()
        self._pool = ThreadPoolExecutor(1, thread_name_prefix="checkpoint-finish")
        try:
            self._begin(plan, states)
        except BaseException:
            self.close(remove=not options.resume)
            raise

    def _begin(self, plan: str, states: Sequence[TensorState]) -> None:
        options = self._options
        journaled = self._journal.read() if options.resume else None
        if journaled is not None and journaled.plan != plan:
            journaled = None
        self.id = journaled.id if journaled is not None else options.id or os.urandom(16).hex()
        self.layout = make_layout(
            states, tile=options.tile, file_bytes_max=options.file_bytes_max, checkpoint_id=self.id
        )
        self._clear({JOURNAL, *(file.path for file in self.layout.files if journaled is not None)})
        self._track()
        with explained(self.folder, "reserving space for a checkpoint"):
            self._journal.begin(plan, self.id, fresh=journaled is None)
            self._open_files(journaled.packed if journaled is not None else {})
            if journaled is not None:
                self._reuse_chunks(journaled.chunks)
        self._unfinished = [{member for member in members if member.left} for members in self._by_file]
        for index, unfinished in enumerate(self._unfinished):
            if index not in self._packed and not unfinished:
                self._finish(index)

    def _claim(self) -> Journal:
        """Become the only writer of the staging folder, or else of a new one, which nothing resumes."""
        if not os.path.lexists(self.folder) or is_staging(self.folder):
            try:
                self._disk.mkdir(self.folder)
                journal = Journal(self._disk, self.folder)
            except BlockingIOError:
                raise UsageError("another process is writing this checkpoint", target=str(self._target)) from None
            if journal.locked:
                return journal
            journal.close()
            with contextlib.suppress(OSError):  # the folder stays if a host that has locks is writing to it
                if os.listdir(self.folder) == [JOURNAL] and not (self.folder / JOURNAL).stat().st_size:
                    self._disk.remove_tree(self.folder)
        self.folder = self.folder.with_name(f"{self.folder.name}-{os.urandom(8).hex()}")
        self._disk.mkdir(self.folder)
        return Journal(self._disk, self.folder)

    def _clear(self, keep: set[str]) -> None:
        """Remove the files of an interrupted write, except those in `keep`.

        COMMIT is removed first, so that a partially cleared folder never looks complete.
        """
        with explained(self.folder, "removing an interrupted write"):
            self._disk.unlink(self.folder / COMMIT)
            for path in sorted(self.folder.rglob("*"), reverse=True):
                if path.is_dir() and not path.is_symlink():
                    continue
                if path.relative_to(self.folder).as_posix() not in keep:
                    self._disk.unlink(path)

    def _track(self) -> None:
        count = 0
        files = {file.path: index for index, file in enumerate(self.layout.files)}
        self._by_file = [[] for _ in files]
        for key, tensor in self.layout.states.items():
            self._progress[key] = []
            for slab in tensor.slabs:
                progress = SlabProgress(count, files[slab.span.file], tensor, slab)
                count += 1
                self._progress[key].append(progress)
                self._by_file[progress.file].append(progress)
        for members in self._by_file:
            members.sort(key=lambda member: member.slab.span.offset)

    def _open_files(self, packed: Mapping[int, Packed]) -> None:
        folders = {Path(file.path).parent for file in self.layout.files} | {Path("state")}
        for folder in sorted(folders):
            self._disk.mkdir(self.folder / folder)
        self._headers = [file.header for file in self.layout.files]
        local = threading.local()
        for index, file in enumerate(self.layout.files):
            fd = self._disk.open(self.folder / file.path)
            self._fds.append(fd)
            if self._options.direct and not self._options.archive:  # compression reads the file again
                self._direct.append(DirectFile(self._disk, self.folder / file.path, fd, local))
            if index in packed and self._reuse_packed(index, packed[index]):
                continue
            self._disk.allocate(fd, file.nbytes)
            self._disk.pwrite(fd, memoryview(file.header), 0)

    # ---- resuming an interrupted write ---------------------------------------------------------------------

    def _reuse_chunks(self, chunks: Mapping[tuple[int, int], str]) -> None:
        """Read back the journaled chunks. Those whose digests do not match are written again."""
        for index, members in enumerate(self._by_file):
            for member in members if index not in self._packed else ():
                slab = member.slab
                for chunk in range(slab.chunks):
                    known = chunks.get((member.index, chunk))
                    start = chunk * slab.chunk_bytes
                    size = min(slab.chunk_bytes, slab.nbytes - start)
                    if known and digest(os.pread(self._fds[index], size, slab.span.offset + start)) == known:
                        member.settle(chunk, known)

    def _reuse_packed(self, index: int, packed: Packed) -> bool:
        members = self._by_file[index]
        if len(packed) != len(members) or not packed:
            return False
        for offset, _, stored, digests in packed:
            for size, known in zip(stored, digests, strict=True):
                if digest(os.pread(self._fds[index], size, offset)) != known:
                    return False
                offset += size
        if self._options.fsync:  # the killed writer may not have synced this file
            self._disk.fsync(self._fds[index])
        self._packed[index] = packed
        self._headers[index] = os.pread(self._fds[index], packed[0][0], 0)
        for member in members:
            for chunk in range(member.slab.chunks):
                member.settle(chunk, "0" * 32)  # placeholder: the raw bytes are gone and the packed digests apply
        return True

    # ---- put ----------------------------------------------------------------------------------------------

    def missing(self, name: str, state: str) -> list[tuple[int, int]]:
        """See Writer.missing()."""
        found: list[tuple[int, int]] = []
        with self._lock:
            for member in self._members(name, state):
                tensor, slab = member.tensor, member.slab
                item = ITEM_BYTES[tensor.dtype]
                for low, high in member.fresh(0, slab.nbytes):
                    low, high = low // item, high // item
                    if slab.shape != tensor.shape and slab.elements:
                        narrow, row = slab.elements // slab.shape[0], tensor.elements // tensor.shape[0]
                        low, high = low // narrow * row, -(-high // narrow) * row
                    found.append((low, high))
        return united(found)

    def _members(self, name: str, state: str) -> list[SlabProgress]:
        found = self._progress.get((name, state))
        if found is None:
            raise UsageError("the tensor was not passed to begin()", name=name, state=state)
        return found

    def put(self, name: str, state: str, data: Buffer, region: Region | None = None) -> None:
        """See Writer.put()."""
        members = self._members(name, state)
        tensor = members[0].tensor
        size = region_size(region, tensor.shape, f"{name}:{state}")
        item = ITEM_BYTES[tensor.dtype]
        plain = memoryview(data)
        if plain.nbytes != size * item:
            raise UsageError(
                "the data's size does not match the region",
                name=name,
                state=state,
                bytes=plain.nbytes,
                expected=size * item,
            )
        if not size:
            return
        plain = plain.cast("B")
        with explained(f"{self.folder}/{members[0].slab.span.file}", "writing a checkpoint"):
            for member in members:
                for copy in given(region, member.slab, tensor.shape):
                    self._put_copy(member, copy, plain, item)

    def _put_copy(self, member: SlabProgress, copy: StridedCopy, data: memoryview, item: int) -> None:
        """Gather and write the elements of a copy, splitting it into runs that are contiguous in the slab."""
        dims = copy.dims
        if dense(dims, 1) and (len(dims) < 2) and dense(dims, 2):
            self._put_run(member, copy.target * item, data[copy.source * item : (copy.source + copy.elements) * item])
            return
        outer = max(dims, key=lambda dim: dim[2])
        rest = tuple(dim for dim in dims if dim is not outer)
        if not dense(dims, 2):
            for at in range(outer[0]):
                part = StridedCopy(copy.source + at * outer[1], copy.target + at * outer[2], rest)
                self._put_copy(member, part, data, item)
            return
        ordered = sorted(dims, key=lambda dim: -dim[2])
        rows = max(1, BLOCK_BYTES // (outer[2] * item))
        for at in range(0, outer[0], rows):
            counts = [min(rows, outer[0] - at), *(dim[0] for dim in ordered[1:])]
            taken = view(data, copy.source + at * outer[1], counts, [dim[1] for dim in ordered], item)
            self._put_run(member, (copy.target + at * outer[2]) * item, memoryview(taken.tobytes()))

    def _put_run(self, member: SlabProgress, low: int, data: memoryview) -> None:
        slab, size, end = member.slab, member.slab.chunk_bytes, member.slab.nbytes
        index = member.file
        fd = self._fds[index]

        def read_back(first: int, last: int) -> bytes:
            return os.pread(fd, last - first, slab.span.offset + first)

        start = low
        while start < low + data.nbytes:
            stop = min((start // BLOCK_BYTES + 1) * BLOCK_BYTES, low + data.nbytes)
            block = data[start - low : stop - low]
            complete = {}
            for chunk in range(-(-start // size), -(-stop // size)):
                first, last = chunk * size, min((chunk + 1) * size, end)
                if last <= stop:
                    complete[chunk] = digest(block[first - start : last - start])
            with self._lock:
                wanted = list(member.fresh(start, stop))
            for first, last in wanted:
                part, at = block[first - start : last - start], slab.span.offset + first
                if self._direct:
                    self._direct[index].pwrite(part, at)
                else:
                    self._disk.pwrite(fd, part, at)
            with self._lock:
                self._settle(member, member.written(start, block, complete, read_back), wanted)
            start = stop

    def _settle(self, member: SlabProgress, done: list[tuple[int, int, str]], wanted: list[tuple[int, int]]) -> None:
        self.bytes_written += sum(last - first for first, last in wanted)
        if not done:
            return
        self._journal.chunks(done)
        if member.left == 0:
            self._unfinished[member.file].discard(member)
            if not self._unfinished[member.file]:
                self._finish(member.file)

    # ---- finished files -----------------------------------------------------------------------------------

    def _finish(self, index: int) -> None:
        """Start finishing a file whose chunks are all written. Called under the lock, or before any put()."""
        if index not in self._finishing:
            self._finishing[index] = self._pool.submit(self._finish_file, index)

    def _finish_file(self, index: int) -> None:
        file = self.layout.files[index]
        if self._options.archive:
            slabs = [member.digested() for member in self._by_file[index]]
            with explained(self.folder / file.path, "compressing a checkpoint"):
                header, packed = compress_file(self._disk, self.folder, file, slabs, self._options.jobs)
                with self._lock:
                    self._journal.packed(index, packed)
                    self._headers[index], self._packed[index] = header, packed
        elif self._options.fsync:
            with explained(self.folder / file.path, "syncing a checkpoint to disk"):
                self._disk.fsync(self._fds[index])

    def finished(self) -> tuple[dict[tuple[str, str], TensorState], dict[str, FileFacts]]:
        """Wait for all files and return the tensors and the files. Raises IncompleteError if data is missing."""
        for (name, state), members in self._progress.items():
            if any(member.left for member in members):
                raise IncompleteError(
                    "a tensor was not completely written", name=name, state=state, missing=self.missing(name, state)
                )
        for future in self._finishing.values():
            future.result()
        packed_slabs = {
            member: packed_slab(member.slab, *place)
            for index, packed in self._packed.items()
            for member, place in zip(self._by_file[index], packed, strict=True)
        }
        states: dict[tuple[str, str], TensorState] = {}
        for key, members in self._progress.items():
            slabs = [packed_slabs.get(member) or member.digested() for member in members]
            states[key] = replace(self.layout.states[key], slabs=tuple(slabs))
        facts = {}
        for index, (file, header) in enumerate(zip(self.layout.files, self._headers, strict=True)):
            packed = self._packed.get(index)
            nbytes = file.nbytes if packed is None else len(header) + sum(sum(stored) for _, _, stored, _ in packed)
            facts[file.path] = FileFacts(nbytes, digest(header))
        return states, facts

    # ---- closing ------------------------------------------------------------------------------------------

    def close(self, *, remove: bool = False) -> None:
        """Release the thread, the descriptors and the lock. With `remove` or without a lock, also delete the folder."""
        self._pool.shutdown(cancel_futures=True)  # first, because its thread may still be creating files
        remove = remove or (not self._journal.locked and self.folder.exists())
        with explained(self.folder, "removing an unfinished write"):
            try:
                for file in self._direct:
                    file.close()
                for fd in self._fds:
                    os.close(fd)
                self._fds, self._direct = [], []
                if remove:
                    with contextlib.suppress(OSError):  # NFS and FUSE keep the folder of an open file
                        self._disk.remove_tree(self.folder)
                        remove = False
            finally:
                self._journal.close()
            if remove:
                self._disk.remove_tree(self.folder)
