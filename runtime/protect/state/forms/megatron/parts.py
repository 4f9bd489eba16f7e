"""Presents the state of Megatron Core as the modules, torch optimizers and state dicts that protect() understands.

Megatron's optimizers wrap a torch optimizer, which trains master copies or this rank's ranges of the weights. Unless
the model declares where they belong (state.py), they are snapshotted as they are, as the rank's part.
"""

import sys
from collections.abc import Sequence
from typing import Any, Final

from torch import nn

from .....base.state.optimizer import MASTER_MARK
from ...param_names import is_a

_UNSUPPORTED: Final = ("use_megatron_fsdp", "optimizer_cpu_offload", "use_precision_aware_optimizer")
"""Options with which the weights change outside the optimizer's step, or the inner optimizer lacks some state."""


class Masters(nn.Module):
    """The tensors that an inner optimizer trains in place of the parameters."""


def gathers_late(thing: Any) -> bool:
    """Whether it is a model of Megatron's whose weights are incomplete between two steps."""
    config = getattr(thing, "ddp_config", None) if is_a(thing, "MegatronModule", "megatron") else None
    return bool(getattr(config, "overlap_param_gather", False))


def unsupported_option(thing: Any) -> str:
    """Return the option that prevents snapshots, if `thing` is one of Megatron's optimizers and has one."""
    if not is_a(thing, "MegatronOptimizer", "megatron"):
        return ""
    configs = [getattr(thing, name, None) for name in ("config", "ddp_config")]
    return next((option for option in _UNSUPPORTED for config in configs if getattr(config, option, False)), "")


def parts_of_optimizer(optimizer: Any) -> list[Any]:
    """Return the torch optimizers, their own tensors as modules, and the loss scalers."""
    if hasattr(optimizer, "chained_optimizers"):
        return [part for one in optimizer.chained_optimizers for part in parts_of_optimizer(one)]
    if unsupported_option(optimizer):
        return [optimizer]  # unsupported.py refuses it.
    inner = optimizer.optimizer
    trained = [one for group in getattr(inner, "param_groups", ()) for one in group["params"]]
    masters = Masters()
    masters._parameters.update({str(n): one for n, one in enumerate(trained) if not isinstance(one, nn.Parameter)})
    for one in masters.parameters():
        setattr(one, MASTER_MARK, True)
    found = (inner, masters if masters._parameters else None, getattr(optimizer, "grad_scaler", None))
    return [one for one in found if one is not None]


def tracker_of(modules: Sequence[nn.Module]) -> Any:
    """Return the tracker of the generators for dropout in parallel regions, or None without a module of Megatron's."""
    random = sys.modules.get("megatron.core.tensor_parallel.random")
    if random is None or not any(is_a(module, "MegatronModule", "megatron") for module in modules):
        return None
    return random.get_cuda_rng_tracker()


class SchedulerState:
    """An OptimizerParamScheduler, whose own load_state_dict() adds the saved steps to the current ones."""

    def __init__(self, scheduler: Any) -> None:
        self._scheduler = scheduler
        self.state_dict = scheduler.state_dict

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load the state, however often that has been done before."""
        self._scheduler.num_steps = 0
        self._scheduler.load_state_dict(state)
