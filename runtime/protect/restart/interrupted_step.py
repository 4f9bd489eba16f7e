"""Clears what an interrupted step leaves in a process, beyond the state that a snapshot replaces."""

from __future__ import annotations

import sys
from collections.abc import Iterable
from typing import Any, Final

import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from ...base import torch_compat
from ...base.state.inspection import living
from .pipelining import schedules

_UNSUPPORTED: Final = ("DeepSpeedEngine", "FullyShardedDataParallel", "MegatronModule")


def why_not_discardable(objects: Iterable[Any]) -> str:
    """Why discard_step() is not enough for the arguments of protect(); empty if it is."""
    kinds = sorted(
        {kind.__name__ for part in _parts(objects) for kind in type(part).__mro__}.intersection(_UNSUPPORTED)
    )
    return f"has a {kinds[0]}, which cannot discard an interrupted step" if kinds else ""


def overlooked_wrapper(objects: Iterable[Any]) -> str:
    """Describe a wrapper that is not among the arguments of protect(), or return "". Searches the whole heap.

    Its collectives depend on how many steps its process has run, so a replacement's would not match the others'.
    """
    fsdp1 = getattr(sys.modules.get("torch.distributed.fsdp"), "FullyShardedDataParallel", None)
    given = set(map(id, _parts(objects)))
    for kind in filter(None, (DistributedDataParallel, fsdp1)):
        if any(id(one) not in given for one in living(kind)):
            return f"has a {kind.__name__} that is not protected"
    return "has a pipeline schedule, which cannot discard an interrupted step" if schedules() else ""


def discard_step(objects: Iterable[Any]) -> None:
    """Make the arguments of protect() ready for a new forward pass, with no gradients. So too any FSDP2 module."""
    torch_compat.reset_fsdp()
    for part in _parts(objects):
        if isinstance(part, torch.amp.GradScaler):
            torch_compat.reset_scaler(part)
        elif isinstance(part, DistributedDataParallel):
            torch_compat.reset_reducer(part)
        for tensor in part.parameters(recurse=False) if isinstance(part, nn.Module) else [part]:
            if isinstance(tensor, torch.Tensor):
                tensor.grad = None


class BroadcastBuffers:
    """Host copies of the non-persistent buffers that DDP broadcasts on a GPU, such as rotary frequencies.

    An aborted broadcast leaves garbage in them, and no snapshot has them.
    """

    def __init__(self, wrappers: Iterable[DistributedDataParallel] = ()) -> None:
        self._modules = _parts(one for one in wrappers if one.broadcast_buffers)
        self._copies = [(buffer, buffer.detach().cpu()) for buffer in self._find()]

    def _find(self) -> list[torch.Tensor]:
        found = [part._buffers.get(name) for part in self._modules for name in part._non_persistent_buffers_set]
        return [buffer for buffer in found if buffer is not None and buffer.device.type != "cpu"]

    def are_replaced(self) -> bool:
        """Whether the modules now have other tensors."""
        return set(map(id, self._find())) != {id(buffer) for buffer, _ in self._copies}

    def are_modified(self) -> bool:
        """Whether the values differ from the copies. Waits for the device."""
        return not all(torch.equal(buffer.cpu(), copy) for buffer, copy in self._copies)

    def restore(self) -> None:
        """Write the copies back. Call it once the aborted kernels have ended."""
        for buffer, copy in self._copies:
            buffer.data.copy_(copy)


def _parts(objects: Iterable[Any]) -> list[Any]:
    return [part for one in objects for part in (one.modules() if isinstance(one, nn.Module) else [one])]
