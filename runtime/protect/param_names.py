"""Parameters and buffers of wrapped modules, by the model's own names.

    DDP(compile(model))     "module._orig_mod.h.0.weight"  ─▶  "h.0.weight"
    checkpoint_wrapper      "h.0._checkpoint_wrapped_module.weight"  ─▶  "h.0.weight"

A wrapper's step is left out of the name where the wrapper is, not wherever the word stands: a model may have a part
that it calls `module`. So what one process kept another finds, however each wrapped its model. What state_dict() leaves
out (`persistent=False`) is left out. Not here: which elements of a tensor are on this rank (sharded.py).
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, Final

import torch
from torch import nn
from torch.nn.parallel import DataParallel, DistributedDataParallel

from holdfast.proto.errors import ConfigError

from ..state.peft_config import adapter_config_json

_WRAPPED: Final = frozenset(("_orig_mod", "_fsdp_wrapped_module", "_checkpoint_wrapped_module"))


@dataclass(frozen=True, slots=True)
class Registered:
    """Where a module has a parameter or buffer: scripts, and FSDP, put others there."""

    held: dict[str, Any]
    key: str

    def get(self) -> torch.Tensor | None:
        """What is there now."""
        return self.held.get(self.key)


@dataclass(slots=True)
class Named:
    """What some modules have."""

    parameters: dict[str, Registered] = field(default_factory=dict)
    buffers: dict[str, Registered] = field(default_factory=dict)
    """Those that belong to the state; some may be None."""
    modules: list[nn.Module] = field(default_factory=list)
    """All but wrappers."""
    speaking: dict[str, nn.Module] = field(default_factory=dict)
    """Modules that keep more than tensors, and say what (get_extra_state)."""
    ties: list[tuple[str, str]] = field(default_factory=list)
    """First and other name of each tensor that has several: it is listed by the first."""
    replicated: list[DistributedDataParallel] = field(default_factory=list)
    config: str = ""
    """config.json of a Hugging Face model, if that is all there is: with it an exported checkpoint is one, too."""


def named(modules: Mapping[str, nn.Module]) -> Named:
    """One module's own names; with several, each name begins with that of its module. Raises ConfigError."""
    found = Named()
    first: dict[int, str] = {}
    for label, module in modules.items():
        found.modules += dict(_parts(module, "")).values()  # what is wrapped has its wrapper's path, and comes later
        for path, part in _parts(module, label if len(modules) > 1 else ""):
            _check(part, label)
            config: Any = vars(part).get("config")
            if not path and hasattr(config, "to_json_string"):
                name = type(part).__name__.removeprefix("FSDP")
                found.config = json.dumps({**json.loads(config.to_json_string()), "architectures": [name]})
            if not path:
                found.config = adapter_config_json(part) or found.config
            if isinstance(part, DistributedDataParallel):
                found.replicated.append(part)
            speaks = type(part).get_extra_state is not nn.Module.get_extra_state
            if speaks and first.setdefault(id(part), path) == path:
                found.speaking[path] = part
            kept: dict[str, Any] = part._parameters
            buffers = {key for key in part._buffers if key not in part._non_persistent_buffers_set}
            for places, held, keys in ((found.parameters, kept, kept), (found.buffers, part._buffers, buffers)):
                for key in [key for key in held if key in keys]:
                    name, tensor = _joined(path, key), held[key]
                    if tensor is not None and (known := first.setdefault(id(tensor), name)) != name:
                        found.ties.append((known, name))
                    elif tensor is not None or held is not kept:
                        places[name] = Registered(held, key)
    return found


def _parts(module: nn.Module, path: str) -> Iterator[tuple[str, nn.Module]]:
    """Every module in it with the path to it; one that is in two places comes twice."""
    yield path, module
    for name, child in module._modules.items():
        if child is not None:
            wrapper = name in _WRAPPED or isinstance(module, (DataParallel, DistributedDataParallel))
            yield from _parts(child, path if wrapper else _joined(path, name))


def _joined(path: str, name: str) -> str:
    return f"{path}.{name}" if path else name


def _check(part: nn.Module, label: str) -> None:
    """FSDP (1) may leave whole tensors in place after a forward; FSDP2 is told to take them back."""
    if is_a(part, "FSDPModule"):
        part.reshard()  # type: ignore[operator]
    if is_a(part, "FullyShardedDataParallel"):
        cuts = getattr(part.sharding_strategy, "name", "") != "NO_SHARD"
        if cuts or not part._use_orig_params:
            raise ConfigError(
                f"{label} is wrapped in FullyShardedDataParallel, whose parts are not kept: fully_shard() it"
            )


def is_a(thing: object, name: str) -> bool:
    """Whether it is of torch's class of that name, which takes seconds to import."""
    return any(kind.__name__ == name and kind.__module__.startswith("torch.") for kind in type(thing).__mro__)
