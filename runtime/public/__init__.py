"""Holdfast: training that goes on when its processes or machines are lost, with the bits of an unbroken run.

    run = holdfast.protect(model, optimizer)      a loop of your own goes on at the last committed step
    holdfast.Trainer(layers=..., ...)             pipelines in which only the lost rank is replaced

Both are started with `holdfast run`, which takes torchrun's arguments. Nothing is imported before it is asked for.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from holdfast.proto.errors import ConfigError
    from holdfast.runtime import Trainer
    from holdfast.runtime.protect.api import Protected, protect
    from holdfast.runtime.protect.build import build

__all__ = ["ConfigError", "Protected", "Trainer", "build", "protect"]

_WHERE: Final = {
    "ConfigError": "holdfast.proto.errors",
    "Protected": "holdfast.runtime.protect.api",
    "Trainer": "holdfast.runtime",
    "build": "holdfast.runtime.protect.build",
    "protect": "holdfast.runtime.protect.api",
}


def __getattr__(name: str) -> Any:
    if name not in _WHERE:
        raise AttributeError(f"module 'holdfast' has no attribute {name!r}")
    return getattr(importlib.import_module(_WHERE[name]), name)


def __dir__() -> list[str]:
    return __all__
