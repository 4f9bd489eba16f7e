"""A checkpoint as a rank is about to read it, and what a resume from another framework's checkpoint assumes."""

import copy
from dataclasses import dataclass, field
from typing import Any

import torch

from holdfast.ckpt.step_evidence import SavedStep
from holdfast.ckpt.universal.model import Checkpoint
from holdfast.ckpt.universal.read import Reader

from .remap import Old
from .settings import ResumeReport


@dataclass(frozen=True, slots=True)
class SavedProgress:
    """How far the other run had come. An object of the script that counts steps has `state_after(progress)`."""

    step: int
    samples: int | None
    """The samples that it had trained on, if that is recorded."""
    epoch_steps: int | None
    """The steps in one of its epochs, if that is recorded."""

    def step_samples(self, length: int, own: int) -> int:
        """Return the samples in one of its steps. An epoch has `length` (0 if unknown), and the script's step `own`."""
        if self.samples and self.step:
            return self.samples // self.step or own
        if not self.epoch_steps or not length or self.epoch_steps in (length // own, -(-length // own)):
            return own
        return -(-length // self.epoch_steps)  # The smallest size that gives this many steps, which skips no sample.


@dataclass(slots=True)
class Assumptions:
    """What only the running script can confirm about a resume."""

    step: SavedStep
    schedulers: list[str]
    per_step: list[str] = field(default_factory=list)
    """The schedulers without a saved state, which were advanced by one step for each step."""
    rates: dict[int, str] = field(default_factory=dict)
    """For each group whose learning rate the loop has to set, the refusal in case that it does not."""


@dataclass(slots=True)
class FirstValues:
    """The script's values for what the checkpoint lacks, as of the first restore. A second one undoes their changes."""

    tensors: dict[tuple[str, str], torch.Tensor] = field(default_factory=dict)
    states: dict[str, Any] = field(default_factory=dict)

    def tensor(self, key: tuple[str, str], now: torch.Tensor) -> torch.Tensor:
        """Return the first value of a weight or buffer."""
        if key not in self.tensors:
            self.tensors[key] = now.detach().to("cpu", copy=True)
        return self.tensors[key]

    def state(self, name: str, now: Any) -> Any:
        """Return a copy of an object's first state dict."""
        if name not in self.states:
            self.states[name] = copy.deepcopy(now)
        return copy.deepcopy(self.states[name])


@dataclass(slots=True)
class Restorable:
    """A checkpoint under the owner's names, and what has to be added once its tensors have been read."""

    checkpoint: Checkpoint
    old: Old
    report: ResumeReport = field(default_factory=ResumeReport)
    assumed: Assumptions | None = None
    """None unless the checkpoint is foreign."""
    dtypes: dict[tuple[str, str], torch.dtype] = field(default_factory=dict)
    """The tensors that the owner needs in another dtype."""
    kept: dict[tuple[str, str], torch.Tensor] = field(default_factory=dict)
    """The script's own values of the frozen weights and buffers that the checkpoint lacks."""

    def reader(self) -> Reader:
        """Open the checkpoint."""
        return Reader(self.checkpoint, jobs=2)
