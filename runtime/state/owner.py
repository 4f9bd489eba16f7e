"""Whoever trains, as snapshots, parity, checkpoints and recovery see it: the owner of a rank's state.

    entries(), metadata() ──▶ snapshot.py: this host's memory     recovery/peer.py: a replica's memory
                          ◀── recovery/memory.py, disk.py, peer.py: load(step, tensors, metadata)

    name   "3.attn.wq.weight"     unit (a layer's number), then the parameter's path in it
    state  "weight", "buffer", or the optimizer's own key ("exp_avg", "step", ...)
    range  elements of the tensor in row-major order: all, or this owner's part (ZeRO-1)

The Engine is one; a script's modules with an optimizer can be another. What is kept is found by these three, in memory
as on disk, so an owner under one plan can load what owners under another kept. `metadata()` is any capturable value; to
be written to a checkpoint, or loaded under another plan, it needs the topics of Engine.metadata(). Not here: who trains
what (the plan), the steps themselves (engine.py).
"""

from __future__ import annotations

import sys
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final, Protocol

import torch

from holdfast.proto.errors import ConfigError
from holdfast.proto.plan import Partition

Tensors = Mapping[tuple[str, str], torch.Tensor]
"""By (name, state)."""
MODEL_STATES: Final = ("weight", "buffer")
"""What modules keep; every other state is an optimizer's."""


@dataclass(frozen=True, slots=True)
class Entry:
    """One tensor of the state. `early`: may change before the next optimizer step (module buffers)."""

    name: str
    state: str
    tensor: torch.Tensor
    early: bool = False
    whole: tuple[int, ...] | None = None
    """Shape of the logical tensor, if `tensor` is a flat range of it (ZeRO-1), from element `start` on."""
    start: int = 0
    frozen: bool = False
    """No optimizer updates it. A hint only: user code can still write to it, also through `.data`."""


def needed(tensors: Tensors, name: str, state: str) -> torch.Tensor:
    """Raises ConfigError if it is not there."""
    tensor = tensors.get((name, state))
    if tensor is None:
        raise ConfigError(f"the snapshot has no {state} of {name}: it is of another model")
    return tensor


def mark_of(owner: StateOwner) -> bytes:
    """What a snapshot tells of the plan that it was made under: the partition's number, and the plan's digest."""
    return owner.partition.to_bytes(8, sys.byteorder) + owner.plan_digest[:24]


class StateOwner(Protocol):
    """One rank's state between two steps. Main thread only."""

    @property
    def step(self) -> int:
        """The step after which the state is; NO_STEP if it is of none."""

    @property
    def partition(self) -> int:
        """Number of the partition by which the job is divided now (proto/plan.py)."""
        return 0

    @property
    def plan_digest(self) -> bytes:
        """Of the plan, which says what each rank owns: 32 bytes."""

    def peers(self) -> tuple[int, ...]:
        """Ranks that own the same state, this one included: each keeps a share of it."""

    def keepers(self, before: Partition) -> tuple[int, ...]:
        """Ranks that kept what is owned here now, when the job was divided so."""
        del before
        return self.peers()

    def entries(self) -> list[Entry]:
        """Every tensor, in an order that is the same for all peers. They change only in the optimizer's step."""

    def future_entries(self, *, at_most: bool = False) -> list[Entry]:
        """What the optimizer will add in its first step, as far as that is known; `at_most`: a guess from above."""
        return []

    def region(self, name: str, state: str, shape: tuple[int, ...]) -> tuple[int, int] | None:
        """The elements that are owned here of a logical tensor of that shape; None: all."""
        return None

    def metadata(self) -> dict[str, Any]:
        """Everything else that belongs to the state."""

    def load(self, step: int, tensors: Tensors, metadata: Any) -> None:
        """Become the state after `step`; tensors are copied."""

    def forget(self) -> None:
        """What is in place is not to be trained from: it may be of two steps."""
