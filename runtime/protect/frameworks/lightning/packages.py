"""Lightning is published twice, with unrelated classes."""

import sys
from types import ModuleType
from typing import Any

from holdfast.proto.errors import ConfigError


def package_of(trainer: object) -> ModuleType:
    """The package that defines the trainer."""
    loaded = [sys.modules[name] for name in ("lightning.pytorch", "pytorch_lightning") if name in sys.modules]
    for package in loaded:
        if isinstance(trainer, package.Trainer):
            return package
    raise ConfigError(f"expected Lightning's Trainer, got a {type(trainer).__name__}")


def is_lightnings(thing: Any) -> bool:
    """Whether Lightning itself defines this class or function."""
    return getattr(thing, "__module__", "").startswith(("lightning.", "pytorch_lightning."))
