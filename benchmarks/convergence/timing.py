"""A model of training time and traffic, using the CheckFree paper's constants. No I/O and no measurements.

    T = N_iter * t_iter * (1 + o) + N_fail * t_rec          o: the method's overhead per iteration

For a copy sent to another host every k iterations, o is its size relative to the stage's normal traffic. Values that
the paper does not give are computed from the shape of its 500M model.
"""

from dataclasses import dataclass
from typing import Final

ITERATION_S: Final = 91.3
RECOVERY_S: Final = 30.0
REDUNDANT_PAPER: Final = 0.654
"""Overhead of redundant computation as the paper measured it: half the microbatch size, and a second forward pass."""
REDUNDANT_COMPUTE: Final = 0.33
"""Overhead of only a second forward pass, which is a third of the forward and backward passes together."""
TRAFFIC_BYTES: Final = 0.94e9
"""A low estimate of the activations and gradients that cross one stage boundary per iteration."""
STAGE_STATE_BYTES: Final = 12 * 4 * (4 + 3 * 4) * 1024**2
"""Float32 weights and Adam state of 4 layers, each with four matrices of 1024 x 1024 and three of 1024 x 4096."""


@dataclass(frozen=True, slots=True)
class Costs:
    """The time of an iteration and of a recovery, in iterations of a job without protection."""

    iteration: float
    recovery: float

    def total(self, iterations: float, recoveries: int) -> float:
        """Return the time of a run, in the same unit."""
        return iterations * self.iteration + recoveries * self.recovery


def copy_overhead(every: int) -> float:
    """Return the overhead of sending each stage's state to another host at this interval, without any overlap."""
    return STAGE_STATE_BYTES / every / TRAFFIC_BYTES


def on_paper(overhead: float) -> Costs:
    """Return the costs on the paper's cluster of a method with this overhead per iteration."""
    return Costs(1.0 + overhead, RECOVERY_S / ITERATION_S)
