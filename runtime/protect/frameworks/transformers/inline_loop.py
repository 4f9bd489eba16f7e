"""The loop of transformers before 5.3: one method, which keeps its position and its loss in local variables.

Its own resume cannot serve a recovery. It derives the epoch from the step, which is wrong for a stream, and before 4.57
it omits an epoch's last update if that has fewer batches. So the variables get the values of an uninterrupted run:

    after on_train_begin    the epoch to begin with
    get_batch_samples()     the number of the batch; and no batches for the updates that this epoch has already made
"""

from contextlib import ExitStack
from typing import Any

import torch

from ....base.objects.replacement import replace_until
from ...data.accelerate_loaders import is_prepared
from ...refusal import refuse
from ...state import differences
from ..driver import Driver
from .hooks import OWN_LOOP
from .loop import LoopEvents
from .running_call import RunningCall
from .table import LOOP_VARIABLES, TRANSFORMERS


class InlineLoop:
    """See Loop."""

    def __init__(self, trainer: Any, events: LoopEvents, driver: Driver, undo: ExitStack) -> None:
        self._trainer = trainer
        self._events = events
        self._driver = driver
        handler = trainer.callback_handler
        self._original_train_begin = replace_until(undo, handler, "on_train_begin", self._on_train_begin)
        self._original_epoch_begin = replace_until(undo, handler, "on_epoch_begin", self._on_epoch_begin)
        self._original_fetch = replace_until(undo, trainer, "get_batch_samples", self._fetch)
        self._original_load_best = replace_until(undo, trainer, "_load_best_model", self._load_best)
        self._original_log = replace_until(undo, trainer, "log", self._log)
        self.skipped_batches = 0
        self._is_resuming = False
        self._batches_behind = 0
        self._owes_best = False

    @property
    def loss(self) -> torch.Tensor:
        """See Loop."""
        loss: torch.Tensor = self._call.get("tr_loss")
        return loss

    @loss.setter
    def loss(self, value: torch.Tensor) -> None:
        self._call.set(tr_loss=value)

    def _on_train_begin(self, args: Any, state: Any, control: Any) -> Any:
        trainer = self._trainer
        if (call := RunningCall.with_variables(LOOP_VARIABLES)) is None:
            refuse(OWN_LOOP.format(type(trainer).__name__))
        self._call = call
        trainer.control = self._original_train_begin(args, state, control)
        self._events.begin()  # Its callback may have been skipped.
        if self._driver.step:
            # The Trainer must neither skip batches for the checkpoint that the job began with, nor load its RNG state.
            call.set(epochs_trained=self._pass_epochs(), steps_trained_in_current_epoch=0, resume_from_checkpoint=None)
            self._is_resuming = True
        return trainer.control

    def _pass_epochs(self) -> int:
        """Announce the finished epochs to the callbacks, as later releases do. Returns the next one."""
        trainer = self._trainer
        args = trainer.args
        count: int = self._call.get("num_train_epochs")
        batches = self._call.get("len_dataloader") or args.max_steps * args.gradient_accumulation_steps
        for epoch in range(count):
            if not self._events.has_finished(epoch, first_epoch=0, batches=batches):
                return epoch
            trainer.control = self._original_epoch_begin(args, trainer.state, trainer.control)
            self._events.pass_over(epoch)
            if trainer.control.should_training_stop:
                break
        self._events.before_summary()
        return count

    def _on_epoch_begin(self, args: Any, state: Any, control: Any) -> Any:
        control = self._original_epoch_begin(args, state, control)
        call = self._call
        self._batches_behind = 0
        self._events.enter(call.get("epoch"), call.get("steps_in_epoch"))
        if not is_prepared(call.get("epoch_dataloader")):
            call.set(epoch_dataloader=self._driver.epochs.loader)
        if call.get("epoch") and call.get("steps_trained_in_current_epoch"):
            self._note_own_order(call.get("epoch_dataloader"))
        return control

    def _note_own_order(self, loader: Any) -> None:
        """To skip batches, transformers 4 uses a copy of the loader, which Accelerate may set to epoch 0."""
        is_reached = self._trainer.args.world_size == 1 or hasattr(getattr(loader, "dataset", None), "set_epoch")
        if is_reached and not TRANSFORMERS.at_least("5.0"):
            differences.note("the resumed epoch keeps its order, which transformers 4 may replace with the first's")

    def _fetch(self, iterator: Any, count: int, *given: Any, **named: Any) -> Any:
        if self._is_resuming:
            self._is_resuming = False
            self._move_to_batch()
        if self._batches_behind:
            # After a change of the batch size, the position may be inside an update, which then gets the rest.
            used = min(count, self._batches_behind)
            self._batches_behind -= used
            count -= used
            if not count:
                return [], None
        self.skipped_batches = self._call.get("steps_skipped") or 0
        return self._original_fetch(iterator, count, *given, **named)

    def _move_to_batch(self) -> None:
        epochs = self._driver.epochs
        self._batches_behind = epochs.used
        if self._call.get("steps_skipped") is not None and not epochs.moved and epochs.used:
            self._call.set(steps_skipped=self.skipped_batches)
            self._batches_behind -= self.skipped_batches
        self._call.set(step=self._batches_behind - 1)

    def _load_best(self) -> None:
        self._owes_best = self._call.is_caller() and self._events.keeps_last_weights()
        if not self._owes_best:
            self._original_load_best()

    def _log(self, logs: dict[str, Any], *given: Any, **named: Any) -> None:
        if self._trainer.is_in_train or not self._driver.has_begun or logs is not self._call.get("metrics"):
            self._original_log(logs, *given, **named)
            return
        self._events.log_summary(self._original_log, logs, *given, **named)
        if self._owes_best:
            self._original_load_best()
