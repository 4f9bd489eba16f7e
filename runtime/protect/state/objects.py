"""The objects that a script passes to protect(): their names in snapshots, and the kind of state that each has."""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from functools import partial
from itertools import chain
from typing import Any

import torch
from torch import nn
from torch.nn.parameter import is_lazy

from holdfast.ckpt.memory import metadata as blob
from holdfast.ckpt.memory.history import Histories, RestoresHistories
from holdfast.proto.errors import ConfigError

from ...base.state.dtensor import is_sharded, local_of
from ...base.state.inspection import declared, is_of
from ...base.state.optimizer import is_partitioned, is_torchs
from ...base.state.subclasses import is_wrapper
from ...base.state.tensor_views import DTYPES
from .adapters import Implicit, OptimizerExtras, active_layers, adapted, bare
from .unsupported import refuse_unsupported


class ScriptObjects:
    """The objects by name, as modules, optimizers and others. Raises ConfigError if one cannot be snapshotted."""

    def __init__(self, objects: Mapping[str, Any]) -> None:
        objects = {name: adapted(value) for name, value in objects.items()}
        refuse_unsupported(objects)
        self.modules = {name: value for name, value in objects.items() if isinstance(value, nn.Module)}
        self.optimizers = {n: bare(value) for n, value in objects.items() if isinstance(value, torch.optim.Optimizer)}
        self.wrappers = [layer for name in self.optimizers for layer in active_layers(objects[name])[:-1]]
        """The optimizers around those, such as Lookahead."""
        self.only_torch_optimizers = all(
            is_torchs(one) for name in self.optimizers for one in active_layers(objects[name])
        )
        self.others = {n: v for n, v in objects.items() if n not in self.modules and n not in self.optimizers}
        for name, value in self.others.items():
            if not (hasattr(value, "state_dict") and hasattr(value, "load_state_dict")):
                raise ConfigError(f"{name} (a {type(value).__qualname__}) has no state_dict() and load_state_dict()")
        self._histories: defaultdict[str, Histories] = defaultdict(Histories)
        self.extras: dict[str, Any] = {f"{name} state_dict": OptimizerExtras(objects[name]) for name in self.optimizers}

    def is_implicit(self, name: str) -> bool:
        """Whether Holdfast found this object automatically. Callbacks normally create such state after protect()."""
        return isinstance(self.others.get(name), Implicit)

    def implicit(self) -> list[Implicit]:
        """The objects that Holdfast has found automatically."""
        return [value for value in self.others.values() if isinstance(value, Implicit)]

    def unrestored(self) -> list[str]:
        """Return the names of snapshotted state that had no object in this process to be restored into."""
        return [name for value in self.implicit() for name in value.essential()]

    def lost(self) -> list[str]:
        """Return the names of the attributes that a restore has left out without putting the recovery in doubt."""
        essential = self.unrestored()
        return [name for value in self.implicit() for name in (*value.missing, *value.lost) if name not in essential]

    def state_of(self, name: str) -> Any:
        """The state of one of the other objects, with histories in place of its long lists."""
        state = self.others[name].state_dict()
        return state if self.is_implicit(name) else self._histories[name].condensed(state)

    def load(self, name: str, state: Any) -> None:
        """Restore the result of state_of()."""
        thing = self.others[name]
        expands_itself = isinstance(thing, (Implicit, RestoresHistories))
        thing.load_state_dict(state if expands_itself else self._histories[name].restored(state))

    def state_dicts(self, *, is_predicted: bool = False) -> dict[str, Any]:
        """The state of the other objects, without the implicit ones that have none."""
        states = {
            name: other.predicted_state() if is_predicted and isinstance(other, Implicit) else self.state_of(name)
            for name, other in self.others.items()
        }
        return {name: one for name, one in states.items() if not self.is_implicit(name) or one}

    def check_others(self) -> int:
        """Return the size of the tensors in the other objects' state dicts. Raises ConfigError if unsupported."""
        nbytes = 0
        for name, value in self.others.items():
            _, tensors = blob.encode(value.state_dict(), name, is_tensor=lambda each: isinstance(each, torch.Tensor))
            for path, tensor in tensors:
                check_tensor(path, tensor)
                if is_sharded(tensor):
                    raise ConfigError(f"{path} is a DTensor: pass its module to protect()")
                nbytes += tensor.nbytes
        return nbytes

    def group_counts(self) -> list[int]:
        return [len(optimizer.param_groups) for optimizer in self.optimizers.values()]

    def group_sizes(self) -> list[int]:
        return [len(group["params"]) for optimizer in self.optimizers.values() for group in optimizer.param_groups]

    def add_groups(self, parameters: Mapping[str, Any], counts: list[int], groups: list[dict[str, Any]]) -> None:
        """Add the parameter groups that the script had added after protect(). `counts` is per optimizer."""
        for optimizer, count in zip(self.optimizers.values(), counts, strict=False):
            for group in groups[len(optimizer.param_groups) : count]:
                settings = {key: value for key, value in group.items() if key != "names"}
                if "param_names" in optimizer.param_groups[0]:
                    settings["param_names"] = list(group["names"])
                add = partial(_add_if_new, optimizer) if is_partitioned(optimizer) else optimizer.param_groups.append
                add({**settings, "params": [parameters[n] for n in group["names"]]})
                vars(optimizer)["add_param_group"] = partial(_add_if_new, optimizer)
            groups = groups[count:]


def labelled(objects: Iterable[Any]) -> dict[str, Any]:
    """Name objects after their classes. The second and later objects of a class get a number."""
    found: dict[str, Any] = {}
    for thing in objects:
        name = _name_of(thing)
        found[name if name not in found else f"{name}{sum(one.startswith(name) for one in found) + 1}"] = thing
    return found


def _name_of(thing: Any) -> str:
    """The class name of the object inside any wrappers."""
    while inner := [one for name in ("_orig_mod", "module") if is_of(one := declared(thing, name), nn.Module)]:
        thing = inner[0]
    return type(thing).__name__


def tensors_in(objects: Iterable[Any]) -> Iterator[torch.Tensor]:
    """The local parts of the parameters and buffers among the arguments of protect(), and of bare tensors."""
    for one in objects:
        if isinstance(one, nn.Module):
            yield from map(local_of, chain(one.parameters(), nn.Module.buffers(one)))  # Megatron reuses that name.
        elif isinstance(one, torch.Tensor):
            yield local_of(one)


def _add_if_new(optimizer: torch.optim.Optimizer, group: dict[str, Any]) -> None:
    """add_param_group() for a restarted script, which may add a group that has already been restored."""
    given = [group["params"]] if isinstance(group["params"], torch.Tensor) else list(group["params"])
    there = {id(parameter) for one in optimizer.param_groups for parameter in one["params"]}
    if not all(id(one[1] if isinstance(one, tuple) else one) in there for one in given):
        type(optimizer).add_param_group(optimizer, {**group, "params": given})


def check_tensor(name: str, tensor: torch.Tensor) -> None:
    """Raise ConfigError if this kind of tensor cannot be snapshotted."""
    part = local_of(tensor)
    if is_lazy(tensor) or part.is_meta:
        raise ConfigError(f"{name} is a lazy or meta tensor: materialize the model before protect()")
    if part.dtype not in DTYPES or part.layout != torch.strided or is_wrapper(part):
        raise ConfigError(f"cannot snapshot {name}: it is a {type(part).__name__} of {part.dtype}, {part.layout}")
