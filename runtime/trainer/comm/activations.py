"""The wire protocol for activations and their gradients between pipeline stages.

    tag       (microbatch, hop, direction); messages with the same tag are matched in order
    header    shapes, memory layouts, dtypes and requires_grad; precedes every activation, because shapes may vary
    flags     which outputs were used; gradients need no header, because both ends know the activation

Headers, flags and a GPU job's host tensors use the sockets, so the host never reads the device. Over the sockets a
transfer starts at once. Over torch.distributed, its tensors wait for launch(), which all ranks call in one order.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import lru_cache, partial
from typing import Final, NamedTuple

import torch

from holdfast.proto.errors import ConfigError
from holdfast.proto.planning.plan import Plan

from .group import Group
from .mailbox import Work
from .tags import STEP
from .torch_dist import DistributedPlane

HEADER_TENSORS: Final = 8
"""Number of tensors that the fixed-size header describes. A second message describes any others."""
DIMS_MAX: Final = 8
_FIELDS: Final = 4 + 2 * DIMS_MAX
_HEADER_SIZE: Final = 1 + HEADER_TENSORS * _FIELDS
_DTYPES: Final = (
    *(torch.float32, torch.bfloat16, torch.float16, torch.float64, torch.int64, torch.int32, torch.int16, torch.int8),
    *(torch.uint8, torch.bool, torch.complex64, torch.complex128),
)
_FORWARD, _BACKWARD = 0, 1
Tensors = tuple[torch.Tensor, ...]
Gradients = tuple[torch.Tensor | None, ...]
"""An entry is None if the corresponding output was not used."""


def order_in_memory(tensor: torch.Tensor) -> tuple[int, ...]:
    """Return the dims from outermost to innermost in memory, or in their logical order if the tensor has gaps."""
    numbered = tuple(range(tensor.dim()))
    order = tuple(sorted(numbered, key=tensor.stride, reverse=True))
    return order if order == numbered or tensor.permute(order).is_contiguous() else numbered


def laid_out(tensor: torch.Tensor, order: tuple[int, ...]) -> torch.Tensor:
    """Return the same values, stored densely with the dims in `order`. A kernel's rounding may depend on the layout."""
    straight = tensor.permute(order)
    return tensor if straight.is_contiguous() else unpermute(straight.contiguous(), order)


def as_if_transferred(tensor: torch.Tensor) -> torch.Tensor:
    """Lay out a layer's output and its gradient as a transfer would, so that rounding is the same within a rank."""
    order = order_in_memory(tensor)
    tensor = laid_out(tensor, order)
    if tensor.grad_fn is not None:
        tensor.register_hook(partial(_gradient_laid_out, order))
    return tensor


def _gradient_laid_out(order: tuple[int, ...], gradient: torch.Tensor | None) -> torch.Tensor | None:
    return None if gradient is None else laid_out(gradient, order)


def unpermute(straight: torch.Tensor, order: tuple[int, ...]) -> torch.Tensor:
    """Undo `permute(order)`."""
    return straight.permute([order.index(dim) for dim in range(len(order))])


class Spec(NamedTuple):
    """What the receiver must know about a tensor."""

    dtype: torch.dtype
    requires_grad: bool
    on_host: bool
    shape: tuple[int, ...]
    order: tuple[int, ...]

    @staticmethod
    def of(tensor: torch.Tensor) -> Spec:
        """Describe a tensor."""
        on_host = tensor.device.type == "cpu"
        return Spec(tensor.dtype, tensor.requires_grad, on_host, tuple(tensor.shape), order_in_memory(tensor))


@lru_cache(maxsize=256)
def _header(specs: tuple[Spec, ...]) -> torch.Tensor:
    """Do not modify the result: it is cached, because most microbatches repeat a shape."""
    values = [len(specs)]
    for dtype, grad, on_host, shape, order in specs:
        if len(shape) > DIMS_MAX:
            raise ConfigError(f"a layer's outputs may have at most {DIMS_MAX} dimensions, got shape {list(shape)}")
        if dtype not in _DTYPES:
            raise ConfigError(f"a layer returns {dtype}, which cannot be sent to another rank")
        rest = [0] * (DIMS_MAX - len(shape))
        values += [_DTYPES.index(dtype), int(grad), int(on_host), len(shape), *shape, *rest, *order, *rest]
    return torch.tensor(values + [0] * (_HEADER_SIZE - len(values)))


def _specs(header: list[int]) -> list[Spec]:
    rows = [header[1 + index * _FIELDS :][:_FIELDS] for index in range(header[0])]
    return [
        Spec(_DTYPES[dtype], bool(grad), bool(on_host), tuple(rest[:dims]), tuple(rest[DIMS_MAX:][:dims]))
        for dtype, grad, on_host, dims, *rest in rows
    ]


@dataclass(slots=True)
class Transfer:
    """One end of the transfer of an activation or its gradients."""

    works: list[Work]
    flags: torch.Tensor | None = None
    """For each tensor that is received: whether an activation needs a gradient, or whether a gradient exists."""
    received: Tensors = ()
    unlaunched: list[torch.Tensor] = field(default_factory=list)


class Wire:
    """Transfers of one generation. In every method, `hop` is the one that produces the tensors."""

    def __init__(self, group: Group, plan: Plan, device: torch.device) -> None:
        self._group = group
        self._hops = max(len(path.hops) for path in plan.paths)
        self._device = device
        self._ordered = group.tensors if isinstance(group.tensors, DistributedPlane) else None

    def send_forward(self, tensors: Tensors, dst: int, microbatch: int, hop: int) -> Transfer:
        """Send the outputs of a hop to the rank of the next one."""
        specs, tag = tuple(map(Spec.of, tensors)), self._tag(microbatch, hop, _FORWARD)
        header = _header(specs)
        parts = [part for part in (header[:_HEADER_SIZE], header[_HEADER_SIZE:]) if len(part)]
        transfer = Transfer([self._group.isend(part, dst, tag) for part in parts])
        dense = [tensor.detach().permute(spec.order).contiguous() for tensor, spec in zip(tensors, specs, strict=True)]
        return self._start(transfer, self._group.tensors.isend, dense, dst, tag)

    def receive_forward(self, src: int, microbatch: int, hop: int) -> Transfer:
        """Wait for the header of an activation, and start to receive its tensors."""
        tag = self._tag(microbatch, hop, _FORWARD)
        header = self._read(_HEADER_SIZE, src, tag)
        if header[0] > HEADER_TENSORS:
            header += self._read((header[0] - HEADER_TENSORS) * _FIELDS, src, tag)
        specs = _specs(header)
        return self._receive(Transfer([], torch.tensor([spec.requires_grad for spec in specs])), specs, src, tag)

    def send_backward(self, gradients: Gradients, like: Tensors, dst: int, microbatch: int, hop: int) -> Transfer:
        """Send the gradients of `like`, the inputs of a hop, to the rank of the previous one."""
        flags, tag = torch.tensor([g is not None for g in gradients]), self._tag(microbatch, hop, _BACKWARD)
        filled = [torch.zeros_like(t) if g is None else g for g, t in zip(gradients, like, strict=True)]
        dense = [g.permute(order_in_memory(t)).contiguous() for g, t in zip(filled, like, strict=True)]
        transfer = Transfer([self._group.isend(flags, dst, tag)] if like else [])
        return self._start(transfer, self._group.tensors.isend, dense, dst, tag)

    def receive_backward(self, like: Tensors, src: int, microbatch: int, hop: int) -> Transfer:
        """Start to receive the gradients of this rank's outputs `like`."""
        flags, tag = torch.empty(len(like), dtype=torch.bool), self._tag(microbatch, hop, _BACKWARD)
        transfer = Transfer([self._group.irecv(flags, src, tag)] if like else [], flags)
        return self._receive(transfer, [*map(Spec.of, like)], src, tag)

    def launch(self, peer: int, outgoing: Transfer | None, incoming: Transfer | None) -> None:
        """Move the tensors of up to two opposite transfers over torch.distributed, in one operation."""
        assert self._ordered is not None
        outgoing, incoming = outgoing or Transfer([]), incoming or Transfer([])
        incoming.works.append(self._ordered.exchange(peer, outgoing.unlaunched, incoming.unlaunched))
        outgoing.unlaunched, incoming.unlaunched = [], []

    def wait(self, transfer: Transfer) -> list[tuple[torch.Tensor, bool]]:
        """Wait for a transfer. Returns each received tensor with its flag."""
        assert not transfer.unlaunched
        for work in transfer.works:
            self._group.wait(work)
        return [] if transfer.flags is None else [*zip(transfer.received, transfer.flags.tolist(), strict=True)]

    def _tag(self, microbatch: int, hop: int, direction: int) -> int:
        return STEP[(microbatch * self._hops + hop) * 2 + direction]

    def _read(self, count: int, src: int, tag: int) -> list[int]:
        values = torch.empty(count, dtype=torch.int64)
        self._group.wait(self._group.irecv(values, src, tag))
        return values.tolist()

    def _receive(self, transfer: Transfer, specs: list[Spec], src: int, tag: int) -> Transfer:
        dense = [
            torch.empty([shape[dim] for dim in order], dtype=dtype, device="cpu" if on_host else self._device)
            for dtype, _, on_host, shape, order in specs
        ]
        transfer.received = tuple(unpermute(tensor, spec.order) for tensor, spec in zip(dense, specs, strict=True))
        return self._start(transfer, self._group.tensors.irecv, dense, src, tag)

    def _start(
        self, transfer: Transfer, start: Callable[..., Work], dense: list[torch.Tensor], peer: int, tag: int
    ) -> Transfer:
        for flat in (tensor.view(-1) for tensor in dense if tensor.numel()):
            if self._ordered is not None and flat.device.type == self._device.type:
                transfer.unlaunched.append(flat.to(self._device))
            else:
                transfer.works.append(start(flat, peer, tag))
        return transfer
