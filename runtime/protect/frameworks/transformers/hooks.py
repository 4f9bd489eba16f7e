"""Sends Trainer.train() through the integration for --protect."""

from collections.abc import Callable
from types import ModuleType
from typing import Any, Final

from ....base.compat.import_hooks import after_import
from ...refusal import refuse
from .pretrained import watch_loading

SEARCH: Final = (
    "Trainer.hyperparameter_search() cannot be protected, because a restarted script would draw other trials: "
    "search without protection, then train with the best values"
)
OWN_LOOP: Final = "{} is not supported, because it has its own training loop"


def install(protected: Callable[[Any, str], Any]) -> None:
    """`protected` wraps a training method, given the module that has its `_automatically()`."""

    def wrap(module: ModuleType) -> None:
        module.Trainer.train = protected(module.Trainer.train, "holdfast.transformers")
        module.Trainer.hyperparameter_search = lambda *_, **__: refuse(SEARCH)

    after_import({"transformers.trainer": wrap})
    watch_loading()
