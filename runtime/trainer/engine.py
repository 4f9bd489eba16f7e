"""One rank's training step, from microbatches to the updated state, and its validation.

    compute()   forward/backward ▸ gradient exchange ▸ barrier: the losses, gradient norms and snapshots of all ranks
    apply()     optimizer and scheduler: the state after the step

The state does not change until the optimizer runs, so an earlier error costs only that step. Passing the barrier means
that every rank has its final gradients. worker.py handles snapshots, recovery and the work between steps.
"""

from __future__ import annotations

import json
import logging
import math
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import asdict, replace
from typing import Any, cast

import torch

from holdfast.ckpt.snapshot_metadata import PlanOrigin, SnapshotMetadata
from holdfast.proto.bad_steps import StepRedone
from holdfast.proto.errors import Fenced, PeerLost
from holdfast.proto.ids import NO_STEP
from holdfast.proto.lease import Phase
from holdfast.proto.messages import LayerCost, Pace
from holdfast.proto.planning.plan import INITIAL_PARTITION, Partition, Plan, Stage, stages_of
from holdfast.proto.recovery.durability import Holdings

from ..comm.group import Group
from ..data.microbatch import parameters_of
from ..device import rng
from ..device.backend import choose_device, numerics_identity
from ..device.determinism import NOT_REPEATABLE, is_repeatable, make_repeatable
from ..device.placement import on_devices, with_devices
from ..layers.masters import widened
from ..layers.state import check_layers, kind_of
from ..layers.tied_weights import Tie, agree
from ..model.split import SplitModel
from ..parallel.grad_norm import squared_norms
from ..parallel.grad_reducer import GradientReducer
from ..parallel.metrics import gather_metrics
from ..parallel.step_barrier import BarrierResult, BarrierValues, DataRead, add, check_data, entered, exact
from ..pipeline.evidence import Evidence
from ..pipeline.executor import LOSS, Executor, Numerics, Outcome
from ..pipeline.schedule import make_schedule
from ..pipeline.shadow_layers import Shadows
from ..pipeline.tied_gradients import TiedGradients
from ..rank.config import Identity
from ..rank.fault_injection import Injector
from ..rank.heartbeat import Lease
from ..state.owner import Entry, Tensors
from ..state.untracked import UntrackedState
from .config import TrainerConfig
from .counted_norms import counted_here
from .guard.redo import Halted, Redo
from .guard.suspicion import Judgement, extended, judge
from .layer_builder import LayerBuilder, origin_of
from .layout import Layout
from .loop_memory import LoopMemory
from .loss_scaler import LossScaler
from .lr_overrides import OptimizerOverrides
from .prefetch import Prefetcher
from .recovery.inexact import Boosts, Lossy
from .recovery.roll_forward import Gradients, PendingStep, RollForward
from .resume_checks import check_position, check_settings, settings
from .rollback import Undo
from .step_report import StepReport, skipped_in_a_row
from .validation import Validation

log = logging.getLogger(__name__)
_UPDATE = 0x09DA7E


def _topics(values: Mapping[str, Any]) -> SnapshotMetadata:
    """Treat metadata that a component builds as a plain mapping as keys of the schema. Nothing is checked."""
    return cast("SnapshotMetadata", values)


class Engine:
    """One rank's model, data, plan and executor. It is a StateOwner and outlives generations; see attach()."""

    def __init__(self, config: TrainerConfig, identity: Identity, lease: Lease, injector: Injector) -> None:
        self.config = config = config.with_zero(identity.zero, identity.recovery)
        self.rank = identity.rank
        self.step = 0
        self.born = 0  # generation that committed the state in memory
        self.begun = False  # whether this process has ever had the job's state, and not only the script's initial one
        self.report: StepReport | None = None
        self._identity = identity
        self._lease = lease
        self.injector = injector
        self.layers = check_layers(config.layers) if config.layers is not None else []
        ranks = identity.world_size
        layout = Layout.of(config, self.layers, ranks, identity.recovery) if config.model is None else None
        # Fork the data loader workers before the device is initialized.
        self.prefetcher = Prefetcher(config, layout.training() if layout is not None else None, self.rank)
        self._validation = Validation(config, layout, self.rank, lease) if config.validation is not None else None
        self.device = choose_device(config.device, identity.local_rank)
        lease.watch(self.device.device)
        if config.exact:
            make_repeatable(self.device.device)
        self.model: SplitModel | None = None
        self.layout = layout or self._split_model()
        self.division = INITIAL_PARTITION
        self.plan = self.layout.training()
        self._home = self.plan.digest()
        self.scaler = LossScaler(config.loss_scale)
        self.roll_forward = RollForward()
        self.adjustments = OptimizerOverrides()
        self.loop = LoopMemory(self.rank)
        self.numerics = Numerics(config.seed, config.autocast, config.checkpoint_activations)
        self.compute_identity = numerics_identity(config.autocast, self.device.device)
        self.deterministic_start = all(not isinstance(layer, torch.nn.Module) for layer in self.layers)
        self.on_redone: Callable[[StepRedone], None] = lambda redone: None
        self._group: Group | None = None
        self._before: Undo | None = None  # the state from before the step that is not yet applied
        self._final: Gradients | None = None  # the gradients of the pass in progress, once they are final
        self._movable = False  # whether the optimizer is known to store its state per parameter
        self._counted: set[tuple[int, str]] = set()  # parameters whose norm this rank contributes to the barrier
        self._trained_ties: tuple[Tie, ...] = ()
        self._tied = TiedGradients()
        # An error in a replacement is not a setup error, because its predecessor ran the same layers.
        self._proven = {LOSS, *self.plan.hosted(self.rank)} if identity.incarnation else set()
        self._builder = LayerBuilder(config, self.layers, self.model, self.device.device)
        self._host(filled=not (identity.incarnation or identity.resume))
        self._lay_out()

    # ---- building -----------------------------------------------------------------------------------

    def _split_model(self) -> Layout:
        identity = self._identity
        with self.prefetcher.sample() as sample:
            self.model = model = SplitModel(self.config, self.device.device, sample)
        self.layers = [*model.layers]
        layout = Layout.of(self.config, self.layers, identity.world_size, identity.recovery, model.trace.costs)
        if layout.swap:
            model.check_swap()
        return layout

    def _host(self, *, filled: bool) -> None:
        """Build this rank's layers and optimizer. Unless `filled`, the weights stay uninitialized until load()."""
        config, identity = self.config, self._identity
        first = not identity.incarnation and self.division is INITIAL_PARTITION
        self.state = self._builder.build(self.plan.hosted(self.rank), filled=filled, first=first)
        self.ties, self._filled = self._builder.ties, filled
        self.outside = UntrackedState(self.state.modules if self.model is None else {"the model": self.model.module})
        if config.zero:
            self.state.shard(self.plan, self.rank, proven=identity.incarnation > 0)
        self.adjustments.watch(self.state)
        boosts = Boosts(self.state.optimizer, self.state.by_layer, config.neighbours, lambda: self.step)
        self.lossy = Lossy(identity.recovery, boosts, clipped=config.neighbours.clip == "after")

    def _lay_out(self) -> None:
        """Rebuild everything that depends on the plan and the hosted layers."""
        self.plan_digest = bytes.fromhex(self.plan.digest())
        self.prefetcher.follow(self.plan, self.rank)
        self.prefetcher.source.names = parameters_of(self.state.modules.get(0)) if self.model is None else None
        self._worked = self.state.keys(self.plan.worked(self.rank))
        self.shadows = Shadows(self.plan, self.rank, self.state)
        self._reducer = self._make_reducer({})
        # Repartitioned stages differ in length, and a schedule that ignores this makes them wait.
        costs = self.layout.costs if not self.division.stages else (1.0,) * self.plan.layers
        self._executor = self.make_executor(self.plan, costs)
        if self._validation is not None:
            self._validation.prepare(self.layout, self.division, self.prefetcher.source.names, self.make_executor)
        origin = origin_of(self.config, self.plan, self.rank, self.state, self.ties, self.compute_identity)
        self._origin = cast("PlanOrigin", origin)
        if self.partition:
            self._origin["ranks"] = [rank for rank in range(self.plan.world_size) if self.plan.worked(rank)]

    def follow(self, division: Partition, step: int = 0, warn: Callable[[Collection[int]], None] | None = None) -> bool:
        """Switch to the partition `division`. Returns whether anything changed.

        Only newly assigned layers are built. If the set of layers changes, the state is invalid until `step` is loaded,
        except for step 0, which is the same wherever it is built. `warn` is first called with the new layers.
        """
        # A replacement has skipped the initialisation, which it needs after all if the job starts from step 0.
        initialise = not step and not self._filled and not self.begun
        if division.number == self.division.number and not initialise:
            return False
        before, self.division, self.plan = self.plan, division, self.layout.training(division)
        mine, same = self.plan.hosted(self.rank), self.plan.hosted(self.rank) == before.hosted(self.rank)
        if (
            initialise
            or not same
            or (self.config.zero and any(self.plan.workers(u) != before.workers(u) for u in mine))
        ):
            if self.step or step:
                self.forget()
            if warn is not None:
                warn(mine)
            self._reducer.abort()
            self._before = None  # it refers to the weights of the old layers
            self._builder.let_go(self.state, mine, rebuild=initialise)
            self._host(filled=not step)
            self._proven.update(mine if self.partition else ())
        self._lay_out()
        return True

    def _make_reducer(self, apart: Mapping[int, Collection[int]]) -> GradientReducer:
        return GradientReducer(
            self.plan,
            self.rank,
            self.state.by_layer,
            apart=apart,
            exact=self.config.exact,
            accumulate=self.config.accumulate,
        )

    def make_executor(self, plan: Plan, costs: Sequence[float] | None = None) -> Executor:
        """Create the executor of this rank's part of `plan`."""
        if self.rank >= plan.world_size:  # this rank was just added and has no layers until follow()
            plan = replace(plan, world_size=self.rank + 1)
        return Executor(
            plan=plan,
            schedule=make_schedule(plan, layer_costs=costs).ranks[self.rank],
            rank=self.rank,
            modules=self.state.modules,
            loss=self.config.loss,
            numerics=self.numerics,
            device=self.device.device,
            lease=self._lease,
            injector=self.injector,
            proven=self._proven,
            resting=self._builder.resting,
            metrics=self.config.metrics,
            model=self.model,
        )

    def _take_parts(self, whole: Collection[str]) -> None:
        """With ZeRO-1, receive only this rank's shards of large gradients, except for those named in `whole`."""
        shards, state = self.state.shards, self.state
        if shards is None:
            return
        keys = [key for key in self._worked if key[0] not in self.shadows.layers and f"{key[0]}.{key[1]}" not in whole]
        shards.take_parts(keys)
        layers = self.plan.worked(self.rank)
        apart = {layer: {i for i, key in enumerate(state.keys([layer])) if key in shards.apart} for layer in layers}
        self._reducer = self._make_reducer(apart)

    def signature(self) -> str:
        """Return what ranks must agree on besides numerics: the script's plan and its relevant settings."""
        config, identity = self.config, self._identity
        parts = [self._home[:16], config.seed, config.microbatch_size, config.clip_norm, config.exact]
        parts += [config.validate_every, config.snapshot_every, config.zero]
        parts += [f"accumulate={config.accumulate}"] if config.accumulate > 1 else []
        parts += ["master_weights"] if config.master_weights else []
        parts += [self.model.digest] if self.model is not None else []
        # The recovery settings matter only to jobs that may recover inexactly.
        parts += [self.lossy.mode, config.neighbours, identity.snapshot_every] if self.lossy.allowed else []
        return ":".join(map(str, parts))

    def peers(self) -> tuple[int, ...]:
        """Return the ranks with the same state as this one (data-parallel replicas), including itself.

        If the state is not replicated, each rank snapshots all of its own, and no replica can restore another.
        """
        if not self.replicates() or self.rank >= self.plan.world_size:
            return (self.rank,)
        mine = self.plan.hosted(self.rank)
        return tuple(rank for rank in range(self.plan.world_size) if self.plan.hosted(rank) == mine)

    def replicates(self) -> bool:
        """Whether ranks with the same layers have the same state.

        Buffers and user objects see only their own replica's microbatches, and ZeRO-1 shards the optimizer state.
        """
        own = bool(self.config.state) or bool(self.state.extra()) or bool(self.config.zero)
        return not own and not any(map(self.state.buffers, self.state.modules))

    # ---- a generation -------------------------------------------------------------------------------

    def attach(self, group: Group, holdings: Holdings, left: Sequence[str] = ()) -> tuple[str, list[Holdings]]:
        """Start training over `group` once all ranks agree on their position. Raises ConfigError if they do not.

        The ranks also exchange their parameter names, to find tied weights, and their snapshot holdings. `left` has
        OptimizerOverrides.parting() of the ranks that have left. Returns why the run is inexact from here on (empty if
        it is exact), and the holdings of all ranks.
        """
        self._group, self._tied = group, TiedGradients()
        self._executor.attach(group)
        if self._validation is not None:
            self._validation.attach(group)
        self._lease.renew(Phase.USER)
        data = self.prefetcher.tell(self.step)
        names = [f"{layer}.{name}" for layer, name in self._worked]
        layers: dict[str, Any] = {"names": names, "gate": self.gate()}
        layers |= {"outside": self.outside.names, "by_hand": self.adjustments.tell(self.step)}
        layers |= {"ties": [tie.names for tie in self.ties], "groups": settings(self.state.groups())}
        self._lease.renew(Phase.WAITING)
        rows = group.allgather_bytes(json.dumps(layers).encode())
        own = {
            rank: json.loads(row) for rank, row in group.allgather_bytes(json.dumps([data, holdings]).encode()).items()
        }
        self._lease.renew(Phase.RECOVERING)
        first = {row: rank for rank, row in reversed(rows.items())}  # the replicas of a stage send identical rows
        reports = {rank: json.loads(rows[rank]) for rank in sorted(first.values())}
        stages = list(reports.values())
        self._trained_ties = agree([row["ties"] for row in stages], [row["names"] for row in stages])
        tied = {name for tie in self._trained_ties for name in tie.names}
        self._take_parts(whole=tied)
        self.lossy.boosts.exempt(p for (layer, name), p in self.state.trained.items() if f"{layer}.{name}" in tied)
        self._counted = counted_here(self.plan, self.rank, self.state, self._trained_ties)
        check_position({rank: row["gate"] for rank, row in reports.items()})
        check_settings({rank: row["groups"] for rank, row in reports.items()}, self._trained_ties)
        other = self.prefetcher.agree(self.step, {rank: data for rank, (data, _) in own.items()})
        by_hand, groups = ([one for row in stages for one in row[key]] for key in ("by_hand", "groups"))
        by_hand += [one for text in left for one in json.loads(text)]
        forgotten = ", ".join(sorted({name for row in stages for name in row["outside"]}))
        notes = (
            other,
            self.adjustments.agree(self.step, by_hand, groups),
            forgotten and f"no snapshot includes {forgotten}",
            "" if is_repeatable(self.device.device) or (group.generation <= 1 and not self.step) else NOT_REPEATABLE,
        )
        if other := "; ".join(filter(None, notes)):
            self.lossy.began(self.step + 1)
        return other, [Holdings(*held) for _, held in own.values()]

    # ---- a step -------------------------------------------------------------------------------------

    def compute(self, ready: Callable[[], Holdings]) -> tuple[BarrierResult, Gradients]:
        """Run the next step through its barrier. Returns the values gathered from all ranks, and the gradients.

        `ready` is called before the barrier, after which the state may change, and returns this rank's snapshot
        holdings. If Fenced or PeerLost is raised, the state is unchanged. So it is after Halted: a suspicious step is
        redone, and one that must not be committed raises that.
        """
        step = self.step + 1
        self._lease.renew(Phase.USER)  # reading data runs user code
        self.prefetcher.begin(step, self.group)
        before = self._before = Undo(self.state, self.device.device)
        self.adjustments.begin(step)
        try:
            result = self.attempt(ready, evidence := Evidence(step, self.injector))
            if not (trigger := self.judge(result[0]).trigger):
                return result
            del result  # the redo reuses the memory of the gradients
            return Redo(self, self._lease, before, ready).run(trigger, evidence)
        except (Fenced, PeerLost, Halted) as error:
            self._reducer.abort()
            # With ZeRO-1 the update needs the other holders, which may already have applied it.
            if self._final is not None and self.state.shards is None and not isinstance(error, Halted):
                self.roll_forward.pending = PendingStep(step, self._final, Undo(self.state, self.device.device))
            before.restore()
            self.adjustments.take_back()
            raise
        finally:
            self._final = None

    def attempt(self, ready: Callable[[], Holdings], evidence: Evidence | None) -> tuple[BarrierResult, Gradients]:
        """Run one pass through the next step, up to its barrier. Only compute() undoes and judges a pass."""
        group, step, self._final = self.group, self.step + 1, None
        self._reducer.begin(group.tensors.shares(), evidence)
        self._tied.begin(group, self.plan, self._trained_ties, self.state.parameters)
        source, scale = self.prefetcher.source, self.scaler.scale
        outcome = self._executor.run(step, source, self._reducer, loss_scale=scale, evidence=evidence)
        gradients = self._final = self._exchange(group, step, evidence)
        return self._gather(group, step, outcome, gradients, ready(), evidence), gradients

    def judge(self, gathered: BarrierResult) -> Judgement:
        """Decide what the barrier's result for the next step calls for. All ranks decide alike."""
        history = self.report.history if self.report is not None else ()
        return judge(self.config, history, gathered.loss, self._unscaled(gathered)[1], gathered.count)

    def _unscaled(self, gathered: BarrierResult) -> tuple[float, float]:
        """Return the factor that turns the summed gradients into their mean, and the norm of that mean."""
        mean = 1.0 / (gathered.count * self.scaler.scale) if gathered.count else 0.0
        return mean, gathered.norm * mean if gathered.count else 0.0

    def _exchange(self, group: Group, step: int, evidence: Evidence | None) -> Gradients:
        self._lease.renew(Phase.EXCHANGE)
        self.injector.at("exchange", step)
        self._lease.renew(Phase.WAITING)
        totals = self._reducer.finish()
        gradients: Gradients = dict.fromkeys(self.state.parameters)
        flat = [gradient for layer in sorted(totals) for gradient in totals[layer]]
        gradients.update(zip(self._worked, flat, strict=True))
        if evidence is not None:
            evidence.tied((key[0], gradients.get(key)) for tie in self._trained_ties for key in tie.places)
        self._tied.finish(gradients)
        self.shadows.hand_on(group, gradients)
        if self.config.master_weights:  # norms, scaling and clipping are then computed in float32
            return {key: None if gradient is None else widened(gradient) for key, gradient in gradients.items()}
        return gradients

    def _gather(
        self, group: Group, step: int, outcome: Outcome, gradients: Gradients, held: Holdings, evidence: Evidence | None
    ) -> BarrierResult:
        """Run the step's barrier, which combines losses, data digests, gradient norms and snapshot holdings."""
        self._lease.renew(Phase.EXCHANGE)
        losses, digests = outcome.losses, self.prefetcher.source.digests(step)
        # A shadow's norm may differ from its worker's in the last bits, because strides set the order of the sum.
        measured = [key for key in self._worked if self.lossy.allowed or key in self._counted]
        present = [(key, g) for key in measured if (g := gradients[key]) is not None]
        squares = squared_norms([(g, self.state.parameters[key].numel()) for key, g in present])
        self.lossy.measured({key: math.sqrt(own[0]) for (key, _), own in zip(present, squares, strict=True)})
        if evidence is not None:
            evidence.final((key[0], own[0]) for (key, _), own in zip(present, squares, strict=True))
        rate = self.state.learning_rate
        mine = BarrierValues(
            (held,),
            self.rank,
            rate,
            math.inf if math.isnan(rate) else self.rank,
            DataRead.of(digests, self.plan, self.rank, every_hop=self.prefetcher.every_hop),
            exact(float(value) for value, _ in losses.values()),
            exact(float(count) for _, count in losses.values()),
            exact(map(float, (outcome.tokens[microbatch] for microbatch in losses))),
            exact(part for (key, _), own in zip(present, squares, strict=True) if key in self._counted for part in own),
        )
        self._lease.renew(Phase.WAITING)
        metrics = gather_metrics(group, outcome.metrics) if self.config.metrics is not None else {}
        total = BarrierValues.of(group.reduce(mine.vector(), add))
        if not total.data.same:
            row = torch.full((self.plan.microbatches,), math.nan, dtype=torch.float64)
            for microbatch, read in digests.items():
                row[microbatch] = read
            check_data(step, dict(zip(group.ranks, group.allgather(row), strict=True)))
        return replace(BarrierResult.of(total), metrics=metrics)

    def apply(self, gathered: BarrierResult, gradients: Gradients) -> None:
        """Apply the next step's update. No other rank's failure can interrupt it before the ZeRO-1 all-gather."""
        config, lease, step = self.config, self._lease, self.step + 1
        lease.renew(Phase.OPTIMIZER)
        if self.model is not None:
            self.model.weights.release()
        (mean, norm), before, self._before = self._unscaled(gathered), self._before, None
        scale, skipped = mean, self.judge(gathered).action == "skipped"
        if skipped and before is not None:
            before.restore_nonfinite()
        if not skipped:
            if config.clip_norm is not None and norm > config.clip_norm:
                scale *= config.clip_norm / (norm + 1e-6)
            if present := [gradient for gradient in gradients.values() if gradient is not None]:
                torch._foreach_mul_(present, scale)
            self.injector.at("optimizer", step)
            if (shards := self.state.shards) is not None:
                self.forget()  # the weights mix two steps until the other holders' shards arrive
            with rng.seeded(self.device.device, rng.key(config.seed, _UPDATE, step)):
                self.state.apply_gradients(gradients)
            self.injector.at("applied", step)
            if self._identity.elastic and not self._movable:
                self.state.check_movable()
                self._movable = True
            if shards is not None:
                lease.renew(Phase.WAITING)
                shards.gather(self.group, lambda: self.injector.at("gather", step))
                lease.renew(Phase.OPTIMIZER)
        if gathered.count:
            self.scaler.update(math.isfinite(norm))
        self.adjustments.applied(step)
        self.step, self.born = step, self.group.generation
        ledger = entered(self.report.ledger if self.report is not None else 0, gathered.data)
        values = (gathered.loss, gathered.tokens, norm, gathered.lr, skipped, gathered.sealed, ledger)
        history = extended(config, self.report.history if self.report is not None else (), gathered.loss, norm)
        self.report = StepReport(step, *values, gathered.metrics, history, skipped_in_a_row(self.report, skipped))
        self.roll_forward.applied(step, gathered)
        self.lossy.applied(mean, scale, gathered.loss)

    def apply_pending(self, gathered: BarrierResult, born: int) -> None:
        """Commit the pending step with the barrier result that other ranks got, exactly as if uninterrupted."""
        pending = self.roll_forward.pending
        assert pending is not None, "the coordinator only rolls forward ranks with a pending step"
        pending.after.restore()
        self.adjustments.begin(pending.step)
        self.apply(gathered, pending.gradients)
        self.born = born

    # ---- validation and the end ---------------------------------------------------------------------

    def validate_if_due(self) -> tuple[int, float] | None:
        """Run a due validation of the current step, and return (step, loss). Collective. Changes no state."""
        every, validation = self.config.validate_every, self._validation
        if not every or validation is None or self.step == 0 or self.step % every:
            return None
        if validation.newest is not None and validation.newest[0] == self.step:
            return None
        return validation.run(self.group, self.step)

    def validated(self, step: int) -> tuple[float | None, dict[str, float]]:
        """Return the validation loss and metrics of `step`, if it was validated."""
        validation = self._validation
        if validation is None or validation.newest is None or validation.newest[0] != step:
            return None, {}
        return validation.newest[1], validation.metrics

    def leave(self) -> None:
        """Stop the gradient reducer and close the data sources after training."""
        self._reducer.abort()
        for user in (self.prefetcher, self._validation):
            if user is not None:
                user.source.close()

    @property
    def group(self) -> Group:
        """The communication group of the current generation."""
        assert self._group is not None, "no generation has formed"
        return self._group

    def kinds(self) -> dict[int, str]:
        """Map each hosted layer to its kind. Layers of one kind have the same tensor names, shapes and dtypes."""
        return {layer: kind_of(module) for layer, module in self.state.modules.items()}

    def forget(self) -> None:
        """Mark the state as invalid for training, because it mixes two steps or is about to."""
        self.step = NO_STEP

    def gate(self) -> dict[str, Any]:
        """Return the values that all ranks must agree on before a generation trains. None means unknown here."""
        schedule = getattr(self.state.scheduler, "last_epoch", None)
        return {"step": self.step, "loss scale": self.scaler.scale, "position of the schedule": schedule}

    # ---- StateOwner (state/owner.py) -------------------------------------------------------------------

    @property
    def partition(self) -> int:
        """Number of the current partition."""
        return self.division.number

    def costs(self) -> dict[int, LayerCost]:
        """Return the time and memory cost of the layers that this rank runs."""
        nbytes = dict.fromkeys(self.plan.worked(self.rank), 0)
        for entry in self.entries():
            layer = int(entry.name.partition(".")[0])
            nbytes[layer] = nbytes.get(layer, 0) + entry.tensor.nbytes
        return {layer: LayerCost(self._executor.seconds.get(layer, 0.0), size) for layer, size in nbytes.items()}

    def pace(self, generation: int, step_s: float) -> Pace:
        """Return the timings of the last step, which took `step_s` seconds."""
        return Pace(generation, dict(self._executor.latest), self._executor.busy_s / step_s)

    def stages(self) -> tuple[Stage, ...]:
        """Return the stages of the script's own plan if the coordinator may repartition them, else nothing."""
        return stages_of(self.layout.of_groups()) if self.lossy.mode == "exact" else ()

    def keepers(self, before: Partition) -> tuple[int, ...]:
        """Return the ranks that held any of this rank's layers under partition `before`."""
        if before.number == self.partition:
            return self.peers()
        plan, mine = self.layout.training(before), {*self.plan.hosted(self.rank)}
        return tuple(rank for rank in range(plan.world_size) if not mine.isdisjoint(plan.hosted(rank)))

    def entries(self) -> list[Entry]:
        """Return every tensor of the state, in a fixed order."""
        return self.state.entries()

    def future_entries(self, *, at_most: bool = False) -> list[Entry]:
        """Predict the entries that the optimizer's first step will add."""
        return self.state.future_entries(at_most=at_most)

    def region(self, name: str, state: str, shape: tuple[int, ...]) -> tuple[int, int] | None:
        """Return the range of local elements, or None for the full tensor."""
        return self.state.region(name, state)

    def metadata(self) -> SnapshotMetadata:
        """Return all state other than the model's and the optimizer's tensors.

        It names the generation that produced it, because two generations may compute different bits for one step.
        """
        due = self._origin["validates"] and self.step > 0 and self.step % self.config.validate_every == 0
        metadata: SnapshotMetadata = {
            "step": self.step,
            "signature": self.signature(),
            "origin": {**self._origin, "generation": self.born, "validation_due": due},
            **_topics(self.state.metadata()),
            "report": asdict(self.report) if self.report is not None else None,
            "scaler": self.scaler.state_dict(),
            **_topics(self.prefetcher.metadata(self.step)),
            "rng": rng.capture(self.device.device),
            "outside": self.outside.names,
            "by_hand": self.adjustments.newest,
            **_topics(self.lossy.metadata()),
            **_topics(self.loop.metadata(self.step)),
            **_topics(self.model.description if self.model is not None else {}),
        }
        return with_devices(metadata, self.device.devices)

    def load(self, step: int, tensors: Tensors, metadata: Mapping[str, Any], *, moments: bool = True) -> None:
        """Load the state after `step`. With `moments=False`, the caller loads the optimizer state before an update."""
        self.forget()
        metadata = saved = on_devices(metadata, self.device.devices)
        if self.model is not None:
            self.model.weights.restored(step)
        self.state.load(tensors, metadata, moments=moments)
        self.adjustments.captured()
        self.adjustments.newest = saved.get("by_hand", NO_STEP)
        self.scaler.load_state_dict(saved["scaler"])
        self.prefetcher.load(step, metadata)
        rng.restore(saved["rng"], self.device.device)
        self.outside.names = sorted({*self.outside.names, *saved.get("outside", ())})
        self.roll_forward.forget()
        self.lossy.load(metadata)
        self.loop.load(step, metadata)
        # A surviving rank may be moved forward to a step that it never finished, and must still report it.
        self.report = StepReport(**saved["report"]) if saved["report"] is not None else None
        self.step, self.born, self.begun = step, saved["origin"]["generation"], True
