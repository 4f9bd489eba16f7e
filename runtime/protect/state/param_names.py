"""Names the parameters and buffers of wrapped modules as the unwrapped model would.

    DDP(compile(model))     "module._orig_mod.h.0.weight"  ─▶  "h.0.weight"
    checkpoint_wrapper      "h.0._checkpoint_wrapped_module.weight"  ─▶  "h.0.weight"

A process can therefore restore another's snapshot, however each has wrapped its model. A name component is dropped only
where there really is a wrapper, because a model may have its own submodule called `module`. As in state_dict(), buffers
with `persistent=False` are left out.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import nn
from torch.nn.parallel import DataParallel, DistributedDataParallel

from holdfast.ckpt.universal.model_names import WRAPPED
from holdfast.proto.errors import ConfigError

from ...base import torch_compat
from ...base.state.model_configs import configs_of, with_held_models, with_problem_type


@dataclass(frozen=True, slots=True)
class Registered:
    """The place where a module registers a parameter or buffer. Scripts and FSDP may replace the tensor there."""

    held: dict[str, Any]
    key: str

    def get(self) -> torch.Tensor | None:
        """The tensor that is currently registered."""
        return self.held.get(self.key)


@dataclass(slots=True)
class Named:
    """The contents of a set of modules, by unwrapped name."""

    parameters: dict[str, Registered] = field(default_factory=dict)
    buffers: dict[str, Registered] = field(default_factory=dict)
    """The persistent buffers. Some may be None."""
    modules: list[nn.Module] = field(default_factory=list)
    """All submodules except wrappers."""
    paths: list[str] = field(default_factory=list)
    """The name of each of them."""
    with_extra_state: dict[str, nn.Module] = field(default_factory=dict)
    """The modules that define get_extra_state()."""
    ties: list[tuple[str, str]] = field(default_factory=list)
    """(first name, other name) for each tied tensor. The tensor is listed under its first name."""
    replicated: list[DistributedDataParallel] = field(default_factory=list)
    flattened: list[nn.Module] = field(default_factory=list)
    """The FSDP1 wrappers whose parameters are flat tensors or shards of them."""
    configs: dict[str, str] = field(default_factory=lambda: {"config": ""})
    """The configurations of the Hugging Face models among the modules, so that an export is such a model too."""

    def current_configs(self) -> dict[str, str]:
        """Bring `configs` up to date, and return it."""
        if self.configs["config"]:
            self.configs = with_problem_type(self.configs, self.modules[self.paths.index("")])
        return self.configs


def named(modules: Mapping[str, nn.Module], stages: Mapping[str, Mapping[str, str]] | None = None) -> Named:
    """List the contents of `modules`. With several modules, names start with their label.

    The modules with labels in `stages` are parts of one model, and only have those submodules and tensors renamed.
    Raises ConfigError if two of their tensors then have the same name.
    """
    found = Named()
    first: dict[int, str] = {}
    for label, module in modules.items():
        renames = (stages or {}).get(label, {"": label} if len(modules) > 1 else {})
        # A wrapped module overwrites its wrapper, whose path it has.
        unwrapped = dict(_parts(module, ""))
        found.modules += unwrapped.values()
        found.paths += [_renamed(path, renames) for path in unwrapped]
        for local_path, part in _parts(module, ""):
            path = _renamed(local_path, renames)
            _reshard(part, found)
            if not path:
                found.configs = configs_of(part)
            if isinstance(part, DistributedDataParallel):
                found.replicated.append(part)
            speaks = type(part).get_extra_state is not nn.Module.get_extra_state
            if speaks and first.setdefault(id(part), path) == path:
                found.with_extra_state[path] = part
            kept: dict[str, Any] = part._parameters
            buffers = {key for key in part._buffers if key not in part._non_persistent_buffers_set}
            for places, held, keys in ((found.parameters, kept, kept), (found.buffers, part._buffers, buffers)):
                for key in [key for key in held if key in keys]:
                    name = renames.get(_joined(local_path, key), _joined(path, key))
                    tensor = held[key]
                    if tensor is not None and (known := first.setdefault(id(tensor), name)) != name:
                        found.ties.append((known, name))
                    elif tensor is not None or held is not kept:
                        _add(places, name, Registered(held, key), is_checked=bool(stages))
    if not stages:
        found.configs = with_held_models(found.configs, dict(zip(found.paths, found.modules, strict=True)))
    return found


def _add(places: dict[str, Registered], name: str, place: Registered, *, is_checked: bool) -> None:
    if is_checked and name in places and places[name].get() is not place.get():
        raise ConfigError(f"two tensors of this rank's stages are named {name}: see `names` of holdfast.Stage")
    places[name] = place


def _renamed(path: str, renames: Mapping[str, str]) -> str:
    """Replace the longest beginning of a path that has a new name."""
    prefix = path
    while prefix and prefix not in renames:
        prefix = prefix.rpartition(".")[0]
    rest = path.removeprefix(prefix).removeprefix(".")
    return ".".join(filter(None, (renames.get(prefix, ""), rest)))


def _parts(module: nn.Module, path: str) -> Iterator[tuple[str, nn.Module]]:
    """Every submodule with its path. A module that is registered in two places is yielded twice."""
    yield path, module
    for name, child in module._modules.items():
        if child is not None:
            wrapper = name in WRAPPED or isinstance(module, (DataParallel, DistributedDataParallel))
            yield from _parts(child, path if wrapper else _joined(path, name))


def _joined(path: str, name: str) -> str:
    return f"{path}.{name}" if path else name


def _reshard(part: nn.Module, found: Named) -> None:
    """Reshard an FSDP module, which may have left unsharded tensors in place after a forward pass."""
    if is_a(part, "FSDPModule"):
        part.reshard()  # type: ignore[operator]
    if is_a(part, "FullyShardedDataParallel"):
        shards = getattr(part.sharding_strategy, "name", "") != "NO_SHARD"
        if shards or not part._use_orig_params:
            torch_compat.reshard_fsdp1(part)
            found.flattened.append(part)


def is_a(thing: object, name: str, package: str = "torch") -> bool:
    """isinstance() for a class by name, which avoids an import that takes seconds."""
    return any(kind.__name__ == name and kind.__module__.startswith(f"{package}.") for kind in type(thing).__mro__)
