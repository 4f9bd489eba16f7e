"""The code that runs inside a rank's process: two APIs, `protect/` and `trainer/`, on one `base/`.

Importing this package loads neither API, nor torch.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any

if __name__ != "holdfast.runtime":
    raise ImportError(f"import holdfast.runtime, not {__name__}: the checkout itself is on sys.path")

if TYPE_CHECKING:
    from holdfast.proto.recovery.neighbours import NeighbourOptions

    from .trainer.api import StepResult, Trainer

__all__ = ["NeighbourOptions", "StepResult", "Trainer"]


def __getattr__(name: str) -> Any:
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(importlib.import_module(f"{__name__}.trainer.api"), name)
