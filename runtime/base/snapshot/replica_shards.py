"""Split replicated state among its holders, so that each snapshots only its own share.

All replicas compute the same shares. State that differs between them (RNG state, data position) is stored after the
share, as `extra` entries.
"""

from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final

import torch

from holdfast.ckpt.memory import metadata as blob
from holdfast.ckpt.memory.arena import ArenaBuffer
from holdfast.ckpt.memory.table import ALIGN_BYTES, ArenaEntry
from holdfast.ckpt.pieces import assign_owners
from holdfast.proto.errors import ConfigError

from ..state.owner import Entry, StateOwner, mark_of
from ..state.tensor_views import DTYPES, as_cpu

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

    def stored_by(self, slot: int) -> tuple[list[Entry], Any, bool]:
        """Return the entries of replica `slot`, the metadata, and whether they are a share. Raises ConfigError."""
        holders = self.peers if slot in self.peers else (slot,)
        split = shares(sorted(self.entries, key=lambda entry: not entry.frozen), holders)
        _require_supported(split[slot])
        is_share = len(split) > 1
        return [*split[slot], *self.extra], marked(self.metadata, replicated=is_share), is_share


def _require_supported(entries: Iterable[Entry]) -> None:
    for entry in entries:
        if entry.tensor.dtype not in DTYPES:
            raise ConfigError(f"cannot snapshot {entry.name}: dtype {entry.tensor.dtype} is not supported")


def capture(owner: StateOwner, slot: int) -> tuple[list[Entry], Any, bool]:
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
