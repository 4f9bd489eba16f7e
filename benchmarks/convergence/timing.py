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


def overhead(kind: str, every: int) -> float:
    """Return a method's overhead without failures, as a fraction of an iteration."""
    if kind in ("stale", "rollback"):
        return PAPER.stage_state_bytes / every / TRAFFIC_BYTES
    return 0.0


def modelled_h(iterations: int, failures: int, overhead: float) -> float:
    """Return the modelled training time in hours."""
    return (iterations * ITERATION_S * (1.0 + overhead) + failures * RECOVERY_S) / 3600.0


def measured_s(iterations: int, failures: int, step_s: float, recovery_s: float) -> float:
    """Return the training time in seconds, from a measured step time and recovery time."""
    return iterations * step_s + failures * recovery_s
