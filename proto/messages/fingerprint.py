"""A step's fingerprint, its parts, and what a difference in them suggests. No I/O.

Ranks take fingerprints (runtime/base/snapshot/fingerprints.py) and the coordinator compares them (verification.py).
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Final

BATCH: Final = "batch"
INDICES: Final = "indices from "
SAMPLES: Final = "samples of "
"""The name of a sampler or of a dataset follows these."""
INPUTS: Final = "model inputs"
LOSS: Final = "loss"
WEIGHTS: Final = "weights"
BUFFERS: Final = "buffers"
OPTIMIZER_STATE: Final = "optimizer state"
OPTIMIZER_SETTINGS: Final = "optimizer settings"
GENERATORS: Final = "random generators"
RATES: Final = "learning rates"
GRADIENTS: Final = "gradients"
GRADIENT_SUMS: Final = "sums of gradients"
"""Only a rank's own notes have these three, which it takes before an update. The last stands in for GRADIENTS with
nondeterministic kernels.
"""
UNREPEATABLE: Final = "the script is not repeatable"
"""A fingerprint has this part once its rank has seen two new processes differ (proto/recovery/disputes.py)."""
REPLICATED: Final = "sample for replicas"
"""Compared only within one generation, since another may sample other tensors."""
DIVERGED: Final = "replicas have diverged"
"""The only part of a report that the records of a step differ (runtime/base/snapshot/divergence.py)."""
COMPARED_STEPS: Final = 4
"""Number of updates after each snapshot that get a fingerprint. A recovery is reported after at most this many."""

_CAUSES: Final = {
    BATCH: "the loader returned different data, so its position or one of its random generators is not protected",
    INPUTS: "the loop passed other data to the model, so the position of its data or a variable is not protected",
    OPTIMIZER_SETTINGS: "a scheduler, or a counter that sets the learning rate, is not protected",
    RATES: "a scheduler, or a counter that sets the learning rate, is not protected",
    GENERATORS: "the step drew different random numbers, for example to refill a buffer that is not protected",
}
"""Ordered from the start of a step to its end, because an earlier difference explains the later ones."""


@dataclass(frozen=True, slots=True)
class Fingerprint:
    """Digests of what a rank of a `protect()` script computed in a step. A SnapshotReport may carry it."""

    generation: int
    step: int
    parts: Mapping[str, int]
    """Digests by the names above."""
    peers: tuple[int, ...] = ()
    """Its neighbours among the ranks that share a snapshot with it, and so must have the same state."""
    passive: bool = False
    """Whether the user has asked that no step is recomputed only to compare it."""
    sums: tuple[float, ...] = ()
    """With nondeterministic kernels: sums over interleaved samples of the state, which noise changes only slightly."""


@dataclass(frozen=True, slots=True)
class Compared:
    """A rank has compared parts of a step with its notes from before a recovery (snapshot/step_notes.py)."""

    generation: int
    step: int
    equal: tuple[str, ...] = ()
    different: tuple[str, ...] = ()
    equal_state: tuple[str, ...] = ()
    """The names in `Restored.unprotected` whose values were equal."""
    other_state: tuple[str, ...] = ()
    """Those whose values were not."""
    data_sources: tuple[str, ...] = ()
    """Those from which the model's inputs come."""


def likely_cause(parts: Collection[str]) -> str:
    """Why a recomputed step may differ in these parts of its fingerprint."""
    for prefix, what in ((INDICES, "other indices"), (SAMPLES, "other data")):
        if names := [part.removeprefix(prefix) for part in parts if part.startswith(prefix)]:
            return f"{names[0]} returned {what}, so it depends on state that is not protected"
    for part, cause in _CAUSES.items():
        if any(name.startswith(part) for name in parts):
            return cause
    return "the step depends on state that is not protected"
