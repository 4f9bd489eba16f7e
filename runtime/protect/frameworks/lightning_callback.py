"""The callback that connects the fit loop of Lightning's Trainer to Holdfast:

a batch is read        commits the previous step, which has been logged, validated and saved by then
on_train_start         after a failure, restores weights, optimizer state, loop counters and callback state
on_run_start           undoes the changes of on_train_epoch_start to that state, and resumes at the next batch
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from math import nan
from types import ModuleType
from typing import TYPE_CHECKING, Any, Final

import torch
from torch.optim.swa_utils import AveragedModel
from torch.utils import _pytree as pytree

from holdfast.ckpt.memory.history import Histories
from holdfast.proto.errors import ConfigError
from holdfast.proto.recovery.interval import Every

from ...base.compat import features
from ...base.compat.framework_tables import LIGHTNING_PACKAGES
from ...base.device import rng
from ...base.rank.session import Session
from ...base.recovery.restorable import SavedProgress
from .. import startup
from ..data.epoch_loader import Epochs
from ..loop import ProtectedLoop
from ..state import differences
from ..state.adapters import Implicit
from ..state.objects import labelled
from ..state.values import Packer, Unpacker
from .automatic import announcement, refuse, refuse_unless_supported
from .callback_roster import CallbackRoster
from .flags import Training
from .framework_state import Extra, named_extra, replace_until, with_held
from .lightning_files import CheckpointFiles, continue_csv_logs
from .lightning_metrics import EpochMetrics
from .lightning_record import record_of

if TYPE_CHECKING:
    from lightning.pytorch import LightningModule, Trainer

_PUBLIC_MODULE: Final = "holdfast.lightning"
_MODULE_ATTRIBUTES: Final = frozenset(vars(torch.nn.Module()))
_TENSORS: Final = (torch.Tensor, torch.nn.Parameter)
_LOOPS: Final = ("fit_loop", "validate_loop", "test_loop", "predict_loop")
_RESTART_FLAGS: Final = ("_restarting", "_loaded_from_state_dict", "_resuming_from_checkpoint", "_restart_stage")
"""The fit loop has these set for one epoch after it loads a checkpoint. It then skips hooks and plateau schedulers."""


@contextmanager
def protecting(
    trainer: Trainer,
    every: Every = 1,
    extra: Extra = (),
    *,
    calls_hooks: bool = True,
    skip: bool = False,
    announce: bool = False,
) -> Iterator[None]:
    """Protect one call of fit(), unless it is protected already. Afterwards the trainer is as it was."""
    package = _package_of(trainer)
    refuse_unless_supported(features.FRAMEWORK_TRAINER, LIGHTNING_PACKAGES[package.__name__])
    continue_csv_logs()
    searches = (package.callbacks.LearningRateFinder, package.callbacks.BatchSizeFinder)
    finders = [one for one in trainer.callbacks if isinstance(one, searches)]
    # The Tuner's fit() exits after its search and resets the state, so a restarted script simply repeats it.
    if any(one._early_exit for one in finders) or any(map(_is_ours, trainer.callbacks)):
        yield
        return
    if finders:
        refuse(f"the callback {type(finders[0]).__name__} is not supported: run Lightning's Tuner before fit() instead")
    with ExitStack() as undo:
        keeper = _Keeper(trainer, every, named_extra((), extra), calls_hooks, skip, announce, undo)
        # The callback has only the hooks, so that the keeper's state stays out of Lightning's own checkpoints.
        hooks = {name: staticmethod(getattr(keeper, name)) for name in vars(_Keeper) if name.startswith("on_")}
        trainer.callbacks.insert(0, type("Holdfast", (package.Callback,), {"__module__": _PUBLIC_MODULE, **hooks})())
        try:
            yield
        finally:
            trainer.callbacks = [one for one in trainer.callbacks if not _is_ours(one)]
    if not keeper.begun:  # Lightning skips a fit whose checkpoint is complete, as it may be only after a restart.
        startup.end_setup()  # A warm standby must neither join the job nor run the code after fit().
        Session.pass_over()


def _package_of(trainer: Trainer) -> ModuleType:
    """The package that defines the trainer. Lightning is published twice, with unrelated classes."""
    loaded = [sys.modules[name] for name in ("lightning.pytorch", "pytorch_lightning") if name in sys.modules]
    for package in loaded:
        if isinstance(trainer, package.Trainer):
            return package
    raise ConfigError(f"expected Lightning's Trainer, got a {type(trainer).__name__}")


def _is_ours(callback: Any) -> bool:
    return type(callback).__module__ == _PUBLIC_MODULE


class _Keeper:
    """Reports the Trainer's progress to Holdfast, and moves the Trainer to the restored step."""

    def __init__(
        self,
        trainer: Trainer,
        every: Every,
        extra: dict[str, Any],
        calls_hooks: bool,
        skip: bool,
        announce: bool,
        undo: ExitStack,
    ) -> None:
        self._announce, self._undo = announce, undo
        self._trainer, self._every, self._extra, self._calls_hooks = trainer, every, extra, calls_hooks
        self._counts: dict[str, Any] | None = None
        self._waits, self._loss, self._skip = True, 0.0, skip
        self._early: Epochs | None = None
        self.begun = False
        self._earlier_metrics: dict[str, Any] = {}
        self._validated: tuple[int, dict[str, float]] = (0, {})
        self._load_states = replace_until(undo, trainer.fit_loop, "_load_combined_loader_states", self._before_iter)

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Protect and restore the state. By now everything is wrapped and on its device, and no step has run."""
        loop, scaler = trainer.fit_loop, getattr(trainer.precision_plugin, "scaler", None)
        self.begun = True
        self._roster = CallbackRoster(lambda: trainer.callbacks, _is_ours)
        others = [config.scheduler for config in trainer.lr_scheduler_configs]
        others += [one for one in (scaler, trainer.datamodule) if one is not None]
        kept = labelled([trainer.strategy.model, *trainer.optimizers, *others])
        self._hooks = _CheckpointHooks(trainer, enabled=self._calls_hooks)
        savers = [one for one in trainer.callbacks if isinstance(one, _package_of(trainer).callbacks.ModelCheckpoint)]
        self._files = {one.state_key: CheckpointFiles(one, self._undo, lists=trainer.is_global_zero) for one in savers}
        kept |= {"trainer": self, "checkpoint hooks": self._hooks}
        kept["epoch metrics"] = EpochMetrics(trainer)
        kept["framework record"] = record_of(trainer, _package_of(trainer).__version__, kept)
        loader = loop._combined_loader.flattened[0]
        self._committed = trainer.global_step
        training = Training(
            step=lambda: trainer.global_step,
            has_updated=lambda: trainer.global_step != self._committed,
            loader=loader,
            undo=self._undo,
        )
        kept = with_held(kept, self._extra, self._owners, self._averages(), training)
        self._starts_twice = self._early is None or trainer.ckpt_path is not None  # A restore replaces this.
        self._run = run = ProtectedLoop(kept, every=self._every, skip=self._skip)
        if self._announce and run.is_first_process:
            run.notify(announcement(trainer, pl_module, trainer.optimizers))
        self._epochs = run.track_position(lambda: self._early or self._follow(), trainer.accumulate_grad_batches)
        self._follow_position()
        if self._starts_twice:
            differences.note("the training loader is started a second time when Lightning continues an earlier fit")
        elif run.step and not self._epochs.epoch:
            self._epochs.open()  # As in the first run, this precedes the hooks of the first epoch.
        self._committed = trainer.global_step
        self._begin = replace_until(self._undo, loop.epoch_loop, "on_run_start", self._on_run_start)
        self._convert = replace_until(self._undo, trainer.precision_plugin, "convert_input", self._on_batch)
        if run.step and trainer.reload_dataloaders_every_n_epochs:
            run.inexact("the position in a loader created by reload_dataloaders_every_n_epochs is not saved")
        self._has_engine = isinstance(trainer.strategy, _package_of(trainer).strategies.DeepSpeedStrategy)
        if pl_module.automatic_optimization and not self._has_engine:
            # Forward and backward run inside optimizer.step(), so wait later.
            for hook in run.copy_hooks:
                hook.remove()

    def _owners(self) -> dict[str, Any]:
        """The objects to search for state. state_dict() and _averages() cover Lightning's own callbacks."""
        callbacks = [one for one in self._roster.known() if not _is_lightnings(type(one))]
        data = {} if self._trainer.datamodule is None else {"data module": self._trainer.datamodule}
        return {"module": self._trainer.lightning_module, **labelled(callbacks), **data}

    def on_before_optimizer_step(self, trainer: Trainer, pl_module: LightningModule, optimizer: Any) -> None:
        """Wait for the snapshot copy, now that the gradients have been computed."""
        if not self._has_engine:  # DeepSpeed gets this call for each batch, and its engine waits before an update.
            self._run.wait_for_copy()

    def on_train_epoch_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Start the epoch, before any of its batches is read."""
        self._epochs.begin(trainer.current_epoch)

    def on_train_batch_start(self, trainer: Trainer, pl_module: LightningModule, batch: Any, batch_idx: int) -> None:
        """Commit for a training_step() that takes the iterator, in which case _on_batch() is not called."""
        self._commit()

    def on_train_batch_end(self, trainer: Trainer, pl_module: LightningModule, outputs: Any, *_: Any) -> None:
        """Count the batch as used."""
        self._loss += (outputs or {}).get("loss", nan) if pl_module.automatic_optimization else nan
        self._epochs.used += 1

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
        if self._waits:  # The restored step was the last one.
            self._resume()
        self._commit()
        self._run.end()

    def _resume(self) -> None:
        """Call before the first batch after a restore is read."""
        self._run.restore_rng()
        self._run.restorer.report_unprotected(self._roster.apply())

    def _commit(self) -> None:
        if self._trainer.global_step != self._committed:
            self._committed, loss, self._loss = self._trainer.global_step, self._loss, 0.0
            self._hooks.committing()
            step, metrics = self._validated
            self._run.commit(float(loss), metrics if step == self._committed else None)

    def _on_batch(self, batch: Any) -> Any:
        """Commit at the Trainer's first operation on a batch, because transfer hooks may draw random augmentations."""
        batches = self._trainer.fit_loop.epoch_loop.batch_progress.current
        if self._trainer.training and batches.ready == batches.completed:  # training_step() may call this too.
            self._commit()
        return self._convert(batch)

    def _before_iter(self) -> None:
        """Replaces the fit loop's last call before the first epoch's iter(), which draws random numbers."""
        loop = self._trainer.fit_loop
        del loop._load_combined_loader_states
        self._load_states()
        if not loop.restarting and not self._trainer.current_epoch:
            with suppress(ConfigError):  # on_train_start() reports it.
                self._early = self._follow()
        if self._early is not None:
            self._early.open()

    def _follow(self) -> Epochs:
        """Replace the user's loader with one whose position is tracked. Raises ConfigError."""
        loaders = self._trainer.fit_loop._combined_loader
        if len(loaders.flattened) != 1:
            raise ConfigError(f"only one training loader is supported, got {len(loaders.flattened)}")
        epochs = Epochs(loaders.flattened[0], self._resume, self._trainer.strategy.root_device)
        loaders.flattened = [epochs.loader]
        return epochs

    def _on_run_start(self, fetcher: Any) -> None:
        """Replaces the epoch loop's on_run_start(), which follows its reset() for a new epoch."""
        if self._waits:
            self._waits = False
            self._epochs.begin(self._trainer.current_epoch)  # A checkpoint may have suppressed on_train_epoch_start.
            if self._counts is not None:
                self._count()
                self._run.restorer.undo_setup()
                self._follow_position()
            if self._counts is not None or self._starts_twice:
                iter(fetcher)  # Now over Holdfast's loader.
        self._begin(fetcher)

    def state_dict(self) -> dict[str, Any]:
        """The Trainer's state other than the module, optimizers and schedulers."""
        trainer, loop = self._trainer, self._trainer.fit_loop
        return {
            "epochs": loop.epoch_progress.state_dict(),
            "loops": loop.epoch_loop.state_dict(),
            "restart": {name: getattr(loop, name) for name in _RESTART_FLAGS if hasattr(loop, name)},
            "starts_twice": self._starts_twice,
            "callbacks": {one.state_key: one.state_dict() for one in self._roster.known()},
            "roster": self._roster.state(),
            "files": {key: one.state_dict() for key, one in self._files.items()},
            "averages": [module.state_dict() for module in self._averages()],
            "metrics": dict(trainer._logger_connector._callback_metrics),  # Schedulers monitor these.
            "stops": trainer.should_stop,
        }

    def state_after(self, progress: SavedProgress) -> dict[str, Any]:
        """The state with which the Trainer resumes from another framework's checkpoint."""
        state = self.state_dict()
        loops, counts = state["loops"], dict.fromkeys(("ready", "completed"), progress.step)
        if self._trainer.lightning_module.automatic_optimization:
            loops["automatic_optimization.optim_progress"]["optimizer"]["step"]["total"].update(counts)
        else:
            loops["manual_optimization.optim_step_progress"]["total"].update(counts)
        loops["state_dict"]["_batches_that_stepped"] = progress.step
        return state | {"roster": None}

    def _follow_position(self) -> None:
        """Set the counters of epochs and batches, if the position comes from a loader with other batches."""
        if self._epochs.moved:
            loop, epoch = self._trainer.fit_loop, self._epochs.epoch
            for epochs in (loop.epoch_progress.total, loop.epoch_progress.current):
                vars(epochs).update(ready=epoch + 1, started=epoch + 1, processed=epoch, completed=epoch)
            batches = loop.epoch_loop.batch_progress.current
            vars(batches).update(dict.fromkeys(vars(batches), self._epochs.used))

    def _averages(self) -> list[AveragedModel]:
        """The averaged models of callbacks, which leave them out of their state_dict()."""
        return [m for one in self._roster.known() for m in vars(one).values() if isinstance(m, AveragedModel)]

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the result of state_dict()."""
        trainer, self._counts = self._trainer, state
        self._count()
        trainer.fit_loop.on_iteration_done()  # A restarted script may have loaded a checkpoint that the first did not.
        vars(trainer.fit_loop).update(state.get("restart", {}))
        self._starts_twice = state.get("starts_twice", self._starts_twice)
        for key in self._files.keys() & state.get("files", {}).keys():
            self._files[key].load_state_dict(state["files"][key])
        self._roster.restore(state.get("roster"))
        for callback in self._roster.known():
            if kept := state["callbacks"].get(callback.state_key):
                callback.load_state_dict(kept)
        for module, kept in zip(self._averages(), state.get("averages", ()), strict=False):
            module.load_state_dict(kept)
        trainer._logger_connector._callback_metrics.update(state.get("metrics", {}))
        trainer.should_stop = state["stops"]

    def _count(self) -> None:
        """Restore the counters but not the inner loops' restart flags, which serve checkpoints taken at any moment."""
        assert self._counts is not None
        loop = self._trainer.fit_loop
        loop.epoch_progress.load_state_dict(self._counts["epochs"])
        loop.epoch_loop.load_state_dict(self._counts["loops"])
        inner = [one for one in vars(loop.epoch_loop).values() if hasattr(one, "on_iteration_done")]
        for one in (loop.epoch_loop, *inner):
            one.on_iteration_done()
        batches = loop.epoch_loop.batch_progress  # The next batch may already have been fetched.
        batches.total.reset_on_restart()
        batches.current.reset_on_restart()
        batches.is_last_batch = False


def _is_lightnings(thing: Any) -> bool:
    """Whether Lightning itself defines this class or function."""
    return getattr(thing, "__module__", "").startswith(("lightning.", "pytorch_lightning."))


class _CheckpointHooks(Implicit):
    """The keys that the user's on_save_checkpoint() hooks add to a checkpoint.

    A hook may also write files. So none is called before the state is restored, and hooks that have never added a key
    are called only at steps 1, 2, 4, 8 and so on of a process.
    """

    def __init__(self, trainer: Trainer, *, enabled: bool) -> None:
        self._trainer = trainer
        self._callbacks = [one for one in trainer.callbacks if not _is_lightnings(one.on_save_checkpoint)]
        overridden = bool(self._callbacks) or not _is_lightnings(trainer.lightning_module.on_save_checkpoint)
        self._active, self._adds = enabled and overridden, False
        self._commits = self._due = 0
        self._histories = Histories()

    def committing(self) -> None:
        """Count a step that is about to be committed."""
        self._commits += 1
        self._due = self._due or 1

    def growth_bytes(self) -> int:
        """Estimate from the owners' plain tensor and module attributes, which is what hooks mostly store."""
        if not self._active:
            return 0
        owners = [self._trainer.lightning_module, *self._callbacks]
        plain = [one for owner in owners for name, one in vars(owner).items() if name not in _MODULE_ATTRIBUTES]
        leaves = pytree.tree_leaves(
            [list(one.parameters()) if isinstance(one, torch.nn.Module) else one for one in plain]
        )
        return (1 << 20) + sum(int(one.numel() * one.element_size()) for one in leaves if type(one) in _TENSORS)

    def _checkpoint(self) -> dict[str, Any]:
        """This rank's checkpoint before the hooks. Unlike Lightning's it needs no collective, and copies nothing."""
        trainer, module = self._trainer, self._trainer.lightning_module
        return {
            "epoch": trainer.current_epoch,
            "global_step": trainer.global_step,
            "pytorch-lightning_version": _package_of(trainer).__version__,
            "state_dict": module.state_dict(),
            "loops": {name: getattr(trainer, name).state_dict() for name in _LOOPS},
            "callbacks": {one.state_key: one.state_dict() for one in self._callbacks},
            "optimizer_states": [one.state_dict() for one in trainer.optimizers],
            "lr_schedulers": [config.scheduler.state_dict() for config in trainer.lr_scheduler_configs],
            "hyper_parameters": dict(module.hparams),
        }

    def _saved(self, before: dict[str, Any]) -> dict[str, Any]:
        trainer, after = self._trainer, {**before, "state_dict": dict(before["state_dict"])}
        with rng.preserved(trainer.strategy.root_device):
            for callback in self._callbacks:
                callback.on_save_checkpoint(trainer, trainer.lightning_module, after)
            trainer.lightning_module.on_save_checkpoint(after)
        return after

    def state_dict(self) -> dict[str, Any]:
        """The keys that the hooks add, at the top and in the module's state_dict."""
        if not self._active or not (self._adds or 0 < self._due <= self._commits):
            return {}
        self._due = 2 * self._commits
        try:
            after = self._saved(before := self._checkpoint())
            weights = {key: one for key, one in after.get("state_dict", {}).items() if key not in before["state_dict"]}
            added = {key: one for key, one in after.items() if key not in before}
            packer = Packer(histories=self._histories)
            state = {"added": packer.pack(added), "weights": packer.pack(weights)} if added or weights else {}
            self._histories.sweep()
        except Exception as error:  # A hook that expects a fuller checkpoint must not stop the training.
            state = {"failed": f"what on_save_checkpoint() adds (it raised {error!r})"}
        self._adds = self._adds or bool(state)
        return state

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Call on_load_checkpoint() with the restored state and those keys."""
        if not self._active or "failed" in state:
            self.missing = [state["failed"]] if self._active else []
            return
        trainer, module, unpacker = self._trainer, self._trainer.lightning_module, Unpacker()
        checkpoint, self._adds = self._checkpoint(), True
        # The hooks provide the objects to restore into. They may read attributes that only training creates.
        with suppress(AttributeError, LookupError, TypeError, ValueError, RuntimeError):
            checkpoint = self._saved(checkpoint)
        try:
            checkpoint |= unpacker.unpack(state["added"], dict(checkpoint), "the checkpoint")
            weights = checkpoint.setdefault("state_dict", {})
            weights |= unpacker.unpack(state["weights"], dict(weights), "the checkpoint's state_dict")
            module.on_load_checkpoint(checkpoint)
            for callback in self._callbacks:
                callback.on_load_checkpoint(trainer, module, checkpoint)
        except Exception as error:
            unpacker.missing.append(f"what on_load_checkpoint() restores (it raised {error!r})")
        self.missing = unpacker.missing
