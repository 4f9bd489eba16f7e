"""The loop of transformers 5.3 and later, whose method for an epoch takes its position as arguments."""

import os
from contextlib import ExitStack
from functools import partial
from typing import Any

import torch

from ....base.objects.replacement import replace_until
from ...data.accelerate_loaders import is_prepared
from ..driver import Driver, may_restore
from .loop import LoopEvents


class SplitLoop:
    """See Loop."""

    skipped_batches = 0

    def __init__(self, trainer: Any, events: LoopEvents, driver: Driver, undo: ExitStack) -> None:
        self._trainer = trainer
        self._events = events
        self._driver = driver
        self._original_init_state = replace_until(undo, trainer, "_init_training_state", self._init_state)
        self._original_run_epoch = replace_until(undo, trainer, "_run_epoch", self._run_epoch)
        self._original_finalize = replace_until(undo, trainer, "_finalize_training", self._finalize)
        self._first_epoch = 0  # Of the checkpoint that the script resumes from.

    @property
    def loss(self) -> torch.Tensor:
        """See Loop."""
        loss: torch.Tensor = self._trainer._tr_loss
        return loss

    @loss.setter
    def loss(self, value: torch.Tensor) -> None:
        self._trainer._tr_loss = value

    def _init_state(self, *given: Any, **named: Any) -> tuple[int, int]:
        """Offer all epochs to a restarted process, because the script's checkpoint may be newer than the snapshot."""
        self._first_epoch, batches = self._original_init_state(*given, **named)
        return 0 if may_restore() else self._first_epoch, batches

    def _run_epoch(self, *, epoch: int, **named: Any) -> None:
        self._events.begin()  # Its callback may have been skipped in on_train_begin.
        epochs = self._driver.epochs
        if self._events.has_finished(epoch, first_epoch=self._first_epoch, batches=named["steps_in_epoch"]):
            self._events.pass_over(epoch)
            return
        self._events.enter(epoch, named["steps_in_epoch"])
        named["epochs_trained"] = self._first_epoch
        if not is_prepared(named["train_dataloader"]):
            named["train_dataloader"] = epochs.loader
        if self._driver.step:
            # The Trainer must neither skip batches for the checkpoint that the job began with, nor load its RNG state.
            named |= {"resume_from_checkpoint": os.devnull if epochs.used else None, "epochs_trained": epoch}
            named["steps_trained_in_current_epoch"] = epochs.used
        self._original_run_epoch(epoch=epoch, **named)

    def _finalize(self, *given: Any, **named: Any) -> Any:
        self._events.before_summary()
        with ExitStack() as undo:
            replace_until(undo, self._trainer, "log", partial(self._events.log_summary, self._trainer.log))
            return self._original_finalize(*given, **named)
