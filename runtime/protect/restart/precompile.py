"""Lets a warm standby compile a model before it is needed, without running the script's loop.

    a rank's first training call of a compiled module ──▶ its arguments in a file ──▶ the standby repeats that call

The standby's call leaves nothing behind except compiled code: gradients are returned instead of accumulated, nothing is
communicated, and buffers, attributes and random generators are restored. Sharded models, DDP with a static graph and
compiled functions are left to torch's caches on disk.
"""

import contextlib
import json
import logging
from collections.abc import Iterable
from pathlib import Path
from typing import Any, Final

import safetensors
import safetensors.torch
import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils import _pytree as pytree

from ...base.device import rng
from ...base.device.backend import device_of
from ...base.state.trial_run import left_unchanged
from ..state.value_guard import guard_of

log = logging.getLogger(__name__)
ARGUMENT_BYTES: Final = 256 << 20
"""A call with larger arguments is not recorded."""
_CONSTANTS: Final = (bool, int, float, str, type(None))


def compiled_modules(objects: Iterable[Any]) -> list[nn.Module]:
    """The objects that are compiled models, and whose own hooks run outside the compiled code."""
    return [one for one in objects if isinstance(one, nn.Module) and _can_precompile(one)]


def _can_precompile(model: nn.Module) -> bool:
    modules = list(model.modules())
    return (
        (isinstance(model, DistributedDataParallel) or _is_compiled_wrapper(model))
        and any(_is_compiled_wrapper(one) or one._compiled_call_impl is not None for one in modules)
        and not any(isinstance(one, DistributedDataParallel) and one.static_graph for one in modules)
        and all(type(one) is nn.Parameter or guard_of(one) for one in model.parameters())
    )


def _is_compiled_wrapper(module: nn.Module) -> bool:
    return "_orig_mod" in module._modules


def record_first_call(model: nn.Module, path: Path) -> None:
    """Write the arguments of the model's next call with gradients to `path`, if they are tensors and constants."""

    def hook(_: nn.Module, arguments: tuple[Any, ...], named: dict[str, Any]) -> None:
        if torch.is_grad_enabled():
            handle.remove()
            with contextlib.suppress(OSError, NotImplementedError, safetensors.SafetensorError):
                _write_call(model, (arguments, named), path)

    handle = model.register_forward_pre_hook(torch.compiler.disable(hook), with_kwargs=True, prepend=True)


def _write_call(model: nn.Module, call: Any, path: Path) -> None:
    leaves, structure = pytree.tree_flatten(call)
    tensors = {str(index): one for index, one in enumerate(leaves) if type(one) is torch.Tensor}
    if not all(str(index) in tensors or isinstance(one, _CONSTANTS) for index, one in enumerate(leaves)):
        return
    if any(one.layout != torch.strided for one in tensors.values()):
        return
    if sum(one.nbytes for one in tensors.values()) > ARGUMENT_BYTES:
        return
    kind = device_of(model.parameters()).device.type
    about = {
        "structure": pytree.treespec_dumps(structure),
        "constants": [None if str(index) in tensors else one for index, one in enumerate(leaves)],
        "tensors": {name: [one.stride(), str(one.device), one.requires_grad] for name, one in tensors.items()},
        "autocast": [kind, str(torch.get_autocast_dtype(kind)).removeprefix("torch."), torch.is_autocast_enabled(kind)],
        "training": [one.training for one in model.modules()],
    }
    dense = {"copy": True, "memory_format": torch.contiguous_format}
    copies = {name: one.detach().to("cpu", **dense) for name, one in tensors.items()}  # type: ignore[call-overload]
    safetensors.torch.save_file(copies, path, {"call": json.dumps(about)})


def repeat_call(model: nn.Module, path: Path) -> None:
    """Run the recorded call and its backward pass. If that fails, the model is compiled in its first step instead."""
    if not path.exists():
        return
    with left_unchanged(model.modules()), rng.preserved(device_of(model.parameters()).devices):
        try:
            _run_call(model, path)
        except Exception as error:  # the model's own code may raise anything
            log.warning("the model was not compiled in advance: %s", error)


def _run_call(model: nn.Module, path: Path) -> None:
    with safetensors.safe_open(path, "pt") as file:
        about = json.loads(file.metadata()["call"])
        leaves = about["constants"]
        for name, (stride, device, requires_grad) in about["tensors"].items():
            values = file.get_tensor(name)
            tensor = torch.empty_strided(values.shape, stride, dtype=values.dtype, device=device)
            leaves[int(name)] = tensor.copy_(values).requires_grad_(requires_grad)
    arguments, named = pytree.tree_unflatten(leaves, pytree.treespec_loads(about["structure"]))
    for module, training in zip(model.modules(), about["training"], strict=True):
        module.training = training
        if isinstance(module, DistributedDataParallel):
            module.require_backward_grad_sync = module.require_forward_param_sync = False
    kind, dtype, enabled = about["autocast"]
    with torch.enable_grad(), torch.autocast(kind, getattr(torch, dtype), enabled):
        results = pytree.tree_leaves(model(*arguments, **named))
    outputs = [one for one in results if isinstance(one, torch.Tensor) and one.requires_grad]
    parameters = [one for one in model.parameters() if one.requires_grad]
    torch.autograd.grad(outputs, parameters, [torch.ones_like(one) for one in outputs], allow_unused=True)
