"""`holdfast run --protect`: sends the training of an unmodified script through the framework integrations.

    the script imports a framework ──▶ its Trainer.train() or fit() is wrapped ──▶ the call imports the integration

Nothing here imports a framework. Training that no integration covers is reported at its first optimizer steps, also in
a child process. --experiment refuses it if the script can protect nothing, because its folder would stay empty.
"""

import atexit
import functools
import importlib
import os
import sys
import traceback
from collections.abc import Callable
from typing import Any, Final

import torch
from torch.optim.optimizer import register_optimizer_step_pre_hook

from holdfast.proto import env
from holdfast.proto.log import terminal
from holdfast.proto.lost_peer import news_patience_s
from holdfast.proto.rank_options import options_in

from ...base.children import sitecustomize as children
from ...base.compat.import_hooks import after_import
from ...base.device import rng
from ...base.rank.excepthook import FENCE_S
from ...base.rank.session import Session
from ...base.repeat import code
from ..refusal import refuse
from .import_check import check_imports
from .lightning import hooks as lightning_hooks
from .own_loops import after_failure, lines_to_add
from .torchtitan import hooks as torchtitan_hooks
from .transformers import hooks as transformers_hooks

FRAMEWORKS: Final = "transformers, Lightning or torchtitan (0.4 or later)"
WAY_OUT: Final = "For a loop of your own, call holdfast.protect(), or holdfast.accelerate.protect() with Accelerate"
SETUP_UPDATES: Final = 20
"""Under --experiment, a script may protect its own loop, after a setup that makes a few updates."""
_PROTECTION: Final = rb"import.*holdfast|from holdfast|(import.*|\.)\w*Trainer\b"
"""A function may import these after the updates of a long setup."""
NO_TRAINER: Final = (
    f"--experiment would save nothing, because this script trains outside the Trainer of {FRAMEWORKS}. To run it "
    "unprotected, pass --no-protect. To protect its loop, write (docs/guides/protect.md):"
)
AFTER_EXCEPTION: Final = (
    "train() or fit() cannot be protected after an earlier call has ended with an exception: let the exception end "
    "the script, or stop that call with control.should_training_stop or Lightning's trainer.should_stop"
)


class AutomaticProtection:
    """The wrappers of one process, and what they have seen."""

    def __init__(self) -> None:
        self._inside = False  # Whether a wrapped call is running.
        self._interrupted: Session | None = None  # Of a wrapped call that has raised.
        self._patience_s = FENCE_S
        self._warned = False
        self._has_trainer = False  # Whether the script has imported one.
        self._pid = os.getpid()
        self._option = "--experiment" if options_in(os.environ).experiment else "--protect"
        self._updates_left = SETUP_UPDATES if options_in(os.environ).experiment else 0
        self._unprotected = f"the script ran no Trainer of {FRAMEWORKS}, so nothing was protected. {WAY_OUT}"

    def install(self) -> None:
        """Wrap the frameworks' trainers, now or when the script imports them."""
        check_imports()
        for hooks in (transformers_hooks, lightning_hooks, torchtitan_hooks):
            hooks.install(self._wrapped)
        after_import({children.TORCHRUN: children.wrap_torchrun})
        register_optimizer_step_pre_hook(self._before_update)
        atexit.register(self._at_exit)

    def _wrapped(self, method: Callable[..., Any], integration: str) -> Callable[..., Any]:
        self._has_trainer = True

        @functools.wraps(method)
        def protected(trainer: Any, *given: Any, **named: Any) -> Any:
            # If a lost rank caused the exception, this process is about to be replaced.
            if self._interrupted is not None and not self._interrupted.fenced_soon(self._patience_s):
                refuse(AFTER_EXCEPTION)
            if self._inside or _is_protected():
                return method(trainer, *given, **named)
            with rng.preserved(torch.device("cpu")):  # Imports may draw random numbers.
                try:
                    run = importlib.import_module(integration)._automatically
                except ImportError as error:
                    refuse(
                        f"cannot protect {type(trainer).__name__}: {error}; `holdfast doctor` names untested versions"
                    )
            self._inside = True
            try:
                return run(method, trainer, *given, **named)
            finally:
                self._inside, self._interrupted = False, Session.latest if _is_protected() else None
                self._patience_s = news_patience_s(sys.exception(), os.environ) or FENCE_S

        return protected

    def _before_update(self, optimizer: torch.optim.Optimizer, *_: Any) -> None:
        if self._inside or self._warned or _is_protected() or torch.compiler.is_compiling():
            return
        os.environ.pop(env.HANDOVER, None)  # Starting the script again would repeat this training.
        if os.getpid() != self._pid:
            self._warned = True
            print(children.UNPROTECTED.format(optimizer=type(optimizer).__name__, pid=os.getpid()), file=sys.stderr)
        else:
            allowed, used = (
                int(os.environ.get(f"TORCHELASTIC_{name}", 0)) for name in ("MAX_RESTARTS", "RESTART_COUNT")
            )
            callers = {str(frame.f_globals.get("__name__")) for frame, _ in traceback.walk_stack(sys._getframe())}
            self._unprotected = (
                f"{type(optimizer).__name__}.step() was called outside the Trainer of {FRAMEWORKS}, so "
                f"this training is NOT protected: {after_failure(allowed - used)}. To protect its loop, write "
                f"(docs/guides/protect.md):{lines_to_add(callers)}"
            )
            self._updates_left -= 1
            if self._updates_left >= 0:
                return
            may_protect = Session.latest is not None or self._has_trainer or code.mentions(_PROTECTION)
            if self._option == "--experiment" and not may_protect:
                refuse(NO_TRAINER + lines_to_add(callers))
            self._warn()

    def _at_exit(self) -> None:
        if Session.latest is None and not self._warned and not hasattr(sys, "last_value"):
            self._warn()

    def _warn(self) -> None:
        self._warned = True
        if os.environ.get("RANK", "0") == "0" and os.getpid() == self._pid:
            terminal.warning(f"{self._option}: {self._unprotected}")


def _is_protected() -> bool:
    """Whether the script is in a loop that it has protected itself."""
    return Session.latest is not None and not Session.latest.over
