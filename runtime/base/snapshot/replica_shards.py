"""Split replicated state among its holders, and read another holder's snapshot image from live tensors.

    entries ── shares() ──▶ {owner: its entries}     an owner's image:  | w0 | 0… | exp_avg0 | 0… | … |  64-byte aligned
                            each owner copies its own share; TensorImage reads any share from this rank's replica

All replicas compute the same shares and therefore the same layouts. The bytes of an image that its owner has sealed are
thus already on this rank, and their parity needs no network transfer (ckpt/parity/replica_delivery.py). State that
differs between replicas (RNG state, data position) is stored after the image. Only the requested bytes are copied.

Invariant: an image read here equals the owner's snapshot, padding included, as long as both hold the same state.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final

import torch

from holdfast.ckpt.memory import metadata as blob
from holdfast.ckpt.memory.arena import ArenaBuffer, ArenaEntry
from holdfast.ckpt.memory.table import ALIGN_BYTES, HEADER_BYTES, aligned, layout
from holdfast.ckpt.pieces import assign_owners
from holdfast.proto.errors import ConfigError

from ..device.backend import Device
from ..state.owner import Entry, StateOwner, mark_of
from ..state.tensor_views import DTYPES, arena_entry, as_cpu

CLONED_BYTES: Final = 16 << 20
"""The most GPU memory for copies of the metadata's tensors. If they need more, the commit waits for host copies."""


def shares(entries: Sequence[Entry], holders: Sequence[int]) -> dict[int, list[Entry]]:
    """Split `entries`, which every holder has, among the holders. Parameters are not split and keep their order."""
    if len(holders) == 1:
        return {holders[0]: list(entries)}
    sizes: dict[str, int] = {}
    for entry in entries:
        sizes[entry.name] = sizes.get(entry.name, 0) + entry.tensor.numel() * entry.tensor.element_size()
    owners = assign_owners(sizes, holders)
    split: dict[int, list[Entry]] = {holder: [] for holder in holders}
    for entry in entries:
        split[owners[entry.name]].append(entry)
    return split


def marked(metadata: Any, *, replicated: bool) -> Any:
    """Return the metadata for a snapshot's table. The replicated mark ends the image before the per-rank data."""
    return {"replicated": True, "blob": metadata} if replicated else metadata


@dataclass(frozen=True, slots=True)
class LiveState:
    """A rank's state after a step. Its weights and optimizer state are the live tensors, until the next update."""

    step: int
    entries: list[Entry]
    metadata: Any
    """Encoded, with references to `extra`."""
    extra: list[Entry]
    peers: tuple[int, ...]
    plan: bytes
    """The result of mark_of() for the owner."""
    mark: Any = None
    changed: Callable[[], Collection[str]] = tuple
    """Returns the entries modified since the commit, for owners that cannot rule that out."""

    @staticmethod
    def of(owner: StateOwner, step: int, *, clone: bool = False, devices: Collection[torch.device] = ()) -> LiveState:
        """Describe the owner's state. With `clone`, copy the tensors that may change before the next update.

        The metadata's tensors are always copied. Those on `devices` stay there if they are small, which needs no wait.
        """
        stored = (entry for entry in owner.entries() if not entry.shared)
        entries = [replace(e, tensor=e.tensor.clone()) if clone and e.early else e for e in stored]
        meta, tensors = blob.encode(owner.metadata(), is_tensor=lambda v: isinstance(v, torch.Tensor))
        if sum(one.numel() * one.element_size() for _, one in tensors if one.device.type != "cpu") > CLONED_BYTES:
            devices = ()
        extra = [Entry(path, "extra", t.detach().clone() if t.device in devices else as_cpu(t)) for path, t in tensors]
        _require_supported(extra)
        return LiveState(step, entries, meta, extra, owner.peers(), mark_of(owner))

    def stored_by(self, slot: int) -> tuple[list[Entry], Any, dict[int, list[Entry]]]:
        """Return the entries of replica `slot`, the metadata and each holder's share. Raises ConfigError."""
        holders = self.peers if slot in self.peers else (slot,)
        split = shares(sorted(self.entries, key=lambda entry: not entry.frozen), holders)
        _require_supported(split[slot])
        return [*split[slot], *self.extra], marked(self.metadata, replicated=len(split) > 1), split


def _require_supported(entries: Iterable[Entry]) -> None:
    for entry in entries:
        if entry.tensor.dtype not in DTYPES:
            raise ConfigError(f"cannot snapshot {entry.name}: dtype {entry.tensor.dtype} is not supported")


def capture(owner: StateOwner, slot: int) -> tuple[list[Entry], Any, dict[int, list[Entry]]]:
    """Return what a snapshot of rank `slot` would hold now. See LiveState.stored_by()."""
    return LiveState.of(owner, owner.step).stored_by(slot)


def clear_gaps(buffer: ArenaBuffer, placed: Sequence[ArenaEntry]) -> None:
    """Zero the padding after each entry.

    Bytes left by another layout, such as a step without optimizer state, are not state but would be in the image.
    """
    memory = buffer.memory
    for entry in placed:
        end = entry.offset + entry.nbytes
        if gap := -end % ALIGN_BYTES:
            memory[end : end + gap] = bytes(gap)


class TensorImage:
    """The image of one owner's share, read from this rank's tensors. Not thread-safe."""

    def __init__(self, entries: Sequence[Entry], device: Device, mark: Any) -> None:
        """`mark` is the device's mark after the step that the image represents."""
        offsets, end = layout([arena_entry(entry) for entry in entries])
        there = [(offset, e.tensor) for offset, e in zip(offsets, entries, strict=True) if e.tensor.numel()]
        self._starts = [offset - HEADER_BYTES for offset, _ in there]
        self._tensors = [tensor.detach() for _, tensor in there]
        self._device = device
        self._mark = mark
        self.nbytes = aligned(end, ALIGN_BYTES) - HEADER_BYTES
        self._straight: tuple[int, torch.Tensor] | None = None

    def read(self, start: int, into: memoryview) -> None:
        """Fill `into` with the image's bytes from offset `start`."""
        target = torch.frombuffer(into, dtype=torch.uint8)
        stop, reached = start + len(into), start
        targets, sources = [], []
        for index in range(max(0, bisect_right(self._starts, start) - 1), len(self._starts)):
            first = self._starts[index]
            if first >= stop:
                break
            data = self._bytes(index)
            low, high = max(start, first), min(stop, first + data.numel())
            if low < high:
                target[reached - start : low - start] = 0
                targets.append(target[low - start : high - start])
                sources.append(data[low - first : high - first])
                reached = high
        target[reached - start :] = 0
        if sources:
            self._device.copy_to_host(targets, sources, self._mark)

    def _bytes(self, index: int) -> torch.Tensor:
        """Return a tensor's bytes in row-major order, copying only if it is not contiguous."""
        tensor = self._tensors[index]
        if not tensor.is_contiguous():
            if self._straight is None or self._straight[0] != index:
                self._straight = None
                copy = torch.empty(tensor.shape, dtype=tensor.dtype)
                self._device.copy_to_host([copy], [tensor], self._mark)
                self._straight = index, copy
            tensor = self._straight[1]
        return tensor.reshape(-1).view(torch.uint8)


def images_of(
    split: Mapping[int, Sequence[Entry]], slots: Iterable[int], device: Device, mark: Any
) -> dict[int, TensorImage]:
    """Return the images of those `slots` that this rank replicates."""
    return {slot: TensorImage(split[slot], device, mark) for slot in slots if slot in split}
