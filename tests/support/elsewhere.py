"""A device that is not the CPU, without hardware: torch's `meta` in name, with numbers behind it.

    with Accelerator():  torch.empty(3, device="meta"), model.to("meta"), ...      tensors that lie elsewhere
        there + here                                                               refused, as by a GPU
        here.copy_(there), there.to("cpu"), there.tolist()                         the ways across

Its kernels are the CPU's: a program gives the same bits on both, or it does not run. What a GPU accepts passes too:
numbers (tensors without dimensions) of the host in arithmetic, and indices of the host.
"""

from __future__ import annotations

from typing import Any

import torch
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves, tree_map_only

from holdfast.runtime.device.backend import CpuDevice

DEVICE = torch.device("meta")
ACROSS = ("aten::copy_", "aten::_to_copy", "aten::_foreach_copy_")
INDEXED = ("aten::index", "aten::index_put_", "aten::_index_put_impl_")


class Elsewhere(torch.Tensor):
    """A tensor of that device; `own`: its numbers."""

    own: torch.Tensor

    @staticmethod
    def __new__(cls, own: torch.Tensor) -> Elsewhere:
        made: Any = torch.Tensor._make_wrapper_subclass(  # type: ignore[attr-defined]
            cls, own.size(), strides=own.stride(), storage_offset=own.storage_offset(), dtype=own.dtype, device=DEVICE
        )
        made.own = own
        return made  # type: ignore[no-any-return]

    @classmethod
    def __torch_dispatch__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        return _run(func, args, kwargs or {})

    def tolist(self) -> Any:
        return self.own.tolist()

    def data_ptr(self) -> int:
        return self.own.data_ptr()

    @property
    def data(self) -> torch.Tensor:
        return self.detach()

    @data.setter
    def data(self, value: Elsewhere) -> None:
        self.own = value.own


class Accelerator(TorchDispatchMode):
    """This thread can make tensors there."""

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        return _run(func, args, kwargs or {})


def _run(func: Any, args: Any, kwargs: dict[str, Any]) -> Any:
    name = func._schema.name
    given = [value for value in tree_leaves((args, kwargs)) if isinstance(value, torch.Tensor)]
    there = [value for value in given if isinstance(value, Elsewhere)]
    here = [value for value in given if not isinstance(value, Elsewhere) and value.dim()]
    if there and here and name not in ACROSS and not (name in INDEXED and isinstance(args[0], Elsewhere)):
        raise RuntimeError(f"{name}: expected all tensors to be on the same device")
    target = kwargs.get("device")
    stays = bool(there) if target is None else torch.device(target) == DEVICE
    if target is not None:
        kwargs = {**kwargs, "device": torch.device("cpu")}
    result = func(*tree_map_only(Elsewhere, _own, args), **tree_map_only(Elsewhere, _own, kwargs))
    if name.endswith("_") and result is not None:
        return args[0]  # changed in place
    return tree_map_only(torch.Tensor, Elsewhere, result) if stays else result


def _own(tensor: Elsewhere) -> torch.Tensor:
    return tensor.own


class Imagined(CpuDevice):
    """What choose_device() would give for it."""

    def __init__(self) -> None:
        self.device = DEVICE
