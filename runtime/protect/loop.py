"""The loop behind `holdfast.protect()`: iterates over the remaining steps, and commits each. assembly.py creates it.

    for step, batch in batches(loader, until)
        the user's step ── optimizer.step() waits until the previous state has been copied
        commit ──▶ check ──▶ count ──▶ copy or defer the new state (base/snapshot/commit_decision.py)

The loop adds no collectives. If one rank is lost, all ranks restart and run the script from the top. Scripts use the
facade in api.py; the frameworks use frameworks/driver.py.
"""

import logging
import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any

import torch
from torch.utils.hooks import RemovableHandle

from holdfast.proto.errors import ConfigError
from holdfast.proto.global_batch import cannot_keep
from holdfast.proto.lease import Word

from ..base.data.loaders import length_of
from ..base.data.stream import END
from ..base.device import rng
from ..base.device.backend import Device
from ..base.observer import CommittedStep, LoopObserver
from ..base.rank.session import Session
from ..base.repeat import setup
from ..base.snapshot.writer import Snapshots
from .commit_checks import CommitChecks
from .data.loader import Batches
from .data.loop_state import LoopState
from .data.numbered_batches import NumberedBatches, Steps
from .guard.guard import Guard
from .loop_warnings import notify
from .restorer import Restorer
from .scope import LoopScope
from .snapshot.left_step import LeftStep
from .snapshot.progress_reporter import Reporter
from .snapshot.snapshotter import Snapshotter
from .state.script_state import ScriptState
from .step_counter import StepCounter
from .uneven_inputs import JoinWatch


class ProtectedLoop:
    """The protected state of one rank, and the loop over its steps. Main thread only."""

    def __init__(
        self,
        *,
        session: Session,
        state: ScriptState,
        device: Device,
        progress: LoopState,
        copy_hooks: list[RemovableHandle],
        snapshots: Snapshots,
        snapshotter: Snapshotter,
        reporter: Reporter,
        counter: StepCounter,
        left: LeftStep,
        checks: CommitChecks,
        guard: Guard,
        scope: LoopScope,
        joins: JoinWatch,
        restorer: Restorer,
        observers: Sequence[LoopObserver],
    ) -> None:
        """`copy_hooks` call wait_for_copy(). Code that removes them must call it before each update itself."""
        self._session = session
        self._state = state
        self._device = device
        self.progress = progress
        self.other_loaders = progress.other_loaders
        self.copy_hooks = copy_hooks
        self._snapshots = snapshots
        self._snapshotter = snapshotter
        self._reporter = reporter
        self._counter = counter
        self._left = left
        self._checks = checks
        self._guard = guard
        self._scope = scope
        self._joins = joins
        self.restorer = restorer
        self._observers = observers
        self.keeps_batches_because = ""
        """See Parts. A framework sets it before track_position()."""
        self._has_explained = False
        self._passed_until = 0
        """Where the previous loop over steps() ends."""
        self._loader: Iterable[Any] | None = None
        self._unwraps_loader = False
        self._epoch_length: int | None = None
        self._open_epoch: int | None = None
        """The current epoch of a loop over epochs()."""
        self._epoch_count = 0
        """The epoch count at which that loop ends."""
        self._updated = not copy_hooks
        """Whether an optimizer has stepped since the last snapshot. Always true without optimizer hooks."""

    def cover(self, *objects: object) -> None:
        """Declare objects that are protected, or that have no state of their own."""
        self._scope.covered += objects

    def configure(self, loader: object, settings: Mapping[str, object]) -> None:
        """Declare the loader that the loop reads, and the settings of its framework."""
        for observer in self._observers:
            observer.configured(loader, settings)

    def first_step_begins(self, until: int | None = None) -> None:
        """Call once the script has created its variables. Restores them, and reports what a restart has lost."""
        self.restorer.assign_variables(until)
        self._guard.omission.check_loop()
        for observer in self._observers:
            self.restorer.report_lost(observer.first_step_begins())
        self.restorer.first_step_begins()

    @property
    def step(self) -> int:
        """See Protected.step."""
        return self._state.step

    def read_step(self) -> int:
        """The step, for the script. A loop of commit() calls announces its start only by reading it."""
        restorer = self.restorer
        if not (restorer.has_variables or self.progress.announces_start) and restorer.variables.reads_step():
            self.restore_rng()
            self.progress.begins_at_header = True
            restorer.generators = None
            restorer.assign_variables()
        return self._state.step

    @property
    def safe_step(self) -> int:
        """See Protected.safe_step."""
        return self._snapshots.safe_step

    @property
    def devices(self) -> tuple[torch.device, ...]:
        """The devices of the state, whose generators are part of it."""
        return self._device.devices

    @property
    def is_first_process(self) -> bool:
        """Whether no earlier process of this rank has been in this loop."""
        return not self._session.identity.incarnation

    def batches(self, loader: Iterable[Any], until: int | None = None) -> Iterator[tuple[int, Any]]:
        """See Protected.batches()."""
        if until is not None and self.progress.global_batch is not None:
            reason = "`until` counts the batches of one rank: loop over run.epochs(), and count with run.batch"
            self._session.refuse(cannot_keep(reason))
        if until is None and self.epoch + 1 < self._epoch_count:
            self._joins.check_loader(loader)
        if loader is not self._loader:
            self.configure(loader, {})
        self._epoch_length = length_of(loader) if until is None else None
        steps = self._rest_of_epoch(loader) if until is None else self._until(loader, until)
        numbered = NumberedBatches(steps, loader, until, self._leave_step)
        self._scope.steps = numbered
        return numbered

    def _leave_step(self) -> None:
        self._guard.pause_audit()
        self._left.defer()

    def _until(self, loader: Iterable[Any], until: int) -> Steps:
        batches = self.track_position(lambda: Batches(loader, self._device.device), ends_by_steps=True)
        for step in self.steps(until, on_pass=lambda: next(batches)):
            yield step, self.note_batch(self._session.guarded(lambda: next(batches)))

    def epochs(self, until: int) -> Iterator[int]:
        """See Protected.epochs()."""
        if self.progress.epoch_generators is not None:
            rng.restore(self.progress.epoch_generators, self._device.devices)
        self._epoch_count = until
        for observer in self._observers:
            observer.epochs_begin()
        self.other_loaders.loop_begins()
        if self._counter.is_first:
            self.restorer.continue_counts(min(self.epoch, until), until)
        for epoch in range(until):
            if epoch < self.epoch:
                continue
            self._open_epoch = epoch
            setup.looping(True)
            self._joins.epoch_begins()
            self.progress.epoch_generators = rng.capture(self._device.devices)
            self.restorer.variables.epoch_begins()
            yield epoch
            self._guard.left(SystemExit())
            for observer in self._observers:
                observer.epoch_ended(epoch)
            if self._counter.is_first and epoch < self.epoch:
                self.restorer.undo_empty_epoch()
        self._explain_if_idle(f"the loop ends after {until} epochs")
        self._leave()

    def _rest_of_epoch(self, loader: Iterable[Any]) -> Steps:
        epoch = self._current_epoch()
        before = self.progress.batches
        if before is not None and self._loader is not loader and epoch > before.epoch:
            self.change_loader(before, loader, epoch)
        elif before is None or self._loader is not loader:
            self.track_position(lambda: Batches(loader, self._device.device)).counted_by_script = True
        self._loader = loader
        batches = self.progress.batches
        assert batches is not None
        if epoch < batches.epoch:  # Only the loader shows in which epoch another framework's checkpoint is.
            return
        batches.is_unwrapped = self._unwraps_loader
        batches.begin(epoch)
        self._resume()
        self._snapshotter.loop_begins(may_leave=self._epoch_length is None or self.restorer.variables.may_leave())
        is_first_batch = self._counter.is_first
        while (batch := self._session.guarded(batches.within)) is not END:
            self._mark_possible_end()
            if is_first_batch:
                self.restorer.continue_counts(self.batch, self._epoch_length)
                is_first_batch = False
            for step in self._run_step():
                yield step, self.note_batch(batch)
        self._end_epoch(epoch)

    def _current_epoch(self) -> int:
        if self._open_epoch is None:
            self._session.refuse(
                ConfigError("run.batches(loader) needs `until`, or a loop over run.epochs(N) around it")
            )
        return self._open_epoch

    def _steps_left(self) -> int | None:
        """In an epoch of epochs(), as far as the loader's length shows."""
        return None if self._epoch_length is None else self._epoch_length - self.batch - 1

    def _mark_possible_end(self) -> None:
        """Call before a step, which may be recoverable before the loader is found empty. The page outlives a kill."""
        steps_left = self._steps_left()
        step = self.step + 1 if steps_left is None or steps_left <= 0 else 0
        self._session.lease.page.mark_step(Word.POSSIBLE_EPOCH_END, self._session.trainer, step)

    def _end_epoch(self, epoch: int) -> None:
        if not self._counter.is_first:
            self._session.lease.page.mark_step(Word.EPOCH_END, self._session.trainer, self.step)
        elif epoch + 1 >= self._epoch_count:
            self._check_idle()
        if epoch + 1 < self._epoch_count:
            self._snapshotter.end_epoch()
        else:
            self._complete()

    def track_position[AnyBatches: Batches](
        self, make: Callable[[], AnyBatches], batches_per_step: int = 1, *, ends_by_steps: bool = False
    ) -> AnyBatches:
        """Create the batch iterator with `make`, move it to the restored position, and snapshot its position."""
        if self.progress.batches is not None:
            self._session.refuse(
                ConfigError(
                    "run.batches() was already called: a script can have one training loop, and one loader in each "
                    "epoch. Write `for epoch in run.epochs(N): for step, batch in run.batches(loader): ...`"
                )
            )
        batches: AnyBatches = self._session.guarded(make)
        self.progress.batches = batches
        batches.on_batch = self._reporter.note_read
        batches.timed = self.timed
        batches.ends_by_steps = ends_by_steps
        self.restorer.move(batches, batches_per_step)
        self._guard.omission.follow(batches, self.keeps_batches_because)
        return batches

    def change_loader[AnyBatches: Batches](self, before: AnyBatches, loader: Any, epoch: int) -> AnyBatches:
        """Snapshot the position in another loader from `epoch` on."""
        batches = self._session.guarded(lambda: before.continued_by(loader, epoch))
        self.progress.batches = batches
        self._guard.omission.follow(batches, self.keeps_batches_because)
        return batches

    def timed(self, batches: Iterable[Any], has_workers: bool) -> Iterator[Any]:
        """Iterate over a loader's batches, so that a rank which waits for them can be named."""
        return self._counter.reading(batches, has_workers)

    def note_batch[Batch](self, batch: Batch) -> Batch:
        """Include a batch of the current step in the step's fingerprint, and return it."""
        self._reporter.note_batch(batch)
        for observer in self._observers:
            observer.note_batch(batch)
        self.batch_begins()
        return batch

    def batch_begins(self) -> None:
        """Call when a batch has been read, before it is computed. Repeated calls have no effect."""
        self._guard.batch_begins(self._device.devices)

    def batch_ends(self) -> None:
        """Call when it has been computed, unless a commit follows at once."""
        self._guard.batch_ends()

    def lacks(self, why: str) -> None:
        """The restored state is known to lack something. See Session.lacks()."""
        self._session.lacks(self.step, why)

    def restore_rng(self) -> None:
        """Undo the setup code's changes, and restore the RNG state to discard the random numbers that it drew."""
        self.restorer.undo_setup()
        if self._counter.is_first:
            self._guard.starts()
        if self.restorer.generators is not None:
            rng.restore(self.restorer.generators, self._device.devices)
        for observer in self._observers:
            observer.resumed()

    def wait_for_copy(self, optimizer: object = None) -> None:
        """Wait until the snapshot copy is complete, because an optimizer is about to change the state."""
        self._updated = True
        self._counter.pause()
        self._snapshotter.wait_before_update()
        self._guard.updating()
        self._checks.before_update(in_loop=not self._counter.is_first or self.progress.announces_start)
        self._counter.updating(optimizer)
        if self._counter.is_first and self.restorer.has_variables:
            self.restorer.first_step_ends(is_committing=False)

    def note_update(self) -> None:
        """Record that all optimizers have stepped without calling their hooks."""
        self._state.note_update()

    @property
    def epoch(self) -> int:
        """See Protected.epoch."""
        return self.progress.epoch

    @property
    def batch(self) -> int:
        """See Protected.batch."""
        return self.progress.batch

    def steps(self, until: int, on_pass: Callable[[], object] = lambda: None) -> Iterator[int]:
        """See Protected.steps(). `on_pass` is called in place of the body of a step that is passed over."""
        if self.step > until:  # The job is already in a later loop of the script, if there is one.
            self._explain_if_idle(f"the loop ends at step {until}")
            self.restorer.variables.passes_over()
            self._session.done()
            self._passed_until = until
            return
        self._resume(until)
        if self._counter.is_first:
            self.restorer.continue_counts(self.step - self._passed_until, until - self._passed_until)
        self._passed_until = until
        self._snapshotter.loop_begins(may_leave=self.restorer.variables.may_leave())
        self._counter.ends_at(until)
        while self.step < until and not self._session.solo:
            yield from self._run_step(on_pass)
        self.end(why=f"the loop ends at step {until}")

    def _resume(self, until: int | None = None) -> None:
        """Resume from the restored state. Later loops of the script continue from this one."""
        self._session.done(over=False)
        self.progress.begin(has_stages=self._state.pipeline is not None)
        self.other_loaders.loop_begins()
        self.restore_rng()
        self.progress.announces_start = True
        self.restorer.generators = None
        self.first_step_begins(until)

    def _run_step(self, on_pass: Callable[[], object] = lambda: None) -> Iterator[int]:
        self._checks.before_step()
        number = self._state.step
        self._counter.step_begins()
        if self._guard.audit:
            self._guard.audit.begin()
        with self._left:
            try:
                if self._guard.omission.runs_body():
                    yield number
                else:
                    on_pass()
            finally:
                self._guard.pause_audit()
        if self._state.step == number:
            self.restorer.check_counts()
            self._commit(math.nan, updated=self._updated)

    def _check_idle(self) -> None:
        for observer in self._observers:
            observer.idle()

    def _explain_if_idle(self, why: str) -> None:
        if self._counter.is_first and not self._has_explained:
            self._has_explained = True
            self._check_idle()
            self._session.explain_idle_launch(self.step, why)

    def end(self, *, why: str = "the script has ended its loop") -> None:
        """See Protected.end(). `why` is shown if this launch has trained no step."""
        self._explain_if_idle(why)
        for observer in self._observers:
            observer.capturing()
        self._complete()
        self._leave()

    def _complete(self) -> None:
        """Wait until all ranks have a snapshot of the last step."""
        for observer in self._observers:
            observer.ending()
        self.restorer.variables.examine()
        self._guard.ends()
        self._snapshotter.complete()

    def _leave(self) -> None:
        self._snapshotter.loop_begins(may_leave=True)  # Calls of commit() may follow.
        for observer in self._observers:
            observer.ended()
        self._session.done()

    def commit(self, loss: float = math.nan, metrics: dict[str, float] | None = None) -> None:
        """See Protected.commit()."""
        setup.looping(True)
        self._checks.before_explicit_commit()
        self._state.metrics = (self.step + 1, metrics or {})
        self._commit(loss, updated=True)

    def _commit(self, loss: float, *, updated: bool) -> None:
        """`updated` is false for a step that only accumulates gradients."""
        state = self._state
        self._counter.pause()
        updated = updated and state.admits_snapshot() and not self._guard.is_amid_omission
        if self._counter.is_first:
            if not self.restorer.has_variables:
                self.restorer.assign_late()
            self.restorer.first_step_ends(is_committing=True)
        self._checks.admit(state.step + 1, updated=self._updated, is_first=self._counter.is_first)
        if self._counter.is_first and self.is_first_process:
            self._warn_of_loader()
        if updated:
            state.reshard()
            self._snapshotter.wait_before_update()  # Normally already copied, unless no optimizer has stepped since.
        if self._guard.committing(loss, updated=updated):
            for observer in self._observers:
                observer.updated(state.step + 1)
        self._counter.count(loss, updated=updated)
        steps_left = self._steps_left()
        try:
            self._snapshotter.commit(state.step, updated=updated, steps_left=steps_left)
        except ConfigError as error:
            self._session.refuse(error)
        if updated:
            self._updated = not self.copy_hooks
        batches = self.progress.batches
        committed = CommittedStep(loss=loss, updated=updated, epoch=None if batches is None else batches.epoch)
        for observer in self._observers:
            observer.committed(committed)
        self._counter.next_step(await_stop=self._snapshotter.between_steps)
        if self._guard.audit:
            self._guard.audit.between_steps()

    def _warn_of_loader(self) -> None:
        if self.progress.batches is not None and (warning := self.progress.batches.warning()):
            self.notify(warning)

    def notify(self, text: str, level: int = logging.WARNING) -> None:
        """Print a message for the user, on rank 0 only."""
        notify(self._session, text, level)
