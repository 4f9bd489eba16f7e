"""Runs one rank's actions in a step: forward passes, backward passes and the transfers between ranks.

    for each action:  start the transfers that are due ▸ wait for its inputs ▸ compute ▸ send

All state of a step is local to `run`, so an error (usually the end of a generation) discards it without any cleanup.
Each microbatch's loss is divided by the step's count before its backward pass, as in a plain loop, and its gradients
go to a GradientReducer. schedule.py decides the order of the actions.

A `hop` is a run of consecutive layers that a microbatch visits on one rank.
"""

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from dataclasses import dataclass, field, replace
from functools import cache, partial
from typing import Any, Protocol, runtime_checkable

import torch
from torch import nn
from torch.utils.checkpoint import checkpoint
from torch.utils.hooks import RemovableHandle

from holdfast.proto.errors import ConfigError, PeerLost, is_device_error
from holdfast.proto.lease import Phase
from holdfast.proto.planning.plan import Plan

from ...base.device import rng
from ...base.device.determinism import NO_KERNEL_HINT, lacks_kernel
from ...base.device.placement import upload
from ...base.rank.fault_injection import Injector
from ...base.rank.heartbeat import Lease
from ...base.rank.layer_timer import LayerTimer
from ..comm.activations import Gradients, Tensors, Transfer, Wire, as_if_transferred
from ..comm.group import Group, allgather_json
from ..data_source import Microbatches
from ..layers.state import is_out_of_memory
from ..loss_scaler import LossScaler
from ..model.experts.dispatch import Dispatcher
from ..model.experts.exchange import TokenExchange
from ..model.experts.model import RoutedModel
from ..model.experts.owner import ExpertOwner
from ..model.loss_terms import StepTargets, count_targets
from ..model.recomputation import recomputation_contexts
from ..model.split import SplitModel
from ..model.stage import StageSpan
from ..model.target_counts import TargetCount, count_labels
from ..parallel.collectives import InPass
from ..parallel.grad_reducer import GradientReducer
from ..parallel.layer_walk import LayerWalk
from ..parallel.metrics import Scalar, Totals, read_scalars, scalar, totals_of
from ..parallel.tensor_group import TensorGroup
from ..parallel.zero1 import Key, Shards
from .custom_backward import custom_function_in, nodes_of
from .evidence import Checked, Evidence
from .postponed import Backwards, Room, Visit
from .schedule import Action, make_schedule

LossFn = Callable[[Any, Any], Any]

LOSS = -1
"""Represents the loss function in the set of layers that have run successfully (`proven`)."""
_HOOK = "a gradient hook"


class Collector(Protocol):
    """Takes the parameters' gradients after each backward pass, like a GradientReducer."""

    def collecting(self, microbatch: int, layers: Collection[int]) -> AbstractContextManager[None]:
        """Wrap one microbatch's backward pass through these layers."""

    def may_launch(self) -> None:
        """The rank's last transfer between stages is launched, so an ordered transport is free for reductions."""


@runtime_checkable
class ExpertCollector(Protocol):
    """A Collector for a model with routed experts, whose gradients do not pass through the parameters."""

    def add_experts(self, microbatch: int, number: int, gradients: Mapping[Key, torch.Tensor]) -> None:
        """Take a microbatch's gradients of slice `number`."""


@dataclass(frozen=True, slots=True)
class Numerics:
    """Options that affect numerical results."""

    seed: int
    autocast: torch.dtype | None = None
    checkpoint_activations: bool = False


@dataclass(slots=True)
class Outcome:
    """This rank's results of a step, by microbatch: the loss as (value, count), the number of targets, and metrics."""

    losses: dict[int, tuple[torch.Tensor, Scalar]] = field(default_factory=dict)
    tokens: dict[int, Scalar] = field(default_factory=dict)
    metrics: dict[int, Totals] = field(default_factory=dict)
    unweighted: list[int] = field(default_factory=list)
    """The number of targets in each microbatch whose loss is not weighted by it."""
    divisor: float = 1.0
    """What each loss was divided by before its backward pass: the predicted total of the counts."""

    def on_host(self) -> Outcome:
        """The same values, read from the device with one synchronization."""
        losses, tokens, metrics = read_scalars((self.losses, self.tokens, self.metrics))
        return replace(self, losses=losses, tokens=tokens, metrics=metrics)


@dataclass(slots=True)
class Held:
    """The tensors of one microbatch at one hop, retained from its forward pass until its backward pass."""

    inputs: Tensors
    outputs: Tensors
    loss: torch.Tensor | None


class Executor:
    """Executes one rank's part of each step.

    Args:
        proven: Layers whose forward pass has succeeded in this process. An error in any other layer is reported as a
            configuration error.
        resting: Submodules that stay in evaluation mode.
        model: The split model that runs the layers and the loss, if `modules` are its layers.
        costs: The layers' costs for the schedule.
        shards: With ZeRO-2 and ZeRO-3, the shards of the weights. The replicas then move through the layers together.
    """

    def __init__(
        self,
        *,
        plan: Plan,
        rank: int,
        modules: Mapping[int, nn.Module],
        loss: LossFn | None,
        numerics: Numerics,
        device: torch.device,
        lease: Lease,
        injector: Injector,
        proven: set[int],
        resting: Collection[nn.Module] = (),
        metrics: LossFn | None = None,
        model: SplitModel | None = None,
        shards: Shards | None = None,
        tensor_group: TensorGroup | None = None,
        costs: Sequence[float] | None = None,
        local_ranks: int = 1,
    ) -> None:
        self._shards = shards
        self._tensor_group = tensor_group or TensorGroup()
        self._plan = plan
        self._rank = rank
        self._modules = modules
        self._loss = loss
        self._numerics = numerics
        self._device = device
        self._lease = lease
        self._injector = injector
        self._proven = proven
        self._resting = resting
        self._metrics = metrics
        self._model = model
        self._set_mode(True)  # Snapshots are taken in this mode, and a layer's train() may change its weights.
        here = [hop for path in plan.paths for hop in path.hops if hop.rank == rank]
        self._visits = Counter(layer for hop in here for layer in hop.layers)
        self._seconds: dict[int, float] = {}
        self._latest: dict[int, float] = {}
        self._unread: LayerTimer | None = None
        self._schedules = cache(lambda roomy: make_schedule(plan, layer_costs=costs, roomy=roomy).ranks[rank])
        self._schedules(False)  # A rank that waits to join a generation has time for this.
        self.is_roomy = False
        """Which schedule the next pass follows. All ranks must agree."""
        self.room = Room(device, local_ranks)
        self._wire: Wire | None = None
        self._group: Group | None = None
        self.custom_backward = _HOOK if model is not None and model.weighting.hooks_tensors else None
        """Names code of the user's that has been seen in a backward pass."""
        self.inspects_graph = True
        """Whether to look for such code in the first microbatch of the next step."""

    @property
    def seconds(self) -> dict[int, float]:
        """Layer -> shortest time so far for one microbatch's forward and backward passes."""
        self._read_timer()
        return self._seconds

    @property
    def latest(self) -> dict[int, float]:
        """Layer -> the same time in the latest step that the device has finished."""
        self._read_timer()
        return self._latest

    def _read_timer(self) -> None:
        if self._unread is not None and (totals := self._unread.seconds()) is not None:
            self._unread = None
            for layer, visits in self._visits.items():
                self._latest[layer] = spent = totals[layer] / visits
                self._seconds[layer] = min(spent, self._seconds.get(layer, spent))

    @property
    def busy_s(self) -> float:
        """Seconds that the latest step spent computing layers."""
        return sum(seconds * self._visits[layer] for layer, seconds in self.latest.items())

    def attach(self, group: Group) -> None:
        """Use `group` from now on."""
        self._group = group
        self._wire = Wire(group, self._plan, self._device)
        self.is_roomy = False

    def run(
        self,
        step: int,
        source: Microbatches,
        reducer: Collector | None,
        *,
        scaler: LossScaler | None = None,
        first: int | None = None,
        evidence: Evidence | None = None,
        training_mode: bool = False,
        targets: StepTargets | None = None,
        mean_count: float = 1.0,
        bypassed: int | None = None,
    ) -> Outcome:
        """Run this rank's actions for the `first` microbatches. Without a `reducer`, only evaluate them.

        With `training_mode`, such forward passes compute what they would in a step, and may change buffers.
        `targets` replaces the count of these microbatches' targets. A loss or metric without a count gets `mean_count`.
        The experts of the rank `bypassed` are computed by another one.

        Raises Fenced, PeerLost, ConfigError, or any exception from the user's layers.
        """
        train = training_mode or reducer is not None
        run = _Run(self, step, source, reducer, scaler or LossScaler(None), first, evidence, training_mode=train)
        run.targets = targets
        run.mean_count = mean_count
        self._set_mode(train)
        try:
            with rng.preserved(self._device), torch.set_grad_enabled(train), run.collectives(bypassed):
                outcome = run.all()
            return Outcome(divisor=outcome.divisor) if self._tensor_group.index else outcome
        except Exception as error:
            if not (isinstance(error, PeerLost) or is_device_error(error)):
                run.confirm()  # the user's code may have failed only because a transfer was aborted
            if self._device.type != "cpu" and lacks_kernel(error):
                raise ConfigError(f"{_one_line(error).partition(', but you set')[0]}. {NO_KERNEL_HINT}") from None
            raise
        finally:
            if not train:
                self._set_mode(True)

    def _set_mode(self, train: bool) -> None:
        if self._model is not None:
            return self._model.set_mode(train=train)
        for module in self._modules.values():
            module.train(train)
        for part in self._resting:
            part.training = False


class _Run:
    """The local state of one step."""

    def __init__(
        self,
        executor: Executor,
        step: int,
        source: Microbatches,
        reducer: Collector | None,
        scaler: LossScaler,
        first: int | None,
        evidence: Evidence | None,
        *,
        training_mode: bool,
    ) -> None:
        self.training_mode = training_mode
        self.evidence = evidence
        self.watcher = evidence if evidence is not None and evidence.watches_layers else None
        self.x = executor
        self.schedule = executor._schedules(executor.is_roomy)
        self.splits = {(action.microbatch, action.hop) for action in self.schedule.actions if action.kind == "W"}
        self.step = step
        self.source = source
        self.reducer = reducer
        self.train = reducer is not None
        self.scaler = scaler
        self.first = executor._plan.microbatches if first is None else first
        assert executor._wire is not None and executor._group is not None
        self.wire = executor._wire
        self.plane = executor._group.tensors
        self.held: dict[tuple[int, int], Held] = {}
        self.receives: dict[Action, Transfer] = {}
        self.sends: dict[int, Transfer] = {}
        self.handed: dict[tuple[int, int], Tensors] = {}  # between consecutive hops on this rank
        self.returned: dict[tuple[int, int], Gradients] = {}
        self.outcome = Outcome()
        self.timer = LayerTimer(executor._device)
        collecting = _uncollected if reducer is None or executor._shards is not None else reducer.collecting
        destinations = reducer.destinations if isinstance(reducer, GradientReducer) else None
        self.backwards = Backwards(collecting, executor._modules, self.timer, executor.room.nbytes, destinations)
        self.read_early: dict[int, tuple[Any, Any]] = {}
        self.targets: StepTargets | None = None
        self.mean_count = 1.0
        self.inspected: int | None = None
        self.running = InPass(executor._group, executor._lease, executor._injector if self.train else None, step)
        self.walk: LayerWalk | None = None

    @contextmanager
    def collectives(self, bypassed: int | None) -> Iterator[None]:
        """Prepare for communication inside the passes, which must all come from this thread."""
        x = self.x
        with ExitStack() as stack:
            if self.plane.ordered or x._shards is not None or x._tensor_group.degree > 1:
                stack.enter_context(torch.autograd.set_multithreading_enabled(False))
            if x._model is not None and x._model.sliced is not None:
                x._tensor_group.running = self.running
                stack.enter_context(x._model.sliced.active())
            if x._shards is not None:
                reduce = None if self.reducer is None else partial(_collect, self.reducer, self.running)
                self.walk = LayerWalk(x._shards, x._plan.layers, self.running, reduce)
                stack.enter_context(self.walk.running())
            if x._model is not None:
                has_replicas = len(x._plan.workers(0)) > 1
                summed = partial(x._model.counters.summed, contributes=not x._tensor_group.index)
                stack.enter_context(summed(self.running, train=self.train, has_replicas=has_replicas))
            if x._model is not None and (routed := x._model.routed) is not None:
                stack.enter_context(self.dispatcher(routed, bypassed).active())
            yield

    def dispatcher(self, routed: RoutedModel, bypassed: int | None) -> Dispatcher:
        """Connect the routed experts to this run."""
        assert self.x._shards is not None and self.walk is not None
        collect = self.reducer.add_experts if isinstance(self.reducer, ExpertCollector) else None
        owner = ExpertOwner(routed, self.x._shards, self.running, collect, self.evidence)
        if bypassed is not None:
            owner.bypass(bypassed)
        exchange = TokenExchange(routed, owner, self.running, self.x._plan.workers(0))
        return Dispatcher(routed, exchange, self.walk, self.running, self.timer)

    def batches_to_count(self) -> list[tuple[Any, Any]]:
        """Read the microbatches whose loss this rank computes. Only the first member of a group counts them."""
        x = self.x
        ending = [at for at, path in enumerate(x._plan.paths[: self.first]) if path.hops[-1].rank == x._rank]
        self.read_early = {microbatch: self.batch(microbatch) for microbatch in ending}
        return [] if x._tensor_group.index else list(self.read_early.values())

    def count_targets(self, ignore_indices: Collection[int]) -> StepTargets:
        """Count the targets in each field of all microbatches. Collective."""
        own = count_targets((inputs for inputs, _ in self.batches_to_count()), ignore_indices)
        self.x._lease.renew(Phase.WAITING)
        counts: Iterable[Counter[str]] = map(Counter, allgather_json(self.running.group, own).values())
        return StepTargets(sum(counts, Counter()), self.first)

    def predict_count(self, counted_by: TargetCount | None) -> float:
        """Predict the total count of the step's losses. A mean has the count 1. Collective."""
        if counted_by is None:
            return self.first
        own = sum(map(counted_by.of, self.batches_to_count()))
        self.x._lease.renew(Phase.WAITING)
        return int(torch.stack(self.running.group.allgather(torch.tensor([own]))).sum()) or 1

    def all(self) -> Outcome:
        x = self.x
        if self.targets is None and x._model is not None and x._model.ignore_indices:
            self.targets = self.count_targets(x._model.ignore_indices)
        if self.train:
            self.outcome.divisor = self.predict_count(x._model.weighting.counted_by if x._model is not None else None)
        actions = self.schedule.actions
        launches = self.schedule.launches
        last_launch = max((index for index, some in enumerate(launches) if some), default=0)
        for index, action in enumerate(actions):
            self.start_transfers(index)
            if index == last_launch and self.plane.ordered and self.reducer is not None:
                self.reducer.may_launch()
            if not self.runs(action):
                continue
            for earlier in self.schedule.reap[index] if self.train else ():
                self.settle(earlier)
            self.perform(index, action)
        self.idle_rounds()
        self.start_transfers(len(actions))
        for index in sorted(self.sends):
            self.settle(index)
        if not self.train:
            self.confirm()
            return self.outcome.on_host()
        x._read_timer()
        x._unread = self.timer
        if x._plan.schedule == "zero_bubble" and len(x._plan.paths[0].hops) > 1:
            x.room.measure(self.backwards.used_bytes)
        return self.outcome

    def perform(self, index: int, action: Action) -> None:
        self.running.microbatch = action.microbatch
        if action.kind == "F":
            self.forward(index, action)
        elif action.kind == "B":
            self.backward(index, action)
        else:
            self.x._lease.renew(Phase.BACKWARD)
            self.backwards.finish(self.visit(action))
        if self.walk is not None and (action.kind == "B" or not self.train):
            self.walk.end_round()

    def idle_rounds(self) -> None:
        """Take part in the collectives of the rounds in which only other replicas have a microbatch."""
        if self.walk is not None:
            self.running.microbatch = -1
            counts = Counter(path.hops[0].rank for path in self.x._plan.paths[: self.first])
            for _ in range(max(counts.values()) - counts[self.x._rank]):
                self.walk.end_round()

    def runs(self, action: Action) -> bool:
        """Whether an action of the schedule is part of this run."""
        return action.microbatch < self.first and (self.train or action.kind == "F")

    # ---- transfers ----------------------------------------------------------------------------------

    def start_transfers(self, index: int) -> None:
        """Start what is due before action `index`: the launches, or over the sockets the receives of gradients."""
        actions = self.schedule.actions
        if not self.plane.ordered:
            for action in actions[index : index + 2]:
                if action.kind == "B" and (action.microbatch, action.hop) in self.held:
                    self.receive(action)
            return
        for launch in self.schedule.launches[index]:
            self.x._lease.renew(Phase.WAITING)
            outgoing = self.sends.get(launch.sends) if launch.sends is not None else None
            incoming = self.receive(actions[launch.receives]) if launch.receives is not None else None
            self.wire.launch(launch.peer, outgoing, incoming)

    def receive(self, action: Action) -> Transfer | None:
        """The transfer of an action's inputs, which starts at the first call. None if no other rank sends any."""
        microbatch, hop = action.microbatch, action.hop + (-1 if action.kind == "F" else 1)
        hops = self.x._plan.paths[microbatch].hops
        if action in self.receives or not (self.runs(action) and 0 <= hop < len(hops)):
            return self.receives.get(action)
        if hops[hop].rank == self.x._rank:
            return None
        if action.kind == "F":
            self.receives[action] = self.wire.receive_forward(hops[hop].rank, microbatch, hop)
        else:
            like = tuple(t for t in self.held[microbatch, action.hop].outputs if t.requires_grad)
            self.receives[action] = self.wire.receive_backward(like, hops[hop].rank, microbatch, hop)
        return self.receives[action]

    def received(self, action: Action) -> list[tuple[torch.Tensor, bool]]:
        """Wait for an action's inputs from another rank. See Wire.wait()."""
        self.x._lease.renew(Phase.WAITING)
        self.receive(action)
        return self.wire.wait(self.receives.pop(action))

    def confirm(self) -> None:
        """Raise Fenced or PeerLost unless all transfers that this rank has launched complete."""
        if self.plane.ordered:
            self.x._lease.renew(Phase.WAITING)
            self.plane.confirm()

    def settle(self, index: int) -> None:
        """Wait for the send of an earlier action, and release its tensors."""
        pending = self.sends.pop(index, None)
        if pending is not None:
            self.x._lease.renew(Phase.WAITING)
            self.wire.wait(pending)

    # ---- compute ------------------------------------------------------------------------------------

    def forward(self, index: int, action: Action) -> None:
        x, microbatch = self.x, action.microbatch
        hops = x._plan.paths[microbatch].hops
        inputs = self.inputs(action)
        x._lease.renew(Phase.FORWARD if self.train else Phase.VALIDATE)
        if self.train:
            x._injector.at("forward", self.step, microbatch)
        dtype = x._numerics.autocast
        cast = torch.autocast(x._device.type, dtype=dtype) if dtype is not None else nullcontext()
        with cast, self.walk.forward() if self.walk is not None else nullcontext():
            crossed = tuple(_crossed(t) if t.requires_grad else t for t in inputs)
            outputs, loss = (self.layers_forward if x._model is None else self.model_forward)(action, crossed)
        if self.watcher is not None and loss is not None:
            self.watcher.loss(microbatch, hops[-1].layers[-1], loss)
        if self.evidence is not None:
            self.evidence.checksum(Checked.FORWARD, microbatch, action.hop, outputs if loss is None else (loss,))
        if self.train and self.inspected in (None, microbatch) and x.inspects_graph and x.custom_backward is None:
            self.inspected = microbatch
            x.custom_backward = custom_function_in(outputs if loss is None else (loss,))
        if self.train:
            self.held[(microbatch, action.hop)] = Held(inputs, outputs if loss is None else (), loss)
        if loss is None:
            dst = hops[action.hop + 1].rank
            if dst == x._rank:
                self.handed[microbatch, action.hop + 1] = outputs
            else:
                self.sends[index] = self.wire.send_forward(outputs, dst, microbatch, action.hop)

    def inputs(self, action: Action) -> Tensors:
        """Return the inputs of a hop: the dataset's, or the previous hop's outputs as new autograd leaves."""
        hops = self.x._plan.paths[action.microbatch].hops
        if action.hop == 0 and self.x._model is not None:
            return ()  # every stage of a model reads the batch itself
        if action.hop == 0:
            self.x._lease.renew(Phase.USER)  # the dataset is user code, which has its own timeout
            batch = self.source.microbatch(self.step, action.microbatch)[0]
            # Copy the batch: a layer may modify its input in place, and a repeated step reuses the batch.
            return tuple(upload(t, self.x._device) for t in _tensors(batch, "the dataset"))
        previous = hops[action.hop - 1].rank
        if previous == self.x._rank:
            pairs = [(t, t.requires_grad) for t in self.handed.pop((action.microbatch, action.hop))]
        else:
            pairs = self.received(action)
        return tuple(t.detach().requires_grad_(needed and self.training_mode) for t, needed in pairs)

    def layers_forward(self, action: Action, tensors: Tensors) -> tuple[Tensors, torch.Tensor | None]:
        """Run a hop of a list of layers. Returns its outputs, and the loss if it is the last hop."""
        hops = self.x._plan.paths[action.microbatch].hops
        for layer in hops[action.hop].layers:
            if self.walk is not None:
                self.walk.enter(layer, tensors)
            tensors = tuple(map(as_if_transferred, self.layer_forward(layer, tensors, action.microbatch)))
            if self.watcher is not None:
                self.watcher.layer_output(action.microbatch, layer, tensors)
        return tensors, self.loss(tensors, action.microbatch) if action.hop == len(hops) - 1 else None

    def model_forward(self, action: Action, inputs: Tensors) -> tuple[Tensors, torch.Tensor | None]:
        """Like layers_forward(), for a split model."""
        x, microbatch = self.x, action.microbatch
        assert x._model is not None
        hops = x._plan.paths[microbatch].hops
        first = sum(len(hop.layers) for hop in hops[: action.hop])
        seed = partial(_seed, x._device, x._numerics.seed, self.step, microbatch)
        order, last = [layer for hop in hops for layer in hop.layers], first + len(hops[action.hop].layers) - 1
        watch = partial(self.watcher.layer_output, microbatch) if self.watcher is not None else None
        enter = self.walk.enter if self.walk is not None else None
        span = StageSpan(order, first, last, seed, x._numerics.checkpoint_activations, watch, enter)
        batch, began = self.batch(microbatch), self.timer.begin()
        outputs, scored, seconds = x._model.forward(span, batch, inputs, train=self.training_mode, targets=self.targets)
        if x._device.type == "cpu":
            self.timer.measured(seconds)
        else:  # The model's own times are those of launching the kernels.
            self.timer.forward({layer: x._model.loads.work[layer] for layer in seconds}, began)
        if scored is None:
            return outputs, None
        if not x._model.weighting.is_weighted:
            self.note_unweighted(scored.loss, batch, x._model.weighting.ignore_indices)
        return outputs, self.record(microbatch, scored.loss, scored.target, scored.metrics)

    def note_unweighted(self, loss: Any, batch: tuple[Any, Any], ignore_indices: Collection[int]) -> None:
        """Record the number of targets of a microbatch whose loss is a mean."""
        if self.train and not isinstance(loss, tuple) and (count := count_labels(batch, ignore_indices)) is not None:
            self.outcome.unweighted.append(count)

    def batch(self, microbatch: int) -> tuple[Any, Any]:
        """Read a microbatch during a forward pass. The dataset is user code, which has its own timeout."""
        if microbatch in self.read_early:
            return self.read_early.pop(microbatch)
        self.x._lease.renew(Phase.USER)
        batch = self.source.microbatch(self.step, microbatch)
        self.x._lease.renew(Phase.FORWARD if self.train else Phase.VALIDATE)
        return batch

    def layer_forward(self, index: int, inputs: Tensors, microbatch: int) -> Tensors:
        """Run one layer, with the RNG seeded for this step, microbatch and layer."""
        x = self.x
        module, before, began = x._modules[index], _origins(inputs), self.timer.begin()

        def seeded(*given: torch.Tensor) -> Any:
            _seed(x._device, x._numerics.seed, self.step, microbatch, index)
            return module(*given)

        hooks = RemovableHandle.next_id
        try:
            if x._numerics.checkpoint_activations and self.train:
                contexts = partial(recomputation_contexts, list(module.modules()))
                outputs = checkpoint(
                    seeded, *inputs, use_reentrant=False, preserve_rng_state=False, context_fn=contexts
                )
            else:
                outputs = seeded(*inputs)
        except (RuntimeError, ValueError, IndexError, TypeError) as error:
            if index in x._proven or _is_device_error(error):
                error.add_note(f"in layer {index} ({type(module).__name__}), step {self.step}, microbatch {microbatch}")
                raise
            shapes = _shapes(inputs)
            origin = f"the output of layer {index - 1}" if index else "the dataset's input"
            raise ConfigError(
                f"layer {index} ({type(module).__name__}) failed on {origin} ({shapes}): {_one_line(error)}"
            ) from None
        if RemovableHandle.next_id != hooks:
            x.custom_backward = _HOOK
        layer = f"layer {index} ({type(module).__name__})"
        tensors = _tensors(outputs, layer)
        if index not in x._proven and self.training_mode and before == _origins(inputs):
            _check_registered(layer, tensors, before, module.parameters())
        x._proven.add(index)
        self.timer.forward({index: 1.0}, began)
        return tensors

    def loss(self, outputs: Tensors, microbatch: int) -> torch.Tensor:
        """Compute and record the user's loss for a microbatch. Returns the tensor to differentiate."""
        assert self.x._loss is not None
        read = self.batch(microbatch)[1]
        targets = upload(read, self.x._device) if isinstance(read, torch.Tensor) else read
        before, output = _origins(outputs), outputs[0] if len(outputs) == 1 else outputs
        try:
            result = self.x._loss(output, targets)
        except (RuntimeError, ValueError, IndexError, TypeError) as error:
            if LOSS in self.x._proven or _is_device_error(error):
                raise
            shapes = _shapes(outputs)
            raise ConfigError(
                f"the loss failed on the output of the last layer ({shapes}): {_one_line(error)}"
            ) from None
        with torch.no_grad():
            metrics = self.x._metrics(output, targets) if self.x._metrics is not None else None
        ignore_index = getattr(self.x._loss, "ignore_index", None)
        self.note_unweighted(result, (None, read), () if ignore_index is None else (ignore_index,))
        value = self.record(microbatch, result, targets, metrics)
        if LOSS not in self.x._proven and self.training_mode and before == _origins(outputs):
            _check_registered("the loss", (value,), before, ())
        self.x._proven.add(LOSS)
        return value

    def record(self, microbatch: int, result: Any, targets: Any, metrics: Any) -> torch.Tensor:
        """Validate and record the results of the loss and the metrics. Returns the tensor to differentiate."""
        value, count = result if isinstance(result, tuple) else (result, self.mean_count)
        if not isinstance(value, torch.Tensor) or value.numel() != 1:
            raise ConfigError("the loss must return a scalar tensor, or (sum, count); see Trainer's docstring")
        if self.train and not value.requires_grad and count:
            raise ConfigError("the loss does not depend on any trainable parameter: check that it is not detached")
        if self.x._metrics is not None:
            self.outcome.metrics[microbatch] = totals_of(metrics, self.mean_count)
        self.outcome.losses[microbatch] = (value.detach(), count := scalar(count))
        self.outcome.tokens[microbatch] = targets.numel() if isinstance(targets, torch.Tensor) else count
        return value

    def backward(self, index: int, action: Action) -> None:
        x, microbatch = self.x, action.microbatch
        hops = x._plan.paths[microbatch].hops
        gradients: Gradients = ()
        if action.hop < len(hops) - 1:
            if hops[action.hop + 1].rank == x._rank:
                gradients = self.returned.pop((microbatch, action.hop))
            else:
                gradients = tuple(gradient if exists else None for gradient, exists in self.received(action))
        x._lease.renew(Phase.BACKWARD)
        x._injector.at("backward", self.step, microbatch)
        held = self.held.pop((microbatch, action.hop))
        self.backwards.run(
            self.visit(action),
            *self.roots(held, gradients),
            may_split=(microbatch, action.hop) in self.splits,
            has_hooks=x.custom_backward == _HOOK,
        )
        if action.hop > 0:
            inputs = tuple(t for t in held.inputs if t.requires_grad)
            outgoing = tuple(t.grad for t in inputs)
            if self.evidence is not None:
                self.evidence.checksum(Checked.BACKWARD, microbatch, action.hop, outgoing)
            dst = hops[action.hop - 1].rank
            if dst == x._rank:
                self.returned[microbatch, action.hop - 1] = outgoing
            else:
                self.sends[index] = self.wire.send_backward(outgoing, inputs, dst, microbatch, action.hop)

    def roots(self, held: Held, gradients: Gradients) -> tuple[list[torch.Tensor], list[torch.Tensor]]:
        """Return the tensors at which a hop's backward pass starts, and their gradients."""
        if held.loss is None:
            tracked = [t for t in held.outputs if t.requires_grad]
            used = [(t, g) for t, g in zip(tracked, gradients, strict=True) if g is not None]
            return [t for t, _ in used], [g for _, g in used]
        if not held.loss.requires_grad:  # a loss may return a constant for a microbatch whose count is 0
            return [], []
        divisor = self.outcome.divisor
        return [held.loss], [torch.full_like(held.loss, self.scaler.scale_for(divisor) / divisor)]

    def visit(self, action: Action) -> Visit:
        return Visit(action.microbatch, self.x._plan.paths[action.microbatch].hops[action.hop].layers)


class _Crossed(torch.autograd.Function):
    """An identity whose result is not a leaf, so that a stage's first layer may modify its input in place."""

    @staticmethod
    def forward(ctx: Any, tensor: torch.Tensor) -> torch.Tensor:
        return tensor.detach()

    @staticmethod
    def backward(ctx: Any, *gradients: Any) -> Any:
        return gradients[0]


def _crossed(tensor: torch.Tensor) -> torch.Tensor:
    found: torch.Tensor = _Crossed.apply(tensor)
    return found


def _uncollected(microbatch: int, layers: Collection[int]) -> AbstractContextManager[None]:
    """With ZeRO-2 and ZeRO-3, the walk through the layers collects each one's gradients."""
    return nullcontext()


def _collect(collector: Collector, running: InPass, layer: int) -> None:
    """Hand over the gradients of a layer whose backward pass has ended."""
    with torch.no_grad(), collector.collecting(running.microbatch, [layer]):
        pass


def _is_device_error(error: Exception) -> bool:
    """Whether the device failed or ran out of memory, which says nothing about the user's layers."""
    return is_device_error(error) or is_out_of_memory(error)


def _seed(device: torch.device, *parts: int) -> None:
    rng.seed(device, rng.key(*parts))


def _origins(tensors: Tensors) -> list[Any]:
    """Return each tensor's last autograd node. An in-place operation replaces that node."""
    return [tensor.grad_fn for tensor in tensors]


def _check_registered(what: str, outputs: Tensors, before: Iterable[Any], known: Iterable[nn.Parameter]) -> None:
    """Raise ConfigError if `outputs` depend on a parameter that is not among the layer's `known` parameters.

    Such a parameter would not be trained, or only in layouts that put its owner on the same rank. `before` contains the
    autograd nodes of the inputs, where the search stops.
    """
    own = {id(parameter) for parameter in known}
    for node in nodes_of(outputs, stop_at=before):
        leaf = getattr(node, "variable", None)
        if isinstance(leaf, nn.Parameter) and id(leaf) not in own:
            raise ConfigError(
                f"{what} uses a parameter of shape {list(leaf.shape)} that is not registered in it: make the parameter "
                "or its module an attribute of the layer; a weight that several layers share is trained as one"
            )


def _tensors(value: Any, origin: str) -> Tensors:
    if isinstance(value, torch.Tensor):
        return (value,)
    if isinstance(value, (tuple, list)) and value and all(isinstance(t, torch.Tensor) for t in value):
        return tuple(value)
    raise ConfigError(f"layers must exchange a tensor or a tuple of tensors, got {_described(value)} from {origin}")


def _described(value: Any) -> str:
    """Describe why a value is not a tensor or a sequence of tensors, naming the first offending item."""
    if not isinstance(value, (tuple, list)):
        return "None" if value is None else f"{type(value).__module__}.{type(value).__qualname__}"
    for index, item in enumerate(value):
        if not isinstance(item, torch.Tensor):
            what = f"a nested {type(item).__name__}" if isinstance(item, (tuple, list)) else _described(item)
            return f"a {type(value).__name__} with {what} at index {index}"
    return f"an empty {type(value).__name__}"


def _shapes(tensors: Tensors) -> str:
    return ", ".join(f"{str(t.dtype).removeprefix('torch.')}{list(t.shape)}" for t in tensors)


def _one_line(error: BaseException) -> str:
    return " ".join(str(error).split())
