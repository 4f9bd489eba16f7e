"""The code that runs inside a rank's process, including `Trainer` and the implementation of `protect()`."""

from __future__ import annotations

if __name__ != "holdfast.runtime":
    raise ImportError(f"import holdfast.runtime, not {__name__}: the checkout itself is on sys.path")

from holdfast.proto.recovery.neighbours import NeighbourOptions

from .trainer.api import StepResult, Trainer

__all__ = ["NeighbourOptions", "StepResult", "Trainer"]
