"""Compares a new process's initial weights with those that the launch began with, before a job starts over."""

from __future__ import annotations

import json
from collections.abc import Iterable
from dataclasses import asdict, dataclass, field
from typing import Final

import torch

from ..state.owner import MODEL_STATES, Entry
from ..trace.values import combined, magnitude, simple_digest

TOLERANCE: Final = 0.01
"""Nondeterministic kernels in a setup change the weights' magnitudes by far less than this fraction."""
OTHER_WEIGHTS: Final = (
    "after the drill, the script has built other initial weights than at first. Make its setup load the same weights "
    "in every process, or protect what a restart loses, so that the job need not start over"
)


@dataclass(frozen=True, slots=True)
class FirstWeights:
    """Samples of a rank's weights before step 1."""

    seed: int
    digest: str
    magnitudes: list[float]
    later: list[str] = field(default_factory=list)
    """The digests after each step. A setup that builds one of those has loaded a file of the drill's steps."""

    @staticmethod
    def of(entries: Iterable[Entry]) -> FirstWeights:
        """Describe the live state."""
        weights = [entry.tensor for entry in entries if entry.state in MODEL_STATES]
        digest = combined(simple_digest(weight, sampled=True) or "" for weight in weights)
        return FirstWeights(torch.initial_seed(), digest, list(map(magnitude, weights)))

    def encode(self) -> str:
        """The text of a file."""
        return json.dumps(asdict(self))

    @staticmethod
    def decode(text: str) -> FirstWeights:
        """Inverse of encode()."""
        return FirstWeights(**json.loads(text))

    def contradicts(self, other: FirstWeights) -> bool:
        """Whether neither a new seed nor rounding explains the difference."""
        distance = sum(abs(ours - theirs) for ours, theirs in zip(self.magnitudes, other.magnitudes, strict=False))
        return self.seed == other.seed and distance > TOLERANCE * sum(self.magnitudes)
