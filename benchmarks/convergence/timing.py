"""A model of training time and traffic, using the CheckFree paper's constants. No I/O and no measurements.

    T = N_iter * t_iter * (1 + o) + N_fail * t_rec          o: the method's overhead per iteration

For a copy sent to another host every k iterations, o is its size relative to the stage's normal traffic. Values that
the paper does not give are computed from the shape of its 500M model.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

ITERATION_S: Final = 91.3
RECOVERY_S: Final = 30.0
REDUNDANT_PAPER: Final = 0.654
"""Overhead of redundant computation as the paper measured it: half the microbatch size, and a second forward pass."""
REDUNDANT_COMPUTE: Final = 0.33
"""Overhead of only a second forward pass, which is a third of the forward and backward passes together."""
TRAFFIC_BYTES: Final = 0.94e9
"""A low estimate of the activations and gradients that cross one stage boundary per iteration. Compare `Shape`."""


@dataclass(frozen=True, slots=True)
class Shape:
    """The paper's 500M model and its batch."""

    dim: int = 1024
    layers: int = 4
    """Layers per stage."""
    stages: int = 6
    vocabulary: int = 32_000
    tokens: int = 262_144
    """Tokens per iteration, over all replicas."""

    @property
    def stage_parameters(self) -> int:
        """Attention has four dim x dim matrices, and SwiGLU has three of dim x 4 dim."""
        return self.layers * (4 + 3 * 4) * self.dim**2

    @property
    def edge_parameters(self) -> int:
        """Parameters of the embedding, or of the head."""
        return self.vocabulary * self.dim

    @property
    def stage_state_bytes(self) -> int:
        """Weights and Adam state in float32."""
        return 12 * self.stage_parameters

    @property
    def boundary_bytes(self) -> int:
        """Activations and gradients that cross one stage boundary, in bf16."""
        return 2 * 2 * self.tokens * self.dim

    def stale_share(self, every: int) -> float:
        """Return the traffic of replicating all stages, the embedding and the head, relative to the pipeline's traffic.

        The paper's pipeline has the embedding and head in a separate stage, so there are `stages` boundaries.
        """
        state = 12 * (self.stages * self.stage_parameters + 2 * self.edge_parameters)
        return state / every / (self.stages * self.boundary_bytes)

    def edge_share(self) -> float:
        """Return CheckFree+'s relative traffic: float32 gradients of the embedding and head, sent every iteration."""
        return 2 * 4 * self.edge_parameters / (self.stages * self.boundary_bytes)


PAPER: Final = Shape()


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
    return PAPER.stage_state_bytes / every / TRAFFIC_BYTES


def on_paper(overhead: float) -> Costs:
    """Return the costs on the paper's cluster of a method with this overhead per iteration."""
    return Costs(1.0 + overhead, RECOVERY_S / ITERATION_S)
