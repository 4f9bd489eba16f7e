"""The callback that connects the training loop of transformers.Trainer to Holdfast:

on_step_begin      commits the previous step, which has been logged, evaluated and saved by then
on_train_begin     after a failure, restores weights, optimizer state, the Trainer's counters and callback state
each epoch         finished epochs are skipped, and the current one resumes at the next batch
on_train_end       commits the last step with the result of train(), which a restarted script gets again
"""

from __future__ import annotations

import json
import math
import os
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from itertools import takewhile
from numbers import Real
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Final

import torch
from transformers import Trainer, TrainerCallback
from transformers.trainer import TRAINER_STATE_NAME
from transformers.trainer_callback import ExportableState
from transformers.trainer_utils import get_last_checkpoint

from holdfast.ckpt.memory.history import Histories, RestoresHistories
from holdfast.ckpt.snapshot_metadata import log_entries
from holdfast.proto import env
from holdfast.proto.recovery.interval import Every

from ...base.compat import features
from ...base.compat.framework_tables import ACCELERATE, TRANSFORMERS, TRL
from ...base.device import rng
from ...base.recovery.restorable import SavedProgress
from .. import startup
from ..data.accelerate_loaders import follow, is_prepared
from ..data.epoch_loader import Epochs
from ..loop import ProtectedLoop
from ..snapshot.sequence import repeats_script
from ..state.adapters import FrameworkRecord
from ..state.objects import labelled
from .automatic import SEARCH, announcement, refuse, refuse_unless_supported
from .callback_roster import CallbackRoster
from .flags import Training
from .framework_state import Extra, named_extra, replace_until, with_held
from .initial_weights import InitialWeights
from .trl_metrics import restore_sums, unlogged_sums
from .trl_rollouts import Rollouts, has_rollouts

_STATE: Final = ("epoch", "global_step", "num_input_tokens_seen", "total_flos")
_BEST: Final = ("best_metric", "best_global_step", "best_model_checkpoint")
_INTERVALS: Final = ("logging_steps", "eval_steps", "save_steps")
_SETTINGS: Final = ("max_steps", "num_train_epochs", "train_batch_size", *_INTERVALS)
_BEGAN: Final = ("_initial_global_step", "_initial_num_input_tokens_seen")
_COUNTS: Final = ("_total_loss_scalar", "_globalstep_last_logged", "current_flos", "_total_train_tokens", *_BEGAN)


def checked_options(trainer: Trainer, options: dict[str, Any]) -> dict[str, Any]:
    """The arguments of a protected train(), without a checkpoint that is partial or not needed."""
    if options.get("trial") is not None:
        refuse(SEARCH)
    weights = next(one.weights for one in trainer.callback_handler.callbacks if isinstance(one, _Keeper))
    asked = None if weights.are_skipped else options.get("resume_from_checkpoint")
    if asked and repeats_script():
        named = get_last_checkpoint(trainer.args.output_dir) if asked is True else asked
        asked = _newest_complete(Path(named)) if named else None
    weights.loads_checkpoint = bool(asked)
    return options | {"resume_from_checkpoint": asked} if "resume_from_checkpoint" in options else options


def _newest_complete(checkpoint: Path) -> str | None:
    """`checkpoint`, or else the newest complete one beside it. The Trainer writes its state file last."""
    numbered = [one for one in checkpoint.parent.glob("checkpoint-*") if one.name.partition("-")[2].isdigit()]
    for one in (checkpoint, *sorted(numbered, key=lambda each: -int(each.name.partition("-")[2]))):
        with suppress(OSError, ValueError):
            json.loads((one / TRAINER_STATE_NAME).read_bytes())
            return str(one)
    return None


def _plain(value: Any) -> Any:
    """A logged value that JSON cannot hold. The Trainer accepts those until it saves a checkpoint."""
    return value.tolist() if hasattr(value, "tolist") else str(value)


_JSON: Final = json.JSONEncoder(default=_plain)


def _as_saved(value: Any) -> Any:
    return json.loads(_JSON.encode(value))


def _record_of(trainer: Trainer, callbacks: list[Any]) -> FrameworkRecord:
    """The parts of trainer_state.json that do not change during training."""
    settings = {name: getattr(trainer.state, name) for name in _SETTINGS}
    arguments = [(type(one).__name__, one.state()["args"]) for one in callbacks]
    plain = json.loads(json.dumps({"settings": settings, "callbacks": arguments}, default=_plain))
    return FrameworkRecord("trainer", device_index=trainer.args.device.index or 0, **plain)


@contextmanager
def protecting(
    trainer: Trainer, every: Every = 1, extra: Extra = (), *, skip: bool = False, announce: bool = False
) -> Iterator[None]:
    """Protect one call of train(), unless it is protected already. Afterwards the trainer is as it was."""
    if any(isinstance(one, _Keeper) for one in trainer.callback_handler.callbacks):
        yield
        return
    refuse_unless_supported(features.FRAMEWORK_TRAINER, TRANSFORMERS, ACCELERATE, *[TRL] * has_rollouts(trainer))
    with ExitStack() as undo:
        trainer.add_callback(keeper := _Keeper(trainer, every, named_extra((), extra), skip, announce, undo))
        undo.callback(trainer.remove_callback, keeper)
        undo.callback(trainer.remove_callback, keeper.first)
        keeper.first.lead()
        yield


class _FirstCallback(TrainerCallback):  # type: ignore[misc]
    """Calls the keeper before the script's callbacks see an event.

    A callback that removes itself makes the Trainer skip the next one, so only the first is sure to get every event.
    """

    def __init__(self, trainer: Trainer, keeper: _Keeper) -> None:
        self._trainer = trainer
        self._keeper = keeper

    def lead(self) -> None:
        """Move to the front, where the script may have inserted a callback. Those behind this one keep their places."""
        callbacks = self._trainer.callback_handler.callbacks
        if callbacks[0] is not self:
            callbacks[:] = [self, *(one for one in callbacks if one is not self)]

    def on_train_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """See _Keeper.before_training()."""
        self._keeper.before_training()

    def on_step_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """See _Keeper.before_step()."""
        self._keeper.before_step()

    def on_substep_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """See _Keeper.count_batch()."""
        self._keeper.count_batch()

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """See _Keeper.count_batch()."""
        self._keeper.count_batch()
        self.lead()

    def on_train_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """See _Keeper.after_training()."""
        self._keeper.after_training()


class _Keeper(TrainerCallback, RestoresHistories):  # type: ignore[misc]
    """Reports the Trainer's progress to Holdfast, and moves the Trainer to the restored step."""

    def __init__(
        self, trainer: Trainer, every: Every, extra: dict[str, Any], skip: bool, announce: bool, undo: ExitStack
    ) -> None:
        self._announce, self._undo = announce, undo
        self._trainer, self._every, self._extra, self._skip = trainer, every, extra, skip
        self._histories = Histories(convert=_as_saved)
        self.first = _FirstCallback(trainer, self)
        self.weights = InitialWeights(trainer, undo)
        self._original_run_epoch = replace_until(undo, trainer, "_run_epoch", self._run_epoch)
        if TRANSFORMERS.at_least("5.25"):
            replace_until(undo, trainer, "get_resumed_dataloader", self._skip_batches)
        else:  # The Trainer calls Accelerate's function directly.
            replace_until(undo, sys.modules[Trainer.__module__], "skip_first_batches", self._skip_batches)
        self._original_finalize = replace_until(undo, trainer, "_finalize_training", self._finalize)
        self._original_init_state = replace_until(undo, trainer, "_init_training_state", self._init_state)
        self._first_epoch = 0  # Of the checkpoint that the script resumes from.
        self._begun = self._in_epoch = False
        self._metrics: dict[str, Any] | None = None  # What train() returns, once it has ended.
        self._final: dict[str, Any] | None = None  # The restored state, if train() had ended.

    def on_train_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """The keeper is the last callback, so that it undoes what the others change in this event."""
        self._begin()

    def _begin(self) -> None:
        """Protect and restore the state. By now everything is wrapped and on its device, and no step has run."""
        if self._begun:
            return
        self._begun = True
        trainer = self._trainer
        args = trainer.args
        self._roster = CallbackRoster(
            lambda: trainer.callback_handler.callbacks, lambda one: one is self or one is self.first
        )
        self.weights.pause()
        kept = {"model": trainer.model_wrapped, "optimizer": trainer.optimizer.optimizer, "trainer": self}
        kept["scheduler"] = trainer.lr_scheduler
        kept["framework record"] = self._record = _record_of(trainer, self._callbacks())
        if has_rollouts(trainer):
            kept["generated completions"] = Rollouts(trainer)
        if trainer.accelerator.scaler is not None:
            kept["scaler"] = trainer.accelerator.scaler
        loader = trainer.callback_handler.train_dataloader
        self._committed = trainer.state.global_step
        training = Training(
            step=lambda: trainer.state.global_step,
            has_updated=lambda: trainer.state.global_step != self._committed,
            loader=loader,
            undo=self._undo,
        )
        elsewhere = [trainer.optimizer, trainer.state, trainer.control]
        objects = with_held(kept, self._extra, self._owners, elsewhere, training)
        self._run = run = ProtectedLoop(objects, every=self._every, skip=self._skip)
        self.weights.restored(run)
        if self._announce and run.is_first_process:
            run.notify(announcement(trainer, trainer.model, [kept["optimizer"]]))
        run.other_loaders.cached = True
        per_step = args.gradient_accumulation_steps
        track = follow if is_prepared(loader) else Epochs
        self._epochs = run.track_position(lambda: track(loader, self._resume, args.device), per_step)
        self._committed = trainer.state.global_step
        if run.step:
            for name in ("eval_on_start", "ignore_data_skip"):
                replace_until(self._undo, args, name, False)

    def _resume(self) -> None:
        """Call before the first batch after a restore is read."""
        self._run.restore_rng()
        self._run.restorer.report_unprotected(self._roster.apply())

    def _owners(self) -> dict[str, Any]:
        trainer, accelerator = self._trainer, self._trainer.accelerator
        callbacks = labelled(self._roster.known())
        prepared = {name: getattr(accelerator, f"_{name}") for name in ("models", "optimizers", "custom_objects")}
        return {
            "trainer": trainer,
            "trainer args": trainer.args,
            **callbacks,
            "accelerator": SimpleNamespace(**prepared),
        }

    def count_batch(self) -> None:
        """Count a batch as used."""
        self._epochs.used += 1

    def before_training(self) -> None:
        """Make a warm standby wait before the callbacks, which start experiment trackers and open logs."""
        if self._begun:
            refuse("auto_find_batch_size cannot change the batch size of a protected training: set a smaller one")
        self.weights.pause()
        if not os.environ.get(env.KEEP_RANKS):  # Ranks that keep running would not repeat the callbacks' collectives.
            startup.end_setup([self._trainer.model_wrapped, self._trainer.optimizer.optimizer])
        self.weights.watch()

    def after_training(self) -> None:
        """Commit the last step once the best model is loaded, and before callbacks may take the model apart."""
        self._begin()
        if self._final is not None:
            self.load_state_dict(self._final)
        if not self._in_epoch:
            self._resume()
        state = self._trainer.state  # The last step's scores do not describe the weights of an earlier, better one.
        self._commit(
            scored=not self._trainer.args.load_best_model_at_end or state.best_global_step == state.global_step
        )
        self._run.end()

    def before_step(self) -> None:
        """Commit the previous step after it is logged, evaluated and saved, and before callbacks see the next one."""
        if not self._in_epoch:
            refuse(f"{type(self._trainer).__name__} is not supported, because it has its own training loop")
        self._commit()

    def _commit(self, *, scored: bool = True) -> None:
        if self._trainer.state.global_step != self._committed:
            self._committed = self._trainer.state.global_step
            logged = takewhile(
                lambda one: one.get("step") == self._committed, reversed(self._trainer.state.log_history)
            )
            numbers = {name: float(value) for one in logged for name, value in one.items() if isinstance(value, Real)}
            self._run.commit(numbers.get("loss", math.nan), numbers if scored else None)
            self._record.values["epoch_rng"] = None
            self.weights.committed(self._run)

    # ---- replacements for the Trainer's own methods ---------------------------------------------------

    def _init_state(self, *given: Any, **named: Any) -> tuple[int, int]:
        """Offer all epochs to a restarted process, because the script's checkpoint may be newer than the snapshot."""
        self._first_epoch, batches = self._original_init_state(*given, **named)
        may_restore = repeats_script() or bool(os.environ.get(env.RESUME))
        return 0 if may_restore else self._first_epoch, batches

    def _run_epoch(self, *, epoch: int, **named: Any) -> None:
        """Under --keep-ranks, an epoch that another rank's loss interrupts continues from the restored step."""
        self._begin()  # The keeper may have been skipped in on_train_begin.
        if self._trainer.is_deepspeed_enabled:
            self._run.keeper.refuse("uses DeepSpeed, which cannot discard an interrupted step")
        self._run.keeper.repeat(lambda: self._rest_of_epoch(epoch, dict(named)), lambda: self._recover(epoch))

    def _recover(self, epoch: int) -> None:
        self._run.recover(epoch)
        self._committed, self._trainer.control.should_epoch_stop = self._trainer.state.global_step, False

    def _rest_of_epoch(self, epoch: int, named: dict[str, Any]) -> None:
        """Run the rest of the epoch, or skip it if it is already finished."""
        epochs, trainer = self._epochs, self._trainer
        if trainer.control.should_training_stop or epoch < (epochs.epoch if self._run.step else self._first_epoch):
            return
        named["epochs_trained"] = self._first_epoch
        if not is_prepared(named["train_dataloader"]):
            named["train_dataloader"] = epochs.loader
        if self._run.step:
            # Stop the Trainer from skipping batches for, or loading RNG state from, the checkpoint that the job began
            # with.
            used = epochs.used if epoch == epochs.epoch else 0
            named |= {"resume_from_checkpoint": os.devnull if used else None, "epochs_trained": epoch}
            named["steps_trained_in_current_epoch"] = used
        # The Trainer resumes at an epoch's beginning with the generators from before it starts the loader.
        is_due = epoch > epochs.epoch and self._in_epoch and trainer.state.global_step != self._committed
        self._record.values["epoch_rng"] = rng.capture(trainer.args.device) if is_due else None
        epochs.begin(epoch)
        self._in_epoch = True
        self._original_run_epoch(epoch=epoch, **named)

    def _finalize(self, *given: Any, **named: Any) -> Any:
        """Keep the metrics that train() returns. If it had ended before, repeat neither logging nor work on files."""
        trainer, log = self._trainer, self._trainer.log

        def logged(metrics: dict[str, Any], *rest: Any, **more: Any) -> None:
            if self._metrics is None:
                log(metrics, *rest, **more)
                self._metrics = dict(metrics)
            metrics.update(self._metrics)

        if self._final is not None:
            trainer.state.best_model_checkpoint = None  # The restored weights are already the best ones.
            trainer._tr_loss = torch.zeros_like(trainer._tr_loss)  # The restored total includes it.
        with ExitStack() as undo:
            replace_until(undo, trainer, "log", logged)
            return self._original_finalize(*given, **named)

    def _skip_batches(self, dataloader: Any, num_batches: int) -> Any:
        """Skip `num_batches` batches without reading them."""
        self._epochs.used = num_batches
        return dataloader

    # ---- the Trainer's state --------------------------------------------------------------------------

    def state_dict(self) -> dict[str, Any]:
        """The Trainer's state other than the model, optimizer and scheduler."""
        trainer, state = self._trainer, self._trainer.state
        log = self._histories.of(state.log_history) or _as_saved(list(state.log_history))
        self._histories.sweep()
        return {
            "state": _JSON.encode({name: getattr(state, name) for name in (*_STATE, *_BEST)}),
            "intervals": json.dumps({name: getattr(state, name) for name in _INTERVALS}),
            "log": log,
            "counts": json.dumps({name: getattr(trainer, name) for name in _COUNTS if name in vars(trainer)}),
            "loss": trainer._tr_loss,
            "unlogged": json.dumps(unlogged_sums(trainer)),
            "callbacks": json.dumps([callback.state()["attributes"] for callback in self._callbacks()]),
            "roster": self._roster.state(),
            "stops": trainer.control.should_training_stop,
            "metrics": _JSON.encode(self._metrics),
        }

    def state_after(self, progress: SavedProgress) -> dict[str, Any]:
        """The state with which the Trainer resumes from another framework's checkpoint."""
        state, step = self.state_dict(), progress.step
        counts = json.loads(state["counts"])
        counts |= dict.fromkeys(counts.keys() & {"_globalstep_last_logged", "_initial_global_step"}, step)
        position = json.loads(state["state"]) | {"global_step": step}
        return state | {"state": json.dumps(position), "counts": json.dumps(counts), "roster": None}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the result of state_dict()."""
        trainer = self._trainer
        history = log_entries(self._histories.restored(state["log"]))
        vars(trainer.state).update(json.loads(state["state"]), log_history=history)
        if self.weights.are_skipped:  # So is the Trainer's own checkpoint, from which it would have taken these.
            vars(trainer.state).update(json.loads(state.get("intervals", "{}")))
        vars(trainer).update(json.loads(state["counts"]), _tr_loss=state["loss"].to(trainer.args.device))
        for callback, attributes in zip(self._callbacks(), json.loads(state["callbacks"]), strict=True):
            vars(callback).update(attributes)
        self._roster.restore(state.get("roster"))
        restore_sums(trainer, json.loads(state.get("unlogged", "{}")))
        trainer.control.should_training_stop = state["stops"]
        self._metrics = json.loads(state.get("metrics", "null"))
        if self._metrics is not None:
            self._final, trainer.control.should_training_stop = state, True

    def _callbacks(self) -> list[Any]:
        """The callbacks that have state."""
        return [one for one in self._roster.initial if isinstance(one, ExportableState)]
