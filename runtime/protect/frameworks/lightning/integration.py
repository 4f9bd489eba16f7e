"""Connects the fit loop of Lightning's Trainer to the Driver:

on_train_start   restores weights, optimizer state, loop counters and callback state
on_run_start()   undoes the changes of on_train_epoch_start to that state, and resumes at the next batch
advance()        commits the previous step, which has been logged, validated and saved by then
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from math import inf, nan
from typing import TYPE_CHECKING, Any, ClassVar, Final

import torch
from torch.optim.swa_utils import AveragedModel

from holdfast.proto.errors import ConfigError

from ....base.compat import features
from ....base.objects.replacement import replace_until
from ....base.recovery.restorable import SavedProgress
from ....base.repeat import launch, setup
from ....base.state.inspection import all_items, attributes_of, is_of
from ...data.epoch_loader import Epochs
from ...global_batch import Keeping
from ...refusal import refuse, refuse_unless_supported
from ...snapshot.sequence import repeats_script
from ...state import differences
from ...state.objects import labelled
from ..callback_roster import CallbackRoster
from ..declared_objects import CallbackStates
from ..driver import Driver, Settings, may_restore
from ..interface import Integration, Parts, Scope, StepResult
from ..own_checkpoint import OwnCheckpoint
from .checkpoint_hooks import CheckpointHooks
from .counters import (
    end_restart,
    follow_position,
    has_ended_epoch,
    has_used_all_batches,
    may_be_complete,
    reopened,
    restore_counters,
)
from .files import CheckpointFiles
from .global_batch import check_schedulers, keep_batch
from .metrics import EpochMetrics
from .packages import is_lightnings, package_of
from .record import record_of
from .reloading import Reloads
from .stopping import Stopping
from .table import LIGHTNING_PACKAGES

if TYPE_CHECKING:
    from lightning.pytorch import LightningModule, Trainer

_COMPUTED_LENGTH: Final = 10
_NESTING_MAX: Final = 4
_PUBLIC_MODULE: Final = "holdfast.lightning"
_APPLYING: Final = ("restore_model", "restore_datamodule", "restore_callbacks", "restore_training_state")
_RESTART_FLAGS: Final = ("_restarting", "_loaded_from_state_dict", "_resuming_from_checkpoint", "_restart_stage")
"""The fit loop has these set for one epoch after it loads a checkpoint. It then skips hooks and plateau schedulers."""


@contextmanager
def protecting(trainer: Trainer, settings: Settings, *, calls_hooks: bool = True) -> Iterator[None]:
    """Protect one call of fit(), unless it is protected already. Afterwards the trainer is as it was."""
    package = package_of(trainer)
    refuse_unless_supported(features.FRAMEWORK_TRAINER, LIGHTNING_PACKAGES[package.__name__])
    if repeats_script():
        setup.continues_outputs()
    searches = (package.callbacks.LearningRateFinder, package.callbacks.BatchSizeFinder)
    finders = [callback for callback in trainer.callbacks if isinstance(callback, searches)]
    # The Tuner's fit() exits after its search and resets the state, so a restarted script simply repeats it.
    if any(finder._early_exit for finder in finders) or any(map(_is_ours, trainer.callbacks)):
        yield
        return
    if finders:
        refuse(f"the callback {type(finders[0]).__name__} is not supported: run Lightning's Tuner before fit() instead")
    with ExitStack() as undo:
        integration = _Integration(trainer, settings, undo, calls_hooks=calls_hooks)
        # The callback has only the hooks, so that Holdfast's state stays out of Lightning's own checkpoints.
        names = [name for name in vars(_Integration) if name.startswith("on_")]
        hooks = {name: staticmethod(getattr(integration, name)) for name in names}
        trainer.callbacks.insert(0, type("Holdfast", (package.Callback,), {"__module__": _PUBLIC_MODULE, **hooks})())
        try:
            yield
        finally:
            trainer.callbacks = [callback for callback in trainer.callbacks if not _is_ours(callback)]
    if not integration.driver.has_begun:  # Lightning skips a fit whose own checkpoint is complete.
        integration.driver.pass_over()


def _is_ours(callback: Any) -> bool:
    return type(callback).__module__ == _PUBLIC_MODULE


def numbers_in(settings: Any, nesting: int = _NESTING_MAX) -> dict[str, Any]:
    """The numbers in nested dictionaries, by dotted name."""
    found = {}
    for name, value in all_items(settings, kinds=(dict,)) if nesting else ():
        if type(name) is not str:
            continue
        if type(value) in (int, float, bool):
            found[name] = value
        found |= {f"{name}.{inner}": number for inner, number in numbers_in(value, nesting - 1).items()}
    return found


class _Integration(Integration):
    """Reports the Trainer's progress to the Driver, and moves the Trainer to the restored step."""

    FIELDS: ClassVar[Mapping[str, Scope]] = {
        **dict.fromkeys(("epochs", "loops", "restart", "starts_twice", "metrics", "reload"), Scope.PROGRESS),
        **dict.fromkeys(("callbacks", "roster", "files", "averages", "average_names"), Scope.PROGRESS),
        **dict.fromkeys(("stops", "stopper", "has_ended", "generators"), Scope.LAUNCH),
    }

    def __init__(self, trainer: Trainer, settings: Settings, undo: ExitStack, *, calls_hooks: bool) -> None:
        self.driver = Driver(self, trainer, settings, undo)
        self._trainer = trainer
        self._undo = undo
        self._calls_hooks = calls_hooks
        self._stopping = Stopping(trainer)
        self._restored: Mapping[str, Any] | None = None
        self._waits = True  # Whether no epoch has begun to read.
        self._is_between_epochs = False  # Whether this launch begins with the epoch after the restored one.
        self._has_ended = False
        self._starts_twice = False
        self._own_step = -1  # Of the checkpoint that the script resumes from.
        self._why_stopped = ""
        self._loss = 0.0
        self._early: Epochs | None = None
        self._keeping = Keeping()
        self._earlier_metrics: dict[str, Any] = {}
        self._validated: tuple[int, dict[str, float]] = (0, {})
        self._load_states = replace_until(undo, trainer.fit_loop, "_load_combined_loader_states", self._before_iter)
        self._reloads = Reloads(trainer, undo, self._before_reload, self._after_reload)
        self._own = OwnCheckpoint()
        connector = trainer._checkpoint_connector
        self._original_read = replace_until(undo, connector, "resume_start", self._read_checkpoint)
        for name in _APPLYING if may_restore() else ():
            replace_until(undo, connector, name, partial(self._apply_checkpoint, getattr(connector, name)))

    # ---- the Integration interface --------------------------------------------------------------------

    def parts(self) -> Parts:
        """See Integration."""
        trainer = self._trainer
        package = package_of(trainer)
        self._roster = CallbackRoster(lambda: trainer.callbacks, _is_ours)
        self._roster.watch_stops(trainer, partial(getattr, trainer, "should_stop"), self._undo)
        others = [config.scheduler for config in trainer.lr_scheduler_configs]
        scaler = getattr(trainer.precision_plugin, "scaler", None)
        others += [part for part in (scaler, trainer.datamodule) if part is not None]
        objects = labelled([trainer.strategy.model, *trainer.optimizers, *others])
        self._hooks = CheckpointHooks(trainer, enabled=self._calls_hooks)
        savers = [callback for callback in trainer.callbacks if isinstance(callback, package.callbacks.ModelCheckpoint)]
        self._files = {one.state_key: CheckpointFiles(one, self._undo, lists=trainer.is_global_zero) for one in savers}
        objects |= {"trainer": self, "checkpoint hooks": self._hooks, "epoch metrics": EpochMetrics(trainer)}
        objects["framework record"] = record_of(trainer, package.__version__, objects)
        objects["callback states"] = CallbackStates(lambda: {"trainer": trainer})  # Lightning saves the others.
        reads_itself = "dataloader_iter" in inspect.signature(trainer.lightning_module.training_step).parameters
        return Parts(
            objects=objects,
            owners=self._owners,
            elsewhere=list(self._averages().values()),
            model=trainer.lightning_module,
            optimizers=trainer.optimizers,
            roster=self._roster,
            loader=trainer.fit_loop._combined_loader.flattened[0],
            follow=self._follow_restored,
            batches_per_step=trainer.accumulate_grad_batches,
            global_batch=self._keeping,
            keeps_batches_because="training_step() reads its own batches" if reads_itself else "",
            settings=self._settings(),
        )

    def _settings(self) -> dict[str, Any]:
        """The short numbers among the hyperparameters. A long one was computed, perhaps from a random split."""
        trainer = self._trainer
        found = {"gradient_clip_val": float(trainer.gradient_clip_val or 0)}
        for owner in (trainer.lightning_module, trainer.datamodule):
            found |= numbers_in(attributes_of(owner).get("_hparams"))
        return {name: number for name, number in found.items() if len(repr(number)) < _COMPUTED_LENGTH}

    def _owners(self) -> dict[str, Any]:
        """The objects to search for state. capture() and _averages() cover Lightning's own callbacks."""
        callbacks = [callback for callback in self._roster.known() if not is_lightnings(type(callback))]
        data = {} if self._trainer.datamodule is None else {"data module": self._trainer.datamodule}
        return {"module": self._trainer.lightning_module, **labelled(callbacks), **data}

    def _averages(self) -> dict[str, AveragedModel]:
        """The averaged models of callbacks, which leave them out of their state_dict()."""
        return {
            f"{label} {name}": value
            for label, callback in labelled(self._roster.known()).items()
            for name, value in vars(callback).items()
            if is_of(value, AveragedModel)
        }

    def completed_steps(self) -> int:
        """See Integration."""
        return int(self._trainer.global_step)

    def saved_steps(self, objects: Mapping[str, Any]) -> int:
        """See Integration."""
        loops = objects["trainer"]["loops"]
        if self._trainer.lightning_module.automatic_optimization:
            return int(loops["automatic_optimization.optim_progress"]["optimizer"]["step"]["total"]["completed"])
        return int(loops["manual_optimization.optim_step_progress"]["total"]["completed"])

    def own_steps(self) -> int:
        """See Integration."""
        return 0 if self._own.has_failed else self.completed_steps()

    def finish_step(self) -> StepResult:
        """See Integration."""
        loss = float(self._loss)
        self._loss = 0.0
        self._hooks.committing()
        step, metrics = self._validated
        return StepResult(loss, metrics if step == self.completed_steps() else None)

    def why_finished(self) -> str:
        """See Integration."""
        trainer = self._trainer
        if 0 <= trainer.max_steps <= trainer.global_step:
            return f"the script has max_steps={trainer.max_steps}"
        if trainer.max_epochs is not None and 0 <= trainer.max_epochs <= trainer.current_epoch:
            return f"the script has max_epochs={trainer.max_epochs}"
        return self._why_stopped or "a callback has stopped the training"

    def capture(self) -> dict[str, Any]:
        """See Integration."""
        trainer = self._trainer
        loop = trainer.fit_loop
        averages = self._averages()
        return {
            "epochs": loop.epoch_progress.state_dict(),
            "loops": loop.epoch_loop.state_dict(),
            "restart": {name: getattr(loop, name) for name in _RESTART_FLAGS if hasattr(loop, name)},
            "starts_twice": "yes" if self._starts_twice else "",  # A resume would report a number as a changed setting.
            "reload": self._reloads.state_dict(),
            "callbacks": {callback.state_key: callback.state_dict() for callback in self._roster.known()},
            "roster": self._roster.state(),
            "files": {key: files.state_dict() | {"own": self._own.offered} for key, files in self._files.items()},
            "averages": [module.state_dict() for module in averages.values()],
            "metrics": dict(trainer._logger_connector._callback_metrics),  # Schedulers monitor these.
            "stops": trainer.should_stop,
            "average_names": list(averages),
            "stopper": getattr(labelled(self._roster.known()).get(self._roster.stopper()), "state_key", ""),
            "has_ended": self._has_ended,
            "generators": self.driver.generators_at_stop,
        }

    def state_after(self, progress: SavedProgress) -> dict[str, Any]:
        """The state with which the Trainer resumes from another framework's checkpoint."""
        state = self.state_dict()
        loops = state["loops"]
        counts = dict.fromkeys(("ready", "completed"), progress.step)
        if self._trainer.lightning_module.automatic_optimization:
            loops["automatic_optimization.optim_progress"]["optimizer"]["step"]["total"].update(counts)
        else:
            loops["manual_optimization.optim_step_progress"]["total"].update(counts)
        loops["state_dict"]["_batches_that_stepped"] = progress.step
        return state | {"roster": None}

    def restore_progress(self, progress: Mapping[str, Any]) -> None:
        """See Integration."""
        trainer = self._trainer
        self._restored = progress
        restore_counters(trainer.fit_loop, progress)
        end_restart(trainer.fit_loop)  # A restarted script may have loaded a checkpoint that the first did not.
        vars(trainer.fit_loop).update(progress.get("restart", {}))
        self._starts_twice = bool(progress.get("starts_twice", self._starts_twice))
        self._reloads.load_state_dict(progress.get("reload"))
        self._roster.restore(progress.get("roster"))
        self._restore_callbacks(progress)
        trainer._logger_connector._callback_metrics.update(progress.get("metrics", {}))

    def _restore_callbacks(self, progress: Mapping[str, Any]) -> None:
        states = dict(progress["callbacks"])
        for key, files in self._files.items():
            # That state lists the files that the callback may remove. The script's own checkpoint may know newer ones,
            # unless it was there when the snapshot's process began, as after lost steps.
            stored = progress.get("files", {}).get(key, {})
            is_known = bool(self._own.offered) and self._own.offered == stored.get("own")
            if launch.is_new() and (launch.is_branch() or (self._own_step >= self.completed_steps() and not is_known)):
                states.pop(key, None)
            elif stored:
                files.load_state_dict(stored)
        for callback in self._roster.known():
            if state := states.get(callback.state_key):
                callback.load_state_dict(state)
        for key in self._files.keys() & states.keys():
            self._files[key].keep_threshold(states[key])
        averages = self._averages()
        stored = dict(zip(progress.get("average_names", averages), progress.get("averages", ()), strict=False))
        for name in averages.keys() & stored.keys():
            averages[name].load_state_dict(stored[name])

    def restore_decisions(self, decisions: Mapping[str, Any]) -> None:
        """See Integration."""
        self._trainer.should_stop = decisions["stops"]
        self.driver.generators_at_stop = decisions.get("generators")
        self._is_between_epochs = decisions.get("has_ended", False)

    def begin_launch(self, earlier: Mapping[str, Any]) -> None:
        """See Integration."""
        assert self._restored is not None
        trainer = self._trainer
        self._why_stopped = self._stopping.decide_again(
            self._restored["callbacks"], had_stopped=earlier["stops"], stopper=earlier.get("stopper", "")
        )
        trainer.should_stop = bool(self._why_stopped)
        self.driver.generators_at_stop = earlier.get("generators")
        if not earlier.get("has_ended", has_ended_epoch(self._restored)):
            return
        is_finished = trainer.should_stop or 0 <= trainer.max_steps <= trainer.global_step
        # The stored count of batches may be from another number of ranks. A kept loader has marked its last one.
        batch_count = trainer.num_training_batches if self._keeping.batch is None else inf
        self._is_between_epochs = is_finished or has_used_all_batches(self._restored, batch_count)
        if not self._is_between_epochs:
            self._restored = reopened(self._restored)
            restore_counters(trainer.fit_loop, self._restored)

    # ---- the Trainer's events -------------------------------------------------------------------------

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """By now everything is wrapped and on its device, and no step has run."""
        driver = self.driver
        epoch_loop = trainer.fit_loop.epoch_loop
        self._starts_twice = self._early is None or trainer.ckpt_path is not None  # A restore replaces this.
        self._own_step = -1 if trainer.ckpt_path is None else self.completed_steps()
        if self._keeping.batch is not None:
            check_schedulers(trainer)
        driver.begin()
        self._own.began_with(str(trainer.ckpt_path) if trainer.ckpt_path else None, is_restored=driver.step > 0)
        if self._is_between_epochs:
            driver.epochs.restore_attributes()
        else:
            follow_position(trainer.fit_loop, driver.epochs)
        if self._starts_twice:
            differences.note("the training loader is started a second time when Lightning continues an earlier fit")
        elif driver.step and not driver.epochs.epoch and not self._is_between_epochs:
            driver.epochs.open()  # As in the first run, this precedes the hooks of the first epoch.
        self._original_run_start = replace_until(self._undo, epoch_loop, "on_run_start", self._on_run_start)
        self._original_advance = replace_until(self._undo, epoch_loop, "advance", self._advance)
        self._has_engine = isinstance(trainer.strategy, package_of(trainer).strategies.DeepSpeedStrategy)
        if pl_module.automatic_optimization and not self._has_engine:
            driver.updates_inside_step()

    def on_before_optimizer_step(self, trainer: Trainer, pl_module: LightningModule, optimizer: Any) -> None:
        """Wait for the snapshot copy, now that the gradients have been computed."""
        if not self._has_engine:  # DeepSpeed gets this call for each batch, and its engine waits before an update.
            self.driver.before_update()

    def on_train_epoch_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Start the epoch, before any of its batches is read."""
        self._resume_between_epochs()
        self.driver.epochs.begin(trainer.current_epoch)

    def _resume_between_epochs(self) -> None:
        trainer = self._trainer
        if self._waits and self._is_between_epochs:  # The hooks of this epoch have never run, so they count.
            self._waits = False
            counters = trainer.fit_loop.epoch_progress.state_dict()
            assert self._restored is not None
            trainer.fit_loop.epoch_progress.load_state_dict(self._restored["epochs"])  # Or resume() reports a change.
            self.driver.resume()
            trainer.fit_loop.epoch_progress.load_state_dict(counters)

    def on_train_batch_start(self, trainer: Trainer, pl_module: LightningModule, *_: Any) -> None:
        """The batch has been read."""
        self.driver.batch_begins()

    def on_train_batch_end(self, trainer: Trainer, pl_module: LightningModule, outputs: Any, *_: Any) -> None:
        """Count the batch as used."""
        self._loss += (outputs or {}).get("loss", nan) if pl_module.automatic_optimization else nan
        self.driver.count_batch()

    def on_validation_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Note the metrics of earlier steps, which Lightning retains."""
        self._earlier_metrics = dict(trainer._logger_connector._callback_metrics)

    def on_validation_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Keep what this validation has logged, for the checkpoint of its step."""
        new = {
            name: one for name, one in trainer.callback_metrics.items() if one is not self._earlier_metrics.get(name)
        }
        numbers = {name: float(one) for name, one in new.items() if torch.is_tensor(one) and one.numel() == 1}
        self._validated = (trainer.global_step, {} if trainer.sanity_checking else numbers)

    def on_train_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Commit the last step and finish the run."""
        self.driver.resume()
        self._has_ended = True
        self.driver.end()

    def on_exception(self, trainer: Trainer, pl_module: LightningModule, exception: BaseException) -> None:
        """Commit the step after which Lightning has reacted to SIGTERM."""
        is_signal = isinstance(exception, package_of(trainer).utilities.exceptions.SIGTERMException)
        if is_signal and self.driver.has_begun and self.driver.has_uncommitted_step:
            self._has_ended = trainer.current_epoch > self.driver.epochs.epoch
            self.driver.between_steps()

    # ---- replacements for the loops' own methods ------------------------------------------------------

    def _advance(self, fetcher: Any) -> None:
        """Replaces the method that fetches and trains one batch."""
        trainer = self._trainer
        self.driver.between_steps()
        self._original_advance(fetcher)
        if not trainer.should_stop:
            self.driver.generators_at_stop = None
            return
        trainer.should_stop = False  # Lightning validates after any stop.
        is_due = trainer.fit_loop.epoch_loop._should_check_val_fx(fetcher)
        trainer.should_stop = True
        if not is_due and not trainer.is_last_batch:
            self.driver.note_early_stop()

    def _read_checkpoint(self, path: Any = None, *given: Any, **named: Any) -> None:
        """Replaces the method that reads the file of `ckpt_path`, before any of it is applied."""
        connector = self._trainer._checkpoint_connector
        del connector.resume_start
        is_read = self._own.try_loading(self._original_read, self._own.choose(path), *given, **named)
        # With a complete one, Lightning would skip the fit, and with it the hooks for its end that may not have run.
        if not is_read or (self._own.is_newer and may_be_complete(connector._loaded_checkpoint, self._trainer)):
            self._drop_checkpoint()

    def _apply_checkpoint(self, apply: Callable[[], None]) -> None:
        """Replaces each method that applies a part of that file. After an error, the loop begins as without it."""
        loop = self._trainer.fit_loop
        counters = loop.state_dict()
        if not self._own.try_loading(apply):
            self._drop_checkpoint()
            loop.load_state_dict(counters)
            loop.restarting = False  # This reaches the inner loops too.
            end_restart(loop)
            end_restart(loop.epoch_loop)

    def _drop_checkpoint(self) -> None:
        self._trainer._checkpoint_connector._loaded_checkpoint = {}
        self._original_read(None)

    def _before_iter(self) -> None:
        """Replaces the fit loop's last call before the first epoch's iter(), which draws random numbers."""
        loop = self._trainer.fit_loop
        del loop._load_combined_loader_states
        self._load_states()
        self._keeping = keep_batch(self._trainer, self._undo)
        if not loop.restarting and not self._trainer.current_epoch:
            with suppress(ConfigError):  # on_train_start() reports it.
                self._early = self._follow()
        if self._early is not None:
            self._early.open()

    def _before_reload(self) -> None:
        if not self.driver.has_begun:
            return
        self._resume_between_epochs()
        if self._waits and self.driver.step:
            self.driver.resume()
            self.driver.inexact("the restored position is in another loader than this epoch's, which begins again")

    def _after_reload(self) -> None:
        loop = self._trainer.fit_loop
        if not self.driver.has_begun:
            self._early = None
        elif loop.max_batches:  # Otherwise the fit ends.
            try:
                loader = self._only_loader()
            except ConfigError as error:
                refuse(str(error))
            loop._combined_loader.flattened = [self.driver.follow_loader(loader, self._trainer.current_epoch).loader]

    def _follow_restored(self) -> Epochs:
        """Follow the loader that the restored position is in. Raises ConfigError."""
        if self._restored is not None and self._reloads.repeat() and self._early:
            self._early.close()
            self._early = None
        return self._early or self._follow()

    def _only_loader(self) -> Any:
        loaders = self._trainer.fit_loop._combined_loader.flattened
        if len(loaders) != 1:
            raise ConfigError(f"only one training loader is supported, got {len(loaders)}")
        return loaders[0]

    def _follow(self) -> Epochs:
        """Replace the user's loader with one whose position is tracked. Raises ConfigError."""
        epochs = Epochs(self._only_loader(), self.driver.restore_generators, self._trainer.strategy.root_device)
        self._trainer.fit_loop._combined_loader.flattened = [epochs.loader]
        return epochs

    def _on_run_start(self, fetcher: Any) -> None:
        """Replaces the epoch loop's on_run_start(), which follows its reset() for a new epoch."""
        if self._waits:
            self._waits = False
            loop = self._trainer.fit_loop
            self.driver.epochs.begin(self._trainer.current_epoch)  # A checkpoint may suppress on_train_epoch_start.
            if self._restored is not None:
                restore_counters(loop, self._restored)
                self.driver.undo_setup()
                follow_position(loop, self.driver.epochs)
            if self._restored is not None or self._starts_twice:
                iter(fetcher)  # Now over Holdfast's loader.
        self._original_run_start(fetcher)
