"""Refuses, by name, the training setups whose state protect() cannot capture or whose updates it cannot see."""

from collections.abc import Collection, Mapping
from typing import Any, Final

from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from holdfast.proto.errors import ConfigError

from ...base import torch_compat
from ...base.state.optimizer import is_partitioned
from .adapters import active_layers
from .forms.registry import state_forms

_SHARDED_OPTIMIZERS: Final = {
    ("fairscale", "OSS"): "FairScale's OSS",
    ("apex", "DistributedFusedAdam"): "Apex's DistributedFusedAdam",
}
"""By package and base class. They keep shards or master weights that state_dict() omits, or gathers from all ranks."""
_IN_BACKWARD: Final = "updates the weights during the backward pass, with optimizers that cannot be snapshotted"


def refuse_unsupported(objects: Mapping[str, Any]) -> None:
    """Raise ConfigError if one of the arguments of protect() belongs to an unsupported setup."""
    given = {id(one) for one in objects.values()}
    for name, thing in objects.items():
        if reason := _of_module(thing, given) if isinstance(thing, nn.Module) else _of_optimizer(thing):
            raise ConfigError(f"{name} {reason}")


def _of_optimizer(thing: Any) -> str:
    for form in state_forms():
        if reason := form.refusal(thing):
            return reason
    layers = active_layers(thing) if isinstance(thing, Optimizer) else [thing]
    for kind in (kind for layer in layers for kind in type(layer).__mro__):
        if known := _SHARDED_OPTIMIZERS.get((kind.__module__.partition(".")[0], kind.__name__)):
            return f"is {known}, whose state cannot be snapshotted: use a torch optimizer with fully_shard()"
    if is_partitioned(layers[-1]) and layers[-1]._overlap_with_ddp:
        return f"is a ZeroRedundancyOptimizer with overlap_with_ddp=True, which {_IN_BACKWARD}: turn that option off"
    if is_partitioned(layers[-1]) and len(layers) > 1:
        return "wraps a ZeroRedundancyOptimizer, so its state_dict() needs all ranks: use fully_shard() instead"
    return ""


def _of_module(module: nn.Module, given: Collection[int]) -> str:
    for wrapper in (part for part in module.modules() if isinstance(part, DistributedDataParallel)):
        if torch_compat.has_fused_optimizer(wrapper):
            return f"has a fused optimizer (_register_fused_optim), which {_IN_BACKWARD}: call optimizer.step() instead"
    hidden = (one for parameter in module.parameters() for one in getattr(parameter, "_in_backward_optimizers", ()))
    if any(id(one) not in given for one in hidden):
        return f"uses _apply_optimizer_in_backward, which {_IN_BACKWARD}: call optimizer.step() instead"
    return ""
