"""A rank's training state, named: modules by unit, parameters, optimizer, scheduler, and their entries.

Building is layout-independent: each unit is built (if given as a factory) under generators seeded from
(seed, unit), so a rank builds only its own units and gets what any other layout would have got. Optimizer
state is read and written per parameter, so it can move with its layer.
"""

from __future__ import annotations

import hashlib
import itertools
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

import torch
from torch import nn
from torch.nn.parameter import is_lazy

from holdfast.proto.errors import ConfigError
from holdfast.proto.plan import Plan

from ..device import rng
from ..parallel.zero1 import Shards, make_shards
from ..state.optimizer import OptimizerState
from ..state.owner import Entry, Tensors, needed
from .skip_init import unfilled

LayerSpec = nn.Module | Callable[[], nn.Module]
Key = tuple[int, str]
"""A parameter: its unit, and its path in the module."""
SAME = "holdfast_same"
"""Attribute of Parameters that were one (ties.py): the same object."""


def build_unit(layer: LayerSpec, unit: int, seed: int, device: torch.device, *, filled: bool = True) -> nn.Module:
    """The module of a unit, on its device. Factories run under generators seeded by (seed, unit).

    `filled` False: its parameters may have any values.
    """
    made = layer if isinstance(layer, nn.Module) else make_layer(layer, unit, seed, device, filled=filled)
    return made.to(device)


def make_layer(
    layer: Callable[[], nn.Module], unit: int, seed: int, device: torch.device, *, filled: bool = True
) -> nn.Module:
    """What a factory gives for a unit, where it puts it. Raises ConfigError."""
    with rng.seeded(device, rng.key(seed, 0x1A7E5, unit)):
        try:
            module = layer() if filled else unfilled(layer, device)
        except (RuntimeError, ValueError, TypeError) as error:
            raise ConfigError(f"layer {unit} cannot be built: {one_line(error)}") from error
    if module is None and not filled:
        return make_layer(layer, unit, seed, device)
    if not isinstance(module, nn.Module):
        raise ConfigError(f"layer {unit} is neither a module nor a function that returns one", got=type(module))
    return module


def check_layers(layers: Sequence[Any]) -> list[LayerSpec]:
    """The user's ordered list of layers. Raises ConfigError naming the first that is none."""
    if not isinstance(layers, Iterable):
        raise ConfigError(f"layers is an ordered list of modules, or functions that return one; got {type(layers)}")
    listed = list(layers)
    for unit, layer in enumerate(listed):
        if not isinstance(layer, nn.Module) and not callable(layer):
            raise ConfigError(
                f"layers[{unit}] is a {type(layer).__qualname__}; give nn.Modules or functions that return one"
            )
    return listed


def resting(layers: Sequence[LayerSpec], modules: Mapping[int, nn.Module]) -> list[nn.Module]:
    """Parts that the script has put in evaluation mode, to stay there: a frozen batch norm, or a whole frozen layer.

    A model that was loaded is all in evaluation mode, and nobody meant anything by it. All its layers are put in
    training mode, also those of other ranks: the answer must be the same when one of them moves here.
    """
    loaded = [layer for layer in layers if isinstance(layer, nn.Module) and not layer.training]
    if len(loaded) == len(layers):
        for layer in (*loaded, *modules.values()):
            layer.train()
    found: list[nn.Module] = []
    for module in modules.values():
        parameters = list(module.parameters())
        frozen = bool(parameters) and not any(parameter.requires_grad for parameter in parameters)
        if module.training or frozen:
            found += [part for part in module.modules() if not part.training]
    return found


class NamedParameters(list[nn.Parameter]):
    """What the optimizer's function is given: the list of parameters that this rank trains, with their names."""

    def __init__(self, names: Mapping[nn.Parameter, str]) -> None:
        super().__init__(names)
        self._names = names

    def named_parameters(self) -> list[tuple[str, nn.Parameter]]:
        """(name, parameter): the model's own names, or "layer.name" for a list of layers."""
        return [(self._names[parameter], parameter) for parameter in self]


class ModelState:
    """Everything of a rank that an optimizer step changes, by name."""

    def __init__(
        self,
        modules: Mapping[int, nn.Module],
        optimizer: Callable[[list[nn.Parameter]], torch.optim.Optimizer],
        scheduler: Callable[[torch.optim.Optimizer], Any] | None,
        user: Mapping[str, Any],
        same: Mapping[Key, Key] | None = None,
    ) -> None:
        """`same`: parameters that have the memory of another one here. The optimizer is given that one only."""
        self.modules = dict(sorted(modules.items()))
        for unit, module in self.modules.items():
            if any(is_lazy(p) for p in [*module.parameters(), *module.buffers()]):
                raise ConfigError(
                    f"layer {unit} ({type(module).__name__}) has lazy parameters: give it its sizes, so that a "
                    "replacement can be built without data"
                )
            if any(_sparse(part) for part in module.modules()):
                raise ConfigError(
                    f"layer {unit} ({type(module).__name__}) has an embedding with sparse=True: leave it out"
                )
        self._own = {
            f"{unit}.{path}": part
            for unit, module in self.modules.items()
            for path, part in module.named_modules()
            if type(part).get_extra_state is not nn.Module.get_extra_state
        }
        """Modules that keep more than tensors, and say what."""
        self.parameters: dict[Key, nn.Parameter] = {
            (unit, name): parameter
            for unit, module in self.modules.items()
            for name, parameter in module.named_parameters()
            if parameter.requires_grad
        }
        self.by_unit: dict[int, list[nn.Parameter]] = {
            unit: [p for (u, _), p in self.parameters.items() if u == unit] for unit in self.modules
        }
        self.shards: Shards | None = None
        # What the optimizer updates: of one memory the first parameter, of parameters that are cut the own parts.
        self._same = {key: first for key, first in (same or {}).items() if key in self.parameters}
        self.trained = {key: self.parameters[self._same.get(key, key)] for key in self.parameters}
        names: dict[nn.Parameter, str] = {}
        for (unit, name), parameter in self.trained.items():
            names.setdefault(parameter, name if hasattr(modules[unit], "block_prefix") else f"{unit}.{name}")
        self.optimizer = _make_optimizer(optimizer, NamedParameters(names))
        self._kept = self._keeps()
        self.scheduler = scheduler(self.optimizer) if scheduler is not None and self.optimizer is not None else None
        if isinstance(self.scheduler, torch.optim.lr_scheduler.ReduceLROnPlateau):
            raise ConfigError("ReduceLROnPlateau needs a metric in step(): give a scheduler of the step alone")
        self.user = dict(user)
        for name, value in self.user.items():
            if not (hasattr(value, "state_dict") and hasattr(value, "load_state_dict")):
                raise ConfigError(
                    f"state[{name!r}] has no state_dict and load_state_dict", got=type(value).__qualname__
                )

    def shard(self, plan: Plan, rank: int, *, proven: bool) -> None:
        """Have the optimizer update only this rank's parts of what has several holders (ZeRO-1).

        `proven`: the process before this one did the same. Raises ConfigError for an optimizer that would then compute
        other numbers.
        """
        self.shards = make_shards(plan, rank, self.parameters)
        if self.shards is not None and self.optimizer is not None:
            self.trained = self.shards.take_over(self.optimizer, self.parameters, proven=proven)
            self._kept = self._keeps()

    def _keeps(self) -> OptimizerState | None:
        if self.optimizer is None:
            return None
        return OptimizerState(self.optimizer, {f"{u}.{name}": p for (u, name), p in self.trained.items()}, self._entry)

    # ---- capture ------------------------------------------------------------------------------------

    def entries(self) -> list[Entry]:
        """Every tensor of the state, in a fixed order."""
        found = []
        for unit, module in self.modules.items():
            for name, parameter in module.named_parameters():
                found.append(Entry(f"{unit}.{name}", "weight", parameter.detach(), frozen=not parameter.requires_grad))
                if parameter.requires_grad and self._kept is not None:
                    found += self._kept.entries(f"{unit}.{name}")
            found += [Entry(f"{unit}.{name}", "buffer", buffer, early=True) for name, buffer in _persistent(module)]
        return found

    def _entry(self, name: str, state: str, tensor: torch.Tensor) -> Entry:
        """What the optimizer keeps of a parameter, or of this rank's part of it."""
        region = self.region(name, state)
        if region is None:
            return Entry(name, state, tensor)
        unit, _, path = name.partition(".")
        return Entry(name, state, tensor, whole=tuple(self.parameters[int(unit), path].shape), start=region[0])

    def region(self, name: str, state: str) -> tuple[int, int] | None:
        """The elements of an optimizer's state that this rank keeps; None: all."""
        return self.shards.region(name, state) if self.shards is not None else None

    def future_entries(self, *, at_most: bool = False) -> list[Entry]:
        """What the optimizer will keep after its first step (optimizer.py)."""
        return self._kept.future_entries(at_most=at_most) if self._kept is not None else []

    def check_movable(self) -> None:
        """Raise ConfigError if the optimizer stacks the state of a whole group in one tensor, as Muons may."""
        if self._kept is not None and (key := self._kept.stacked()):
            raise ConfigError(
                f"the optimizer keeps one {key} for all parameters of a group, so layers cannot move: give each "
                "parameter a group of its own, or run without --min-ranks and --nnodes MIN:MAX"
            )

    def groups(self) -> list[dict[str, Any]]:
        """Settings of the optimizer's groups, with the names of their parameters."""
        return self._kept.groups() if self._kept is not None else []

    def metadata(self) -> dict[str, Any]:
        """Everything of the state that is not an entry, as capturable values."""
        meta: dict[str, Any] = {"user": {name: value.state_dict() for name, value in self.user.items()}}
        meta["extra"] = self.extra()
        if self._kept is not None:
            meta["groups"] = self._kept.groups()
            meta["scalars"] = self._kept.scalars()
        if self.scheduler is not None:
            meta["scheduler"] = self.scheduler.state_dict()
        return meta

    def extra(self) -> dict[str, Any]:
        """What modules keep beside tensors (get_extra_state), by their names. A forward may change it."""
        return {name: module.get_extra_state() for name, module in self._own.items()}

    # ---- restore ------------------------------------------------------------------------------------

    def load_extra(self, extra: Mapping[str, Any]) -> None:
        """Undo `extra`; modules that are not in it keep what they have."""
        for name in self._own.keys() & extra.keys():
            self._own[name].set_extra_state(extra[name])

    def load(self, tensors: Tensors, metadata: Mapping[str, Any], *, moments: bool = True) -> None:
        """Put a captured state in place; tensors are copied. `moments` False: load_moments() follows.

        Raises ConfigError if a tensor is missing: the snapshot is of another model.
        """
        with torch.no_grad():
            for unit, module in self.modules.items():
                for name, parameter in module.named_parameters():
                    if (unit, name) not in self._same:
                        parameter.copy_(needed(tensors, f"{unit}.{name}", "weight"))
                for name, buffer in _persistent(module):
                    buffer.copy_(needed(tensors, f"{unit}.{name}", "buffer"))
        self.load_extra(metadata.get("extra", {}))
        if self._kept is not None:
            self._kept.load_groups(metadata.get("groups", []))
        if moments:
            self.load_moments(tensors, metadata)
        if self.scheduler is not None and "scheduler" in metadata:
            self.scheduler.load_state_dict(metadata["scheduler"])
        for name, value in self.user.items():
            value.load_state_dict(metadata["user"][name])

    def load_moments(self, tensors: Tensors, metadata: Mapping[str, Any], *, keep: bool = False) -> None:
        """What the optimizer keeps for each parameter. `keep`: it may have these very tensors."""
        if self._kept is not None:
            self._kept.load_moments(tensors, metadata.get("scalars", {}), keep=keep)

    def apply_gradients(self, gradients: Mapping[tuple[int, str], torch.Tensor | None]) -> None:
        """Set the gradients, step the optimizer and the scheduler, clear the gradients."""
        if self.optimizer is None:
            return
        for key, gradient in gradients.items():
            part = self.shards.part(key, gradient) if self.shards is not None else gradient
            self.trained[key].grad = part
        self.optimizer.step()
        for parameter in self.trained.values():
            parameter.grad = None
        for key, first in self._same.items():
            self.parameters[key].data = self.parameters[first].data  # some optimizers put new memory in place
        if self.scheduler is not None:
            self.scheduler.step()

    def buffers(self, unit: int) -> list[torch.Tensor]:
        """Those that belong to the state: a forward may change them."""
        return [buffer for _, buffer in _persistent(self.modules[unit])]

    def keys(self, units: Iterable[int]) -> list[tuple[int, str]]:
        """The trained parameters of these units, in order."""
        wanted = set(units)
        return [key for key in self.parameters if key[0] in wanted]

    @property
    def learning_rate(self) -> float:
        """Of the first group; nan without parameters."""
        return float(self.optimizer.param_groups[0]["lr"]) if self.optimizer is not None else float("nan")


def _make_optimizer(
    make: Callable[[list[nn.Parameter]], torch.optim.Optimizer], parameters: list[nn.Parameter]
) -> torch.optim.Optimizer | None:
    """The user's optimizer over what this rank trains; None if that is nothing."""
    if not parameters:
        return None
    try:
        made: Any = make(parameters)
    except (RuntimeError, ValueError, TypeError) as error:
        raise ConfigError(f"the optimizer cannot be made: {one_line(error)}") from error
    if not isinstance(made, torch.optim.Optimizer):
        raise ConfigError(f"the optimizer function must return a torch optimizer, got {type(made).__qualname__}")
    # Of `model.parameters()` those are left out that are frozen, or trained by other ranks.
    given = {id(parameter) for parameter in parameters}
    for group in made.param_groups:
        ours = [id(parameter) in given for parameter in group["params"]]
        for key in ("params", "param_names") if "param_names" in group else ("params",):
            group[key] = list(itertools.compress(group[key], ours))
    # With ZeRO-1 each place of a tied weight is updated by itself, and the script knows of only one of them.
    grouped = {id(parameter) for group in made.param_groups for parameter in group["params"]}
    for copy in (one for one in parameters if id(one) not in grouped and SAME in vars(one)):
        for group in made.param_groups:
            places = [at for at, one in enumerate(group["params"]) if vars(one).get(SAME) is vars(copy)[SAME]]
            if places:
                group["params"].append(copy)
                if "param_names" in group:
                    group["param_names"].append(group["param_names"][places[0]])
                break
    if not any(group["params"] for group in made.param_groups):
        raise ConfigError("the optimizer has none of the parameters that its function was given")
    return made


def kind_of(module: nn.Module) -> str:
    """What a module's tensors are, as a short text; empty if it has none."""
    tensors = [(name, p.shape, p.dtype, p.requires_grad) for name, p in module.named_parameters()]
    tensors += [(name, buffer.shape, buffer.dtype, False) for name, buffer in _persistent(module)]
    tensors = [(name_in_block(module, name), *rest) for name, *rest in tensors]  # type: ignore[misc]
    return hashlib.sha256(repr(tensors).encode()).hexdigest()[:12] if tensors else ""


def name_in_block(layer: LayerSpec, name: str) -> str:
    """A tensor's name without what tells one block of a model from another (model/layers.py)."""
    return name.removeprefix(getattr(layer, "block_prefix", ""))


def one_line(error: BaseException) -> str:
    """An error's class and text."""
    return f"{type(error).__name__}: {' '.join(str(error).split())}"


def is_out_of_memory(error: BaseException) -> bool:
    """Memory may be there for the next process; the set-up is not to blame."""
    return isinstance(error, torch.OutOfMemoryError) or "can't allocate memory" in str(error)


def _sparse(module: nn.Module) -> bool:
    """Whether its gradients are sparse: they have no norm, and no place in an exchange."""
    return isinstance(module, (nn.Embedding, nn.EmbeddingBag)) and module.sparse and module.weight.requires_grad


def _persistent(module: nn.Module) -> Iterable[tuple[str, torch.Tensor]]:
    """Buffers that belong to the state: those that state_dict would save."""
    buffers = list(module.named_buffers())
    kept = module.state_dict(keep_vars=True) if buffers else {}
    return [(name, buffer) for name, buffer in buffers if name in kept]
