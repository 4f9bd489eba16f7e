"""Undoes what another package's optimizer writes to tensors in a skipped step, such as a pull towards slow weights.

A tensor is copied to the host just before an operator changes it, so an optimizer that writes nothing needs no memory.
Custom kernels that bypass torch's dispatcher are not seen.
"""

from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import torch
from torch.utils._python_dispatch import TorchDispatchMode

from ...base.state.dtensor import local_of


class WriteLog(TorchDispatchMode):
    """While it is active, makes `undo` restore those of `tensors` that are written to, also through a view."""

    def __init__(self, tensors: Iterable[torch.Tensor], undo: ExitStack) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._undo = undo
        self._unwritten: dict[int, list[torch.Tensor]] = {}
        for tensor in map(local_of, tensors):
            undo.callback(_put_back, tensor, tensor.data)
            self._unwritten.setdefault(_address(tensor), []).append(tensor.data)

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        declared = func._schema.arguments
        values = dict(zip((argument.name for argument in declared), args, strict=False)) | kwargs
        for name in (one.name for one in declared if one.alias_info is not None and one.alias_info.is_write):
            value = values.get(name)
            for written in filter(torch.is_tensor, value if isinstance(value, (list, tuple)) else [value]):
                for tensor in self._unwritten.pop(_address(local_of(written)), ()):
                    self._undo.callback(tensor.copy_, tensor.to("cpu", copy=True))
        return func(*args, **kwargs)

    @contextmanager
    def paused(self) -> Iterator[None]:
        """For a closure, whose forward pass may be compiled."""
        self.__exit__(None, None, None)  # type: ignore[no-untyped-call]
        try:
            yield
        finally:
            self.__enter__()  # type: ignore[no-untyped-call]


def _address(tensor: torch.Tensor) -> int:
    """Of its storage. Sparse tensors and wrappers have none, and are written to directly."""
    if tensor.layout != torch.strided or hasattr(tensor, "__tensor_flatten__"):
        return id(tensor)
    return tensor.untyped_storage().data_ptr()


def _put_back(tensor: torch.Tensor, data: torch.Tensor) -> None:
    """An optimizer may assign to `parameter.data`."""
    if type(data) is torch.Tensor and data.layout == torch.strided and tensor.data_ptr() != data.data_ptr():
        tensor.data = data
