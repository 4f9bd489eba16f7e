"""The state of a protected loop itself, which is snapshotted like an object of the script. Its keys are stored."""

from dataclasses import astuple
from typing import Any

from holdfast.proto.global_batch import GlobalBatch, encode

from ...base.device import rng
from ...base.device.backend import Device
from ...base.guard.finite import ByDesign
from ...base.recovery.restorable import SavedProgress
from ...base.snapshot.mutation_check import refill
from .loader import Batches
from .worker_seeds import OtherLoaders


class LoopState:
    """`run.memory`, the position in the data, and the loop's bookkeeping."""

    def __init__(self, device: Device, ranks: int, other_loaders: OtherLoaders) -> None:
        self._device = device
        self._ranks = ranks
        self.other_loaders = other_loaders
        self.memory: dict[str, Any] = {}
        """Values that the user's loop carries from step to step."""
        self.initial_memory: dict[str, Any] = {}  # `memory` when the loop began.
        self.unchanged: dict[str, int] = {}
        """In a pipeline, the digest of each entry as a setup has created it (base/recovery/stage_memory.py)."""
        self._restored: set[str] = set()
        self._has_begun = False
        self.batches: Batches | None = None
        self.position: Any = None  # The restored state of `batches`.
        self.epoch_generators: Any = None
        """The RNG state at the start of the epoch, in a loop over epochs()."""
        self.announces_start = False
        """Whether the loop announces its start. A loop that only calls commit() does not."""
        self.begins_at_header = False
        """Whether such a loop shows its start by reading `run.step` in its header."""
        self.ranks_before = 0  # The world size of the restored state.
        self.inexact_since = 0  # The first step known to differ from an uninterrupted run; 0 for none.
        self.by_design: ByDesign | None = None  # None if it is not known.
        self.global_batch: GlobalBatch | None = None
        """The batch that the job keeps. It is stored, and global_batch.py reads it before a restore."""
        self.unkept_because = ""
        """Why it has none, if this launch must not change the samples of a step. Otherwise empty."""
        self.accumulation_before = 1  # That of the restored state.
        self.accumulation = 1
        """See Protected.accumulation."""

    @property
    def epoch(self) -> int:
        """The epoch of the most recent batch."""
        if self.batches is not None:
            return self.batches.epoch
        return int(self.position["epoch"]) if self.position is not None else 0

    @property
    def batch(self) -> int:
        """The index of that batch in its epoch, or -1."""
        return self.batches.taken - 1 if self.batches is not None else -1

    def begin(self, *, has_stages: bool) -> None:
        """Note the entries of `memory` at the end of the setup."""
        self.initial_memory = dict(self.memory)
        if has_stages and not self._has_begun:
            from ...base.recovery.stage_memory import digest_of

            self.unchanged |= {name: digest_of(one) for name, one in self.memory.items() if name not in self._restored}
        self._has_begun = True

    def state_dict(self) -> dict[str, Any]:
        """Return the state to snapshot."""
        kept = {} if self.global_batch is None else {"global_batch": encode([self.global_batch])}
        return {
            **kept,
            "accumulation": self.accumulation,
            **({"unchanged": self.unchanged} if self.unchanged else {}),
            "memory": self.memory,
            "data": self.batches.state_dict() if self.batches is not None else self.position,
            "ranks": self._ranks,
            "told": self.announces_start,
            **({"header": True} if self.begins_at_header else {}),
            "turn": self.epoch_generators,
            "inexact_since": self.inexact_since,
            "worker_seeds": self.other_loaders.state_dict(),
            "nonfinite": self.by_design,
            "replaced": [name for name, first in self.initial_memory.items() if self.memory.get(name) is not first],
        }

    def state_after(self, progress: SavedProgress) -> dict[str, Any]:
        """The state with which the loop resumes from another framework's checkpoint."""
        data = {"epoch": 0, "foreign": astuple(progress)}
        return {**self.state_dict(), "data": data, "turn": rng.capture(self._device.devices)}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the result of state_dict()."""
        for name, kept in state["memory"].items():
            self.memory[name] = kept if name in state.get("replaced", ()) else refill(self.memory.get(name), kept)
        self._restored = set(state["memory"])
        self.unchanged = dict(state.get("unchanged", {}))
        self.other_loaders.load_state_dict(state.get("worker_seeds"))
        self.announces_start = state.get("told", False)
        self.begins_at_header = state.get("header", False)
        self.epoch_generators = state.get("turn")
        self.position = state["data"]
        self.ranks_before = state["ranks"]
        self.accumulation_before = state.get("accumulation", self.accumulation)
        self.inexact_since = state.get("inexact_since", 0)
        resized = self.ranks_before != self._ranks
        self.by_design = None if resized else state.get("nonfinite")  # Other shards, other tensors.
        if resized and self.position is not None:  # Earlier releases have not recorded the loader's layout.
            self.position = {"ranks": self.ranks_before, **self.position}
