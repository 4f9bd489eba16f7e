"""Creates the parts of a protected loop, connects them, and joins the job.

register the state ──▶ create the parts ──▶ agree on the newest step that all ranks have ──▶ restore it (restorer.py)
"""

import logging
import os
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from functools import partial
from typing import Any

from torch.nn import Module
from torch.nn.modules.module import register_module_module_registration_hook
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from holdfast.ckpt.snapshot_metadata import SCRIPT_VARIABLES
from holdfast.proto import env
from holdfast.proto.errors import ConfigError
from holdfast.proto.global_batch import cannot_keep
from holdfast.proto.messages.rank import RetentionDecision
from holdfast.proto.recovery.interval import Every, checked_every

from .. import registry
from ..base.compat import features
from ..base.compat.torch_table import TORCH
from ..base.data.phases import planned_change
from ..base.data.sources import Sources
from ..base.device.backend import device_of
from ..base.observer import Configuration, ObservedLoop, is_cut_short
from ..base.rank.session import Session
from ..base.repeat import setup
from ..base.requirements import torch_classes_in
from ..base.snapshot.commit_decision import SuddenEnds
from ..base.snapshot.writer import Snapshots
from ..base.state import sealing
from ..base.state.model_configs import for_export
from ..base.state.optimizer_wrappers import layers_of
from . import global_batch, startup
from .commit_checks import CommitChecks
from .data.loop_state import LoopState
from .data.worker_seeds import OtherLoaders
from .guard.guard import Guard
from .loop import ProtectedLoop
from .loop_warnings import LoopWarnings, notify
from .own_progress import UpdateCount, count_in_loop
from .pace import ScriptPace
from .refusal import refuse, refuse_unless_supported
from .restart.import_reporter import ImportReporter
from .restart.pipelining import schedules
from .restorer import Restorer
from .scope import LoopScope
from .snapshot.checkpointing import CheckpointRequest
from .snapshot.deferral import ScriptDeferrer
from .snapshot.left_step import LeftStep
from .snapshot.progress_reporter import Reporter
from .snapshot.replicas import ReplicaCheck
from .snapshot.retention import ScriptRetention
from .snapshot.sequence import Turn
from .snapshot.snapshotter import Snapshotter
from .stage_rebuild import StageRebuild
from .state.adapters import without_containers
from .state.forms.registry import state_forms
from .state.objects import tensors_in
from .state.registration import OWN_NAME, Registration, register, register_in_advance
from .state.stages import SEPARATE
from .state.uneven_objects import UNEVEN, with_uneven
from .state.variables import Variables
from .step_counter import StepCounter
from .uneven_inputs import JoinWatch
from .update_hooks import UpdateHooks


def start_loop(
    given: dict[str, Any],
    *,
    every: Every,
    by_script: bool,
    disk: CheckpointRequest | None = None,
    skip: bool = False,
    accumulation: int | None = None,
    kept_batch: global_batch.Keeping | None = None,
    updates: UpdateCount | None = None,
    tokenizers: Iterable[object] = (),
    loop_class: Callable[..., ProtectedLoop] = ProtectedLoop,
) -> ProtectedLoop:
    """Join the job and restore the given objects. See holdfast.protect() for the arguments and errors.

    `by_script` means that the script has chosen the objects, and may leave its loop anywhere. Otherwise a framework's
    integration has, and calls end() after the last commit, before anything else changes the state. To keep the
    global batch, a script passes its `accumulation`, and an integration the `kept_batch` that it has applied.
    An integration also passes its count of `updates`, and calls Restorer.continue_from_own() itself.
    """
    _check_frameworks(list(given.values()))
    objects = without_containers({name: value for name, value in given.items() if value is not None})
    _check_torch(list(objects.values()))
    registered = with_uneven(objects) if by_script or startup.is_running() else objects
    early = startup.end_setup(given.values(), lambda: register_in_advance(registered))
    turn = Turn(disk or CheckpointRequest())
    try:
        assembly = _Assembly(turn, registered, early, checked_every(every), by_script=by_script)
        for_export(tokenizers, turn.session.trainer, objects.values())
        assembly.keep_batch(accumulation, kept_batch)
        assembly.add_snapshots()
        assembly.add_recovery(updates or count_in_loop(assembly.state), skip=skip)
        loop = assembly.create_loop(loop_class)
        loop.cover(*objects.values(), loop)
        if by_script:
            loop.cover(*given.values())
        assembly.join()
        if updates is None:
            loop.restorer.continue_from_own(moves_loader=True)
    except ConfigError as error:
        turn.session.refuse(error)
    return loop


def _check_frameworks(objects: list[object]) -> None:
    try:
        for form in state_forms():
            form.check_version(objects)
    except ConfigError as error:
        refuse(str(error))


def _check_torch(objects: list[Any]) -> None:
    """Refuse the script if torch lacks a private name for something that it trains with."""
    layers = [layer for value in objects if isinstance(value, Optimizer) for layer in layers_of(value)]
    refuse_unless_supported(features.PROTECT, TORCH, classes=torch_classes_in([*objects, *layers]))
    if TORCH.missing(features.PIPELINING) and schedules():  # The search for schedules is slow.
        refuse_unless_supported(features.PIPELINING, TORCH)


def _refuse_later_wrapper(
    session: Session, modules: list[Module], wrapper: Module, _: str, inner: Module | None
) -> None:
    """A DDP wrapper that is created later would overwrite restored buffers with rank 0's, and rebuild buckets."""
    is_ours = isinstance(wrapper, DistributedDataParallel) and any(inner is module for module in modules)
    if is_ours and not session.over:
        session.refuse(
            ConfigError("call protect() after DistributedDataParallel(model), and pass it the wrapped model")
        )


def _launch_of(session: Session) -> str:
    """The ID under which the savers of this rank's host claim their folder."""
    if session.managed:
        return os.environ.get(env.SEED, "")
    from .snapshot.external_launcher import own_launch

    return own_launch()


class _Assembly:
    """The parts that exist so far. start_loop() calls the methods in their order. Each raises ConfigError."""

    def __init__(
        self, turn: Turn, objects: dict[str, Any], early: Registration | None, every: Every, *, by_script: bool
    ) -> None:
        self.turn = turn
        self.session = session = turn.session
        self.by_script = by_script
        self.notify: Callable[[str], None] = partial(notify, session)
        self.objects = [value for name, value in objects.items() if name not in (SEPARATE, UNEVEN)]
        self.modules = [value for value in self.objects if isinstance(value, Module)]
        self.joins = JoinWatch(session)
        self.imports = ImportReporter(session)
        self.release = ExitStack()  # The script's next loop releases everything but the final snapshot.
        turn.begin(self.objects, self.release.close)
        self.device = device_of(tensors_in(self.objects))
        session.lease.watch(self.device.device)
        self.launcher_resume = session.identity.resume
        self._use_checkpoints(turn.disk)
        self.external = None
        if not session.managed:
            from .snapshot.external_launcher import connect

            self.external = connect(session, self.device.device, turn.disk)
        session.check_faults()
        self.registered = early or register(objects, session.identity, self.external.near if self.external else None)
        self.state = self.registered.state
        self.progress = LoopState(self.device, session.identity.world_size, OtherLoaders())
        self.state.keep(OWN_NAME, self.progress)
        self.scope = LoopScope(state=self.state, progress=self.progress, turn=turn, by_script=by_script)
        found = registry.script_variables(self.scope.protection, by_script=by_script, identity=session.identity)
        self.variables = found or Variables()
        self.state.keep(SCRIPT_VARIABLES, self.variables)
        self.release.callback(self.variables.close)
        self.rebuild = StageRebuild(self.state, session)
        self.release.callback(self.rebuild.detach)
        if not session.identity.incarnation:
            self.rebuild.announce(partial(notify, session))
        self.snapshots = Snapshots(self.state, session, self.device, every=every)
        self.release.callback(self.snapshots.leave)

    def _use_checkpoints(self, disk: CheckpointRequest) -> None:
        session = self.session
        session.identity = disk.applied_to(session.identity, _launch_of(session))
        identity = session.identity
        may_save = identity.checkpoints or not is_cut_short()  # `holdfast check` compares the text, and saves nothing.
        sealing.use_keys(
            token=identity.token if identity.agent and may_save else "",
            folder=identity.checkpoints,
            resumed=identity.resume.partition(":")[2],
        )
        if folder := identity.checkpoints:
            setup.checkpoints_to(folder)
            course = os.environ.get(env.COURSE, "{}")
            session.notify_agent(checkpoints=[folder, disk.interval, disk.compression, identity.resume, course])

    def keep_batch(self, accumulation: int | None, keeping: global_batch.Keeping | None) -> None:
        identity = self.session.identity
        self.progress.accumulation = accumulation or 1
        keeping = keeping or global_batch.of_own_loop(identity, self.session.trainer, accumulation)
        if (batch := keeping.batch) is None:
            if global_batch.is_wanted() and not global_batch.is_elastic(identity):
                self.progress.unkept_because = keeping.obstacle
            elif global_batch.is_wanted() and not identity.incarnation:
                self.notify(f"the global batch will follow the number of ranks, because {keeping.obstacle}")
            return
        self.progress.global_batch = batch
        self.progress.accumulation = batch.accumulation_on(identity.world_size)
        if not identity.elastic:  # Otherwise the coordinator restarts fewer ranks, if it may, when these have joined.
            self._check_ranks()

    def _check_ranks(self) -> None:
        batch = self.progress.global_batch
        ranks = self.session.identity.world_size
        if batch is not None and not batch.fits(ranks):
            raise cannot_keep(batch.refusal(ranks))

    def _announce_batch(self) -> None:
        batch = self.progress.global_batch
        ranks = self.session.identity.world_size
        if batch is not None and (self.progress.ranks_before != ranks or not self.session.identity.incarnation):
            shares = f"{ranks} x {self.progress.accumulation}"
            text = f"keeping the global batch of {batch.microbatches} microbatches: ranks x accumulation = {shares}"
            notify(self.session, text, logging.INFO)

    def _announce_layout(self) -> None:
        identity = self.session.identity
        if self.state.conflicts:
            self.notify(
                f"the stages had different values of {', '.join(self.state.conflicts)}. Each continues with that of "
                "its role, and a single stage with the last one's. To keep all values, give them different keys"
            )
        may_change = identity.checkpoints or identity.elastic or identity.max_ranks > identity.world_size
        if may_change and not identity.rank and not identity.incarnation:
            from .fixed_layout import announce_layout

            announce_layout(self.state, partial(notify, self.session))

    def _check_schedule(self) -> None:
        """Only a launch with other ranks is refused, and not one that is elastic or names its checkpoint."""
        identity = self.session.identity
        is_resized = self.progress.ranks_before != identity.world_size
        if self.progress.global_batch is not None and self.state.step and (is_resized or not identity.incarnation):
            from .kept_schedule import check_schedule

            is_intended = identity.elastic or identity.incarnation > 0 or env.RESUME_NAMED in os.environ
            check_schedule(self.state, self.notify, may_refuse=is_resized and not is_intended)

    def add_snapshots(self) -> None:
        session = self.session
        state = self.state
        snapshots = self.snapshots
        identity = session.identity
        send = session.send if self.external is None else self.external.send
        self.reporter = Reporter(state, session, self.device, send, passive=snapshots.schedule.auto)
        self.retention = ScriptRetention(session, snapshots, self.reporter)
        self.observers = registry.loop_observers(self._observed_loop())
        deferrer = ScriptDeferrer(state, snapshots.deferrer)
        sudden_ends = SuddenEnds(
            resize=identity.elastic or identity.max_ranks > identity.world_size,
            leaving=self.by_script and bool(identity.checkpoints),
        )
        self.snapshotter = Snapshotter(
            state=state,
            session=session,
            device=self.device,
            snapshots=snapshots,
            retention=self.retention,
            reporter=self.reporter,
            deferrer=deferrer,
            replicas=ReplicaCheck(state, session, snapshots, send),
            sudden_ends=sudden_ends,
            observers=self.observers,
        )
        session.on_fence(self.snapshotter.on_fence)
        self.reporter.comparison.judge.abandon = self.snapshotter.abandon
        snapshots.arenas.reserve()
        self.left = LeftStep(state, snapshots, deferrer, self.notify)
        self.release.callback(deferrer.detach)
        self.release.callback(self.left.save)

    def add_recovery(self, updates: UpdateCount, *, skip: bool) -> None:
        session = self.session
        state = self.state
        comparison = self.reporter.comparison
        comparison.attach(self.modules, self.scope.protection)
        pace = ScriptPace(session, self.modules, self.device.device)
        self.counter = StepCounter(session, state, self.snapshots, comparison, pace)
        wrapper_hook = register_module_module_registration_hook(partial(_refuse_later_wrapper, session, self.modules))
        self.hooks = UpdateHooks(state, self.objects)
        self.guard = Guard(session, state, self.snapshots, self.snapshotter, self.objects, skip=skip)
        for hook in (wrapper_hook, *self.hooks.handles, *self.hooks.post_handles):
            self.release.callback(hook.remove)
        for part in (comparison, pace, self.guard):
            self.release.callback(part.detach)
        self.restorer = Restorer(
            session=session,
            registered=self.registered,
            device=self.device,
            snapshots=self.snapshots,
            snapshotter=self.snapshotter,
            comparison=comparison,
            guard=self.guard,
            rebuild=self.rebuild,
            observers=self.observers,
            notify=self.notify,
            updates=updates,
            variables=self.variables,
        )
        session.on_retention(self._on_retention)
        if self.external is not None:
            self.external.on_retention = self.retention.apply
            self.external.copied = self.retention.copied
        session.begin()

    def _observed_loop(self) -> ObservedLoop:
        return ObservedLoop(
            api="loop" if self.by_script else "framework",
            rank=self.session,
            state=self.state,
            schedule=self.snapshots.schedule,
            has_snapshots=self.snapshots.enabled,
            configuration=lambda: Configuration(initial=self.state.setup().settings, optimizers=self.state.optimizers),
            findings=lambda: self.state.outside,
            protection=self.scope.protection,
            end=lambda: self.loop.end(),
        )

    def _on_retention(self, decision: RetentionDecision) -> None:
        """Handle the coordinator's reply to a snapshot, on any thread. Its verdict is stored in later checkpoints."""
        self.progress.inexact_since = decision.inexact_since
        self.retention.apply(decision)

    def create_loop(self, loop_class: Callable[..., ProtectedLoop]) -> ProtectedLoop:
        warnings = LoopWarnings(self.state, self.device, self.notify)
        if not self.session.identity.incarnation:
            warnings.check_error_mode()
        checks = CommitChecks(
            session=self.session,
            turn=self.turn,
            joins=self.joins,
            restorer=self.restorer,
            observers=self.observers,
            imports=self.imports,
            warnings=warnings,
            modules=self.modules,
            by_script=self.by_script,
            has_hooks=bool(self.hooks.handles),
        )
        self.loop: ProtectedLoop = loop_class(
            session=self.session,
            state=self.state,
            device=self.device,
            progress=self.progress,
            copy_hooks=self.hooks.handles,
            snapshots=self.snapshots,
            snapshotter=self.snapshotter,
            reporter=self.reporter,
            counter=self.counter,
            left=self.left,
            checks=checks,
            guard=self.guard,
            scope=self.scope,
            joins=self.joins,
            restorer=self.restorer,
            observers=self.observers,
        )
        self.hooks.before_update = self.loop.wait_for_copy
        self.hooks.after_update = self.counter.continuing
        return self.loop

    def join(self) -> None:
        identity = self.session.identity
        self.restorer.join(self.external, self.imports)
        self._check_ranks()
        if self.progress.position is None:  # Otherwise the loop's loader shows more.
            global_batch.check_batch(self.progress, self.state, identity, None)
            if self.state.step and planned_change(None, Sources()):
                raise ConfigError(
                    "--resume-map data=none needs a loader in run.batches() or a framework's trainer, but this script "
                    "keeps its own position in the data: reset that in the script"
                )
        self._check_schedule()
        self._announce_batch()
        self._announce_layout()
        for observer in self.observers:
            observer.joined()
        if self.restorer.source == "disk" and identity.resume != self.launcher_resume:  # The launcher logs its own.
            self.notify(f"resuming from step {self.state.step} in {identity.checkpoints}")
        self.variables.joined(announces_start=self.progress.announces_start)
        self.counter.start()
