"""Owns the order in which a framework's loop is restored and committed.

    end_setup()       a warm standby waits here
    begin()           join the job, restore the state, and move the loader to its position
      the framework repeats its hooks for the start of training
    resume()          undo what those have changed, and restore the random generators
    between_steps()   commit the step that has been logged, validated and saved
    end()             commit the last step, and wait until all ranks hold it

Invariant: a step is committed before anything of the next one is fetched or drawn. Only the loader may read ahead.
"""

import logging
import os
from collections.abc import Collection, Iterator, Mapping
from contextlib import ExitStack
from dataclasses import dataclass, field
from typing import Any

import torch

from holdfast.proto import env
from holdfast.proto.recovery.interval import DEFAULT_EVERY, Every

from ...base.device import rng
from ...base.rank.session import Session
from ...base.repeat import launch
from .. import startup
from ..assembly import start_loop
from ..data.epoch_loader import Epochs
from ..own_progress import UpdateCount
from ..snapshot.sequence import repeats_script
from ..state.adapters import Implicit
from .framework_state import ATTRIBUTES, with_held
from .interface import Integration, Parts
from .views import Training


@dataclass(frozen=True, slots=True, kw_only=True)
class Settings:
    """The user's options for protecting a framework. See holdfast.transformers.train()."""

    every: Every = DEFAULT_EVERY
    extra: Mapping[str, Any] = field(default_factory=dict)
    skip_nonfinite: bool = False
    announces: bool = False
    """Whether to say what is protected, because --protect has chosen it."""


def may_restore() -> bool:
    """Whether this process may get a state, as far as it knows before it joins the job."""
    return repeats_script() or bool(os.environ.get(env.RESUME))


class Driver:
    """Protects one call of a training method. `undo` is closed when that call ends. Main thread only."""

    def __init__(self, integration: Integration, trainer: object, settings: Settings, undo: ExitStack) -> None:
        self.has_begun = False
        self._integration = integration
        self._trainer = trainer
        self._settings = settings
        self._undo = undo
        self._epochs: Epochs | None = None
        self._committed = 0
        self._own_step = 0  # Of the script's checkpoint, if Holdfast counts on from that.
        self._has_stepped = False
        self._has_ended = False
        self._readers: list[Any] = []
        self.generators_at_stop: dict[str, Any] | None = None
        """See note_early_stop(). The integration stores this."""

    # ---- before the first step ------------------------------------------------------------------------

    def end_setup(self, objects: Collection[Any] = ()) -> None:
        """Call earlier than begin(), before code that a warm standby must not run."""
        startup.end_setup(objects)

    def pass_over(self) -> None:
        """Call instead of begin() if the framework has nothing left to train."""
        startup.end_setup()  # A warm standby must neither join the job nor run the code after the training.
        Session.pass_over()

    def begin(self) -> None:
        """Protect and restore the state."""
        self.has_begun = True
        integration = self._integration
        self._parts = parts = integration.parts()
        self._committed = self._integration.completed_steps()
        training = Training(
            step=self._integration.completed_steps,
            has_updated=lambda: self.has_uncommitted_step,
            loader=parts.loader,
            undo=self._undo,
            stopper=lambda: parts.roster.stopper() if parts.roster else "",
        )
        watched = training if parts.roster is not None else None  # Only callbacks have hooks that flags can control.
        objects = with_held(
            parts.objects, self._settings.extra, parts.owners, parts.elsewhere, watched, parts.registered
        )
        self._attributes: Implicit = objects[ATTRIBUTES]
        self._run = run = start_loop(
            objects,
            every=self._settings.every,
            by_script=False,
            skip=self._settings.skip_nonfinite,
            kept_batch=parts.global_batch,
            updates=UpdateCount(integration.own_steps(), lambda saved: integration.saved_steps(saved.objects)),
            tokenizers=[parts.tokenizer],
        )
        run.cover(*self._readers)
        run.configure(parts.loader, parts.settings)
        if self._settings.announces and run.is_first_process:
            run.notify(_announcement(self._trainer, parts), logging.INFO)
        if parts.follow is not None:
            run.keeps_batches_because = parts.keeps_batches_because
            self._epochs = run.track_position(parts.follow, parts.batches_per_step, ends_by_steps=parts.ends_by_steps)
        self._committed = self._integration.completed_steps()

    def undo_setup(self) -> None:
        """The first part of resume(), for a framework that needs the restored counters before it starts its loader."""
        self._run.restorer.undo_setup()

    def resume(self) -> None:
        """Make the restored state final. It has no effect on a loop that has resumed, or has restored nothing."""
        if self._epochs is not None:
            self._epochs.resume()
        elif not self._has_stepped:
            self.restore_generators()

    def restore_generators(self) -> None:
        """The part of resume() that precedes the loader's first read. An Epochs object calls it."""
        self._run.restore_rng()
        if self._parts.roster is not None:
            self._run.restorer.report_lost(self._parts.roster.apply())
        self._integration.resumed()
        at_stop = self.generators_at_stop
        if at_stop is not None and launch.is_new() and not self._has_stepped:
            self.generators_at_stop = None
            if at_stop["ranks"] == _world_size():
                rng.restore(at_stop["generators"], self._run.devices)

    # ---- the loop -------------------------------------------------------------------------------------

    @property
    def step(self) -> int:
        """The last step that Holdfast has committed or restored. 0 if there is none."""
        return 0 if self._run.step == self._own_step else self._run.step

    @property
    def safe_step(self) -> int:
        """The newest step that a recovery could restore."""
        return self._run.safe_step

    @property
    def epochs(self) -> Epochs:
        """The position in the data."""
        assert self._epochs is not None
        return self._epochs

    @property
    def has_uncommitted_step(self) -> bool:
        """Whether the framework has completed a step since the last commit."""
        return self._integration.completed_steps() != self._committed

    def between_steps(self) -> None:
        """Call when a step is complete with its hooks, or before the first. Repeated calls have no effect."""
        if self._epochs is not None:
            self._epochs.restore_generators()
        elif not self._has_stepped:
            self.restore_generators()
        if not self._has_stepped:
            self._has_stepped = True
            self._committed = self._integration.completed_steps()  # The framework may have loaded its own checkpoint.
            if not self._run.step:
                self._run.restorer.continue_from_own(moves_loader=False)
                self._own_step = self._run.step
            self._attributes.first_step_begins()
            self._run.first_step_begins()
        self._commit()
        if self._epochs is not None:
            self._epochs.report_next_batch()

    def follow_loader(self, loader: Any, epoch: int) -> Epochs:
        """Call before an epoch for which the framework has asked for its loader again. Returns the position in it."""
        if not self.epochs.reads(loader):
            self._epochs = self._run.change_loader(self.epochs, loader, epoch)
        self.epochs.begin(epoch)
        return self.epochs

    def batch_begins(self) -> None:
        """Call when the next batch has been read, before it is computed."""
        self._run.batch_begins()

    def count_batch(self) -> None:
        """Call when a batch has been used."""
        self._run.batch_begins()  # The framework may have omitted that event.
        self._run.batch_ends()
        self.epochs.used += 1

    def _commit(self) -> None:
        if self.has_uncommitted_step:
            self._committed = self._integration.completed_steps()
            result = self._integration.finish_step()
            self._run.commit(result.loss, result.metrics)

    def note_early_stop(self) -> None:
        """Call if a callback has stopped the loop within an epoch, before the hooks for the end of that epoch.

        An uninterrupted run would not call them now, so the next launch continues without their random draws.
        """
        self.generators_at_stop = {"ranks": _world_size(), "generators": rng.capture(self._run.devices)}

    def end(self) -> None:
        """Call when the loop has ended, after resume(). Only the first call has an effect."""
        if self.has_begun and not self._has_ended:
            self._has_ended = True
            if not self._has_stepped and not self._run.step:
                self._end_with_own()
            self._commit()
            self._run.end(why=self._integration.why_finished())

    def _end_with_own(self) -> None:
        """Save a newer checkpoint of the script's that has left no step. The framework has not moved the loader."""
        restorer = self._run.restorer
        restorer.continue_from_own(moves_loader=True)
        if restorer.is_from_script:
            self._committed = self._integration.completed_steps()
            if self._epochs is not None:
                restorer.move(self._epochs, self._parts.batches_per_step)

    # ---- what a framework may declare -----------------------------------------------------------------

    def updates_inside_step(self) -> None:
        """Declare that an update does not begin with optimizer.step(). The integration then calls before_update()."""
        for hook in self._run.copy_hooks:
            hook.remove()

    def before_update(self) -> None:
        """Wait for the snapshot's copy."""
        self._run.wait_for_copy()

    def after_replay(self) -> None:
        """Call after a CUDA graph has updated the weights."""
        self._run.note_update()

    def caches_loaders(self) -> None:
        """Declare that the framework reuses a loader for evaluation that it has created during training."""
        self._run.other_loaders.cached = True

    def reads_through(self, iterator: object) -> None:
        """Declare an iterator over protected objects, which has no position of its own."""
        if self.has_begun:
            self._run.cover(iterator)
        else:
            self._readers.append(iterator)

    def timed(self, batches: Iterator[Any]) -> Iterator[Any]:
        """Time the wait for a loader that the framework positions itself, and that may read ahead."""
        return self._run.timed(batches, has_workers=True) if self.has_begun else batches

    def inexact(self, why: str) -> None:
        """The restored state is known to lack something. See Session.lacks()."""
        self._run.lacks(why)

    def notify(self, text: str) -> None:
        """Print a message for the user, on rank 0 only."""
        self._run.notify(text)


def _world_size() -> int:
    return torch.distributed.get_world_size() if torch.distributed.is_initialized() else 1


def _announcement(trainer: object, parts: Parts) -> str:
    """The line that says what --protect has found."""
    sizes = (getattr(parameter, "ds_numel", parameter.numel()) for parameter in parts.model.parameters())
    count = parts.parameter_count or sum(sizes)  # ZeRO-3 empties the parameters.
    names = "".join(f"{name}, " for name in dict.fromkeys(type(optimizer).__name__ for optimizer in parts.optimizers))
    package = type(trainer).__module__.partition(".")[0].replace("__main__", "the script")
    return (
        f"protecting {type(trainer).__name__} of {package}: {type(parts.model).__name__} ({count:,} parameters), "
        f"{names}schedulers, callbacks, random generators and the position in the data"
    )
