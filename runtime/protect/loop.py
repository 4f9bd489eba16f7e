"""The machinery behind `holdfast.protect()`: sets up the protection, and commits each step.

    construction ──▶ join the job ──▶ agree on the newest step that all ranks have ──▶ restore it (restorer.py)
    for step, batch in batches(loader, until)
        the user's step ── optimizer.step() waits until the previous state has been copied
        commit ──▶ the new state is copied while the next step runs (snapshot/retention.py)

The loop adds no collectives. If one rank is lost, all ranks restart and run the script from the top, unless keeper.py
lets them stay. Scripts use the facade in api.py; the frameworks use frameworks/driver.py.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Any, Final, TypeVar

import torch
from torch.nn.modules.module import register_module_module_registration_hook
from torch.nn.parallel import DistributedDataParallel
from torch.utils.hooks import RemovableHandle

from holdfast.proto.errors import ConfigError
from holdfast.proto.lease import Phase
from holdfast.proto.log import terminal
from holdfast.proto.messages.rank import EpochEnd, Keep
from holdfast.proto.recovery.interval import Every, checked_every

from ..base.compat import features
from ..base.compat.torch_table import TORCH
from ..base.data.loaders import length_of
from ..base.data.stream import END
from ..base.device import rng
from ..base.device.backend import device_of
from ..base.drill.rehearsal import DrilledLoop, Rehearsal
from ..base.experiment.check import ExperimentCheck
from ..base.experiment.objects import of_own_loop, scheduler_settings
from ..base.inventory.coverage import Protection
from ..base.repeat import setup
from ..base.requirements import torch_classes_in
from ..base.state.optimizer_wrappers import layers_of
from ..base.trace.unprotected import Advice
from ..base.trace.writer import Tracer
from . import startup
from .data.loader import Batches
from .data.loop_state import LoopState
from .data.numbered_batches import NumberedBatches, Steps
from .data.worker_seeds import OtherLoaders
from .guard.guard import Guard
from .loop_warnings import LoopWarnings
from .pace import ScriptPace
from .refusal import refuse_unless_supported
from .restart.import_reporter import ImportReporter
from .restart.keeper import RankKeeper
from .restart.pipelining import schedules
from .restorer import Restorer
from .snapshot.checkpointing import CheckpointRequest
from .snapshot.external_launcher import connect, launch_of
from .snapshot.left_step import LeftStep
from .snapshot.retention import ScriptRetention
from .snapshot.sequence import Turn
from .state.adapters import without_containers
from .state.deepspeed_state import DeepSpeedState
from .state.objects import tensors_in
from .state.registration import OWN_NAME, Registration, register, register_in_advance
from .uneven_inputs import JoinWatch

Batch = TypeVar("Batch")
AnyBatches = TypeVar("AnyBatches", bound=Batches)
NOT_GIVEN: Final = Advice(
    unprotected="protect() was not given {}: this state resets after a failure, which can change the results",
    values="keep it in run.memory",
)
NOT_FOUND: Final = Advice(
    unprotected="no snapshot has {}: this state resets after a failure, which can change the results. Keep it in an "
    "attribute of a callback or of the model, as plain values or as an object with state_dict() and load_state_dict()",
    values="keep it as plain values in an attribute of a callback or of the model",
)
"""For a framework's loop, whose script has neither protect() nor run.memory."""


def _check_torch(objects: list[Any]) -> None:
    """Refuse the script if torch lacks a private name for something that it trains with."""
    layers = [layer for value in objects if isinstance(value, torch.optim.Optimizer) for layer in layers_of(value)]
    refuse_unless_supported(features.PROTECT, TORCH, classes=torch_classes_in([*objects, *layers]))
    if TORCH.missing(features.PIPELINING) and schedules():  # The search for schedules is slow.
        refuse_unless_supported(features.PIPELINING, TORCH)


class ProtectedLoop:
    """The protected state of one rank, and the loop over its steps. Main thread only."""

    def __init__(
        self, objects: dict[str, Any], *, every: Every, disk: CheckpointRequest | None = None, skip: bool = False
    ) -> None:
        """Join the job and restore `objects`. See holdfast.protect() for the arguments and errors."""
        self.copy_hooks: list[RemovableHandle] = []
        """Optimizer hooks that wait for the snapshot copy. Code that removes them must wait before each update itself.
        """
        self.readers: list[Any] = []
        """A framework's iterators over protected objects, which have no position of their own."""
        given = objects.values()
        objects = without_containers(objects)
        _check_torch(list(objects.values()))
        early = startup.end_setup(given, lambda: register_in_advance(objects))
        self._turn = Turn(disk or CheckpointRequest())
        self._session = session = self._turn.session
        self.keeper = RankKeeper(session)
        self._joins = JoinWatch(session)
        self.other_loaders = OtherLoaders()
        self._objects = list(objects.values())
        self._imports = ImportReporter(session)
        self._given: list[Any] = []  # The arguments of protect(). Empty if a framework's integration has chosen them.
        self._first = True
        self._has_explained = False
        self._loader: Any = None
        self._unwraps_loader = False
        self._epoch_length: int | None = None
        self._loop: Iterator[tuple[int, Any]] | None = None
        self._open_epoch: int | None = None
        """The current epoch of a loop over epochs()."""
        self._epoch_count = 0
        """The epoch count at which that loop ends."""
        self._updated = True
        """Whether an optimizer has stepped since the last snapshot. Always true without optimizer hooks."""
        session.guarded(lambda: self._set_up(objects, every, early, skip=skip))
        self._began = time.monotonic()

    def _set_up(self, objects: dict[str, Any], every: Every, early: Registration | None, *, skip: bool) -> None:
        """Register the state, join the job, and restore the state if there is one. Raises ConfigError."""
        session = self._session
        every = checked_every(every)
        self._turn.begin(self._objects, self._release)
        self._device = device = device_of(tensors_in(objects.values()))
        session.lease.watch(device.device)
        disk = self._turn.disk
        launcher_resume = session.identity.resume
        session.identity = disk.applied_to(session.identity, launch_of(session))
        own_resume = session.identity.resume != launcher_resume  # Otherwise the launcher logs the resume.
        if session.identity.checkpoints:
            setup.checkpoints_to(session.identity.checkpoints)
            session.notify_agent(checkpoints=[session.identity.checkpoints, disk.interval, disk.compression])
        others = None if session.managed else connect(session, device.device, disk)
        session.check_faults()
        registered = early or register(objects, session.identity, others.near if others else None)
        self._state = state = registered.state
        self.progress = LoopState(device, session.identity.world_size, self.other_loaders)
        state.keep(OWN_NAME, self.progress)
        report_holds = session.send if others is None else others.holds
        self._retention = ScriptRetention(state, session, device, every=every, send=report_holds)
        self._retention.before_capture = self._search_if_postponed
        self._retention.sudden_ends.leaving = bool(session.identity.checkpoints)
        self._snapshots = self._retention.snapshots
        self._snapshots.arenas.reserve()
        self._left = LeftStep(state, self._retention, self.notify)
        self._tracer = Tracer.from_environment(state, self._snapshots, session.trainer)
        self._warnings = LoopWarnings(state, device, self.notify)
        if self.is_first_process:
            self._warnings.check_error_mode()
        self._register_hooks(self._objects)
        self._guard = Guard(session, state, self._retention, self._objects, skip=skip)
        self.restorer = Restorer(session, registered, device, self._retention, self._guard, self.keeper, self.notify)
        self._rehearsal = self._create_rehearsal()
        self.restorer.on_entering = self._rehearsal.entering
        if isinstance(state, DeepSpeedState):
            self.keeper.refuse("trains with DeepSpeed")
        self.keeper.attach(state, self._retention, self._objects, traced=self._tracer is not None)
        self._guard.interrupt = self.keeper.check
        session.on_keep(self._on_keep)
        if others is not None:
            others.on_keep = self._retention.on_keep
            others.copied = self._retention.copied
        session.begin()
        self.experiment = ExperimentCheck(session, lambda: of_own_loop(state.optimizers, self._modules))
        self.experiment.has_settings(lambda: scheduler_settings(state.setup().settings))
        self.restorer.join(others, self._imports)
        self.experiment.restored(self.step)
        setup.at_success(partial(self.experiment.idle, is_final=True))  # A loop that only commits may end unseen.
        if self.restorer.source == "disk" and own_resume:
            self.notify(f"resuming from step {self.step} in {session.identity.checkpoints}")
        if self._tracer is not None:
            self._tracer.await_forward()
        self._rehearsal.restored()
        session.lease.renew(Phase.SCRIPT)

    def look_for_unprotected(self, given: Iterable[Any]) -> None:
        """Declare that the script has chosen what to protect, and may have forgotten some of its state."""
        self._given = list(given)
        self._state.outside.setup_ends()

    def promise_end(self) -> None:
        """Declare that end() will follow the last commit, before anything else changes the state."""
        self._retention.sudden_ends.leaving = False

    def _protection(self) -> Protection:
        protection = Protection(
            objects=[*self._objects, *self._given, *self._turn.trained_with, *self.readers, self],
            memory=self.progress.memory,
            is_alone=self._session.managed,
            by_script=bool(self._given),
            reads=lambda dataset: self.progress.batches is not None and self.progress.batches.may_read(dataset),
            steps=self._loop,
        )
        return self._state.protection(protection)

    def first_step_begins(self) -> None:
        """Note the script's values, and report those that a restart has lost. Only the first call has an effect."""
        self._session.lost_values(self.step, self._state.outside.begin(self._protection))

    def _create_rehearsal(self) -> Rehearsal:
        loop = DrilledLoop(
            snapshots=self._snapshots,
            device=self._device.device,
            outside=lambda: self._state.outside,
            protection=self._protection,
            seal=self._retention.complete,
            snapshot=lambda: self._retention.begin(self.step, must=True),
            models=self._modules,
            has_plain_weights=not isinstance(self._state, DeepSpeedState),
        )
        return Rehearsal(self._session, loop)

    def _on_keep(self, keep: Keep) -> None:
        """Handle the coordinator's reply to a snapshot, on any thread. Its verdict is stored in later checkpoints."""
        self.progress.inexact_since = keep.inexact_since
        self._retention.on_keep(keep)

    def _register_hooks(self, objects: list[Any]) -> None:
        """Register the hooks that observe optimizer updates and DDP wrappers that are created later."""
        self._modules = [value for value in objects if isinstance(value, torch.nn.Module)]
        self._retention.reporter.comparison.attach(self._modules, self._protection)
        self._pace = ScriptPace(self._session, self._modules, self._device.device)
        self._wrapper_hook = register_module_module_registration_hook(self._refuse_later_wrapper)
        optimizers = [value for value in objects if isinstance(value, torch.optim.Optimizer)]
        # An optimizer wrapper may have no hooks, or never call them.
        layers = [layer for one in optimizers for layer in layers_of(one) if "_optimizer_step_pre_hooks" in vars(layer)]
        self.copy_hooks = [layer.register_step_pre_hook(self.wait_for_copy) for layer in layers]
        self.copy_hooks += self._state.hook_updates(self.wait_for_copy)
        self._updated = not self.copy_hooks

    def _release(self) -> None:
        """Release everything but the final snapshot, because the script's next loop begins."""
        for hook in (self._wrapper_hook, *self.copy_hooks):
            hook.remove()
        self._guard.detach()
        self._pace.detach()
        self._retention.holder.detach()
        self._left.forget()
        self._retention.reporter.comparison.detach()
        self._snapshots.leave()

    @property
    def step(self) -> int:
        """See Protected.step."""
        return self._state.step

    @property
    def safe_step(self) -> int:
        """See Protected.safe_step."""
        return self._snapshots.durability.reached()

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
        if until is None and self.epoch + 1 < self._epoch_count:
            self._joins.check_loader(loader)
        if loader is not self._loader:
            self.experiment.reads(loader)
        self._epoch_length = length_of(loader) if until is None else None
        steps = self._rest_of_epoch(loader) if until is None else self._until(loader, until)
        self._loop = NumberedBatches(steps, loader, until, self._left.hold)
        return self._loop

    def _until(self, loader: Iterable[Any], until: int) -> Steps:
        batches = self.track_position(lambda: Batches(loader, self._device.device))
        for step in self.steps(until):
            yield step, self.note_batch(self._session.guarded(lambda: next(batches)))

    def epochs(self, until: int) -> Iterator[int]:
        """See Protected.epochs()."""
        if self.progress.epoch_generators is not None:
            rng.restore(self.progress.epoch_generators, self._device.devices)
        self._epoch_count = until
        self.experiment.ends_at(until)
        self._rehearsal.epochs_begin()
        self._state.outside.epochs_begin()
        self.other_loaders.loop_begins()
        for epoch in (one for one in range(until) if one >= self.epoch):
            self._open_epoch = epoch
            setup.looping(True)
            self._joins.epoch_begins()
            self.progress.epoch_generators = rng.capture(self._device.devices)
            yield epoch
            self._state.outside.epoch_ended(epoch)
            if self._first and epoch < self.epoch:
                self.restorer.undo_empty_epoch()
        self._state.outside.close()
        self._explain_if_idle(f"the loop ends after {until} epochs")
        self.keeper.refuse("has finished its loop")
        self._session.done()

    def _rest_of_epoch(self, loader: Iterable[Any]) -> Steps:
        epoch = self._current_epoch()
        before = self.progress.batches
        if before is not None and self._loader is not loader and epoch > before.epoch:
            self.progress.batches = self._session.guarded(lambda: before.continued_by(loader, epoch))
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
        while True:
            self.recover(epoch)
            while (batch := self._session.guarded(batches.within)) is not END:
                for step in self._run_step():
                    yield step, self.note_batch(batch)
                self.recover(epoch)
            if self.keeper.completes(lambda: self._end_epoch(epoch)):
                return

    def _current_epoch(self) -> int:
        if self._open_epoch is None:
            self._session.refuse(
                ConfigError("run.batches(loader) needs `until`, or a loop over run.epochs(N) around it")
            )
        return self._open_epoch

    def _steps_left(self) -> int | None:
        """In an epoch of epochs(), as far as the loader's length shows."""
        return None if self._epoch_length is None else self._epoch_length - self.batch - 1

    def _end_epoch(self, epoch: int) -> None:
        if epoch + 1 >= self._epoch_count:
            self.experiment.idle()  # The code after the epoch may save the model.
        self._session.send(EpochEnd(self._session.generation, self.step))
        if self._first:
            self.notify(
                f"epoch {epoch} has no batch left, so the code after its loop lacks any sums outside run.memory"
            )
        if epoch + 1 < self._epoch_count:
            self._retention.flush()  # The code after the epoch may change the state.
            self._retention.epoch_end = self.step
        else:
            self._rehearsal.ending()
            self._guard.ends()
            self._retention.complete()

    def track_position(self, make: Callable[[], AnyBatches], batches_per_step: int = 1) -> AnyBatches:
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
        batches.on_batch = self._retention.reporter.note_read
        self.restorer.move(batches, batches_per_step)
        return batches

    def note_batch(self, batch: Batch) -> Batch:
        """Include a batch of the current step in the step's fingerprint, and return it."""
        self._retention.reporter.note_batch(batch)
        self._rehearsal.note_batch(batch)
        return batch

    def inexact(self, why: str) -> None:
        """Report that the steps after the restored one may differ from an uninterrupted run."""
        self._session.inexact(self.step, why)

    def restore_rng(self) -> None:
        """Undo the setup code's changes, and restore the RNG state to discard the random numbers that it drew."""
        self.restorer.undo_setup()
        if self._first:
            self._guard.starts()
        if self.restorer.generators is not None:
            rng.restore(self.restorer.generators, self._device.devices)
        if self._tracer is not None:
            self._tracer.resumed()
        self._rehearsal.watch_step()

    def wait_for_copy(self, *_: Any) -> None:
        """Wait until the snapshot copy is complete, because an optimizer is about to change the state."""
        self._updated = True
        self._retention.wait_before_update()
        self.keeper.check()
        self._guard.updating()
        self._warnings.updating(in_loop=not self._first or self.progress.announces_start)

    def note_update(self) -> None:
        """Record that all optimizers have stepped without calling their hooks."""
        for optimizer in self._state.optimizers:
            self._state.gradients.note_update(optimizer)

    @property
    def epoch(self) -> int:
        """See Protected.epoch."""
        if self.progress.batches is not None:
            return self.progress.batches.epoch
        return int(self.progress.position["epoch"]) if self.progress.position is not None else 0

    @property
    def batch(self) -> int:
        """See Protected.batch."""
        return self.progress.batches.taken - 1 if self.progress.batches is not None else -1

    def steps(self, until: int) -> Iterator[int]:
        """See Protected.steps()."""
        self.experiment.ends_at(until)
        if self.step > until:  # The job is already in a later loop of the script, if there is one.
            self._explain_if_idle(f"the loop ends at step {until}")
            self._session.done()
            return
        self._resume()
        self._session.lease.describe(until)
        while True:
            self.recover()
            if self.step < until and not self._session.solo:
                yield from self._run_step()
            elif self.keeper.completes(lambda: self.end(why=f"the loop ends at step {until}")):
                return

    def _resume(self) -> None:
        """Resume from the restored state. Later loops of the script continue from this one."""
        self._session.done(over=False)
        self.progress.initial_memory = dict(self.progress.memory)
        self.other_loaders.loop_begins()
        self.restore_rng()
        self.progress.announces_start = True
        self.restorer.generators = None
        self.keeper.loop_begins()
        self._rehearsal.loop_begins()
        self.first_step_begins()

    def _run_step(self) -> Iterator[int]:
        self._turn.may_train(has_memory=bool(self._given))
        number = self.step
        self._retention.reporter.comparison.step_begins()
        with self.keeper.step(), self._left:
            yield number
        if self.step == number:
            if not self.keeper.lost:
                self.restorer.check_counts()
            self.keeper.completes(lambda: self._commit(math.nan, keep=self._updated))

    def recover(self, epoch: int | None = None) -> None:
        """If another rank's loss has interrupted this one, rejoin and restore in place. The loop is in `epoch`."""
        if not self.keeper.lost:
            return
        with self.keeper.rejoining():
            self.restorer.rejoin()
            if epoch is not None and epoch != self.epoch:
                self.keeper.give_up("would have to go back to an earlier epoch")
            self.restorer.report_outside(self._state.set_attributes())
        self._first = True
        self._updated = not self.copy_hooks
        self._began = time.monotonic()
        self._session.lease.renew(Phase.SCRIPT)

    def _explain_if_idle(self, why: str) -> None:
        self.experiment.idle()
        if self._first and not self._has_explained:
            self._has_explained = True
            self._session.explain_idle_launch(self.step, why)

    def end(self, *, why: str = "the script has ended its loop") -> None:
        """See Protected.end(). `why` is shown if this launch has trained no step."""
        self._explain_if_idle(why)
        self._search_if_postponed()
        self._state.outside.close()
        self._rehearsal.ending()
        self._guard.ends()
        self._retention.complete()
        self.keeper.check()
        self.keeper.refuse("has finished its loop")
        self._session.done()

    def commit(self, loss: float = math.nan, metrics: dict[str, float] | None = None) -> None:
        """See Protected.commit()."""
        setup.looping(True)
        if not self.keeper.discards_step:
            if self._given:
                self.restorer.check_counts(within_body=True)
            self._state.metrics = (self.step + 1, metrics or {})
            self._commit(loss, keep=True)

    def _commit(self, loss: float, *, keep: bool) -> None:
        """Count a step, and snapshot it if `keep` is true.

        `keep` is false for steps that only accumulate gradients. Such steps are recomputed after a failure.
        """
        state = self._state
        retention = self._retention
        keep = keep and state.admits_snapshot()
        self._admit_step()
        if keep:
            state.reshard()
        may_copy = keep and not retention.is_in_lull(state.step + 1, self._steps_left())
        if may_copy:
            retention.wait_before_update()  # Normally already copied, unless no optimizer has stepped since.
        self._check_state(loss, keep=keep)
        self._count_step(loss, may_copy=may_copy)
        if may_copy:
            self._begin_snapshot()
        elif keep:
            retention.pass_over(state.step, self._began)
        if keep:
            self._updated = not self.copy_hooks
        self._report_to_observers(loss, keep=keep)
        self._leave_step()

    def _admit_step(self) -> None:
        """End the script, or interrupt the step, unless the job can accept it."""
        step = self._state.step + 1
        self._turn.may_train(has_memory=bool(self._given))
        self._joins.committing(step)
        self._session.injector.at("commit", step)
        self.keeper.committing()
        if self._updated:
            self.restorer.check_rates()
        if self._first:
            self.experiment.trains()
            self._imports.report()
            self.restorer.end_setup()
            self._warnings.check_devices(self._modules)
        restarted = self._first and self.restorer.source in ("memory", "parity")
        self._warnings.committing(restarted=restarted, hooked=bool(self.copy_hooks))

    def _check_state(self, loss: float, *, keep: bool) -> None:
        """Look for values that are not finite or not protected."""
        state = self._state
        if not self._guard.committing(loss, updated=keep):
            return
        if self._snapshots.schedule.is_holding:
            state.outside.report(self._session, state.step + 1, self._protection, self._advice)
        else:
            state.outside.postpone()

    @property
    def _advice(self) -> Advice:
        return NOT_GIVEN if self._given else NOT_FOUND

    def _search_if_postponed(self) -> None:
        self._state.outside.catch_up(self._session, self.step, self._protection, self._advice)

    def _count_step(self, loss: float, *, may_copy: bool) -> None:
        """The commit point: the agent and the coordinator learn of the step."""
        session = self._session
        state = self._state
        snapshots = self._snapshots
        if may_copy:  # Before the step is reported, so that observers wait for its copy.
            session.lease.set_snapshot_pending(True)
        self._retention.reporter.comparison.committing()
        state.step += 1
        state.gradients.has_uncommitted_update = False
        state.born = session.generation
        now = time.monotonic()
        session.lease.committed(state.step, loss, now - self._began, 0, session.trainer)
        self._pace.committed(now - self._began)
        self._began = now
        session.committed(state.step, loss, snapshots.durability, first=self._first, alarm=snapshots.redundancy.alarm())
        self._first = False

    def _begin_snapshot(self) -> None:
        self._session.guarded(lambda: self._retention.begin(self._state.step, steps_left=self._steps_left()))
        if self._snapshots.settled:
            self._session.lease.set_snapshot_pending(False)

    def _report_to_observers(self, loss: float, *, keep: bool) -> None:
        """`holdfast check` and the drill may end the process here."""
        if self._tracer is not None:
            self._tracer.committed(loss, self.end)
        self._rehearsal.committed(updated=keep, ends_epoch=lambda: self._steps_left() == 0)

    def _leave_step(self) -> None:
        self._state.gradients.next_step()
        self._retention.between_steps()  # Not earlier: another rank's loop may already have continued past this step.
        self._session.lease.renew(Phase.SCRIPT)
        self._session.injector.at("user", self._state.step + 1)

    def _refuse_later_wrapper(self, wrapper: torch.nn.Module, name: str, module: torch.nn.Module | None) -> None:
        """Refuse a later DDP wrapper, which would overwrite restored buffers with rank 0's and rebuild buckets."""
        is_ours = isinstance(wrapper, DistributedDataParallel) and any(module is one for one in self._modules)
        if is_ours and not self._session.over:
            self._session.refuse(
                ConfigError("call protect() after DistributedDataParallel(model), and pass it the wrapped model")
            )

    def notify(self, text: str, level: int = logging.WARNING) -> None:
        """Print a message for the user, on rank 0 only."""
        if not self._session.identity.rank:
            terminal.log(level, text)
