"""One rank's training step, from microbatches to the updated state.

    compute()   forward/backward ▸ gradient exchange ▸ barrier: the losses, gradient norms and snapshots of all ranks
    apply()     optimizer and scheduler: the state after the step

The state does not change until the optimizer runs, so an earlier error costs only that step. Passing the barrier means
that every rank has its final gradients. worker.py handles snapshots, recovery and the work between steps.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

import torch

from holdfast.proto.errors import Fenced, PeerLost
from holdfast.proto.lease import Phase
from holdfast.proto.messages.bad_steps import StepRedone
from holdfast.proto.messages.rank import LayerCost, Pace
from holdfast.proto.messages.slow_ranks import DATA, OPTIMIZER
from holdfast.proto.planning.plan import Plan
from holdfast.proto.recovery.durability import Holdings

from ..base.data.microbatch import Batch
from ..base.device import rng
from ..base.rank.heartbeat import Lease
from ..base.rank.phase_timer import PhaseTimer
from ..base.rank.session import Session
from . import replica_buffers
from .agreement import agree_on_start
from .comm.group import Group
from .data_source import wanted
from .engine import Engine, StepReport
from .guard.redo import Halted, Redo
from .guard.skipping import is_skippable
from .guard.suspicion import extended
from .layers.masters import widened
from .layers.state import ModelState
from .layers.tied_weights import Tie
from .parallel.collectives import InPass
from .parallel.grad_norm import assign_norm_ranks, block_norms
from .parallel.grad_reducer import GradientReducer
from .parallel.metrics import gather_metrics, read_scalars
from .parallel.shard_reducer import ShardReducer
from .parallel.step_barrier import BarrierResult, BarrierValues, DataRead, add, check_data, entered, exact
from .parallel.zero1 import Shards
from .parameters.slicing import slicing_of
from .pipeline.evidence import Evidence
from .pipeline.executor import Outcome
from .pipeline.routes import routes_of
from .pipeline.tied_gradients import TiedGradients
from .recovery.inexact import parts_of
from .recovery.roll_forward import Gradients, PendingStep
from .rollback import Undo
from .step_hooks import count_hooked, step_with_hooks
from .step_warnings import StepWarnings

if TYPE_CHECKING:
    from .guard.audit import Audit

_UPDATE = 0x09DA7E
Squares = Mapping[tuple[int, str], tuple[float, ...]]
"""The squared norms of gradients by parameter, each as terms of a sum."""


class StepRunner:
    """Computes steps on an engine's state. It holds nothing that a snapshot needs."""

    def __init__(self, engine: Engine, lease: Lease, on_redone: Callable[[StepRedone], None]) -> None:
        self.engine = engine
        self._lease = lease
        self._on_redone = on_redone
        self.audit: Audit | None = None
        self._before: Undo | None = None  # the state from before the step that is not yet applied
        self._final: Gradients | None = None  # the gradients of the pass in progress, once they are final
        self._omitted = 0  # the step that is being passed over
        self._hooked = 0  # of the latest update
        self._movable = False  # whether the optimizer is known to store its state per parameter
        self._counted: set[tuple[int, str]] = set()  # parameters whose norm this rank contributes to the barrier
        self._trained_ties: tuple[Tie, ...] = ()
        self._tied = TiedGradients()
        self._warnings = StepWarnings()
        identity = engine.identity
        self.phases = PhaseTimer(engine.device.device, enabled=bool(identity.agent) and identity.world_size > 1)
        self.lay_out()

    def lay_out(self) -> None:
        """Follow the engine's current plan."""
        engine = self.engine
        self._reducer: GradientReducer | ShardReducer = self._make_reducer({}, {})
        # Repartitioned stages differ in length, and a schedule that ignores this makes them wait.
        costs = engine.layout.costs if not engine.division.stages else (1.0,) * engine.plan.layers
        self._executor = engine.make_executor(engine.plan, costs)
        # Ranks are compared if they read as much. What a rank waits for its workers also depends on its stage.
        self._stage = str(hash(tuple(engine.plan.hosted(engine.rank))))
        reads = len(wanted(engine.plan, engine.rank, every_hop=engine.prefetcher.every_hop))
        self.reading = f"{DATA} {reads} {self._stage if getattr(engine.config.data, 'num_workers', 0) else ''}"

    def abort(self) -> None:
        """Stop using the engine's layers, because they are about to change or training has ended."""
        self._reducer.abort()
        self._before = None
        self.engine.state.drop_lists()

    def attach(
        self, group: Group, session: Session, holdings: Holdings, left: Sequence[str] = ()
    ) -> tuple[str, list[Holdings]]:
        """Start training over `group`. For the other arguments, the result and the errors, see agree_on_start()."""
        self._tied = TiedGradients()
        self._executor.attach(group)
        self.engine.attach(group)
        self._trained_ties, inexact, all_holdings = agree_on_start(self.engine, session, holdings, left)
        self._take_parts(tied={name for tie in self._trained_ties for name in tie.names})
        self._counted = _counted_here(self.engine.plan, self.engine.rank, self.engine.state, self._trained_ties)
        if self.engine.tensor_group.index:  # Member 0 counts the parameters that the group has in common.
            self._counted = {key for key in self._counted if slicing_of(self.engine.state.parameters[key])}
        return inexact, all_holdings

    def connect(self) -> None:
        """Create the communicators that the steps need. Collective. Raises Fenced or PeerLost."""
        engine = self.engine
        if engine.group.tensors.ordered:
            ties = [tuple(layer for layer, _ in tie.places) for tie in self._trained_ties]
            self._lease.renew(Phase.WAITING)
            members = engine.tensor_group.members(engine.rank)
            engine.group.tensors.connect({*routes_of(engine.plan, engine.rank, ties), members} - {(engine.rank,)})
            self._lease.renew(Phase.RECOVERING)

    def _make_reducer(self, apart: Mapping[int, Collection[int]], hosts: Mapping[int, int]) -> GradientReducer:
        engine = self.engine
        return GradientReducer(
            engine.plan,
            engine.rank,
            engine.state.by_layer,
            apart=apart,
            hosts=hosts,
            exact=engine.config.exact,
            accumulate=engine.config.accumulate,
            dtype=engine.config.gradient_dtype,
        )

    def _take_parts(self, tied: Collection[str]) -> None:
        """Plan the gradient sums for this generation's hosts.

        With ZeRO, a rank receives only its shards of large gradients; in stage 1, not of those named in `tied`.
        """
        engine = self.engine
        shards = engine.state.shards
        state = engine.state
        if shards is None:
            self._reducer = self._make_reducer({}, engine.hosts)
            return
        if (config := engine.config).in_rounds:  # All places of a tied weight are local, and have the same shards.
            shards.take_parts(engine.worked)
            accumulate = config.accumulate if config.exact else engine.plan.microbatches
            self._reducer = ShardReducer(
                engine.plan, engine.rank, shards, hosts=engine.hosts, accumulate=accumulate, dtype=config.gradient_dtype
            )
            return
        keys = [
            key for key in engine.worked if key[0] not in engine.shadows.layers and f"{key[0]}.{key[1]}" not in tied
        ]
        shards.take_parts(keys)
        layers = engine.plan.worked(engine.rank)
        apart = {layer: {i for i, key in enumerate(state.keys([layer])) if key in shards.apart} for layer in layers}
        self._reducer = self._make_reducer(apart, engine.hosts)

    def costs(self) -> dict[int, LayerCost]:
        """Return the time and memory cost of the layers that this rank runs."""
        engine = self.engine
        nbytes = dict.fromkeys(engine.plan.worked(engine.rank), 0)
        for entry in engine.entries():
            layer = int(entry.name.partition(".")[0])
            nbytes[layer] = nbytes.get(layer, 0) + entry.tensor.nbytes
        return {layer: LayerCost(self._executor.seconds.get(layer, 0.0), size) for layer, size in nbytes.items()}

    def pace(self, generation: int, step_s: float) -> Pace:
        """Return the timings of the last step, which took `step_s` seconds."""
        return Pace(generation, dict(self._executor.latest), self._executor.busy_s / step_s)

    # ---- a step -------------------------------------------------------------------------------------

    def compute(self, ready: Callable[[], Holdings]) -> tuple[BarrierResult, Gradients]:
        """Run the next step through its barrier. Returns the values gathered from all ranks, and the gradients.

        `ready` is called before the barrier, after which the state may change, and returns this rank's snapshot
        holdings. If Fenced or PeerLost is raised, the state is unchanged. So it is after Halted: a suspicious step is
        redone, and one that must not be committed raises that. A step that the job skips only runs its barrier.
        """
        engine = self.engine
        step = engine.step + 1
        self._lease.renew(Phase.USER)  # reading data runs user code
        engine.prefetcher.begin(step, engine.group)
        before = self._before = Undo(engine.state, engine.device.device)
        engine.adjustments.begin(step)
        self._omitted = step if engine.skips.covers(step) else 0
        try:
            if self._omitted:
                return self._pass_over(ready)
            if self.audit is not None and engine.identity.audits(step):
                result, evidence = self.audit.run(before, partial(self.attempt, ready))
            else:
                result = self.attempt(ready, evidence := Evidence(step, engine.injector))
            if not (trigger := engine.judge(result[0]).trigger):
                return result
            del result  # the redo reuses the memory of the gradients
            return Redo(engine, self._lease, before, partial(self.attempt, ready), self._on_redone).run(
                trigger, evidence
            )
        except (Fenced, PeerLost, Halted) as error:
            self._reducer.abort()
            # A collective update needs the other ranks, which may already have applied it.
            is_local = not self._is_collective(max(self._hooked, count_hooked(engine.state)))
            if self._final is not None and (is_local or engine.lossy.allowed) and not isinstance(error, Halted):
                after = Undo(engine.state, engine.device.device)
                engine.roll_forward.pending = PendingStep(step, self._final if is_local else None, after)
            before.restore()
            engine.adjustments.take_back()
            raise
        except Exception as error:
            if is_skippable(engine, error):
                self._reducer.abort()
                before.restore()
                engine.adjustments.take_back()
            raise
        finally:
            self._final = None

    def _pass_over(self, ready: Callable[[], Holdings]) -> tuple[BarrierResult, Gradients]:
        """Run the barrier of a step without microbatches."""
        engine = self.engine
        engine.prefetcher.source.resume()  # Its workers begin again with the next step.
        gradients: Gradients = dict.fromkeys(engine.state.parameters)
        self._final = gradients
        return self._gather(engine.group, engine.step + 1, Outcome(), {}, ready(), None), gradients

    def attempt(self, ready: Callable[[], Holdings], evidence: Evidence | None) -> tuple[BarrierResult, Gradients]:
        """Run one pass through the next step, up to its barrier. Only compute() undoes and judges a pass."""
        engine = self.engine
        group = engine.group
        step = engine.step + 1
        self._final = None
        if isinstance(self._reducer, ShardReducer):
            self._reducer.begin(InPass(group, self._lease, engine.injector, step), evidence)
        else:
            self._reducer.begin(group.tensors.shares(), evidence)
        self._tied.begin(group, engine.plan, self._trained_ties, engine.state.gradient_like)
        outcome = self._executor.run(step, self, self._reducer, scaler=engine.scaler, evidence=evidence)
        gradients = self._exchange(group, step, evidence)
        outcome, squares = self._read(group, outcome, gradients)
        self._final = gradients
        return self._gather(group, step, outcome, squares, ready(), evidence), gradients

    def microbatch(self, step: int, microbatch: int) -> Batch:
        """See Microbatches."""
        with self.phases.during(self.reading):
            return self.engine.prefetcher.source.microbatch(step, microbatch)

    def _exchange(self, group: Group, step: int, evidence: Evidence | None) -> Gradients:
        engine = self.engine
        self._lease.renew(Phase.EXCHANGE)
        engine.injector.at("exchange", step)
        self._lease.renew(Phase.WAITING)
        totals = self._reducer.finish()
        gradients: Gradients = dict.fromkeys(engine.state.parameters)
        flat = [gradient for layer in sorted(totals) for gradient in totals[layer]]
        gradients.update(zip(engine.worked, flat, strict=True))
        if evidence is not None:
            evidence.tied((key[0], gradients.get(key)) for tie in self._trained_ties for key in tie.places)
        self._tied.finish(gradients)
        engine.shadows.hand_on(group, gradients)
        if engine.config.master_weights:  # norms, scaling and clipping are then computed in float32
            return {key: None if gradient is None else widened(gradient) for key, gradient in gradients.items()}
        return gradients

    def _read(self, group: Group, outcome: Outcome, gradients: Gradients) -> tuple[Outcome, Squares]:
        """Confirm the pass's transfers, and read its results and gradient norms, with one wait for the device."""
        engine = self.engine
        self._lease.renew(Phase.EXCHANGE)
        # A shadow's norm may differ from its worker's in the last bits, because strides set the order of the sum.
        # Each member of a tensor-parallel group computes the common gradients itself, so each looks for faults in them.
        everything = engine.lossy.allowed or engine.tensor_group.index
        measured = [key for key in engine.worked if everything or key in self._counted]
        present = {key: (g, engine.state.parameters[key]) for key in measured if (g := gradients[key]) is not None}
        blocks = [slicing.block if (slicing := slicing_of(weight)) else 0 for _, weight in present.values()]
        norms = block_norms([(gradient, weight.numel()) for gradient, weight in present.values()], blocks)
        self._lease.renew(Phase.WAITING)
        on_device = outcome.losses, outcome.tokens, outcome.metrics, norms.values
        losses, tokens, metrics, values = read_scalars(on_device, group.tensors.read)
        group.tensors.confirm()  # unless there was something to read
        squares = dict(zip(present, replace(norms, values=values).squared(), strict=True))
        return replace(outcome, losses=losses, tokens=tokens, metrics=metrics), squares

    def _norm_terms(self, squares: Squares, evidence: Evidence | None) -> list[float]:
        """Return this rank's terms of the squared gradient norm."""
        engine = self.engine
        if engine.lossy.allowed:
            norms = {key: math.sqrt(own[0] * parts_of(engine.state, key)) for key, own in squares.items()}
            engine.lossy.measured(norms)
        if evidence is not None:
            evidence.final(squares)
        return [part for key, own in squares.items() if key in self._counted or math.isinf(own[0]) for part in own]

    def _gather(
        self, group: Group, step: int, outcome: Outcome, squares: Squares, held: Holdings, evidence: Evidence | None
    ) -> BarrierResult:
        """Run the step's barrier, which combines losses, data digests, gradient norms and snapshot holdings."""
        engine = self.engine
        self._lease.renew(Phase.EXCHANGE)
        losses = outcome.losses
        digests = {} if step == self._omitted else engine.prefetcher.source.digests(step)
        tensor_group = engine.tensor_group
        read = DataRead.of(digests, engine.plan, engine.rank, every_hop=engine.prefetcher.every_hop)
        rate = engine.state.learning_rate
        buffers = replica_buffers.balance(engine.state, engine.plan, engine.rank) if replica_buffers.is_due(step) else 0
        mine = BarrierValues(
            (held,),
            engine.rank,
            rate,
            math.inf if math.isnan(rate) else engine.rank,
            read.in_group(tensor_group.index, tensor_group.degree),
            exact(float(value) for value, _ in losses.values()),
            exact(float(count) for _, count in losses.values()),
            exact(float(int(outcome.tokens[microbatch])) for microbatch in losses),
            exact(self._norm_terms(squares, evidence)),
            hooked=count_hooked(engine.state),
            buffers=buffers,
            shares=engine.share_balance,
            fewest_targets=min(outcome.unweighted, default=math.inf),
            most_targets=max(outcome.unweighted, default=-math.inf),
            custom_rank=engine.rank if self._nonlinear() else math.inf,
            # The order of the passes may matter to such state, and a recovery begins with the lean schedule.
            is_lean=not self._executor.room.can_double or engine.passes_change_state(),
        )
        self._lease.renew(Phase.WAITING)
        metrics = gather_metrics(group, outcome.metrics) if engine.config.metrics is not None else {}
        total = BarrierValues.of(group.reduce(mine.vector(), add))
        self._executor.is_roomy = not total.is_lean
        if not total.data.same:
            row = torch.full((engine.plan.microbatches,), math.nan, dtype=torch.float64)
            for microbatch, digest in digests.items():
                row[microbatch] = digest
            check_data(step, dict(zip(group.ranks, group.allgather(row), strict=True)))
        gathered = replace(BarrierResult.of(total), metrics=metrics, hooked=total.hooked, divisor=outcome.divisor)
        self._warn(group, step, total, gathered)
        return gathered

    def _warn(self, group: Group, step: int, total: BarrierValues, gathered: BarrierResult) -> None:
        """Report where the step differs from a plain loop's. Collective."""
        engine = self.engine
        is_first = engine.rank == group.ranks[0]
        if total.buffers and (names := replica_buffers.differing(engine.state, engine.plan, group)) and is_first:
            self._warnings.buffers_differ(names)
        if total.fewest_targets < total.most_targets and is_first:
            self._warnings.unequal_targets(step, total.fewest_targets, total.most_targets)
        is_late = self._executor.inspects_graph = gathered.count not in (0, gathered.divisor)
        if is_late and total.custom_rank == engine.rank and (code := self._nonlinear()):
            self._warnings.divided_late(step, code, gathered.count / gathered.divisor)

    def _nonlinear(self) -> str | None:
        """Name what may not be linear in this rank's backward pass."""
        config = self.engine.config
        may_overflow = torch.float16 in (config.autocast, config.dtype) and not self.engine.scaler.dynamic
        return "float16" if may_overflow else self._executor.custom_backward

    def apply(self, gathered: BarrierResult, gradients: Gradients | None) -> None:
        """Apply the next step's update. Another rank's failure can interrupt it only if it is collective."""
        engine = self.engine
        config = engine.config
        lease = self._lease
        step = engine.step + 1
        lease.renew(Phase.OPTIMIZER)
        if engine.model is not None:
            engine.model.weights.release()
        if engine.state.shards is not None:
            engine.state.shards.drop_complete(initial=False)
        mean, norm = engine.unscaled(gathered)
        before = self._before
        self._before = None
        scale = mean
        skipped = engine.judge(gathered).action == "skipped"
        if skipped and before is not None:
            before.restore_nonfinite()
        if step == self._omitted or (not skipped and gradients is None):  # see PendingStep
            engine.state.step_scheduler()
        elif not skipped and gradients is not None:
            if config.clip_norm is not None and norm > config.clip_norm:
                scale *= config.clip_norm / (norm + 1e-6)
            present = [gradient for gradient in gradients.values() if gradient is not None]
            if present and scale != 1.0:
                torch._foreach_mul_(present, scale)
            engine.injector.at("optimizer", step)
            with self.phases.during("" if self._is_collective(gathered.hooked) else f"{OPTIMIZER} {self._stage}"):
                self._update(step, gradients, gathered)
            engine.injector.at("applied", step)
            if engine.identity.elastic and not self._movable:
                engine.state.check_movable()
                self._movable = True
            if (shards := engine.state.shards) is not None and not shards.behind:
                self._gather_shards(shards, step)
        if gathered.count:
            engine.scaler.update(math.isfinite(norm), gathered.divisor)
        engine.adjustments.applied(step)
        engine.step = step
        engine.born = engine.group.generation
        ledger = entered(engine.report.ledger if engine.report is not None else 0, gathered.data)
        values = (gathered.loss, gathered.tokens, norm, gathered.lr, skipped, gathered.sealed, ledger)
        history = extended(config, engine.report.history if engine.report is not None else (), gathered.loss, norm)
        earlier_skips = engine.report.skipped_in_a_row if engine.report is not None else 0
        in_a_row = earlier_skips + (not engine.skips.is_requested(step)) if skipped else 0
        engine.report = StepReport(step, *values, gathered.metrics, history, in_a_row, engine.skips.encoded())
        engine.roll_forward.applied(step, gathered)
        engine.lossy.applied(mean, scale, gathered.loss)
        engine.report_choices()

    def _is_collective(self, hooked: int) -> bool:
        """Whether this rank's update communicates."""
        state = self.engine.state
        gathers = state.shards is not None and not self.engine.lossy.allowed
        return gathers or bool(state.owners.roots) or (hooked > 0 and self.engine.config.divides)

    def _has_stages(self) -> bool:
        """Whether other ranks have layers that this one lacks."""
        return len(self.engine.state.modules) < len(self.engine.layers)

    def _update(self, step: int, gradients: Gradients, gathered: BarrierResult) -> None:
        engine = self.engine
        state = engine.state
        hooked = self._hooked = gathered.hooked
        running = None
        if state.shards is not None:
            state.shards.behind = engine.lossy.allowed  # until gather_committed()
        if self._is_collective(hooked):
            engine.forget()  # the weights mix two steps until the other ranks' parts arrive
            running = InPass(engine.group, self._lease, engine.injector, step)
        step_all = None
        if hooked and (engine.config.divides or self._has_stages()):
            step_all = partial(step_with_hooks, state, running, hooked, has_stages=self._has_stages())
        try:
            with rng.seeded(engine.device.device, rng.key(engine.config.seed, _UPDATE, step)):
                state.apply_gradients(gradients, running, step_all)
        except Fenced, PeerLost:
            if engine.lossy.allowed:
                engine.roll_forward.applied(step, gathered)
                engine.roll_forward.pending = PendingStep(step, None, Undo(state, engine.device.device))
            raise

    def gather_committed(self) -> None:
        """Gather the shards that apply() has left. Raises Fenced or PeerLost.

        A job that may have no snapshot gathers them after the commit, so that an interruption leaves a valid state.
        """
        if (shards := self.engine.state.shards) is not None and shards.behind:
            self._gather_shards(shards, self.engine.step)

    def _gather_shards(self, shards: Shards, step: int) -> None:
        self._lease.renew(Phase.WAITING)
        shards.gather(self.engine.group, lambda: self.engine.injector.at("gather", step))
        self._lease.renew(Phase.OPTIMIZER)

    def apply_pending(self, gathered: BarrierResult, born: int) -> None:
        """Commit the pending step with the barrier result that other ranks got, exactly as if uninterrupted."""
        engine = self.engine
        pending = engine.roll_forward.pending
        assert pending is not None, "the coordinator only rolls forward ranks with a pending step"
        pending.after.restore()
        engine.adjustments.begin(pending.step)
        engine.step = pending.step - 1
        # Hooks that another rank has added in this very step cannot be served here.
        self.apply(replace(gathered, hooked=count_hooked(engine.state)), pending.gradients)
        engine.born = born


def _counted_here(plan: Plan, rank: int, state: ModelState, ties: Sequence[Tie]) -> set[tuple[int, str]]:
    """Return the parameters whose norm `rank` contributes: its ZeRO-1 shards and its share of the others.

    Over all ranks, each element of each gradient is counted exactly once.
    """
    later = {place for tie in ties for place in tie.places[1:]}  # count a tied weight only once
    parts = state.shards.apart if state.shards is not None else frozenset()
    workers = {layer: plan.workers(layer) for layer in plan.worked(rank)}
    unsharded = [key for key in state.keys(workers) if key not in later and key not in parts]
    measurers = assign_norm_ranks([(workers[key[0]], state.parameters[key].numel()) for key in unsharded])
    return {*(parts - later), *(key for key, measurer in zip(unsharded, measurers, strict=True) if measurer == rank)}
