"""One rank's training state: its layers, optimizer and data under the current plan.

step.py computes steps on it. Snapshots, checkpoints and recovery capture and load it as a StateOwner.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from typing import Any, cast

import torch
from torch import nn

from holdfast.ckpt.memory.metadata import Constant
from holdfast.ckpt.snapshot_metadata import PlanOrigin, SnapshotMetadata
from holdfast.proto.ids import NO_STEP
from holdfast.proto.log import terminal
from holdfast.proto.planning.plan import INITIAL_PARTITION, Partition, Plan, Stage
from holdfast.proto.recovery.skips import SkipLedger

from .. import registry
from ..base.data.microbatch import parameters_of
from ..base.device import rng
from ..base.device.backend import choose_device, numerics_identity
from ..base.device.determinism import is_repeatable, make_repeatable
from ..base.device.placement import on_devices, with_devices
from ..base.objects.findings import Findings
from ..base.observer import Configuration
from ..base.rank.config import Identity
from ..base.rank.fault_injection import Injector
from ..base.rank.heartbeat import Lease
from ..base.repeat import launch
from ..base.snapshot.deferred import DeferredSnapshot, Deferrer, Listing
from ..base.state.inspection import declared
from ..base.state.owner import Entry, Region, Tensors
from .comm.group import Group
from .config import TrainerConfig
from .guard.suspicion import Judgement, judge
from .layer_builder import LayerBuilder, origin_of
from .layers.state import Lists, check_layers
from .layout import Layout
from .loop_memory import LoopMemory
from .loss_scaler import LossScaler
from .lr_overrides import OptimizerOverrides
from .model.split import SplitModel
from .parallel.step_barrier import BarrierResult
from .parallel.tensor_group import TensorGroup
from .pipeline.executor import LOSS, Executor, Numerics
from .pipeline.shadow_layers import Shadows
from .prefetch import Prefetcher
from .recovery.inexact import Lossy
from .recovery.kinds import marked_kind
from .recovery.roll_forward import RollForward
from .validation import Validation


@dataclass(frozen=True, slots=True)
class StepReport:
    """Result of a committed step, equal on all ranks. It is snapshotted, so a new field needs a default."""

    step: int
    loss: float
    tokens: int
    grad_norm: float
    lr: float
    skipped: bool
    snapshot_step: int
    ledger: int = 0
    """Running hash of all batches consumed so far, each once and in order."""
    metrics: dict[str, float] = field(default_factory=dict)
    history: list[list[float]] = field(default_factory=list)
    """The loss and the gradient norm of recent steps, if spikes are detected (guard/suspicion.py)."""
    skipped_in_a_row: int = 0
    """The number of steps up to this one since the last applied update."""
    skips: str = ""
    """The SkipLedger of --skip-bad-steps and --skip-steps."""


def _topics(values: Mapping[str, Any]) -> SnapshotMetadata:
    """Treat metadata that a component builds as a plain mapping as keys of the schema. Nothing is checked."""
    return cast("SnapshotMetadata", values)


def _coded(values: Mapping[str, Any]) -> dict[str, Any]:
    return {key: Constant(value) if isinstance(value, (list, dict)) else value for key, value in values.items()}


class Engine:
    """One rank's model, data and plan. It is a StateOwner and outlives generations; see attach()."""

    def __init__(self, config: TrainerConfig, identity: Identity, lease: Lease, injector: Injector) -> None:
        self.config = config = config.with_zero(identity.zero, identity.recovery)
        self.rank = identity.rank
        self.tensor_group = TensorGroup(self.rank, config.tensor_parallel, config.slices)
        self.step = 0
        self.born = 0  # generation that committed the state in memory
        self.begun = False  # whether this process has ever had the job's state, and not only the script's initial one
        self.replicas_differ = False
        """Whether the job continues although copies of its weights or optimizer state differ (guard/replicas.py)."""
        self._rescales: dict[int, bool] = {}
        self.share_balance = 0
        """This rank's term of BarrierValues.shares."""
        self.report: StepReport | None = None
        self.skips = SkipLedger(identity.skip_bad_steps, identity.skip_steps)
        self.identity = identity
        self._lease = lease
        self.injector = injector
        self.layers = check_layers(config.layers) if config.layers is not None else []
        ranks = identity.world_size
        layout = Layout.of(config, self.layers, ranks, identity.recovery) if config.model is None else None
        # Fork the data loader workers before the device is initialized.
        self.prefetcher = Prefetcher(config, layout.training() if layout is not None else None, self.rank)
        self.validation = Validation(config, layout, identity, lease) if config.validation is not None else None
        self._loss = config.loss if self.validation is None else self.validation.loss
        self.device = choose_device(config.device, identity.local_rank)
        lease.watch(self.device.device)
        if config.exact:
            make_repeatable(self.device.device)
        self.unrepeatable: str | None = None if identity.agent and is_repeatable(self.device.device) else ""
        """How a repeated computation differed. None until guard/repeatability.py has checked, if it has to."""
        self.validated = NO_STEP
        """The newest step whose validation has had its effects on the state, such as on a layer's counter."""
        self.model: SplitModel | None = None
        self.layout = layout or self._split_model()
        self._coded_description = _coded(self.model.description if self.model is not None else {})
        self._choices = None if self.rank or identity.incarnation else self.layout.choices()
        self.division = INITIAL_PARTITION
        self.plan = self.layout.training()
        self._home = replace(self.layout, group=TensorGroup()).training().digest()
        self.scaler = LossScaler(config.loss_scale)
        self.roll_forward = RollForward()
        self.adjustments = OptimizerOverrides()
        self.loop = LoopMemory(self.rank)
        self.numerics = Numerics(config.seed, config.autocast, config.checkpoint_activations)
        self.compute_identity = numerics_identity(config.autocast, self.device.device)
        self.deterministic_start = all(not isinstance(layer, torch.nn.Module) for layer in self.layers)
        self.hosts: dict[int, int] = {}
        """The host of each rank in the current generation."""
        self.all_kinds: dict[int, str] = {}
        """The kind of every layer, once a generation has formed. Empty if only exact recovery is allowed."""
        self._group: Group | None = None
        # An error in a replacement is not a setup error, because its predecessor ran the same layers.
        self._proven = {LOSS, *self.plan.hosted(self.rank)} if identity.incarnation else set()
        self._builder = LayerBuilder(config, self.layers, self.model, self.device.device)
        self._host(filled=not (identity.incarnation or identity.resume))
        self._lay_out()

    # ---- building -----------------------------------------------------------------------------------

    def configuration(self) -> Configuration:
        """What the script has set up, for the observers."""
        config = self.config
        settings = {
            "batch_size": config.microbatch_size * config.step_microbatches,
            "clip_norm": float(config.clip_norm or 0),
            "shuffle": bool(config.shuffle),
            "seed": int(config.seed),
        }
        part = f"{self.rank} {list(self.state.modules)}"
        return Configuration(initial=self.state.initial, part=part, settings=settings, data=config.data)

    def _split_model(self) -> Layout:
        identity = self.identity
        config = replace(self.config, loss=self._loss)
        with self.prefetcher.samples(config.step_microbatches) as samples:
            self.model = model = SplitModel(config, self.device.device, samples, self.tensor_group)
        self.layers = [*model.layers]
        layout = Layout.of(
            self.config, self.layers, identity.world_size, identity.recovery, model.loads, self.tensor_group
        )
        if layout.swap:
            model.check_swap()
        if not (self.rank or identity.incarnation) and (faster := layout.faster_split()):
            terminal.info(f"the default split keeps the stages' memory even; if it fits, split={faster} is faster")
        return layout

    def _host(self, *, filled: bool) -> None:
        """Build this rank's layers and optimizer. Unless `filled`, the weights stay uninitialized until load()."""
        config, identity = self.config, self.identity
        first = not identity.incarnation and self.division is INITIAL_PARTITION
        self.state = self._builder.build(
            self.plan.hosted(self.rank),
            filled=filled,
            first=first,
            elastic=identity.elastic,
            shadows=self.layout.shadows,
        )
        self.ties, self._filled = self._builder.ties, filled
        modules = self.state.modules if self.model is None else {"the model": self.model.module}
        self.outside = registry.search(modules) or Findings()
        # An adapter's base weights are constant, and most of the state.
        adapted = declared(config.model, "peft_config") is not None
        self.state.shard(self.plan, self.rank, proven=identity.incarnation > 0, stage=config.zero or 0, frozen=adapted)
        self.adjustments.watch(self.state)
        self.lossy = Lossy.of(self.state, identity.recovery, config.neighbours, lambda: self.step)

    def _lay_out(self) -> None:
        """Rebuild everything that depends on the plan and the hosted layers."""
        self.plan_digest = bytes.fromhex(self.plan.digest())
        self.prefetcher.follow(self.plan, self.rank)
        self.prefetcher.source.names = parameters_of(self.state.modules.get(0)) if self.model is None else None
        self.worked = self.state.keys(self.plan.worked(self.rank))
        self._replicas = self._find_replicas()
        self.shadows = Shadows(self.plan, self.rank, self.state)
        if self.validation is not None:
            names = self.prefetcher.source.names
            self.validation.prepare(self.layout, self.division, names, self.make_executor, self.model)
        origin = origin_of(self.config, self.plan, self.rank, self.state, self.ties, self.compute_identity)
        self._origin = cast("PlanOrigin", origin)
        if self.partition:
            working = (rank for rank in range(self.plan.world_size) if self.plan.worked(rank))
            self._origin["ranks"] = [member for rank in working for member in self.tensor_group.members(rank)]
        self._coded_origin = _coded(self._origin)

    def follow(
        self, division: Partition, step: int = 0, release: Callable[[Collection[int]], None] | None = None
    ) -> bool:
        """Switch to the partition `division`. Returns whether anything changed.

        Only newly assigned layers are built. If the set of layers changes, the state is invalid until `step` is loaded,
        except for step 0, which is the same wherever it is built. `release` first gets the new layers.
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
            if release is not None:
                release(mine)
            self._builder.release(self.state, mine, rebuild=initialise)
            self._host(filled=not step)
            self._proven.update(mine if self.partition else ())
        self._lay_out()
        return True

    def make_executor(
        self, plan: Plan, costs: Sequence[float] | None = None, injector: Injector | None = None
    ) -> Executor:
        """Create the executor of this rank's part of `plan`."""
        if self.rank >= plan.world_size:  # this rank was just added and has no layers until follow()
            plan = replace(plan, world_size=self.rank + 1)
        return Executor(
            plan=plan,
            rank=self.rank,
            modules=self.state.modules,
            loss=self._loss,
            numerics=self.numerics,
            device=self.device.device,
            lease=self._lease,
            injector=injector or self.injector,
            proven=self._proven,
            resting=self._builder.resting,
            metrics=self.config.metrics,
            model=self.model,
            shards=self.state.shards if self.config.in_rounds else None,
            tensor_group=self.tensor_group,
            costs=costs,
            local_ranks=self.identity.local_ranks,
        )

    def signature(self) -> str:
        """Return what ranks must agree on besides numerics: the script's plan and its relevant settings."""
        config, identity = self.config, self.identity
        parts = [self._home[:16], config.seed, config.microbatch_size, config.clip_norm, config.exact]
        parts += [config.validate_every, config.snapshot_every, config.zero]
        parts += [f"accumulate={config.accumulate}"] if config.accumulate > 1 else []
        parts += ["master_weights"] if config.master_weights else []
        parts += [f"gradient_dtype={config.gradient_dtype}"] if config.gradient_dtype else []
        parts += [f"tensor_parallel={config.tensor_parallel}/{config.slices}"] if config.slices > 1 else []
        parts += [f"expert_slices={config.expert_slices}"] if config.expert_slices else []
        parts += [self.model.digest] if self.model is not None else []
        # The recovery settings matter only to jobs that may recover inexactly.
        parts += [self.lossy.mode, config.neighbours, identity.snapshot_every] if self.lossy.allowed else []
        return ":".join(map(str, parts))

    def peers(self) -> tuple[int, ...]:
        """Return the ranks with the same state as this one (data-parallel replicas), including itself.

        If the state is not replicated, each rank snapshots all of its own, and no replica can restore another.
        """
        return self.replicas() if self.replicates() else (self.rank,)

    def replicas(self) -> tuple[int, ...]:
        """See StateOwner."""
        return self._replicas

    def _find_replicas(self) -> tuple[int, ...]:
        if self.config.zero or self.rank >= self.plan.world_size:
            return (self.rank,)
        mine = self.plan.hosted(self.rank)
        return tuple(rank for rank in range(self.plan.world_size) if self.plan.hosted(rank) == mine)

    def replicates(self) -> bool:
        """Whether ranks with the same layers have the same state.

        Buffers and user objects see only their own replica's microbatches, and ZeRO-1 shards the optimizer state.
        """
        return not (self.config.zero or self.replicas_differ or self.passes_change_state())

    def passes_change_state(self) -> bool:
        """Whether this rank has state that a forward or backward pass may change."""
        return bool(self.config.state) or self.state.has_buffers() or any(map(self.rescales, self.state.modules))

    def rescales(self, layer: int) -> bool:
        """With `max_norm`, each replica's forward pass changes the rows that its own microbatches use."""
        if layer not in self._rescales:
            parts = self.state.modules[layer].modules()
            self._rescales[layer] = any(
                isinstance(part, (nn.Embedding, nn.EmbeddingBag)) and part.max_norm for part in parts
            )
        return self._rescales[layer]

    # ---- a generation -------------------------------------------------------------------------------

    def attach(self, group: Group) -> None:
        """Communicate over the group of a new generation."""
        self._group = group
        if self.validation is not None:
            self.validation.attach(group)

    def report_choices(self) -> None:
        """Log the layout's choices once. Call it after a step, so that a mistake in the script has the only line."""
        if self._choices and not self.partition:
            terminal.info(f"pipeline of {self.layout.stages} stages: chose {self._choices}")
        self._choices = None

    def judge(self, gathered: BarrierResult) -> Judgement:
        """Decide what the barrier's result for the next step calls for. All ranks decide alike."""
        history = self.report.history if self.report is not None else ()
        return judge(self.config, history, gathered.loss, self.unscaled(gathered)[1], gathered.count)

    def unscaled(self, gathered: BarrierResult) -> tuple[float, float]:
        """Return the factor that turns the summed gradients into their mean, and the norm of that mean."""
        scale = self.scaler.scale_for(gathered.divisor)
        mean = gathered.divisor / (gathered.count * scale) if gathered.count else 0.0
        return mean, gathered.norm * mean if gathered.count else 0.0

    def leave(self) -> None:
        """Close the data sources after training."""
        self.prefetcher.source.close()
        if self.validation is not None:
            self.validation.close()

    @property
    def group(self) -> Group:
        """The communication group of the current generation."""
        assert self._group is not None, "no generation has formed"
        return self._group

    def kinds(self) -> dict[int, str]:
        """Map each hosted layer to its kind. Layers of one kind may be rebuilt from each other."""
        return {layer: marked_kind(module, self.config.model) for layer, module in self.state.modules.items()}

    def forget(self) -> None:
        """Mark the state as invalid for training, because it mixes two steps or is about to."""
        self.step = NO_STEP

    # ---- StateOwner (state/owner.py) -------------------------------------------------------------------

    @property
    def partition(self) -> int:
        """Number of the current partition."""
        return self.division.number

    def stages(self) -> tuple[Stage, ...]:
        """Return the stages of the script's own plan if the coordinator may repartition them, else nothing."""
        return self.layout.initial_stages() if self.may_move else ()

    @property
    def may_move(self) -> bool:
        """Whether the recovery mode allows a repartition."""
        return self.lossy.mode == "exact" or (self.lossy.mode == "auto" and self.identity.elastic)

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

    def region(self, name: str, state: str, shape: tuple[int, ...]) -> Region:
        """Return the local elements, or None for the full tensor."""
        self.state.note_state(name, state, shape)
        return self.state.region(name, state)

    def defer(self, deferrer: Deferrer, step: int, recorded: bool) -> DeferredSnapshot | None:
        """See Deferrer.take(). The replicas compare samples of all tensors only if the state is `recorded`."""
        lists = self.state.lists()
        listing = Listing.of(self.entries()) if lists is None else lists.listing
        return deferrer.take(step, listing, self.metadata(lists), compare_all=recorded)

    def metadata(self, lists: Lists | None = None) -> SnapshotMetadata:
        """Return all state other than the model's and the optimizer's tensors. With `lists`, it has encoded parts.

        It names the generation that produced it, because two generations may compute different bits for one step.
        """
        due = self._origin["validates"] and self.step > 0 and self.step % self.config.validate_every == 0
        planned = self._origin if lists is None else self._coded_origin
        origin: Any = {**planned, "generation": self.born, "validation_due": due, **launch.origin()}
        description = self.model.description if self.model is not None else {}
        metadata: SnapshotMetadata = {
            "step": self.step,
            "signature": self.signature(),
            "origin": origin,
            **_topics(self.state.metadata(lists)),
            "report": asdict(self.report) if self.report is not None else None,
            "scaler": self.scaler.state_dict(),
            **_topics(self.prefetcher.metadata(self.step)),
            "rng": rng.capture(self.device.device),
            "outside": self.outside.stored(),
            "by_hand": self.adjustments.newest,
            "separate": self.replicas_differ,
            "shared": len(self.peers()) > 1,
            **_topics(self.lossy.metadata()),
            **_topics(self.loop.metadata(self.step)),
            **_topics(description if lists is None else self._coded_description),
        }
        if self.validated == self.step:
            metadata["validated"] = True
        return with_devices(metadata, self.device.devices)

    def load(self, step: int, tensors: Tensors, metadata: Mapping[str, Any], *, moments: bool = True) -> None:
        """Load the state after `step`. With `moments=False`, the caller loads the optimizer state before an update."""
        self.forget()
        metadata = saved = on_devices(metadata, self.device.devices)
        launch.restored(saved["origin"])
        if self.model is not None:
            self.model.weights.restored(step)
        self.state.load(tensors, metadata, moments=moments)
        self.adjustments.captured()
        self.adjustments.newest = saved.get("by_hand", NO_STEP)
        self.validated = step if saved.get("validated") else NO_STEP
        self.replicas_differ |= saved.get("separate", False)
        self.scaler.load_state_dict(saved["scaler"])
        self.prefetcher.load(step, metadata)
        rng.restore(saved["rng"], self.device.device)
        self.outside.load(saved.get("outside", ()))
        self.roll_forward.forget()
        self.lossy.load(metadata)
        self.loop.load(step, metadata)
        # A surviving rank may be moved forward to a step that it never finished, and must still report it.
        self.report = StepReport(**saved["report"]) if saved["report"] is not None else None
        self.step, self.born, self.begun = step, saved["origin"]["generation"], True
