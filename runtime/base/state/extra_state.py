"""Reads and loads the extra state of modules. Transformer Engine's delayed FP8 scaling is stored as a tensor.

That library's own get_extra_state() synchronizes the device for each module, omits the scales after a forward pass
without FP8, and returns a pickle that it refuses to load by default.
Invariant: scales that exist are loaded in place, because its quantizers and global buffers have views of them.
"""

import dataclasses
import functools
import json
import os
import sys
from typing import Any, Final

import torch
from torch import nn

from holdfast.proto.errors import ConfigError
from holdfast.proto.log import terminal

_PACKAGE: Final = "transformer_engine."
_RECIPES: Final = f"{_PACKAGE}common.recipe"
_ALLOW_PICKLES: Final = "NVTE_ALLOW_UNSAFE_PICKLE_EXTRA_STATE"
_SETTINGS: Final = "holdfast_fp8"
_VARIABLES: Final = ("num_gemms", "fp8_checkpoint", "fp8_max_fwd", "fp8_max_bwd")
_FORWARD_SCALES_PER_GEMM: Final = 3


def extra_state_of(module: Any) -> Any:
    """The extra state of a module that defines get_extra_state()."""
    if tensors := _scaling_tensors(module):
        meta = module.fp8_meta
        # A load builds the library's own class, which lacks the further fields of a subclass.
        declared = dataclasses.fields(sys.modules[_RECIPES].DelayedScaling)
        fields = {field.name: getattr(meta["recipe"], field.name) for field in declared}
        settings = {
            "format": fields["fp8_format"].name,
            "recipe": {name: value for name, value in fields.items() if isinstance(value, int)},
            "variables": {name: meta[name] for name in _VARIABLES if name in meta},
        }
        # As integers, they are exempt from the check for NaNs: the library itself ignores a maximum that is not finite.
        bits = torch.cat([tensor.flatten() for tensor in tensors]).view(torch.int32)
        return {_SETTINGS: json.dumps(settings), "scaling": bits}
    state = module.get_extra_state()
    if isinstance(state, torch.Tensor) and state.numel() and is_transformer_engines(module):
        _warn_of_pickles()
    return state


def load_extra_state(module: Any, state: Any) -> None:
    """Load a result of extra_state_of() or of get_extra_state(). Raises ConfigError."""
    if isinstance(state, dict) and _SETTINGS in state:
        _load_scaling(module, json.loads(state[_SETTINGS]), state["scaling"].view(torch.float32))
    elif isinstance(state, torch.Tensor) and not state.numel() and _scaling_tensors(module):
        module.reset_fp8_meta_tensors()  # The state precedes the first forward pass.
    else:
        module.set_extra_state(state)


def is_transformer_engines(module: nn.Module) -> bool:
    """Whether it is a layer of that library, which sets its attributes in each forward pass."""
    return any(kind.__module__.startswith(_PACKAGE) for kind in type(module).__mro__)


def _scaling_tensors(module: Any) -> list[torch.Tensor]:
    """The scales and the histories of maxima. Empty unless they are all of the extra state, and can be rebuilt."""
    if getattr(module.get_extra_state, "__module__", "") != f"{_PACKAGE}pytorch.module.base":
        return []
    try:
        meta = module.fp8_meta
        states = meta["scaling_fwd"], meta["scaling_bwd"]
        is_known = (
            isinstance(meta["recipe"], sys.modules[_RECIPES].DelayedScaling)
            and callable(module.init_fp8_meta_tensors)
            and callable(module.reset_fp8_meta_tensors)
            and states[0].amax_history.shape
            == (meta["recipe"].amax_history_len, _FORWARD_SCALES_PER_GEMM * meta["num_gemms"])
        )
        return [tensor for state in states for tensor in (state.scale, state.amax_history)] if is_known else []
    except AttributeError, KeyError:  # It has not run in FP8 yet, or this release has other names.
        return []


def _load_scaling(module: Any, settings: dict[str, Any], values: torch.Tensor) -> None:
    tensors = _scaling_tensors(module)
    if sum(map(torch.numel, tensors)) != values.numel() and hasattr(module, "init_fp8_meta_tensors"):
        # This recipe only allocates the tensors. The next forward pass installs the script's, with its functions.
        recipes = sys.modules[_RECIPES]
        recipe = recipes.DelayedScaling(fp8_format=recipes.Format[settings["format"]], **settings["recipe"])
        module.fp8_meta.update(settings["variables"], recipe=recipe)
        module.init_fp8_meta_tensors(recipe)
        tensors = _scaling_tensors(module)
    sizes = [tensor.numel() for tensor in tensors]
    if sum(sizes) != values.numel():
        raise ConfigError(
            f"the stored FP8 scales do not fit {type(module).__name__}: use the model and the version of Transformer "
            "Engine that have saved them"
        )
    module.fp8_meta.update(settings["variables"])
    for tensor, stored in zip(tensors, values.split_with_sizes(sizes), strict=True):
        tensor.copy_(stored.view_as(tensor))


@functools.cache
def _warn_of_pickles() -> None:
    line = "warning: some state of Transformer Engine is stored as its pickle, for which each step waits for the GPU"
    if os.environ.get(_ALLOW_PICKLES) != "1":
        line += f"; newer releases recover only with {_ALLOW_PICKLES}=1: set that if you trust your checkpoints"
    terminal.warning(line)
