"""The result of a committed step. It is part of the snapshotted state, so a new field needs a default."""

from __future__ import annotations

from dataclasses import dataclass, field


@dataclass(frozen=True, slots=True)
class StepReport:
    """Result of a committed step, equal on all ranks."""

    step: int
    loss: float
    tokens: int
    grad_norm: float
    lr: float
    skipped: bool
    snapshot_step: int
    ledger: int = 0
    """Running hash of all batches consumed so far, each once and in order."""
    metrics: dict[str, float] = field(default_factory=dict)
    history: list[list[float]] = field(default_factory=list)
    """The loss and the gradient norm of recent steps, if spikes are detected (guard/suspicion.py)."""
    skipped_in_a_row: int = 0
    """The number of steps up to this one since the last applied update."""


def skipped_in_a_row(before: StepReport | None, skipped: bool) -> int:
    """That count for the step after `before`."""
    return (before.skipped_in_a_row if before is not None else 0) + 1 if skipped else 0
