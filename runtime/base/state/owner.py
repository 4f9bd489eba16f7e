"""Interface for capturing and loading a rank's training state.

    entries(), metadata() ──▶ snapshot/writer.py: this host's memory     comm/peer.py: a replica's memory
                          ◀── recovery/memory.py, disk.py, peer.py: load(step, tensors, metadata)

    name   "3.attn.wq.weight"     the layer's number, then the parameter's path in it
    state  "weight", "buffer", or the optimizer's own key ("exp_avg", "step", ...)
    range  elements of the tensor in row-major order: all, or this owner's shard (ZeRO-1)

Tensors are addressed by these three, in memory and on disk, so an owner can load state saved under a different plan.
The Trainer's Engine and protect()'s ScriptState implement the interface. ckpt/snapshot_metadata.py defines the
metadata. A plain snapshot accepts any encodable value, but checkpoints and loading under another plan need that schema.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, Protocol

import torch

from holdfast.ckpt.selection import Selection, Window
from holdfast.ckpt.snapshot_metadata import SnapshotMetadata
from holdfast.proto.errors import ConfigError
from holdfast.proto.planning.plan import Partition

if TYPE_CHECKING:
    from typing import TypeIs

Tensors = Mapping[tuple[str, str], torch.Tensor]
"""Keyed by (name, state)."""
Region = tuple[int, int] | Selection | None
"""A flat range of elements, a selection, or None for all."""
REBUILDS: Final = "--recovery"
"""The name under which a script's metadata records the stages that were rebuilt from their neighbours."""
MODEL_STATES: Final = ("weight", "buffer")
"""The states that belong to modules. All other states belong to an optimizer."""


@dataclass(frozen=True, slots=True)
class Entry:
    """One tensor of the state. `early` means that it may change before the next optimizer step (module buffers)."""

    name: str
    state: str
    tensor: torch.Tensor
    early: bool = False
    whole: tuple[int, ...] | None = None
    """Shape of the logical tensor, if `tensor` is a flat range of it (ZeRO-1) that begins at element `start`."""
    start: int = 0
    frozen: bool = False
    """No optimizer updates it. A hint only: user code can still write to it, also through `.data`."""
    selection: Selection | None = None
    """The elements of the logical tensor that `tensor` holds, if they are not a flat range (tensor parallelism)."""
    shared: bool = False
    """An earlier entry of a tied weight has the same memory. Snapshots store only that one."""

    @property
    def region(self) -> Region:
        """The elements of the logical tensor that `tensor` holds."""
        return None if self.whole is None else self.selection or (self.start, self.start + self.tensor.numel())


def view_of(complete: torch.Tensor, region: Region) -> torch.Tensor:
    """Return a region of a tensor, as a view if that is contiguous. A selection must have one range in each dim."""
    if is_selection(region):
        assert not isinstance(region, Window)
        return complete[tuple(slice(*span) for (span,) in region)]
    return complete if region is None else complete.reshape(-1)[slice(*region)]


def is_selection(region: Region) -> TypeIs[Selection]:
    """Whether a region is a selection, and neither a flat range nor the entire tensor."""
    return region is not None and not isinstance(region[0], int)


def needed(tensors: Tensors, name: str, state: str) -> torch.Tensor:
    """Return a tensor of a snapshot. Raises ConfigError if it is missing."""
    tensor = tensors.get((name, state))
    if tensor is None:
        raise ConfigError(f"the snapshot is missing {state} {name}; it comes from a different model")
    return tensor


def mark_of(owner: StateOwner) -> bytes:
    """Return the tag that identifies a snapshot's plan: the partition number and the plan's digest."""
    return owner.partition.to_bytes(8, sys.byteorder) + owner.plan_digest[:24]


class StateOwner(Protocol):
    """One rank's state between two steps. Main thread only."""

    @property
    def step(self) -> int:
        """The last step applied to the state, or NO_STEP if the state is invalid."""

    @property
    def partition(self) -> int:
        """Number of the job's current partition (proto/planning/plan.py)."""
        return 0

    @property
    def plan_digest(self) -> bytes:
        """32-byte digest of the plan, which determines what each rank owns."""

    def peers(self) -> tuple[int, ...]:
        """Return the ranks with the same state, including this one. Each snapshots a share of it."""

    def replicas(self) -> tuple[int, ...]:
        """Return the ranks with the same weights and optimizer state. Their buffers and metadata may differ."""
        return self.peers()

    def keepers(self, before: Partition) -> tuple[int, ...]:
        """Return the ranks that held this owner's current state under partition `before`."""
        del before
        return self.peers()

    def entries(self) -> list[Entry]:
        """Return every tensor, in the same order on all peers. They change only in the optimizer step."""

    def future_entries(self, *, at_most: bool = False) -> list[Entry]:
        """Predict the entries that the optimizer's first step will add. `at_most` asks for an upper estimate."""
        return []

    def region(self, name: str, state: str, shape: tuple[int, ...]) -> Region:
        """Return the owned elements of a logical tensor with that shape, or None for all of it."""
        return None

    def metadata(self) -> SnapshotMetadata:
        """Return all state that is not an entry."""

    def load(self, step: int, tensors: Tensors, metadata: SnapshotMetadata) -> None:
        """Load the state after `step`. Tensors are copied."""

    def forget(self) -> None:
        """Mark the state as invalid for training, because it may mix two steps."""
