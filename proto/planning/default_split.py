"""Chooses the stages and the interleaving of a model whose script does not. `holdfast plan` uses it too. No I/O.

The result depends only on the model, so that every rank and every replacement finds the same. It therefore cannot use a
device's free memory, and bounds each stage by the split that needs the least.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import accumulate, pairwise
from typing import Final

from .planner import partition, to_ticks

LOOKUP_COST: Final = 0.05
"""Cost of an embedding table relative to a matrix of its size: only summing its gradient and updating it take time."""
LOOKUP_TOKENS_MIN: Final = 512
"""Those passes over the table take as long for any smaller microbatch."""
TRAINED_BYTES: Final = 16
"""A weight with its gradient and AdamW's state, in float32 or with master weights."""
ROOM: Final = 1.25
"""A stage may hold this multiple of the fullest stage in the split by size."""
SMALL_BYTES: Final = 1 << 30
"""A stage may always hold this much."""
HOP_COST: Final = 0.1
"""What a microbatch's visit to a rank costs beyond its layers, in average layers."""
CHUNK_LAYERS_MIN: Final = 2
INTERLEAVE_MAX: Final = 4
WORTH_INTERLEAVING: Final = 1.01

Runs = tuple[tuple[int, int], ...]


@dataclass(frozen=True, slots=True)
class Loads:
    """What each layer asks of one rank, after tensor slicing."""

    work: Sequence[float]
    """The multiplications of a microbatch's forward and backward pass."""
    state_bytes: Sequence[int]

    def split(self, stages: int, interleave: int = 1) -> Runs:
        """The chunks that give the busiest stage the least work, among those that fit."""
        chunks = stages * interleave
        runs = partition(self.work, chunks, self.state_bytes, self._bytes_max(chunks))
        return self._balanced(runs, stages) if interleave > 1 else runs

    def busiest(self, runs: Runs, stages: int) -> float:
        """The most work in one stage, which has every `stages`-th of the `runs`."""
        return max(_by_stage([0, *accumulate(self.work)], runs, stages))

    def fastest_interleave(self, stages: int, microbatches: int) -> int:
        """The number of chunks in each stage that gives the shortest step under "zero_bubble", among those that fit.

        Activations do not limit it: no stage holds more of them than the first one does without interleaving.
        """
        if stages == 1 or microbatches % stages:
            return 1
        layers = len(self.work)
        bytes_max = self._bytes_max(stages)
        best = 1
        best_time = math.inf
        for interleave in range(1, min(INTERLEAVE_MAX, layers // (CHUNK_LAYERS_MIN * stages)) + 1):
            runs = self.split(stages, interleave)
            busy = microbatches * (self.busiest(runs, stages) + interleave * HOP_COST * sum(self.work) / layers)
            idle = (stages - 1) * self.busiest(runs, len(runs)) / 3  # the first microbatch's forward passes
            fits = max(_by_stage([0, *accumulate(self.state_bytes)], runs, stages)) <= bytes_max
            if fits and WORTH_INTERLEAVING * (busy + idle) < best_time:
                best = interleave
                best_time = busy + idle
        return best

    def _bytes_max(self, parts: int) -> float:
        fullest = max(sum(self.state_bytes[begin:end]) for begin, end in partition(self.state_bytes, parts))
        return max(ROOM * fullest, SMALL_BYTES)

    def _balanced(self, runs: Runs, stages: int) -> Runs:
        """Move single layers out of the busiest stage's chunks for as long as that helps."""
        work_before = [0, *accumulate(to_ticks(self.work))]
        bytes_before = [0, *accumulate(self.state_bytes)]
        bytes_max = self._bytes_max(stages)

        def badness(runs: Runs) -> tuple[float, list[float]]:
            fullest = max(bytes_max, *_by_stage(bytes_before, runs, stages))
            return fullest, sorted(_by_stage(work_before, runs, stages), reverse=True)

        while True:
            work = _by_stage(work_before, runs, stages)
            sources = [at for at in range(work.index(max(work)), len(runs), stages) if runs[at][1] - runs[at][0] > 1]
            moved = [_moved(runs, source, target) for source in sources for target in range(len(runs))]
            evenest = sorted(moved, key=lambda runs: max(_by_stage(work_before, runs, len(runs))))
            if (best := min([runs, *evenest], key=badness)) == runs:
                return runs
            runs = best


def unknown_loads(layers: int) -> Loads:
    """Equal layers. Of uneven chunks, the longer ones are at the ends, which tend to have an embedding and a head."""
    return Loads([1.0 if 0 < layer < layers - 1 else 0.999 for layer in range(layers)], [0] * layers)


def _by_stage(before: Sequence[float], runs: Runs, stages: int) -> list[float]:
    """Each stage's total. `before` has the sum over the earlier layers for each layer, and the sum over all."""
    return [sum(before[end] - before[begin] for begin, end in runs[stage::stages]) for stage in range(stages)]


def _moved(runs: Runs, source: int, target: int) -> Runs:
    """Make one run a layer shorter, and another one a layer longer."""
    counts = lengths(runs)
    counts[source] -= 1
    counts[target] += 1
    return tuple(pairwise(accumulate(counts, initial=0)))


def lengths(runs: Runs) -> list[int]:
    """Convert runs to Trainer's `split`."""
    return [end - begin for begin, end in runs]
