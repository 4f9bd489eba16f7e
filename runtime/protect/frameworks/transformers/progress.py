"""The stored state of a transformers.Trainer's loop: its counters, its log, its callbacks, and how it has ended."""

import json
import os
from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import Any, Final

from transformers import EarlyStoppingCallback, Trainer
from transformers.trainer_callback import ExportableState

from holdfast.ckpt.memory.history import Histories
from holdfast.ckpt.snapshot_metadata import log_entries

from ...state.adapters import FrameworkRecord
from ...state.objects import labelled
from ..callback_roster import CallbackRoster
from .loop import Loop
from .trl_metrics import restore_sums, unlogged_sums

_STATE: Final = ("epoch", "global_step", "num_input_tokens_seen", "total_flos")
_BEST: Final = ("best_metric", "best_global_step", "best_model_checkpoint")
INTERVALS: Final = ("logging_steps", "eval_steps", "save_steps")
_SETTINGS: Final = ("max_steps", "num_train_epochs", "train_batch_size", *INTERVALS)
_BEGAN: Final = ("_initial_global_step", "_initial_num_input_tokens_seen", "initial_num_input_tokens_seen_for_session")
_COUNTS: Final = ("_total_loss_scalar", "_globalstep_last_logged", "current_flos", "_total_train_tokens", *_BEGAN)


def _plain(value: Any) -> Any:
    """A logged value that JSON cannot hold. The Trainer accepts those until it saves a checkpoint."""
    return value.tolist() if hasattr(value, "tolist") else str(value)


JSON: Final = json.JSONEncoder(default=_plain)


def _as_saved(value: Any) -> Any:
    return json.loads(JSON.encode(value))


class Progress:
    """What training has changed in the Trainer and in the callbacks that export their state."""

    def __init__(self, trainer: Trainer, roster: CallbackRoster, loop: Loop) -> None:
        self._loop = loop
        self._trainer = trainer
        self._roster = roster
        self._histories = Histories(convert=_as_saved)
        self._callbacks = [callback for callback in roster.initial if isinstance(callback, ExportableState)]
        settings = {name: getattr(trainer.state, name) for name in _SETTINGS}
        arguments = [(type(callback).__name__, callback.state()["args"]) for callback in self._callbacks]
        facts = _as_saved({"settings": settings, "callbacks": arguments})
        self.record = FrameworkRecord("trainer", device_index=trainer.args.device.index or 0, **facts)
        """The parts of trainer_state.json that do not change during training."""

    def capture(self) -> dict[str, Any]:
        """The fields with Scope.PROGRESS."""
        trainer = self._trainer
        state = trainer.state
        log = self._histories.of(state.log_history) or _as_saved(list(state.log_history))
        self._histories.sweep()
        return {
            "state": JSON.encode({name: getattr(state, name) for name in (*_STATE, *_BEST)}),
            "log": log,
            "counts": json.dumps({name: getattr(trainer, name) for name in _COUNTS if name in vars(trainer)}),
            "loss": self._loop.loss,
            "skipped": self._loop.skipped_batches,
            "unlogged": json.dumps(unlogged_sums(trainer)),
            "callbacks": json.dumps([callback.state()["attributes"] for callback in self._callbacks]),
            "roster": self._roster.state(),
        }

    def restore(self, progress: Mapping[str, Any]) -> None:
        """Apply the result of capture()."""
        trainer = self._trainer
        history = log_entries(self._histories.restored(progress["log"]))
        vars(trainer.state).update(json.loads(progress["state"]), log_history=history)
        vars(trainer).update(json.loads(progress["counts"]))
        self._loop.loss = progress["loss"].to(trainer.args.device)
        self._loop.skipped_batches = progress.get("skipped", 0)
        names = [name for name, _ in self.record.stored_facts.get("callbacks", ())]
        for callback, attributes in paired(self._callbacks, names, json.loads(progress["callbacks"])):
            vars(callback).update(attributes)
        self._roster.restore(progress.get("roster"))
        restore_sums(trainer, json.loads(progress.get("unlogged", "{}")))

    def reopen(self, summary: Mapping[str, Any]) -> None:
        """Undo the accounting at the end of train(), which has returned `summary`, because the training continues."""
        trainer = self._trainer
        trainer._total_loss_scalar -= self._loop.loss.item()
        history = trainer.state.log_history
        if history and history[-1].get("train_runtime") == summary.get("train_runtime", False):
            trainer.state.log_history = history[:-1]

    def scores(self) -> str:
        """As JSON, what an evaluation changes: the best checkpoint, and the patience that has been used."""
        best = {name: getattr(self._trainer.state, name) for name in _BEST}
        counters = [callback.early_stopping_patience_counter for callback in self._early_stoppers()]
        return JSON.encode({"best": best, "counters": counters})

    def restore_scores(self, scores: str) -> None:
        """Undo an evaluation that only a stop has caused. Its checkpoint stays the best if it has replaced the last."""
        stored = json.loads(scores)
        if (path := stored["best"]["best_model_checkpoint"]) is None or os.path.isdir(path):
            vars(self._trainer.state).update(stored["best"])
        for callback, counter in zip(self._early_stoppers(), stored["counters"], strict=False):
            callback.early_stopping_patience_counter = counter

    def _early_stoppers(self) -> list[Any]:
        return [callback for callback in self._callbacks if isinstance(callback, EarlyStoppingCallback)]

    def satisfied_callback(self) -> str:
        """The name of a subclass of EarlyStoppingCallback that has stopped the loop by a rule of its own, or ""."""
        name = self._roster.stopper()
        is_early_stopping = isinstance(labelled(self._roster.known()).get(name), EarlyStoppingCallback)
        return name if is_early_stopping and not self.exhausted_patience() else ""

    def has_callback(self, name: str) -> bool:
        """Whether the script has a callback with this name."""
        return name in labelled(self._roster.known())

    def forget_missing_best(self) -> None:
        """As the Trainer does on its own resume, forget the best checkpoint if it has been moved or removed."""
        state = self._trainer.state
        if state.best_model_checkpoint is not None and not os.path.isdir(state.best_model_checkpoint):
            state.best_model_checkpoint = None

    def exhausted_patience(self) -> int:
        """The patience that one of the script's EarlyStoppingCallbacks has used up, or 0."""
        for callback in self._early_stoppers():
            patience = max(1, int(callback.early_stopping_patience))
            if callback.early_stopping_patience_counter >= patience:
                return patience
        return 0


def paired(callbacks: Sequence[Any], names: Sequence[str], stored: Sequence[Any]) -> list[tuple[Any, Any]]:
    """Pair callbacks with the `stored` attributes of their class. Several of one class are taken in order.

    The first releases have stored no `names`. The names of the attributes then stand for the class.
    """
    has_names = len(names) == len(stored)
    waiting: dict[object, list[Any]] = defaultdict(list)
    for number, attributes in enumerate(stored):
        waiting[names[number] if has_names else frozenset(attributes)].append(attributes)
    pairs = []
    for callback in callbacks:
        key = type(callback).__name__ if has_names else frozenset(callback.state()["attributes"])
        if waiting[key]:
            pairs.append((callback, waiting[key].pop(0)))
    return pairs
