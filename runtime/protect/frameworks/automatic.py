"""`holdfast run --protect`: sends the training of an unmodified script through the framework integrations.

    the script imports a framework ──▶ its Trainer.train() or fit() is wrapped ──▶ the call imports the integration

Nothing here imports a framework. Training that no integration covers is reported at its first optimizer step, also in
a child process.
"""

from __future__ import annotations

import atexit
import functools
import importlib
import os
import sys
from collections.abc import Callable
from types import ModuleType
from typing import Any, Final, NoReturn

import torch
from torch.optim.optimizer import register_optimizer_step_pre_hook

from holdfast.proto import env
from holdfast.proto.errors import ConfigError
from holdfast.proto.log import terminal
from holdfast.proto.lost_peer import news_patience_s

from ...base.children import sitecustomize as children
from ...base.compat.import_hooks import after_import
from ...base.compat.library import Library
from ...base.device import rng
from ...base.rank.excepthook import FENCE_S
from ...base.rank.session import Session
from ...base.requirements import require
from .lightning_files import continue_csv_logs
from .pretrained import watch_loading

FRAMEWORKS: Final = "transformers, Lightning or torchtitan (0.4 or later)"
WAY_OUT: Final = "For a loop of your own, call holdfast.protect(), or holdfast.accelerate.protect() with Accelerate"
SEARCH: Final = (
    "Trainer.hyperparameter_search() cannot be protected, because a restarted script would draw other trials: "
    "search without protection, then train with the best values"
)
AFTER_EXCEPTION: Final = (
    "a training cannot be protected after an earlier one has ended with an exception: let the exception end the "
    "script, or stop the earlier one with control.should_training_stop or Lightning's trainer.should_stop"
)
SPAWNS: Final = (
    "Lightning's ddp_spawn, ddp_fork and ddp_notebook start processes that are not ranks: use strategy='ddp'"
)


class AutomaticProtection:
    """The wrappers of one process, and what they have seen."""

    def __init__(self) -> None:
        self._inside = False  # Whether a wrapped call is running.
        self._interrupted: Session | None = None  # Of a wrapped call that has raised.
        self._patience_s = FENCE_S
        self._warned = False
        self._pid = os.getpid()

    def install(self) -> None:
        """Wrap the frameworks' trainers, now or when the script imports them."""
        lightnings = (f"{package}.trainer.trainer" for package in ("lightning.pytorch", "pytorch_lightning"))
        trainers = {"transformers.trainer": self._wrap_transformers, "torchtitan.trainer": self._wrap_torchtitan}
        after_import(trainers | dict.fromkeys(lightnings, self._wrap_lightning))
        watch_loading()
        continue_csv_logs()
        after_import({children.TORCHRUN: children.wrap_torchrun})
        register_optimizer_step_pre_hook(self._before_update)
        atexit.register(self._at_exit)

    def _wrap_transformers(self, module: ModuleType) -> None:
        module.Trainer.train = self._wrapped(module.Trainer.train, "holdfast.transformers")
        module.Trainer.hyperparameter_search = lambda *_, **__: refuse(SEARCH)

    def _wrap_torchtitan(self, module: ModuleType) -> None:
        if hasattr(module, "TrainingEngine"):  # Releases before 0.4 have another loop.
            module.Trainer.train = self._wrapped(module.Trainer.train, f"{__package__}.torchtitan_trainer")

    def _wrap_lightning(self, module: ModuleType) -> None:
        create, fit = module.Trainer.__init__, self._wrapped(module.Trainer.fit, "holdfast.lightning")

        @functools.wraps(create)
        def create_ranks(trainer: Any, *given: Any, **named: Any) -> None:
            create(trainer, *given, **named)
            if trainer.num_devices > 1 and trainer.num_nodes == 1 and not _spawns(trainer):
                children.hand_over(ranks=trainer.num_devices)

        @functools.wraps(fit)
        def fit_on_ranks(trainer: Any, *given: Any, **named: Any) -> Any:
            devices, hosts = trainer.num_devices, trainer.num_nodes
            if _spawns(trainer):
                refuse(SPAWNS)
            if devices * hosts > 1 and os.environ.get("WORLD_SIZE") == "1":
                refuse(
                    f"the script asks Lightning for devices={devices} and num_nodes={hosts}, but the job has one rank: "
                    f"pass --nproc-per-node {devices} --nnodes {hosts} to holdfast run"
                )
            return fit(trainer, *given, **named)

        module.Trainer.__init__, module.Trainer.fit = create_ranks, fit_on_ranks

    def _wrapped(self, method: Callable[..., Any], integration: str) -> Callable[..., Any]:
        @functools.wraps(method)
        def protected(trainer: Any, *given: Any, **named: Any) -> Any:
            # If a lost rank caused the exception, this process is about to be replaced.
            if self._interrupted is not None and not self._interrupted.fenced_soon(self._patience_s):
                refuse(AFTER_EXCEPTION)
            if self._inside or _is_protected():
                return method(trainer, *given, **named)
            with rng.preserved(torch.device("cpu")):  # Imports may draw random numbers.
                run = importlib.import_module(integration)._automatically
            self._inside = True
            try:
                return run(method, trainer, *given, **named)
            finally:
                self._inside, self._interrupted = False, Session.latest if _is_protected() else None
                self._patience_s = news_patience_s(sys.exception(), os.environ) or FENCE_S

        return protected

    def _before_update(self, optimizer: torch.optim.Optimizer, *_: Any) -> None:
        if self._inside or self._warned or _is_protected():
            return
        os.environ.pop(env.HANDOVER, None)  # Starting the script again would repeat this training.
        if os.getpid() != self._pid:
            self._warned = True
            print(children.UNPROTECTED.format(optimizer=type(optimizer).__name__, pid=os.getpid()), file=sys.stderr)
        else:
            self._warn(
                f"{type(optimizer).__name__}.step() was called outside the Trainer of {FRAMEWORKS}, so "
                "this training is NOT protected and starts over after a failure"
            )

    def _at_exit(self) -> None:
        if Session.latest is None and not self._warned and not hasattr(sys, "last_value"):
            self._warn(f"the script ran no Trainer of {FRAMEWORKS}, so nothing was protected")

    def _warn(self, text: str) -> None:
        self._warned = True
        if os.environ.get("RANK", "0") == "0" and os.getpid() == self._pid:
            terminal.warning(f"--protect: {text}. {WAY_OUT}")


def _spawns(trainer: Any) -> bool:
    """Whether Lightning's Trainer would train in child processes even if a launcher has started the ranks."""
    return type(trainer.strategy.launcher).__name__ == "_MultiProcessingLauncher"


def _is_protected() -> bool:
    """Whether the script is in a loop that it has protected itself."""
    return Session.latest is not None and not Session.latest.over


def refuse(reason: str) -> NoReturn:
    """Refuse a script that has no protected loop yet. See Session.refuse()."""
    (Session.latest or Session.from_environment(own_loop=True)).refuse(ConfigError(reason))


def refuse_unless_supported(feature: str, *libraries: Library) -> None:
    """Refuse the script if one of the libraries lacks a private name that `feature` needs."""
    try:
        for library in libraries:
            require(library, feature)
    except ConfigError as error:
        refuse(str(error))


def announcement(trainer: object, model: torch.nn.Module, optimizers: list[Any], count: int = 0) -> str:
    """The line that says what --protect has found. `count` is the number of parameters, if `model` is a part."""
    count = count or sum(getattr(one, "ds_numel", one.numel()) for one in model.parameters())  # ZeRO-3 empties them.
    names = "".join(f"{name}, " for name in dict.fromkeys(type(one).__name__ for one in optimizers))
    package = type(trainer).__module__.partition(".")[0].replace("__main__", "the script")
    return (
        f"protecting {type(trainer).__name__} of {package}: {type(model).__name__} ({count:,} parameters), {names}"
        "schedulers, callbacks, random generators and the position in the data"
    )
