"""One snapshot buffer of a rank: its mapping, and the copy of the state into it.

Frozen weights come first in a buffer. While nothing writes to them (device/write_tracking.py), they stay in place from
one snapshot to the next, and the buffer is sealed with the digest that they had when they were copied.

Invariant: every byte that a snapshot does not rewrite is covered by that earlier digest, so damage to it is detected.
"""

from collections.abc import Callable, Collection, Sequence
from concurrent.futures import Future
from dataclasses import dataclass
from itertools import takewhile
from typing import Any, Final

import torch

from holdfast.ckpt.memory.arena import BufferState
from holdfast.ckpt.memory.digest import DIGEST_BLOCK_BYTES, NO_PREFIX, Prefix, block_sum, digest_from
from holdfast.ckpt.memory.memfd import MappedBuffer
from holdfast.ckpt.memory.table import HEADER_BYTES, ArenaEntry
from holdfast.ckpt.util.madvise import populate
from holdfast.proto.errors import SnapshotError
from holdfast.proto.ids import NO_STEP

from ..background import in_background
from ..device.backend import Device, lock_parts
from ..device.streams import prepare_polling_thread
from ..device.write_tracking import WriteTracker
from ..state.owner import Entry
from ..state.tensor_views import arena_entry, tensor_of
from .replica_shards import LiveState, clear_gaps

SCRUB_FILLS: Final = 16
"""Each snapshot checks one of this many slices of a buffer's frozen weights, so damage to the copy does not persist."""


@dataclass(frozen=True, slots=True)
class CopyJob:
    """One snapshot to copy, and its target buffer."""

    step: int
    entries: list[Entry]
    metadata: Any
    mark: Any
    plan: bytes
    """The result of mark_of() for the owner."""
    is_share: bool = False
    """Whether the entries are only this rank's share of a replicated state."""
    buffer: int = -1
    protected: int = NO_STEP
    sealed: int = NO_STEP
    changed: Callable[[], Collection[str]] = tuple
    """Returns the entries modified since the job was created, for owners that cannot rule that out."""
    all_entries: Sequence[Entry] = ()
    """All entries of the owner, including those that its replicas copy."""
    is_late: bool = False
    """Whether the copy starts long after the commit, so that a change may also have been undone by its end."""

    @staticmethod
    def of(live: LiveState, slot: int) -> CopyJob:
        """Describe the snapshot of rank `slot`."""
        entries, meta, is_share = live.stored_by(slot)
        return CopyJob(
            live.step, entries, meta, live.mark, live.plan, is_share, changed=live.changed, all_entries=live.entries
        )


@dataclass(frozen=True, slots=True)
class _FrozenCopy:
    """The frozen weights that a buffer holds."""

    entries: tuple[ArenaEntry, ...]
    version: int
    fill: int
    """The fill that copied them."""
    prefix: Prefix
    slices: tuple[int, ...]
    """The terms of that digest: slice i has every SCRUB_FILLS-th block, from block i on."""
    rest: bytes
    """Their bytes after the last complete digest block, which every snapshot rewrites."""


class SnapshotBuffer:
    """Owns `mapped`. One thread at a time."""

    def __init__(self, mapped: MappedBuffer, device: Device) -> None:
        self.mapped = mapped
        self._device = device
        self._views: tuple[object, list[torch.Tensor]] = None, []
        self._frozen: _FrozenCopy | None = None
        self._fill = -1  # the last fill that this object completed
        self._preparation: Future[None] | None = None
        self._locked: list[memoryview] = []
        self._is_closed = False

    def close(self) -> None:
        """Unmap the buffer. The manager keeps its content."""
        self._views = None, []
        self._is_closed = True
        if self._preparation is not None:
            self._preparation.exception()
        while self._locked:
            self._device.unlock(self._locked.pop())
        self.mapped.close()

    @property
    def is_prepared(self) -> bool:
        """Whether a copy has only its recurring costs."""
        return self._preparation is not None and self._preparation.done()

    def prepare(self) -> None:
        """Start to map and page-lock the memory, once. A copy does not wait for that, and is only slower until then."""
        if self._preparation is None:
            self._preparation = in_background(self._prepare, "holdfast-prepare")

    def _prepare(self) -> None:
        prepare_polling_thread(self._device.device)
        for part in lock_parts(self.mapped.buffer.memory):
            if self._is_closed:
                return
            populate(part, 0, part.nbytes)
            self._device.lock(part)
            self._locked.append(part)

    def write(self, job: CopyJob, incarnation: int, tracker: WriteTracker, midway: Callable[[], None]) -> None:
        """Copy the job's state: FILLING, bytes, COPIED. `midway` is a point for fault injection."""
        buffer = self.mapped.buffer
        if job.is_late:
            self._require_unchanged(job)
        if self._fill < 0 and not self.is_prepared:
            populate(buffer.memory, 0, buffer.nbytes)
        intact = buffer.peek()[2] == self._fill and not buffer.judged(self._fill, BufferState.CORRUPT)
        with self._device.after(job.mark):
            count, version = tracker.look(_frozen_tensors(job.entries))
        placed = buffer.begin(job.step, job.plan, incarnation, [arena_entry(one) for one in job.entries], job.metadata)
        fill, frozen = buffer.peek()[2], self._frozen
        same = intact and frozen is not None and (frozen.entries, frozen.version) == (placed[:count], version)
        if frozen and not (same and self._scrub(frozen, (fill - frozen.fill) % SCRUB_FILLS)):
            frozen = None
        if job.is_share or (count and not frozen):
            clear_gaps(buffer, placed)
        first = count if frozen else 0
        sources = [entry.tensor for entry in job.entries]
        targets = self._targets(placed, [source.shape for source in sources])
        middle = (first + len(sources)) // 2
        self._copy(targets[first:middle], sources[first:middle], job.mark)
        midway()
        self._copy(targets[middle:], sources[middle:], job.mark)
        self._require_unchanged(job)
        if frozen:
            buffer.data()[frozen.prefix.blocks * DIGEST_BLOCK_BYTES :][: len(frozen.rest)] = frozen.rest
        elif count and self._is_reusable(targets[:count], job, tracker):
            frozen = self._digested(placed[:count], version, fill)
        buffer.finish(frozen.prefix if frozen else NO_PREFIX)
        self._frozen, self._fill = frozen, fill

    def _is_reusable(self, copies: Sequence[torch.Tensor], job: CopyJob, tracker: WriteTracker) -> bool:
        """Check new copies of frozen weights. A write that is undone later would otherwise stay in the buffer."""
        with self._device.after(job.mark):
            matches = tracker.matches(copies)
        if matches is False:
            raise SnapshotError(f"a frozen weight changed while step {job.step} was copied")
        return bool(matches)

    def _require_unchanged(self, job: CopyJob) -> None:
        with self._device.after(job.mark):
            names = job.changed()
        if names and job.is_late:
            raise SnapshotError(f"{min(names)} has changed since step {job.step} was committed")
        if names:
            raise SnapshotError(f"{min(names)} changed while step {job.step} was copied; later steps clone it first")

    def _copy(self, targets: Sequence[torch.Tensor], sources: Sequence[torch.Tensor], mark: Any) -> None:
        filled = [index for index, source in enumerate(sources) if source.numel()]
        self._device.copy_to_host([targets[index] for index in filled], [sources[index] for index in filled], mark)

    def _digested(self, entries: tuple[ArenaEntry, ...], version: int, fill: int) -> _FrozenCopy:
        data = self.mapped.buffer.data()[: entries[-1].offset + entries[-1].nbytes - HEADER_BYTES]
        blocks = data.nbytes // DIGEST_BLOCK_BYTES
        slices = tuple(block_sum(data, range(index, blocks, SCRUB_FILLS)) for index in range(SCRUB_FILLS))
        prefix = Prefix(blocks, digest_from(sum(slices)))
        return _FrozenCopy(entries, version, fill, prefix, slices, bytes(data[blocks * DIGEST_BLOCK_BYTES :]))

    def _scrub(self, frozen: _FrozenCopy, index: int) -> bool:
        """Whether one slice of the frozen weights is still what was copied."""
        blocks = range(index, frozen.prefix.blocks, SCRUB_FILLS)
        return block_sum(self.mapped.buffer.data(), blocks) == frozen.slices[index]

    def _targets(self, placed: Sequence[ArenaEntry], shapes: list[torch.Size]) -> list[torch.Tensor]:
        """Tensors over the entries. They are cached, because making them takes the GIL from training."""
        if self._views[0] != (placed, shapes):
            buffer = self.mapped.buffer
            made = [tensor_of(buffer.view(one), one.dtype, shape) for one, shape in zip(placed, shapes, strict=True)]
            self._views = (placed, shapes), made
        return self._views[1]


def _frozen_tensors(entries: Sequence[Entry]) -> list[torch.Tensor]:
    """The leading frozen weights; none if they are too small to be worth tracking."""
    tensors = [entry.tensor for entry in takewhile(lambda entry: entry.frozen and not entry.early, entries)]
    return tensors if sum(tensor.nbytes for tensor in tensors) >= DIGEST_BLOCK_BYTES else []
