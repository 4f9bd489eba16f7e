"""Builds the layers that a plan assigns to one rank, and their training state, whenever the plan changes."""

from collections.abc import Collection, Sequence
from functools import partial
from typing import Any, Final

import torch
from torch import nn

from holdfast.proto.errors import ConfigError
from holdfast.proto.planning.plan import Plan

from ..base.state.inspection import living
from ..base.state.owner import Entry, view_of
from ..base.state.script import MODEL, ScriptSetup
from .config import TrainerConfig
from .layers.attributes import has_extra_state
from .layers.optimizers import classes_of
from .layers.state import LayerSpec, ModelState, build_layer, make_layer, name_for_script, resting
from .layers.tied_weights import Tie, equalise, find_ties, reject_hidden_ties, reunite, separate
from .model.split import SplitModel
from .parameters.placeholders import is_absent
from .parameters.registered import tensors_of
from .stage_check import StageCheck

_OPTIONS: Final = ("clip_norm", "autocast", "loss_scale", "skip_nonfinite", "spike_factor", "on_spike", "zero")
"""The settings that a resume compares, besides those that are keys of the origin."""


class LayerBuilder:
    """Builds one rank's layers. If `model` is passed, `layers` are its layers."""

    def __init__(
        self, config: TrainerConfig, layers: Sequence[LayerSpec], model: SplitModel | None, device: torch.device
    ) -> None:
        self._config, self._layers, self._model, self._device = config, layers, model, device
        self._kept: dict[int, nn.Module] = {}
        self._is_new = model is None
        self.ties: tuple[Tie, ...] = ()
        self.resting: list[nn.Module] = []
        """Modules that stay in evaluation mode."""

    def build(
        self, hosted: Sequence[int], *, filled: bool, first: bool, elastic: bool = False, shadows: bool = False
    ) -> ModelState:
        """Build the `hosted` layers and return their state. Raises ConfigError.

        Args:
            filled: False skips the initialisation of weights, which a restore is about to overwrite.
            first: This rank has never built layers in any process, so layer functions are checked for hidden ties,
                and the optimizer for coupled parameters.
            elastic: The layers may later be divided into other stages.
            shadows: Stages have copies of each other's layers.
        """
        config, layers, device, kept = self._config, self._layers, self._device, self._kept
        if self._model is not None:
            self._model.host(hosted, filled=filled)
        makes = any(not isinstance(layers[layer], nn.Module) for layer in hosted)
        before = {id(parameter) for parameter in living(nn.Parameter)} if makes and first else None
        modules = {u: build_layer(kept.get(u, layers[u]), u, config.seed, device, filled=filled) for u in hosted}
        if self._is_new and any(is_absent(one) for module in modules.values() for one in module.parameters()):
            raise ConfigError(
                "an earlier Trainer has left these layers without weights: with zero=3, list the modules themselves "
                "and let its loop end, or pass model="
            )
        self._is_new = False
        if before is not None:
            reject_hidden_ties(layers, modules, before, config.seed)
        self.ties, self._kept = find_ties(layers, modules), {}
        separate(layers, modules)
        self.resting = resting(layers, modules) if self._model is None else []
        one_memory = not (
            config.zero and config.shadows
        )  # ZeRO does not shard a shadow, unlike the weight's other places.
        same = equalise(self.ties, layers, modules, config.seed, device, one_memory=one_memory, filled=filled)
        if self._model is not None:
            self._model.bind(modules)
        other_stages = partial(self._other_parameters, hosted)
        make_state = partial(
            ModelState,
            modules,
            config.optimizer,
            config.scheduler,
            config.state,
            same,
            master_weights=config.master_weights,
            gradient_dtype=config.gradient_dtype,
            model_weights=self._model.parts.parameters.values() if self._model is not None else (),
            other_stages=other_stages,
        )
        state = make_state()
        if first and (elastic or len(hosted) < len(layers) or shadows):
            check = StageCheck(config, state, self.ties, other_stages, elastic=elastic, shadows=shadows)
            check.run()
            if check.has_called_script:  # The script may keep the last optimizer that its function has returned.
                state = make_state()
        if self._model is not None and config.master_weights:
            self._model.mastered = state
        if self._model is not None:
            state.counters = self._model.counters.tensors
        return state

    def _other_parameters(self, hosted: Collection[int]) -> dict[nn.Parameter, str]:
        """Name the trainable parameters of the other layers. Those of layer functions are not initialized."""
        names: dict[nn.Parameter, str] = {}
        for index in sorted({*range(len(self._layers))} - {*hosted}):
            layer = self._layers[index]
            if not isinstance(layer, nn.Module):
                layer = make_layer(layer, index, self._config.seed, torch.device("cpu"), filled=False)
            for name, parameter in layer.named_parameters():
                if parameter.requires_grad:
                    names.setdefault(parameter, name_for_script(index, layer, name))
        return names

    def release(self, state: ModelState, staying: Collection[int], *, rebuild: bool) -> None:
        """Free device memory for other layers. Unless `rebuild` is set, layers in `staying` are not built again."""
        tied = {layer for tie in self.ties for layer, _ in tie.places}  # may share memory with a layer that leaves
        if state.optimizer is not None:
            state.optimizer.state.clear()
        if state.shards is not None:
            state.shards.restore_initial()
        reunite(self.ties, state.modules)
        for layer in state.modules.keys() - staying if self._model is None else ():
            # the script may own the module, even if a function returned it, and the layer may return to this rank
            state.modules[layer].to("cpu")
        made = {layer for layer in staying if not isinstance(self._layers[layer], nn.Module)} - tied
        self._kept = {layer: module for layer, module in state.modules.items() if layer in made and not rebuild}


def setup_of(state: ModelState, model: SplitModel | None) -> ScriptSetup:
    """Describe the script for a restore from disk. A resumed rank does not initialize a list of layers."""

    def initial_weight(entry: Entry) -> torch.Tensor | None:
        complete = None if model is None else model.weights.initial(entry.name.partition(".")[2])
        return None if complete is None else view_of(complete, entry.region)

    if model is None:
        return ScriptSetup(state.initial, state.user, initial_weight)
    layers = [*enumerate(model.layers)]
    return ScriptSetup(
        state.initial,
        state.user,
        initial_weight,
        modules={MODEL: model.parts.model},
        split_tensors=[f"{index}.{name}" for index, layer in layers for name in tensors_of(layer)],
        split_modules=[
            f"{index}.{path}"
            for index, layer in layers
            for path, part in layer.named_modules()
            if has_extra_state(part)
        ],
    )


def _shown(option: Any) -> Any:
    return str(option) if isinstance(option, torch.dtype) else option


def origin_of(
    config: TrainerConfig, plan: Plan, rank: int, state: ModelState, ties: Sequence[Tie], compute: str
) -> dict[str, Any]:
    """Describe a rank for checkpoints, once per plan: its layers, and settings that affect data order or numerics."""
    worked, optimizer = plan.worked(rank), state.optimizer
    return {
        "world_size": plan.world_size,
        "ranks": [],
        "units": plan.layers,
        "hosted": list(worked),
        "replica": plan.workers(worked[0]).index(rank) if worked else 0,
        "replicas": len(plan.workers(0)),
        "ties": [[tie.names[0], name] for tie in ties for name in tie.names[1:]],
        "all_buffers": True,
        "optimizer": classes_of(optimizer),
        "seed": config.seed,
        "shuffle": config.shuffle,
        "microbatch_size": config.microbatch_size,
        "microbatches": config.step_microbatches,
        "exact": config.exact,
        "compute": compute,
        "settings": state.initial.record(**{name: _shown(getattr(config, name)) for name in _OPTIONS}),
        "validates": config.validation is not None and config.validate_every > 0,
        **({"shared": state.shared} if state.shared else {}),
        **({"accumulate": config.accumulate} if config.accumulate > 1 else {}),
        **({"gradient_dtype": str(config.gradient_dtype)} if config.gradient_dtype else {}),
        **({"tensor_slices": config.slices} if config.slices > 1 else {}),
        **({"expert_slices": config.expert_slices} if config.expert_slices else {}),
        **({"master_weights": True} if config.master_weights else {}),
    }
