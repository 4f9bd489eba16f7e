"""Sends Trainer.fit() through the integration for --protect, with a rank for each device."""

import functools
import os
from collections.abc import Callable
from types import ModuleType
from typing import Any, Final

from ....base.children import sitecustomize as children
from ....base.compat.import_hooks import after_import
from ....base.repeat import setup
from ...refusal import refuse
from ...snapshot.sequence import repeats_script

SPAWNS: Final = (
    "Lightning's ddp_spawn, ddp_fork and ddp_notebook start processes that are not ranks: use strategy='ddp'"
)


def install(protected: Callable[[Any, str], Any]) -> None:
    """`protected` wraps a training method, given the module that has its `_automatically()`."""
    modules = (f"{package}.trainer.trainer" for package in ("lightning.pytorch", "pytorch_lightning"))
    after_import(dict.fromkeys(modules, functools.partial(_wrap, protected)))
    if repeats_script():
        setup.continues_outputs()


def _wrap(protected: Callable[[Any, str], Any], module: ModuleType) -> None:
    create = module.Trainer.__init__
    fit = protected(module.Trainer.fit, "holdfast.lightning")

    @functools.wraps(create)
    def create_ranks(trainer: Any, *given: Any, **named: Any) -> None:
        create(trainer, *given, **named)
        if trainer.num_devices > 1 and trainer.num_nodes == 1 and not _spawns(trainer):
            children.hand_over(ranks=trainer.num_devices)

    @functools.wraps(fit)
    def fit_on_ranks(trainer: Any, *given: Any, **named: Any) -> Any:
        devices = trainer.num_devices
        hosts = trainer.num_nodes
        if _spawns(trainer):
            refuse(SPAWNS)
        if devices * hosts > 1 and os.environ.get("WORLD_SIZE") == "1":
            refuse(
                f"the script asks Lightning for devices={devices} and num_nodes={hosts}, but the job has one rank: "
                f"pass --nproc-per-node {devices} --nnodes {hosts} to holdfast run"
            )
        return fit(trainer, *given, **named)

    module.Trainer.__init__ = create_ranks
    module.Trainer.fit = fit_on_ranks


def _spawns(trainer: Any) -> bool:
    """Whether Lightning's Trainer would train in child processes even if a launcher has started the ranks."""
    return any(kind.__name__ == "_MultiProcessingLauncher" for kind in type(trainer.strategy.launcher).__mro__)
