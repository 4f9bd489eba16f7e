"""Connects the training loop of transformers.Trainer to the Driver:

on_train_begin        restores weights, optimizer state, the Trainer's counters and callback state
each epoch            finished epochs are skipped, and the current one resumes at the next batch
get_batch_samples()   commits the previous step, which has been logged, evaluated and saved by then
on_train_end          commits the last step with the result of train(), which a restarted script gets again
"""

import json
import math
import os
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from itertools import takewhile
from numbers import Real
from operator import attrgetter
from pathlib import Path
from types import SimpleNamespace
from typing import Any, ClassVar, Final

import torch
from transformers import Trainer, TrainerCallback
from transformers.trainer import TRAINER_STATE_NAME
from transformers.trainer_utils import get_last_checkpoint

from holdfast.ckpt.memory.history import RestoresHistories
from holdfast.ckpt.saver.step_selection import BEST_STEP
from holdfast.proto import env

from ....base.compat import features
from ....base.compat.framework_tables import ACCELERATE
from ....base.device import rng
from ....base.objects.replacement import replace_until
from ....base.recovery.restorable import SavedProgress
from ....base.repeat import launch
from ....base.state.inspection import all_items, attributes_of
from ...data.accelerate_loaders import follow, is_prepared
from ...data.epoch_loader import Epochs
from ...refusal import refuse, refuse_unless_supported
from ...snapshot.sequence import repeats_script
from ...state.objects import labelled
from ..callback_roster import CallbackRoster
from ..declared_objects import CallbackStates
from ..driver import Driver, Settings, may_restore
from ..interface import Integration, Parts, Scope, StepResult
from ..own_checkpoint import OwnCheckpoint
from .global_batch import KeptBatch
from .hooks import OWN_LOOP, SEARCH
from .initial_weights import InitialWeights
from .inline_loop import InlineLoop
from .loop import Loop
from .progress import INTERVALS, JSON, Progress
from .split_loop import SplitLoop
from .table import TRANSFORMERS, TRL
from .trl_rollouts import Rollouts, has_rollouts

_SETTINGS: Final = (
    *("learning_rate", "weight_decay", "max_grad_norm", "lr_scheduler_type", "label_smoothing_factor", "seed"),
    *("per_device_train_batch_size", "gradient_accumulation_steps", "neftune_noise_alpha", "data_seed", "warmup_steps"),
    *("max_length", "packing", "beta", "loss_type", "temperature", "num_generations", "assistant_only_loss"),
)
"""The arguments of transformers and TRL that define an experiment."""
_LOADING: Final = (
    "_load_from_checkpoint",
    "_load_optimizer_and_scheduler",
    "_load_scaler",
    "_load_callback_state",
    "_load_rng_state",
)
_REUSES_BATCHES: Final = "later steps train on the completions that the trainer generates for a batch"


def _settings_of(trainer: Trainer) -> dict[str, Any]:
    values = {name: value for name, value in attributes_of(trainer.args).items() if name in _SETTINGS}
    for model in (trainer.model, attributes_of(trainer.model).get("_modules", {}).get("base_model")):
        for _, adapter in all_items(attributes_of(model).get("peft_config")):
            values |= {name: attributes_of(adapter).get(name) for name in ("lora_alpha", "lora_dropout")}
    return values


def _tokenizer_of(trainer: Trainer) -> Any:
    """What the Trainer would save beside the model."""
    if trainer.processing_class is not None:
        return trainer.processing_class
    return attributes_of(trainer.data_collator).get("tokenizer")


def checked_options(trainer: Trainer, options: dict[str, Any]) -> dict[str, Any]:
    """The arguments of a protected train(), without a checkpoint that is partial or not needed."""
    if options.get("trial") is not None:
        refuse(SEARCH)
    integration = next(one for one in trainer.callback_handler.callbacks if isinstance(one, _Integration))
    asked = options.get("resume_from_checkpoint")
    chosen = integration.checkpoint_to_load(asked)
    return options if chosen is asked else options | {"resume_from_checkpoint": chosen}


def _newest_complete(checkpoint: Path) -> str | None:
    """`checkpoint`, or else the newest complete one beside it. The Trainer writes its state file last."""
    numbered = [one for one in checkpoint.parent.glob("checkpoint-*") if one.name.partition("-")[2].isdigit()]
    for one in (checkpoint, *sorted(numbered, key=lambda each: -int(each.name.partition("-")[2]))):
        with suppress(OSError, ValueError):
            json.loads((one / TRAINER_STATE_NAME).read_bytes())
            return str(one)
    return None


@contextmanager
def protecting(trainer: Trainer, settings: Settings) -> Iterator[None]:
    """Protect one call of train(), unless it is protected already. Afterwards the trainer is as it was."""
    if any(isinstance(callback, _Integration) for callback in trainer.callback_handler.callbacks):
        yield
        return
    refuse_unless_supported(features.FRAMEWORK_TRAINER, TRANSFORMERS, ACCELERATE)
    if has_rollouts(trainer):
        refuse_unless_supported(features.FRAMEWORK_TRAINER, TRL)
    with ExitStack() as undo:
        trainer.add_callback(integration := _Integration(trainer, settings, undo))
        undo.callback(trainer.remove_callback, integration)
        undo.callback(trainer.remove_callback, integration.first)
        integration.first.lead()
        yield


class _FirstCallback(TrainerCallback):  # type: ignore[misc]
    """Calls the integration before the script's callbacks see an event.

    A callback that removes itself makes the Trainer skip the next one, so only the first is sure to get every event.
    """

    def __init__(self, trainer: Trainer, integration: _Integration) -> None:
        self._trainer = trainer
        self._integration = integration

    def lead(self) -> None:
        """Move to the front, where the script may have inserted a callback. Those behind this one keep their places."""
        callbacks = self._trainer.callback_handler.callbacks
        if callbacks[0] is not self:
            callbacks[:] = [self, *(one for one in callbacks if one is not self)]

    def on_train_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """See _Integration.before_training()."""
        self._integration.before_training()

    def on_step_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """See _Integration.before_step()."""
        self._integration.before_step()

    def on_substep_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """See _Integration.count_batch()."""
        self._integration.count_batch(is_last=False)

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """See _Integration.count_batch()."""
        self._integration.count_batch(is_last=True)
        self.lead()

    def on_epoch_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """See _Integration.after_batches()."""
        self._integration.after_batches()

    def on_train_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """See _Integration.after_training()."""
        self._integration.after_training()


class _Integration(Integration, TrainerCallback, RestoresHistories):  # type: ignore[misc]
    """Reports the Trainer's progress to the Driver, and moves the Trainer to the restored step."""

    FIELDS: ClassVar[Mapping[str, Scope]] = {
        **dict.fromkeys(
            ("state", "log", "counts", "loss", "unlogged", "callbacks", "roster", "skipped"), Scope.PROGRESS
        ),
        **dict.fromkeys(("intervals", "stops", "metrics", "before_best"), Scope.LAUNCH),
        **dict.fromkeys(("generators", "scores_at_stop", "satisfied"), Scope.LAUNCH),
    }

    def __init__(self, trainer: Trainer, settings: Settings, undo: ExitStack) -> None:
        self._trainer = trainer
        self._undo = undo
        self._driver = Driver(self, trainer, settings, undo)
        self.first = _FirstCallback(trainer, self)
        self.weights = InitialWeights(trainer, undo)
        self._kept = KeptBatch(trainer, undo)
        self._original_fetch = replace_until(undo, trainer, "get_batch_samples", self._fetch)
        if hasattr(Trainer, "get_resumed_dataloader"):
            replace_until(undo, trainer, "get_resumed_dataloader", self._skip_batches)
        else:  # The Trainer calls Accelerate's function directly.
            replace_until(undo, sys.modules[Trainer.__module__], "skip_first_batches", self._skip_batches)
        form = SplitLoop if hasattr(Trainer, "_run_epoch") else InlineLoop
        self._loop: Loop = form(trainer, self, self._driver, undo)
        self._own = OwnCheckpoint(TRAINER_STATE_NAME)
        self._own_path: str | None = None
        if may_restore() and not trainer.is_fsdp_enabled:  # Under FSDP, the other ranks would wait for this one.
            places = [(trainer, name) for name in _LOADING]
            for owner, name in (*places, (sys.modules[Trainer.__module__], "deepspeed_load_checkpoint")):
                replace_until(undo, owner, name, partial(self._own.try_loading, getattr(owner, name)))
        self._is_traced = env.TRACE in os.environ
        self._epoch_batches = 0
        self._in_epoch = False
        self._metrics: dict[str, Any] | None = None  # What train() returns, once it has ended.
        self._is_final = False  # Whether train() had ended in the restored state, and has nothing left to do.
        self._is_reopened = False  # Whether it had ended in an earlier launch, and continues.
        self._before_best = False  # Whether the last step is committed before the best model is loaded.
        self._summed_loss = (0, 0.0)  # A step, and the running sum after it.
        self._scores_at_stop = ""  # From before the evaluation that follows a stop within an epoch.
        self._satisfied = ""  # See Progress.satisfied_callback().
        self._restored: Mapping[str, Any] = {}

    def checkpoint_to_load(self, asked: Any) -> Any:
        """The value of resume_from_checkpoint, in place of the script's."""
        folder = self._trainer.args.output_dir
        named = (os.path.isdir(folder) and get_last_checkpoint(folder)) if asked is True else asked
        wanted = os.fspath(named) if named else None
        path = self._own.choose(wanted)
        if asked and may_restore() and not repeats_script() and not (path and os.path.isdir(path)):
            self._own.failed(ValueError(f"resume_from_checkpoint={asked}: there is no such checkpoint"))
        if path != wanted or may_restore():
            path = _newest_complete(Path(path)) if path else None
            asked = None if self.weights.are_skipped else path
        self._own_path = path
        self.weights.loads_checkpoint = bool(asked)
        return asked

    # ---- the Integration interface --------------------------------------------------------------------

    def parts(self) -> Parts:
        """See Integration."""
        trainer = self._trainer
        handler = trainer.callback_handler
        self._roster = CallbackRoster(lambda: handler.callbacks, lambda one: one is self or one is self.first)
        self._roster.watch_stops(handler, partial(attrgetter("control.should_training_stop"), trainer), self._undo)
        self._progress = Progress(trainer, self._roster, self._loop)
        objects = {"model": trainer.model_wrapped, "optimizer": trainer.optimizer.optimizer, "trainer": self}
        objects["scheduler"] = trainer.lr_scheduler
        objects["framework record"] = self._progress.record
        objects["callback states"] = CallbackStates(lambda: {"trainer": trainer, **labelled(self._roster.known())})
        if has_rollouts(trainer):
            objects["generated completions"] = Rollouts(trainer)
        if trainer.accelerator.scaler is not None:
            objects["scaler"] = trainer.accelerator.scaler
        loader = handler.train_dataloader
        track = follow if is_prepared(loader) else Epochs
        return Parts(
            objects=objects,
            owners=self._owners,
            registered=self._registered,
            elsewhere=[trainer.optimizer, trainer.state, trainer.control],
            model=trainer.model,
            optimizers=[objects["optimizer"]],
            roster=self._roster,
            loader=loader,
            follow=lambda: track(loader, self._driver.restore_generators, trainer.args.device),
            batches_per_step=trainer.args.gradient_accumulation_steps,
            ends_by_steps=True,
            global_batch=self._kept.keeping,
            keeps_batches_because=_REUSES_BATCHES if has_rollouts(trainer) else "",
            settings=_settings_of(trainer),
            tokenizer=_tokenizer_of(trainer),
        )

    def _owners(self) -> dict[str, Any]:
        trainer = self._trainer
        return {
            "trainer": trainer,
            "trainer args": trainer.args,
            **labelled(self._roster.known()),
            "accelerator": SimpleNamespace(**self._prepared()),
        }

    def _prepared(self) -> dict[str, list[object]]:
        """What the accelerator's save_state() saves."""
        accelerator = self._trainer.accelerator
        return {name: getattr(accelerator, f"_{name}") for name in ("models", "optimizers", "custom_objects")}

    def _registered(self) -> dict[str, object]:
        return {
            f"accelerator {name}[{number}]": thing
            for name, things in self._prepared().items()
            for number, thing in enumerate(things)
        }

    def completed_steps(self) -> int:
        """See Integration."""
        return int(self._trainer.state.global_step)

    def saved_steps(self, objects: Mapping[str, Any]) -> int:
        """See Integration."""
        return int(json.loads(objects["trainer"]["state"])["global_step"])

    def own_steps(self) -> int:
        """See Integration."""
        return 0 if self._own.has_failed else self.completed_steps()

    def finish_step(self) -> StepResult:
        """See Integration. The last step's scores do not describe the weights of an earlier, better one."""
        step = self.completed_steps()
        logged = takewhile(lambda entry: entry.get("step") == step, reversed(self._trainer.state.log_history))
        numbers = {name: float(value) for entry in logged for name, value in entry.items() if isinstance(value, Real)}
        loss = numbers.get("loss", self._unlogged_loss(step) if self._is_traced else math.nan)
        if self._metrics is not None and (best := self._loaded_step()):
            return StepResult(loss, {BEST_STEP: float(best)})
        return StepResult(loss, numbers)

    def _unlogged_loss(self, step: int) -> float:
        """This rank's loss, from the Trainer's running sum. It waits for the device, so only a tool asks for it."""
        before, total = self._summed_loss
        self._summed_loss = step, float(self._loop.loss)
        return self._summed_loss[1] - total if before == step - 1 else math.nan

    def _prefers_earlier_step(self) -> bool:
        state = self._trainer.state
        return bool(self._trainer.args.load_best_model_at_end) and state.best_global_step != state.global_step

    def _loaded_step(self) -> int:
        """The earlier step whose weights the last commit has, once train() has ended. 0 if it has its own."""
        is_loaded = self._prefers_earlier_step() and not self._before_best
        return int(self._trainer.state.best_global_step or 0) if is_loaded else 0

    def why_finished(self) -> str:
        """See Integration."""
        state = self._trainer.state
        if state.global_step >= state.max_steps:
            return f"the script's training ends at step {state.max_steps}"
        if patience := self._progress.exhausted_patience():
            return f"early stopping has used up its patience of {patience}; raise that to continue"
        if self._satisfied:
            return f"{self._satisfied} has stopped the training early; remove that callback to continue"
        return "the script has no epoch left, or a callback has stopped it"

    def capture(self) -> dict[str, Any]:
        """See Integration."""
        trainer = self._trainer
        return self._progress.capture() | {
            "intervals": json.dumps({name: getattr(trainer.state, name) for name in INTERVALS}),
            "stops": trainer.control.should_training_stop,
            "metrics": JSON.encode(self._metrics),
            "before_best": self._before_best,
            "generators": self._driver.generators_at_stop,
            "scores_at_stop": self._scores_at_stop,
            "satisfied": self._satisfied or self._progress.satisfied_callback(),
        }

    def state_after(self, progress: SavedProgress) -> dict[str, Any]:
        """The state with which the Trainer resumes from another framework's checkpoint."""
        state = self.state_dict()
        counts = json.loads(state["counts"])
        counts |= dict.fromkeys(counts.keys() & {"_globalstep_last_logged", "_initial_global_step"}, progress.step)
        position = json.loads(state["state"]) | {"global_step": progress.step}
        return state | {"state": json.dumps(position), "counts": json.dumps(counts), "roster": None}

    def restore_progress(self, progress: Mapping[str, Any]) -> None:
        """See Integration."""
        self._restored = progress
        self._progress.restore(progress)

    def restore_decisions(self, decisions: Mapping[str, Any]) -> None:
        """See Integration."""
        trainer = self._trainer
        if self.weights.are_skipped:  # So is the Trainer's own checkpoint, from which it would have taken these.
            vars(trainer.state).update(json.loads(decisions.get("intervals", "{}")))
        self._read_ending(decisions)
        self._is_final = self._metrics is not None
        trainer.control.should_training_stop = decisions["stops"] or self._is_final

    def begin_launch(self, earlier: Mapping[str, Any]) -> None:
        """See Integration."""
        self._read_ending(earlier)
        if self._scores_at_stop:
            self._progress.restore_scores(self._scores_at_stop)
            self._scores_at_stop = ""
        if not self._progress.has_callback(self._satisfied):
            self._satisfied = ""
        self._progress.forget_missing_best()
        self._trainer.control.should_training_stop = self._is_complete()
        self._is_final = self._metrics is not None and self._is_complete()
        if self._metrics is not None and not self._is_final:
            self._progress.reopen(self._metrics)
            self._metrics = None
            self._is_reopened = True

    def _read_ending(self, decisions: Mapping[str, Any]) -> None:
        self._metrics = json.loads(decisions.get("metrics", "null"))
        self._before_best = decisions.get("before_best", False)
        self._driver.generators_at_stop = decisions.get("generators")
        self._scores_at_stop = decisions.get("scores_at_stop", "")
        self._satisfied = decisions.get("satisfied", "")

    def _is_complete(self) -> bool:
        """Whether the script's own limits allow no further step, whichever callback has stopped the loop."""
        state = self._trainer.state
        if state.global_step >= state.max_steps or self._satisfied or self._progress.satisfied_callback():
            return True
        return not self._scores_at_stop and bool(self._progress.exhausted_patience())

    def resumed(self) -> None:
        """Give a training that continues its last weights back, if it has ended by loading the best ones."""
        trainer = self._trainer
        if not self._is_reopened:
            return
        has_best_weights = self._loaded_step() > 0
        self._before_best = False
        if not has_best_weights:
            return
        best = Path(trainer.state.best_model_checkpoint or os.path.join(trainer.args.output_dir, "checkpoint"))
        last = best.with_name(f"checkpoint-{trainer.state.global_step}")
        if (last / TRAINER_STATE_NAME).exists() and not (trainer.is_deepspeed_enabled or trainer.is_fsdp_enabled):
            trainer._load_from_checkpoint(str(last))
        else:
            self._driver.inexact(
                f"training continues with the weights of step {trainer.state.best_global_step}, which "
                f"load_best_model_at_end has loaded: those of step {trainer.state.global_step} were not saved"
            )

    # ---- the Trainer's events -------------------------------------------------------------------------

    def before_training(self) -> None:
        """Make a warm standby wait before the callbacks, which start experiment trackers and open logs."""
        if self._driver.has_begun:
            refuse("auto_find_batch_size cannot change the batch size of a protected training: set a smaller one")
        self.weights.pause()
        self._driver.end_setup([self._trainer.model_wrapped, self._trainer.optimizer.optimizer])
        self.weights.watch()

    def on_train_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """This is the last callback, so that the restore undoes what the others change in this event."""
        self.begin()

    def begin(self) -> None:
        """By now everything is wrapped and on its device, and no step has run."""
        driver = self._driver
        if driver.has_begun:
            return
        self.weights.pause()
        driver.begin()
        self._own.began_with(self._own_path, is_restored=driver.step > 0)
        driver.caches_loaders()
        if warning := self._kept.warning():
            driver.notify(warning)
        self.weights.restored(driver)
        if driver.step:
            for name in ("eval_on_start", "ignore_data_skip"):
                replace_until(self._undo, self._trainer.args, name, False)
        if launch.is_new() and launch.is_branch() and not repeats_script():
            self._warn_of_shared_output()

    def _warn_of_shared_output(self) -> None:
        args = self._trainer.args
        if args.save_strategy != "no" and os.path.isdir(args.output_dir) and get_last_checkpoint(args.output_dir):
            self._driver.notify(
                f"warning: this job starts from another job's checkpoint, and its output_dir {args.output_dir} has "
                "checkpoints that the Trainer may replace or remove: give a new experiment its own output_dir"
            )

    def count_batch(self, *, is_last: bool) -> None:
        """Count a batch as used. The Trainer has already read the others of its step."""
        self._driver.count_batch()
        if not is_last:
            self._driver.batch_begins()

    def before_step(self) -> None:
        """Commit for a subclass whose epoch does not call get_batch_samples()."""
        if not self._in_epoch:
            refuse(OWN_LOOP.format(type(self._trainer).__name__))
        self._between_steps()
        self._driver.batch_begins()

    def _between_steps(self) -> None:
        has_step = self._driver.has_uncommitted_step
        self._driver.between_steps()
        self._is_reopened = False
        if has_step:
            self._progress.record.values["epoch_rng"] = None
            self.weights.committed(self._driver)

    def after_batches(self) -> None:
        """Notice a stop within an epoch."""
        is_within = self._in_epoch and self._driver.epochs.used < self._epoch_batches
        if is_within and self._trainer.control.should_training_stop and not self._is_complete():
            self._driver.note_early_stop()
            self._scores_at_stop = self._progress.scores()

    def after_training(self) -> None:
        """Commit the last step once the best model is loaded, and before callbacks may take the model apart."""
        self.begin()
        self._driver.resume()
        if self._is_final:
            self._progress.restore(self._restored)
        self._driver.end()

    # ---- the LoopEvents interface ---------------------------------------------------------------------

    def has_finished(self, epoch: int, *, first_epoch: int, batches: int) -> bool:
        """See LoopEvents."""
        epochs = self._driver.epochs
        if self._trainer.control.should_training_stop or epoch < (epochs.epoch if self._driver.step else first_epoch):
            return True
        return self._is_reopened and epoch == epochs.epoch and epochs.used >= batches

    def pass_over(self, epoch: int) -> None:
        """See LoopEvents."""
        if self._is_reopened and epoch == self._driver.epochs.epoch:
            self._driver.resume()  # The hooks for the end of this epoch have run, and those of the next one count.

    def enter(self, epoch: int, batches: int) -> None:
        """See LoopEvents."""
        driver = self._driver
        self._epoch_batches = batches
        # The Trainer resumes at an epoch's beginning with the generators from before it starts the loader.
        is_due = epoch > driver.epochs.epoch and self._in_epoch and driver.has_uncommitted_step
        self._progress.record.values["epoch_rng"] = rng.capture(self._trainer.args.device) if is_due else None
        driver.epochs.begin(epoch)
        self._in_epoch = True

    def before_summary(self) -> None:
        """See LoopEvents. If train() had ended before, repeat no work on files."""
        self.begin()
        self._driver.resume()
        if self._is_final:
            self._loop.loss = torch.zeros_like(self._loop.loss)  # The restored total includes it.
            if not self._before_best:
                self._trainer.state.best_model_checkpoint = None  # The restored weights are already the best ones.

    def keeps_last_weights(self) -> bool:
        """See LoopEvents. The next launch continues with them."""
        return self._prefers_earlier_step() and not self._is_complete()

    def log_summary(self, log: Callable[..., None], metrics: dict[str, Any], *rest: Any, **more: Any) -> None:
        """See LoopEvents. If train() had ended before, it returns the same metrics, and does not log them again."""
        if self._metrics is None:
            log(metrics, *rest, **more)
            self._metrics = dict(metrics)
            self._before_best = self.keeps_last_weights()
            if self._before_best:
                self._driver.end()
        metrics.update(self._metrics)

    # ---- replacements for the Trainer's own methods ---------------------------------------------------

    def _fetch(self, *given: Any, **named: Any) -> Any:
        """Commit first, because a subclass may draw random numbers or run the model here.

        The Trainer also calls this after the last batch of a stream. That step is not complete before the epoch's end.
        """
        loader = self._trainer.callback_handler.train_dataloader
        is_at_end = getattr(loader, "end_of_dataloader", False) and is_prepared(loader)
        if self._in_epoch and not (is_at_end and self._driver.epochs.used):
            self._between_steps()
        return self._original_fetch(*given, **named)

    def _skip_batches(self, dataloader: Any, num_batches: int) -> Any:
        """Skip `num_batches` batches without reading them."""
        self._driver.epochs.used = num_batches
        return dataloader
