"""Flat buffers that sum the gradients of a few parameters over microbatches, in the order of tree_sum.py.

    a buffer    | weight | bias | ... |     one node of the tree; every parameter starts at a multiple of 64 bytes

Buffers are reused across steps, so later steps allocate nothing. A rank with n leaves needs about log2(n) buffers. A
missing gradient is stored as -0.0, which changes no bit of any sum, and flags record which gradients exist.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

import torch
from torch import nn

from holdfast.ckpt.util.madvise import enlarge

from ...base.state.tensor_views import bytes_of
from ...base.torch_compat import storage_references
from .tree_sum import Node, parent, sibling

Values = list[torch.Tensor | None]
_ALIGN_BYTES: Final = 64
"""The alignment of torch's own allocations. Norms and updates may round differently at another alignment."""


@dataclass(slots=True)
class Buffer:
    """One partial sum."""

    flat: torch.Tensor
    """Has a real dtype, even for complex parameters."""
    views: list[torch.Tensor]
    """Each parameter's view of `flat`, with the strides that autograd gives its gradient."""
    present: list[bool]
    references: int = 0
    """The storage's reference count when only this object uses it."""

    def store(self, gradients: Values) -> None:
        """Overwrite the sum."""
        self.present = [gradient is not None for gradient in gradients]
        pairs = zip(self.views, gradients, strict=True)
        views, values = self._matched([None if _is_in(one, view) else one for view, one in pairs])
        if values:
            torch._foreach_copy_(views, values)
        for view, present in zip(self.views, self.present, strict=True):
            if not present:
                real_view(view).fill_(-0.0)

    def add(self, gradients: Values) -> None:
        """Add one microbatch."""
        views, values = self._matched(gradients)
        if values:
            torch._foreach_add_(views, values)
        self.include([gradient is not None for gradient in gradients])

    def merge(self, other: Buffer) -> Buffer:
        """Add another partial sum, and return this one."""
        self.flat.add_(other.flat)
        self.include(other.present)
        return self

    def include(self, present: Sequence[bool]) -> None:
        """Mark the gradients flagged in `present` as included in the sum."""
        self.present = [one or other for one, other in zip(self.present, present, strict=True)]

    def _matched(self, gradients: Values) -> tuple[list[torch.Tensor], list[torch.Tensor]]:
        pairs = [(view, one) for view, one in zip(self.views, gradients, strict=True) if one is not None]
        return [real_view(view) for view, _ in pairs], [real_view(one) for _, one in pairs]


class Bucket:
    """Parameters of one dtype, and the nodes of their gradient tree that this rank has summed so far."""

    def __init__(self, parameters: Sequence[nn.Parameter], dtype: torch.dtype | None = None) -> None:
        self.parameters = tuple(parameters)
        self._dtype = sum_dtype(parameters[0], dtype)
        self.nodes: dict[Node, Buffer] = {}
        self._open: dict[int, Buffer] = {}  # leaves that expect further microbatches
        self._free: list[Buffer] = []
        self.width = 2 if self.parameters[0].is_complex() else 1
        """Real numbers in one element."""
        grain = _ALIGN_BYTES // self.parameters[0].element_size()
        self.offsets = [0]
        """Where each parameter starts, in its own elements, and the end."""
        for parameter in self.parameters:
            self.offsets.append(self.offsets[-1] + -(-parameter.numel() // grain) * grain)

    def add(self, leaf: int, gradients: Values, *, completes: bool = True, level: int = 0) -> None:
        """Add one microbatch to a leaf of the tree. `completes` marks the last microbatch of that leaf.

        With `level`, the gradients are the sum of the node on that level which begins at the leaf.
        """
        node = (level, leaf >> level)
        if (buffer := self._open.pop(leaf, None)) is not None:
            buffer.add(gradients)
        elif completes and (buffer := self.nodes.pop(sibling(node), None)) is not None:
            buffer.add(gradients)
            node = parent(node)
        else:
            buffer = self._free.pop() if self._free else self._allocate()
            buffer.store(gradients)
        if not completes:
            self._open[leaf] = buffer
            return
        while (other := self.nodes.pop(sibling(node), None)) is not None:
            self._free.append(buffer)
            buffer, node = other.merge(buffer), parent(node)
        self.nodes[node] = buffer

    def destination(self, leaf: int, *, completes: bool) -> Buffer | None:
        """The buffer into which the next add() of these arguments copies its gradients, or None if it adds them."""
        if leaf in self._open or (completes and sibling((0, leaf)) in self.nodes):
            return None
        if not self._free:
            self._free.append(self._allocate())
        return self._free[-1]

    def clear(self) -> None:
        """Start a new sum. Buffers are reused unless still referenced, since an optimizer may retain a gradient."""
        used = [*self._open.values(), *self.nodes.values()]
        self._free += [buffer for buffer in used if storage_references(buffer.flat) <= buffer.references]
        self._open, self.nodes = {}, {}

    def release(self) -> None:
        """Start a new sum without reusing any buffer."""
        self._free, self._open, self.nodes = [], {}, {}

    def _allocate(self) -> Buffer:
        memory = allocate(self.offsets[-1], self.parameters[0].new_empty(0, dtype=self._dtype)).zero_()
        views = [
            memory.as_strided(parameter.shape, _gradient_strides(parameter), offset)
            for parameter, offset in zip(self.parameters, self.offsets, strict=False)
        ]
        flat = real_view(memory).view(-1)
        return Buffer(flat, views, [False] * len(views), storage_references(flat))


def _is_in(gradient: torch.Tensor | None, view: torch.Tensor) -> bool:
    """Whether a gradient was computed in its place in the buffer."""
    return gradient is not None and gradient.layout is torch.strided and gradient.data_ptr() == view.data_ptr()


def sum_dtype(parameter: torch.Tensor, least: torch.dtype | None) -> torch.dtype:
    """The dtype in which a parameter's gradients are summed."""
    return parameter.dtype if least is None else torch.promote_types(parameter.dtype, least)


def allocate(elements: int, like: torch.Tensor) -> torch.Tensor:
    """Allocate with the dtype and device of `like`. CPU memory uses huge pages, which speed up the first access."""
    memory = like.new_empty(elements)
    if memory.device.type == "cpu" and elements:
        enlarge(bytes_of(memory).data)
    return memory


def _gradient_strides(parameter: torch.Tensor) -> tuple[int, ...]:
    """Return the parameter's strides if it has no gaps or overlaps, otherwise row-major strides."""
    order = sorted(range(parameter.dim()), key=parameter.stride, reverse=True)
    if parameter.permute(order).is_contiguous():
        return parameter.stride()
    return tuple(parameter.shape[dim + 1 :].numel() for dim in range(parameter.dim()))


def real_view(tensor: torch.Tensor) -> torch.Tensor:
    """View a complex tensor as real. Complex addition multiplies by alpha = 1 + 0j, which can flip a zero's sign."""
    return torch.view_as_real(tensor.resolve_conj()) if tensor.is_complex() else tensor
