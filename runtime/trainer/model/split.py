"""A model that is split into layers, as the engine uses it."""

import hashlib
import warnings
from collections.abc import Callable, Collection, Hashable, Iterable, Iterator, Mapping
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import islice
from typing import Any, Final, Protocol

import torch
from torch import nn

from holdfast.ckpt.universal.model_names import unwrapped
from holdfast.proto.errors import ConfigError, is_device_error

from ...base.state.model_configs import configs_of, with_held_models
from ..comm.activations import Tensors
from ..layers.attributes import load_extra_state
from ..layers.state import ModelState, is_out_of_memory, one_line
from ..parallel.tensor_group import TensorGroup
from ..parameters.registered import missing_from, tensors_of
from .blocks import SplitAt, find_blocks
from .components import users_of
from .counters import Counters
from .experts.model import RoutedModel
from .layers import make_layers
from .loads import loads_of
from .loss import Objective, Scored, form_of
from .loss_terms import StepTargets, as_sum, is_only_term
from .loss_trace import LossWeighting, TargetUse
from .partial_model_guard import install_guard, remove_hooks, take_over
from .saved_names import SavedNames, observe_names, refusing_other_state
from .slices.model import SlicedModel
from .stage import HostedWeights, StageForward, StageSpan
from .traced_layout import ModelParts, Trace, join
from .tracing import trace_model
from .weight_residency import Weights, is_partial

Batch = tuple[Any, Any]
_SAMPLES_MAX: Final = 16
"""How many microbatches of step 1 are searched for further forms to trace, while some weights are unused."""
_OTHER_TERMS: Final = (
    "the model's loss was one cross-entropy for the first microbatch and has other terms now, which Trainer cannot "
    "weight correctly: compute every term for every microbatch, or pass loss="
)


class ModelOptions(Protocol):
    """The arguments of Trainer that affect how a model is split."""

    @property
    def model(self) -> nn.Module | None: ...

    @property
    def split_at(self) -> SplitAt | None: ...

    @property
    def dtype(self) -> torch.dtype | None: ...

    @property
    def master_weights(self) -> bool: ...

    @property
    def autocast(self) -> torch.dtype | None: ...

    @property
    def checkpoint_activations(self) -> bool: ...

    @property
    def seed(self) -> int: ...

    @property
    def loss(self) -> Callable[[Any, Any], Any] | None: ...

    @property
    def metrics(self) -> Callable[[Any, Any], Any] | None: ...

    @property
    def validation(self) -> Any: ...

    @property
    def zero(self) -> int | None: ...

    @property
    def tensor_plan(self) -> Mapping[str, Any] | None: ...

    @property
    def expert_slices(self) -> int | None: ...


@dataclass(slots=True)
class Collected:
    """Weights, buffers and the extra state of modules, by the model's own names."""

    tensors: dict[str, torch.Tensor] = field(default_factory=dict)
    extra: dict[str, Any] = field(default_factory=dict)


class SplitModel:
    """The script's model on one rank. Its parameters are placeholders until host() is called."""

    def __init__(
        self, config: ModelOptions, device: torch.device, samples: Iterable[Batch], group: TensorGroup | None = None
    ) -> None:
        """Trace the model on one of `samples`, its first microbatches. Raises ConfigError if it cannot be split."""
        assert config.model is not None
        self.module = model = config.model
        _check(model)
        take_over(model)
        if not model.training:  # as from_pretrained returns it
            model.train()
        self.parts = ModelParts(model, find_blocks(model, config.split_at))
        self.weights = Weights(self.parts, device, config.dtype, config.seed, masters=config.master_weights)
        self._saved = observe_names(self.parts)
        self.mastered: ModelState | None = None
        """The state of the hosted layers, if it has master weights."""
        self._device, self._objective = device, Objective(model, config.loss, config.metrics)
        self._training = [module for module in model.modules() if module.training]
        self._owned: dict[int, dict[int, nn.Parameter]] = {}
        self.sliced = SlicedModel(self.parts, config.tensor_plan, group, device) if group and group.slices > 1 else None
        slices = config.expert_slices
        self.counters = Counters(self.parts)
        self.routed = RoutedModel(self.parts, config.tensor_plan, slices, device, self.counters) if slices else None
        self._weightings: list[LossWeighting] = []
        self._resident = config.zero != 3
        self._traces = self._trace_modes(config, samples)
        self.trace = trace = self._traces[True]
        self.weighting = LossWeighting.combined(self._weightings)
        self.set_mode(train=True)
        if self.sliced is not None:
            self.sliced.decide(config.autocast)
        if self.routed is not None:
            self.routed.decide(trace, config.autocast, warns=not (group and group.rank))
        self.loads = loads_of(self.parts, trace, self.sliced, group.degree if group else 1)
        divided = self.sliced or self.routed
        self.weights.divide(divided.slicings if divided is not None else {}, on_demand=config.zero == 3)
        self.layers = make_layers(self.parts, self.trace)
        for name in missing_from([*self.layers], model):
            raise ConfigError(f"cannot initialise, snapshot or save {name}: none of the model's layers has it")
        regions = [region.path for region in self.sliced.regions] if self.sliced is not None else []
        regions += [*self.routed.slicings, *self.counters.tensors()] if self.routed is not None else []
        self.digest = hashlib.sha256(repr((trace.operations, trace.live, *regions)).encode()).hexdigest()[:12]
        """Equal on ranks that split the model in the same way."""
        self.description = _describe(self.parts, self._saved)
        """Metadata that lets a checkpoint be exported under the model's own tensor names."""
        self.guard = install_guard(self.parts, self.layers)

    def _trace_modes(self, config: ModelOptions, samples: Iterable[Batch]) -> dict[bool, Trace]:
        """Return the trace to follow in training, and in evaluation. The microbatch with the most weights defines it.

        Each form of microbatch is traced once, until all weights have been used.
        """
        found: dict[Hashable, tuple[Batch, Trace]] = {}
        unused = {*self.parts.parameters}
        for sample in islice(samples, _SAMPLES_MAX):
            if (form := form_of(sample)) not in found:
                found[form] = sample, self._trace(config, sample, train=True)
                unused -= found[form][1].users.keys()
            if not unused:
                break
        sample, widest = max(found.values(), key=lambda pair: len(pair[1].users))
        training = [trace for _, trace in found.values()]
        evaluation = [self._trace(config, sample, train=False)] if config.validation is not None else []
        users = users_of(self.parts, [widest, *training, *evaluation])
        ignore_indices = frozenset(index for trace in training for index in trace.ignore_indices)
        one_term = all(trace.one_term for trace in training)
        traces = {True: replace(widest, users=users, ignore_indices=ignore_indices, one_term=one_term)}
        for trace in evaluation:  # With other blocks, as without LayerDrop, it leaves the training trace at once.
            traces[False] = (
                replace(trace, users=users) if trace.calls == widest.calls else replace(traces[True], form=None)
            )
        return traces

    def _trace(self, config: ModelOptions, sample: Batch, *, train: bool) -> Trace:
        self.set_mode(train=train)
        cast = torch.autocast(self._device.type, dtype=config.autocast, enabled=config.autocast is not None)
        with TargetUse(sample) as use:
            prepared = self._objective.prepare(sample, self._device)
        flow = self.routed if self.sliced is None else self.sliced.dataflow
        results: list[Scored] = []
        count = self.counters.tracer(train=train)

        def forward() -> Scored:
            results.append(prepared())
            return results[0]

        def watch(name: str, read: list[torch.Tensor], made: list[torch.Tensor]) -> str:
            count(name, read)
            if flow is not None:
                flow.operation(name, read, made)
            return "" if self.sliced is None else self.sliced.dataflow.path

        try:
            with torch.set_grad_enabled(train), cast, flow.watching() if flow else nullcontext(), use:
                check = refusing_other_state(self.parts, self._saved)
                trace = trace_model(
                    self.parts, forward, self._device, watch, check, recomputes=config.checkpoint_activations
                )
            if train:
                is_own = self._objective.uses_own_loss
                self._weightings.append(
                    use.weighting(
                        results[0].loss, is_own=is_own, one_term=trace.one_term, in_last_layer=trace.entropies
                    )
                )
            return replace(trace, form=form_of(sample))
        except (RuntimeError, ValueError, IndexError, TypeError) as error:
            if is_out_of_memory(error) or is_device_error(error):
                raise
            name = type(self.module).__name__
            raise ConfigError(f"{name} or its loss fails on the first microbatch: {one_line(error)}") from error

    def set_mode(self, *, train: bool) -> None:
        """Switch to evaluation mode, or back to the modes in which the script left the modules."""
        for module in self._training:
            module.training = train

    def check_swap(self) -> None:
        """Raise ConfigError if the blocks cannot run in a different order from the model's."""
        if places := [place for places in self.trace.attributes.values() for place in places]:
            raise ConfigError(f"swapped stages cannot run blocks that set attributes, such as {join(*places[0])}")

    def host(self, layers: Collection[int], *, filled: bool) -> None:
        """Allocate the parameters of exactly these layers. If `filled` is false, a restore provides their values."""
        names = {name for layer in layers for name, _ in self.layers[layer].named_parameters()}
        self.weights.host(names, filled=filled)

    def bind(self, modules: Mapping[int, nn.Module]) -> None:
        """Compute with the Parameters of `modules`, in which each layer has its own copy of a tied one."""
        known = self.parts.parameters
        self._owned = {
            layer: {id(known[name]): parameter for name, parameter in module.named_parameters()}
            for layer, module in modules.items()
        }

    @property
    def ignore_indices(self) -> frozenset[int]:
        """The argument of count_targets(). Empty if the loss does not need the step's targets to be counted first."""
        needed = self._objective.uses_own_loss and not self.trace.one_term
        return self.trace.ignore_indices if needed else frozenset()

    def forward(
        self, span: StageSpan, batch: Batch, inputs: Tensors, *, train: bool, targets: StepTargets | None = None
    ) -> tuple[Tensors, Scored | None, dict[int, float]]:
        """Run a stage's part of one microbatch.

        Returns:
            The tensors for the next stage, the loss if this is the last stage, and the seconds spent in each layer.
        """
        scale = None if targets is None else partial(targets.scaled, batch=batch[0])
        trace = self._traces[train]
        weights = HostedWeights(self._owned, self._resident)
        off_trace = form_of(batch) != trace.form
        stage = StageForward(
            self.parts, trace, self._device, span, weights, self.counters, off_trace=off_trace, scale=scale
        )
        outputs, scored = stage.run(partial(self._objective.prepare, batch, self._device), inputs)
        if scored is not None and self._objective.uses_own_loss and self.trace.one_term:
            if not is_only_term(stage.entropies, scored.loss):
                warnings.warn(_OTHER_TERMS, stacklevel=1)
            if len(stage.entropies) == 1:
                scored = replace(scored, loss=as_sum(scored.loss, stage.entropies[0]))
        return outputs, scored, stage.seconds

    @contextmanager
    def completed(self, collected: Collected) -> Iterator[None]:
        """Temporarily install the other ranks' tensors in the model."""
        self._install_buffers(collected)
        with self.weights.completed(collected.tensors):
            yield

    def check_complete(self) -> None:
        """Raise ConfigError unless this rank has every weight."""
        for name in (name for name, parameter in self.parts.parameters.items() if is_partial(parameter)):
            raise ConfigError(
                f"this process replaced rank 0 after the last step, and {name} was trained on another host: take the "
                "weights from the last checkpoint, with `holdfast ckpt export`"
            )

    def finish(self, collected: Collected) -> None:
        """After training, install the other ranks' tensors permanently, and move a complete model to the CPU."""
        self._install_buffers(collected)
        self.weights.install(collected.tensors)
        if not any(map(is_partial, self.parts.parameters.values())):
            self.module.cpu()
            remove_hooks(self.parts)

    def _install_buffers(self, collected: Collected) -> None:
        places = {name: (module, key) for name, (module, key) in self.parts.buffers.items() if key in module._buffers}
        hosted = {id(tensor) for layer in self._owned for tensor in tensors_of(self.layers[layer]).values()}
        identities = {name: id(module._buffers[key]) for name, (module, key) in places.items()}
        names = [name for name in places if name in collected.tensors and identities[name] not in hosted]
        values = {name: collected.tensors[name].to(self._device) for name in names}
        shared = {identities[name]: values[name] for name in names}
        for name, (module, key) in places.items():
            if identities[name] in shared:
                module._buffers[key] = values.get(name, shared[identities[name]])
        for path, state in collected.extra.items():
            load_extra_state(self.parts.modules[path], state)


def _describe(parts: ModelParts, saved: SavedNames) -> dict[str, Any]:
    model = parts.model
    first = {id(module._buffers[key]): name for name, (module, key) in reversed(parts.buffers.items())}
    first |= parts.parameter_names
    named = parts.named_with_aliases()
    topic: dict[str, Any] = {"aliases": {name: first[id(t)] for name, t in named if first[id(t)] != name}}
    if saved.renamed:  # One string is quick to encode in every step.
        topic["renamed"] = "\n".join(f"{name}\t{key}" for name, key in saved.renamed.items())
    configs = with_held_models(configs_of(model), {unwrapped(path): part for path, part in model.named_modules()})
    return {"parameter_order": "\n".join(parts.parameters), "model": topic, **configs}


def _check(model: nn.Module) -> None:
    if isinstance(model, (nn.parallel.DistributedDataParallel, nn.DataParallel)):
        raise ConfigError(f"pass the model without {type(model).__name__}: Trainer(replicas=N) replicates it")
    if "_orig_mod" in model._modules or model._compiled_call_impl is not None:
        raise ConfigError("a model that is compiled as a whole cannot be split: compile each block instead")
    for path, module in model.named_modules():
        if isinstance(module, torch.jit.ScriptModule) and next(module.parameters(), None) is not None:
            raise ConfigError(f"{path or 'the model'} is a TorchScript module with parameters, which cannot be split")
