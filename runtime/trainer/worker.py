"""Connects one rank's engine, snapshots, checkpoints and recovery, and drives them from step to step.

    train_step()   compute ▸ wait for the previous snapshot ▸ barrier ▸ update ▸ report ▸ start the next snapshot
    survive()      Fenced or PeerLost ──▶ TrainerSession.rejoin: report() ▸ enter() ──▶ retry

The snapshot copy overlaps the next step. The barrier establishes which snapshot is complete on every rank, and only
then may the buffer of an older snapshot be overwritten. A step is therefore known to be recoverable at the next step's
barrier. step.py computes a step, and rank/session.py forms generations.
"""

import itertools
import logging
import os
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from typing import NoReturn

import torch

from holdfast.proto.errors import DeviceFault, Fenced, PeerLost
from holdfast.proto.ids import NO_STEP
from holdfast.proto.lease import Phase, StepValues
from holdfast.proto.lineage import course_in
from holdfast.proto.messages.bad_device import DeviceFaultRepeated
from holdfast.proto.messages.bad_steps import StepRedone
from holdfast.proto.messages.rank import Fetched, Form, HeldBefore, Join, Restored, TrainerJoin
from holdfast.proto.messages.slow_ranks import SCRIPT
from holdfast.proto.planning.plan import INITIAL_PARTITION, Partition
from holdfast.proto.recovery.durability import Holdings
from holdfast.proto.scalars import GRAD_NORM, LEARNING_RATE

from .. import registry
from ..base.device.determinism import is_repeatable
from ..base.guard.skips import NEVER_UPDATED, collapse, skip_warning
from ..base.objects.protection import Protection
from ..base.observer import CommittedStep, ObservedLoop, is_cut_short
from ..base.rank.step_timing import PaceWindow
from ..base.recovery.disk import Checkpoints
from ..base.recovery.memory import Memory
from ..base.snapshot.replica_check import UNEQUAL
from ..base.snapshot.writer import Snapshots
from ..base.state.optimizer_wrappers import layers_of
from ..base.state.owner import Entry
from .comm.group import Group
from .config import TrainerConfig
from .early_end import EarlyEnd
from .engine import Engine
from .gather_weights import WeightGatherer
from .guard.redo import Halted
from .guard.repeatability import check_repeatable
from .guard.replicas import ReplicaCheck
from .guard.skipping import failure_of, is_skippable, repeated_failure, watching_step
from .guard.state_check import NOT_FINITE, StateCheck
from .initial_weights import fill_divided, share_initial_weights
from .layer_builder import setup_of
from .layers.attributes import restored_attributes
from .layers.optimizers import members_of
from .model.split import Collected
from .parallel.step_barrier import BarrierResult
from .recovery.candidates import Candidates
from .recovery.final_weights import fetch_other_parts, keep_final_weights, restore_final_weights
from .recovery.migration import Live, Migration
from .recovery.repeated_losses import RepeatedLosses
from .recovery.restore import choose_weights, is_inexact, restore_state, roll_forward
from .recovery.resume_report import log_resume_report
from .recovery.roll_forward import Gradients
from .recovery.survey import Survivor
from .recovery.trial import check_swap
from .retention import BarrierRetention
from .rollback import Undo
from .saved_slices import with_saved_slices
from .session import TrainerSession
from .shard_room import fewest_ranks
from .step import StepRunner
from .weight_sync import recall, refresh_weights, spread, sync_initial_weights

log = logging.getLogger(__name__)


class Worker:
    """Runs steps and recoveries on one rank. Main thread only."""

    def __init__(self, config: TrainerConfig, session: TrainerSession) -> None:
        """Build the rank's state. Raises ConfigError if it cannot be trained, snapshotted or resumed."""
        identity = session.identity
        self.session = session
        self.until = 0
        """The last step that the script requested."""
        self.early_end = EarlyEnd(session)
        config = with_saved_slices(config, identity, session.trainer)
        self.engine = engine = Engine(config, identity, session.lease, session.injector)
        engine.skips.request(course_in(os.environ).skips_of(session.trainer))
        self.runner = StepRunner(engine, session.lease, self._report_redone)
        if identity.audit_every:
            from .guard.audit import Audit

            self.runner.audit = Audit(engine, session, self._report_redone)
        session.use_device(engine.device.device)
        self.checkpoints = Checkpoints(engine, session, lambda: setup_of(engine.state, engine.model))
        self._is_exact = config.exact and is_repeatable(engine.device.device)
        self.snapshots = Snapshots(engine, session, engine.device, every=config.snapshot_every)
        self.snapshots.arenas.reserve()
        take = partial(engine.defer, self.snapshots.deferrer)
        self._retention = BarrierRetention(self.snapshots, session, engine.device.device, engine.loop.is_lost, take)
        self._state_check = StateCheck(engine, self.snapshots, session)
        self._replicas = ReplicaCheck(engine, self.snapshots, session, self._state_check, self.checkpoints.steps)
        self._losses = RepeatedLosses(engine, session)
        self.memory = Memory(engine, self.snapshots, session)
        self._candidates = Candidates(engine, self.checkpoints, session.lease)
        self.gatherer: WeightGatherer | None = None
        if engine.model is not None:
            self.gatherer = WeightGatherer(engine, engine.model)
        self.final_entries: list[Entry] | None = None
        """The state after the loop, if the model's parameters then no longer hold it."""
        observed = ObservedLoop(
            api="trainer",
            rank=session,
            state=engine,
            schedule=self.snapshots.schedule,
            has_snapshots=self.snapshots.enabled,
            configuration=engine.configuration,
            findings=lambda: engine.outside,
            protection=self._protection,
        )
        self.observers = registry.loop_observers(observed)
        self._divisions: tuple[Partition, ...] = (INITIAL_PARTITION,)
        self._migration: Migration | None = None
        """Set until the optimizer state of migrated layers has arrived."""
        self._pace = PaceWindow()
        self._first = True
        """Whether the next step is the first of its generation."""
        self._suspect_step = 0
        self._began = 0
        """The first step of this generation."""

    @property
    def step(self) -> int:
        """The last step applied to the state, or NO_STEP if the state is invalid."""
        return self.engine.step

    @property
    def last_step(self) -> int:
        """The step after which the loop ends, as far as is known."""
        return self.early_end.last_step or self.until

    # ---- a step -------------------------------------------------------------------------------------

    def advance(self, number: int) -> None:
        """Train from the generation's resume step up to step `number`. Raises Fenced or PeerLost.

        Every rank must run the same collectives, whether it runs a step for the first time or repeats it. A validation
        that was due at the resume step therefore runs first.
        """
        self.runner.phases.switch()
        self._validate()
        while self.step < number:
            self.train_step()
            self._validate()
        self.runner.phases.switch(SCRIPT)

    def train_step(self) -> None:
        """Compute and commit the next step. After Fenced or PeerLost, the state is unchanged or marked invalid."""
        engine, session, lease, snapshots = self.engine, self.session, self.session.lease, self.snapshots
        session.check()
        engine.validated = min(engine.validated, self.step)  # The job may have started over.
        if engine.state.shards is not None:
            engine.state.shards.adopt_assigned(snapshots.wait_before_update)
        engine.state.share_tied_memory()  # The script may have assigned `weight.data`.
        if not self._first:
            self._replicas.step_begins()
        gathered, gradients, seconds = self._compute()
        self._losses.computed(self.step + 1, gathered.loss)
        lease.set_snapshot_pending(True)
        self.runner.apply(gathered, gradients)
        self.runner.gather_committed()
        step, first, before = engine.step, self._first, snapshots.durability
        self._retention.record(gathered.holdings)
        if self._replicas.shares_differ(gathered) or self._replicas.is_due(is_last=step == self.last_step):
            self._replicas.compare()
        durability, self._first = snapshots.durability, False
        self._began = step if first else self._began
        lease.committed(step, gathered.loss, seconds, gathered.tokens, session.trainer)
        self._record_values()
        self._losses.committed(step)
        urgent = first or durability.protected_under() != before.protected_under()
        urgent = urgent or before.sealed < self._began <= durability.sealed  # a planned membership change may start
        session.committed(step, gathered.loss, durability, first=first, urgent=urgent)
        pace = self._pace.add(self.runner.pace(session.generation, seconds), seconds)
        if (pace := self.runner.phases.committed(session.generation, pace)) and (pace.seconds or pace.phases):
            session.send(pace)
        lease.renew(Phase.USER)
        reached = durability.reached() if snapshots.enabled else step - 2
        engine.prefetcher.forget(reached)
        engine.loop.forget(reached, snapshots.submitted)
        if self.gatherer is not None:
            self.gatherer.publish()
        if engine.report is not None and not engine.report.skipped:
            for observer in self.observers:
                observer.updated(step)
        try:
            with self.runner.phases.during(self.runner.reading):
                engine.prefetcher.begin(step + 1, engine.group)
        finally:  # The step is already reported, so snapshot it even if prefetching fails.
            self._retention.begin(step)
        if snapshots.settled:
            lease.set_snapshot_pending(False)
        for observer in self.observers:
            observer.committed(CommittedStep(loss=gathered.loss))
        self._check_skips()

    def _compute(self) -> tuple[BarrierResult, Gradients, float]:
        """Run the next step through its barrier. Also returns how many seconds that took."""
        engine = self.engine
        passes = itertools.count()
        try:
            with watching_step(engine, self.session.lease):
                # Only now, because the loop's body may prepare the layers for a step.
                if engine.unrepeatable is None and not engine.skips.covers(self.step + 1):
                    check_repeatable(engine, self.session)
                    self._is_exact &= not engine.unrepeatable
                started = time.monotonic()
                gathered, gradients = self.runner.compute(lambda: self._ready(redo=next(passes) > 0))
        except Halted as halted:
            self._halt(halted.redone)
        except Exception as error:
            if not is_skippable(engine, error):
                raise
            failure = failure_of(engine, error, is_redo=self._suspect_step == self.step + 1)
        else:
            return gathered, gradients, time.monotonic() - started
        self._state_check.check(scan=True)  # between snapshots, an earlier update may be the real cause
        self.session.await_decision(failure)  # Outside the handler, whose traceback holds the failed pass's tensors.

    def _protection(self) -> Protection:
        engine = self.engine
        objects = [*engine.state.modules.values(), *engine.state.user.values(), engine.loop, engine.prefetcher]
        objects += [engine.state.optimizer, engine.state.scheduler, engine.config.data]
        objects += engine.config.validation_sets.values()
        objects += [engine.model.module] if engine.model is not None else []
        optimizers = [layer for member in members_of(engine.state.optimizer) for layer in layers_of(member)]
        return Protection(
            entries=engine.entries(),
            objects=objects,
            attributes=restored_attributes(thing for thing in objects if isinstance(thing, torch.nn.Module)),
            variables=self.session.managed,
            is_alone=self.session.managed,
            optimizers=optimizers,
        )

    def _check_skips(self) -> None:
        """Warn about a long run of skipped updates, and end the job if the loss scale has collapsed."""
        engine = self.engine
        assert engine.report is not None
        if engine.skips.is_requested(self.step):
            self._report_redone(StepRedone(self.session.generation, self.step, "request", "user", "skipped"))
        if (line := skip_warning(self.step, engine.report.skipped_in_a_row)) and engine.rank == min(engine.group.ranks):
            log.warning("%s", line)
        if engine.scaler.dynamic and (reason := collapse(self.step, engine.scaler.scale)):
            if self.session.managed:
                self._retention.finish(engine.group, self.step)
            self.session.fail(reason)

    def _record_values(self) -> None:
        """Pass the newest step's values to the agent, which records them for `holdfast replay` and the report."""
        if (report := self.engine.report) is not None:
            values = StepValues(self.session.trainer, report.step, report.loss, report.grad_norm, report.ledger)
            self.session.lease.page.add_values(values)
            norm = {} if self.engine.skips.covers(report.step) else {GRAD_NORM: report.grad_norm}
            self.session.lease.measured(report.step, norm | {LEARNING_RATE: report.lr}, self.session.trainer)

    def _ready(self, *, redo: bool) -> Holdings:
        """Wait until the optimizer may modify the state: any migration and the previous snapshot are complete."""
        self.settle()
        self.session.lease.renew(Phase.SNAPSHOT)  # bounded by the snapshot manager's own timeouts
        self.snapshots.wait_before_update()
        # An update that no snapshot has checked may be why a step is redone. The pass itself has changed the buffers.
        self._state_check.check(scan=redo, buffers=False)
        self.session.injector.at("commit", self.step + 1)
        return self.snapshots.holdings()

    def _report_redone(self, redone: StepRedone) -> None:
        """All ranks know about a redo, and the lowest one that is not about to exit reports it."""
        faulty = redone.rank if redone.cause == "device" else -1
        if self.engine.rank == min(rank for rank in self.engine.group.ranks if rank != faulty):
            self.session.redone(redone)

    def _halt(self, redone: StepRedone) -> NoReturn:
        """Snapshot the state from before a step that cannot be committed, then end the job or the faulty rank."""
        self._state_check.check(scan=True)  # between snapshots, an earlier update may be the real cause
        self._replicas.compare()
        if self.session.managed:
            self._retention.finish(self.engine.group, self.step)
        if (failure := repeated_failure(self.engine, redone)) is not None:
            self.session.await_decision(failure)
        if redone.cause != "device":
            self.session.stop_at(redone)
        self._report_redone(redone)
        if redone.rank == self.engine.rank:
            fault = DeviceFaultRepeated if redone.trigger == "audit" else DeviceFault
            raise fault(redone.line()) from None
        raise PeerLost(f"the device of rank {redone.rank} computes wrong values")

    @property
    def is_moving(self) -> bool:
        """Whether settle() has something to wait for."""
        return self._migration is not None

    def settle(self) -> None:
        """Wait until migrating layers are completely sent and received. Raises Fenced or PeerLost."""
        if self._migration is not None:
            self.session.lease.renew(Phase.WAITING)
            self._migration.finish()
            self._migration = None

    def _validate(self) -> None:
        validation = self.engine.validation
        if validation is not None and not self.session.solo and validation.is_due(self.step):
            with self._counted_once():
                step, loss = validation.run(self.engine.group, self.step)
            if self.engine.rank == 0:
                self.snapshots.saver.validated(step, loss, self.session.trainer)
                self.session.lease.measured(step, validation.scalars, self.session.trainer)

    @contextmanager
    def _counted_once(self) -> Iterator[None]:
        """Take back the effects of a validation that is interrupted or repeated."""
        engine = self.engine
        before = Undo(engine.state, engine.device.device)
        try:
            yield
        except Fenced, PeerLost:
            before.restore()
            raise
        if engine.validated == self.step:
            before.restore()
        engine.validated = self.step

    # ---- generations --------------------------------------------------------------------------------

    def survive(self, attempt: Callable[[], None]) -> list[str]:
        """Retry `attempt` in each new generation until it succeeds. Returns one line of text per recovery."""
        recovered: list[str] = []
        while True:
            try:
                attempt()
                return recovered
            except (Fenced, PeerLost) as error:
                started, session = time.monotonic(), self.session
                before = "between two steps" if self.step == NO_STEP else f"at {self.step}"
                # The traceback references the failed step's tensors, and recovery may need that memory.
                session.rejoin(self, error.with_traceback(None))
                inexact = f"; NOT exact: {session.announced}" if session.announced else ""
                recovered.append(
                    f"generation {session.generation}: {session.reason}; resumed from step {self.step} (was {before}) "
                    f"after {(time.monotonic() - started) * 1e3:.0f} ms{inexact}"
                )

    def report(self) -> Join:
        """Wait for the snapshot in progress, then return this rank's request to join a generation."""
        engine, snapshots, lossy = self.engine, self.snapshots, self.engine.lossy
        snapshots.wait_before_update()
        if (migration := self._migration) is not None:
            self._migration = None
            migration.end()
        elif not self._candidates.unfinished:
            self._retention.save_just_in_time(self.step)
        self._state_check.discard()
        if self._candidates.unfinished:
            engine.forget()
        held = snapshots.arenas.held()
        under = max(held, default=0)
        return Join(
            rank=engine.rank,
            live_step=self.live_step,
            peers=engine.peers(),
            held=held.pop(under, {}),
            disk=self._replicas.trusted(self.checkpoints.steps()),
            plan=engine.signature() + self.session.transport_note,
            compute=engine.compute_identity,
            until=self.until,
            image_bytes=snapshots.arenas.image_bytes(),
            parity=snapshots.arenas.held_parity(),
            inexact_since=lossy.since,
            trainer=self.session.trainer,
            partitions=self._divisions,
            held_under=under,
            before=tuple(HeldBefore(partition, slots) for partition, slots in held.items()),
            defers_steps=snapshots.schedule.auto,
            of_trainer=TrainerJoin(
                ready_step=self._if_complete(engine.roll_forward.ready_step),
                partial_step=engine.roll_forward.partial_step,
                reported_step=engine.roll_forward.reported_step,
                layers=engine.kinds() if lossy.allowed else {},
                recovery=lossy.mode,
                stages=engine.stages() if engine.rank == 0 else (),
                costs=self.runner.costs() if engine.may_move else {},
                all_layers=engine.all_kinds if engine.may_move else {},
                sharded=engine.state.shards is not None,
                replicates=engine.replicates(),
                replicas_differ=engine.replicas_differ,
                is_audited=self.session.identity.audit_every > 0,
                by_hand=engine.adjustments.parting(),
                has_initial=lossy.allowed and self._candidates.has_initial,
                rejected=self._candidates.rejected,
                tensor_parallel=engine.config.tensor_parallel,
                one_stage=engine.config.in_rounds,
                left_step=self.early_end.left_step,
                passed_step=self.early_end.passed_step,
                can_start=self._can_start(),
                fewest_ranks=fewest_ranks(engine),
            ),
        )

    def _can_start(self) -> bool:
        """Whether this rank still has the script's initial weights. A later Trainer's layers may lack their own."""
        shards = self.engine.state.shards
        is_initial = self.step == 0 and not self.checkpoints.resumes and not (shards is not None and shards.stale)
        return is_initial and (self.engine.model is not None or self.session.trainer == 1)

    @property
    def live_step(self) -> int:
        """The step of the state in this process's memory, or NO_STEP if recovery must not use that state.

        The initial state is usable only if the job does not resume from a checkpoint and, in a replacement, only if it
        is guaranteed to equal that of the original process.
        """
        lost = self.session.identity.incarnation > 0 and not self.engine.deterministic_start
        if (shards := self.engine.state.shards) is not None and shards.stage < 3:
            if shards.stale and self.engine.lossy.allowed:
                return NO_STEP  # A lost rank would be rebuilt from the ungathered weights.
            lost |= shards.stale  # A repartition at step 0 would take the ungathered weights for the initial ones.
        return NO_STEP if self.step == 0 and (lost or self.checkpoints.resumes) else self._if_complete(self.step)

    def _if_complete(self, step: int) -> int:
        """Return `step`, or NO_STEP if only an earlier snapshot can give a replacement its `trainer.memory`."""
        return NO_STEP if self.snapshots.enabled and self.engine.loop.is_lost(step) else step

    def enter(self, formed: Form, group: Group | None) -> Restored:
        """Restore the generation's resume state and attach to `group`, which is None if this rank is alone."""
        engine, session, snapshots = self.engine, self.session, self.snapshots
        self._replicas.resuming(formed.resume_step, replicas_differ=formed.replicas_differ)
        self.early_end.enter(formed.last_step, group)
        for observer in self.observers:
            observer.entering()
        self._retention.formed(formed)
        self._divisions = tuple(dict.fromkeys((formed.kept, formed.partition)))
        restored = self._restore(formed, group)
        engine.skips.load(engine.report.skips if engine.report is not None else "")
        engine.skips.add(formed.skips)
        self._suspect_step = formed.suspect_step
        session.lease.joined(formed.generation, formed.resume_step)
        session.lease.describe(self.until, engine.plan.worked(engine.rank))
        session.lease.page.give_numerics(session.trainer, engine.compute_identity)
        self._record_values()  # this rank may not have committed the restored step itself
        if group is None:
            restore_final_weights(engine, session, self.memory, self.checkpoints, formed)
            if self.gatherer is not None and self.gatherer.asks:
                fetch_other_parts(engine, self.memory, formed)
            return replace(restored, inexact_since=engine.lossy.since)
        ahead, holdings = self.runner.attach(group, session, snapshots.holdings(), formed.by_hand)
        if self._migration is not None:
            self._migration.start()
        restored, inexact = choose_weights(engine, self._candidates, formed, restored)
        if from_disk := any(source.kind == "disk" for source in formed.sources.values()):
            log_resume_report(self.checkpoints, group, session, engine.step)
        self._prepare_weights(group, fresh=formed.fresh)
        if engine.step == 0 or from_disk:
            self._state_check.starts(group, from_disk=formed.sources[engine.rank].kind == "disk")
        # Optimizer state may still be migrating, and a script that has left its loop may have changed the model.
        is_complete = self._migration is None and not formed.last_step
        self._replicas.restored(
            formed.sources[engine.rank].kind, is_complete=is_complete, mixed=self.memory.mixed_steps
        )
        if self.gatherer is not None:
            self.gatherer.attach(group)
        engine.begun = self._first = True
        self._pace = PaceWindow()
        session.lease.set_snapshot_pending(True)  # other ranks may already have reported this step
        self._is_exact &= not engine.unrepeatable
        repeats = engine.unrepeatable == ""
        self._retention.resumed(engine.step, holdings, formed.kept.number, engine.partition, repeats=repeats)
        if snapshots.settled:
            session.lease.set_snapshot_pending(False)
        self.runner.connect()  # last, because it takes seconds in which the state should have a snapshot
        session.announced = "; ".join(filter(None, (inexact, ahead)))
        note = "; ".join(filter(None, (restored.note, ahead)))
        starts_over = formed.fresh and not engine.deterministic_start
        is_undone = NOT_FINITE in session.reason or UNEQUAL in session.reason
        compares = self._losses.resume(comparable=not starts_over and not is_undone, is_exact=self._is_exact)
        values = [name for observer in self.observers for name in observer.first_step_begins()]
        lost = (*values, *engine.outside.variables)
        return replace(restored, note=note, inexact_since=engine.lossy.since, compares=compares, lost=lost)

    def _restore(self, formed: Form, group: Group | None) -> Restored:
        engine = self.engine
        source = formed.sources[engine.rank].kind
        is_partial = source == "neighbours" and engine.roll_forward.partial_step == formed.resume_step
        self._candidates.unfinished |= is_partial
        gathered = roll_forward(self.runner, group, formed, self.session.lease)
        survivor = None
        if is_inexact(formed) and self.live_step == formed.resume_step:
            survivor = Survivor.of(engine, moves=source not in ("live", "ready"), is_partial=is_partial)
        restored = restore_state(
            engine,
            memory=self.memory,
            checkpoints=self.checkpoints,
            candidates=self._candidates,
            group=group,
            formed=formed,
            lease=self.session.lease,
            moved=self._follow(formed, group),
            survivor=survivor,
        )
        if gathered is not None:  # any survivor of another failure can share it again
            engine.roll_forward.applied(formed.resume_step, gathered)
        return restored

    def _prepare_weights(self, group: Group, *, fresh: bool) -> None:
        """Gather restored shards, and before the first step give all ranks the job's initial weights. Collective."""
        engine, session = self.engine, self.session
        session.lease.renew(Phase.WAITING)
        if fresh and not engine.step and engine.state.shards is not None:
            engine.state.shards.restore_initial()
        refresh_weights(engine, group)
        session.lease.renew(Phase.RECOVERING)
        if engine.step == 0:
            if engine.model is None:
                sync_initial_weights(engine, group, fresh=fresh)
            elif engine.model.weights.divided:
                fill_divided(engine.model, engine.state, group)
            else:
                share_initial_weights(engine.model, engine.state.modules, group)
            engine.shadows.start(group)
            if engine.lossy.mode == "neighbours+":
                is_first = not (engine.begun or session.identity.incarnation or engine.rank)
                check_swap(engine, session.lease, warns=is_first)
        if engine.state.shards is not None:
            engine.state.shards.drop_complete(initial=not engine.step)

    def _follow(self, formed: Form, group: Group | None) -> list[Fetched] | None:
        """Switch to the generation's partition. Returns the sources of this rank's state if it was migrated."""
        engine, step = self.engine, formed.resume_step
        moves = group is not None and step > 0 and formed.kept.number != formed.partition.number
        is_live = moves and (engine.step, engine.partition) == (step, formed.kept.number)
        own = Live(engine) if is_live else None

        def release(staying: Collection[int]) -> None:
            if own is not None:
                own.set_aside(staying)
            self.runner.abort()

        if engine.follow(formed.partition, step, release):
            self.runner.lay_out()
            self.snapshots.arenas.invalidate_size()
        if group is None or not moves:
            return None
        self._migration = Migration(engine, self.memory, group, formed, self.session.lease)
        moved = self._migration.switch(own)
        return moved if self._migration.takes else None

    # ---- the end of training ------------------------------------------------------------------------

    def snapshot_now(self) -> None:
        """Complete this rank's snapshot of its step, because the script has left the loop and may change the model."""
        self.snapshots.wait_before_update()
        if self.snapshots.enabled and not (self.is_moving or self._has_snapshot()):
            self._retention.begin(self.step, must=True)
            self.snapshots.wait_for_copy()
            self.early_end.snapshot_step = self.step

    def _has_snapshot(self) -> bool:
        return self.step in self.snapshots.arenas.steps()

    def finish(self) -> list[str]:
        """Wait until every rank has snapshotted the last step, so that no reported result can be lost; then leave."""
        engine, session, gatherer = self.engine, self.session, self.gatherer
        collected: Collected | None = None

        def attempt() -> None:
            nonlocal collected
            self.advance(self.last_step)  # a failure here may have rolled all ranks back a step
            session.lease.renew(Phase.WAITING)
            self.early_end.meet()
            for observer in self.observers:
                observer.ending()
            self.settle()
            session.lease.renew(Phase.SNAPSHOT)
            self._state_check.check(scan=not (self.early_end.left_step and self._has_snapshot()))
            session.lease.renew(Phase.WAITING)
            if engine.config.zero and not session.solo:
                keep_final_weights(engine, session)
            if gatherer is not None:
                collected = self._collect(gatherer)
            elif session.solo:
                recall(engine, self.memory)
            elif session.managed:
                spread(engine, engine.group)
            if session.managed and not session.solo:
                self._retention.finish(engine.group, self.step)

        recovered = self.survive(attempt)
        # `holdfast check` or a `break` may leave only the first steps, in which a loss scale may still be falling.
        is_complete = not is_cut_short() and not self.early_end.left_step
        if engine.report is not None and engine.report.skipped_in_a_row == self.step and is_complete:
            session.fail(NEVER_UPDATED)
        session.goodbye(self.step, engine.report.ledger if engine.report is not None else 0)
        self.runner.abort()
        engine.leave()
        self.snapshots.leave()
        if engine.model is not None and engine.model.weights.divided:
            self.final_entries = engine.state.entries(gathered=True)
        if gatherer is not None:
            gatherer.detach(collected)
        return recovered

    def collect(self) -> Collected | None:
        """Fetch the other ranks' parts of the model after the current step. Returns None except on the lowest rank."""
        gatherer, step = self.gatherer, self.step
        collected: Collected | None = None
        assert gatherer is not None

        def attempt() -> None:
            nonlocal collected
            self.advance(step)
            self.session.lease.renew(Phase.WAITING)
            collected = self._collect(gatherer)

        if gatherer.asks:
            self.survive(attempt)
            self.session.lease.renew(Phase.USER)
        return collected

    def _collect(self, gatherer: WeightGatherer) -> Collected | None:
        if not gatherer.asks:
            return None
        return gatherer.recall(self.memory) if self.session.solo else gatherer.collect()
