"""Chooses the stages of a model whose script passes no split. Trainer and `holdfast plan` both use it. No I/O.

The result depends only on the model, so that every rank and every replacement finds the same. It therefore cannot use a
device's free memory, and bounds each stage by the split that needs the least.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from .planner import partition

LOOKUP_COST: Final = 0.05
"""Cost of an embedding table relative to a matrix of its size: only summing its gradient and updating it take time."""
TRAINED_BYTES: Final = 16
"""A weight with its gradient and AdamW's state, in float32 or with master weights."""
ROOM: Final = 1.25
"""A stage may hold this multiple of the fullest stage in the split by size."""
SMALL_BYTES: Final = 1 << 30
"""A stage may always hold this much."""

Runs = tuple[tuple[int, int], ...]


@dataclass(frozen=True, slots=True)
class Loads:
    """What each layer asks of one rank, after tensor slicing."""

    work: Sequence[float]
    """The multiplications of a microbatch's forward and backward pass."""
    state_bytes: Sequence[int]

    def split(self, chunks: int) -> Runs:
        """The split whose busiest chunk has the least work, among those that fit."""
        by_size = partition(self.state_bytes, chunks)
        fullest = max(sum(self.state_bytes[begin:end]) for begin, end in by_size)
        return partition(self.work, chunks, self.state_bytes, max(ROOM * fullest, SMALL_BYTES))

    def busiest(self, runs: Runs) -> float:
        """The most work in one of the `runs`."""
        return max(sum(self.work[begin:end]) for begin, end in runs)


def lengths(runs: Runs) -> list[int]:
    """Convert runs to Trainer's `split`."""
    return [end - begin for begin, end in runs]
