"""Sends Trainer.train() through the integration for --protect."""

from collections.abc import Callable
from types import ModuleType
from typing import Any

from ....base.compat.import_hooks import after_import


def install(protected: Callable[[Any, str], Any]) -> None:
    """`protected` wraps a training method, given the module that has its `_automatically()`."""

    def wrap(module: ModuleType) -> None:
        if hasattr(module, "TrainingEngine"):  # Releases before 0.4 have another loop.
            module.Trainer.train = protected(module.Trainer.train, f"{__package__}.integration")

    after_import({"torchtitan.trainer": wrap})
