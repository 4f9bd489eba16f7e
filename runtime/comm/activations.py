"""The wire protocol for activations and their gradients between pipeline stages.

    tag       (step parity, microbatch, hop, direction); messages with the same tag are matched in order
    header    shapes, memory layouts, dtypes and requires_grad; precedes every activation, because shapes may vary
    room      the part that is received before the header is known: as large as this hop's largest earlier activation
    rest      the elements that do not fit into the room; all of them in a generation's first run

Both ends know the size of the room, because they have seen the same activations. A smaller tensor is padded to it,
because a message must have exactly the size of its receive. Sizes are tracked per path, since two paths may send
different tensors at the same hop, such as an embedding's output and a block's.

Gradients need no header, because both ends know the activation. They are sent with flags for which outputs were used. A
receive is posted into new memory one action ahead, so at most two buffers exist per direction.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import lru_cache, partial
from typing import Final

import torch

from holdfast.proto.errors import ConfigError
from holdfast.proto.planning.plan import Path, Plan

from .group import Group
from .mailbox import Work
from .tags import STEP

HEADER_TENSORS: Final = 8
"""Number of tensors that the fixed-size header describes. A second message describes any others."""
DIMS_MAX: Final = 8
_FIELDS: Final = 3 + 2 * DIMS_MAX
_HEADER_SIZE: Final = 1 + HEADER_TENSORS * _FIELDS
_DTYPES: Final = (
    *(torch.float32, torch.bfloat16, torch.float16, torch.float64, torch.int64, torch.int32, torch.int16, torch.int8),
    *(torch.uint8, torch.bool, torch.complex64, torch.complex128),
)
_FORWARD, _BACKWARD, _HEADER, _REST = 0, 1, 2, 3
Tensors = tuple[torch.Tensor, ...]
Gradients = tuple[torch.Tensor | None, ...]
"""An entry is None if the corresponding output was not used."""
Room = tuple[tuple[torch.dtype, int], ...]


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


@dataclass(frozen=True, slots=True)
class Spec:
    """The shape, dtype, requires_grad and memory layout of each tensor that is sent between stages."""

    tensors: tuple[tuple[tuple[int, ...], torch.dtype, bool, tuple[int, ...]], ...]

    @staticmethod
    def of(tensors: Tensors) -> Spec:
        """Describe `tensors`."""
        return Spec(tuple((tuple(t.shape), t.dtype, t.requires_grad, order_in_memory(t)) for t in tensors))

    def __str__(self) -> str:
        return ", ".join(f"{str(dtype).removeprefix('torch.')}{list(shape)}" for shape, dtype, *_ in self.tensors)

    @property
    def room(self) -> Room:
        """The dtype and number of elements of each tensor."""
        return tuple((dtype, math.prod(shape)) for shape, dtype, *_ in self.tensors)

    @staticmethod
    def unpack(message: torch.Tensor) -> Spec:
        """Decode the output of packed()."""
        count, *values = message.tolist()
        rows = [values[i * _FIELDS : (i + 1) * _FIELDS] for i in range(count)]
        dims = [[tuple(row[at : at + row[2]]) for at in (3, 3 + DIMS_MAX)] for row in rows]
        pairs = zip(rows, dims, strict=True)
        return Spec(tuple((shape, _DTYPES[row[0]], bool(row[1]), order) for row, (shape, order) in pairs))


@lru_cache(maxsize=256)
def packed(spec: Spec) -> torch.Tensor:
    """Encode a spec as a tensor. Do not modify the result: it is cached, because most microbatches repeat a shape."""
    if any(len(shape) > DIMS_MAX for shape, *_ in spec.tensors):
        raise ConfigError(f"a layer's outputs may have at most {DIMS_MAX} dimensions, got {spec}")
    values = [len(spec.tensors)]
    for shape, dtype, grad, order in spec.tensors:
        if dtype not in _DTYPES:
            raise ConfigError(f"a layer returns {dtype}, which cannot be sent to another rank")
        rest = [0] * (DIMS_MAX - len(shape))
        values += [_DTYPES.index(dtype), int(grad), len(shape), *shape, *rest, *order, *rest]
    return torch.tensor(values + [0] * (_HEADER_SIZE - len(values)))


@dataclass(slots=True)
class Pending:
    """Transfers in progress, and the tensors that they use."""

    works: list[Work]
    tensors: Tensors


@dataclass(slots=True)
class Incoming:
    """An activation that is being received: its header, and the part that fits into the room."""

    src: int
    step: int
    microbatch: int
    hop: int
    header: Pending
    body: Pending = field(default_factory=lambda: Pending([], ()))


class Wire:
    """Transfers of one generation."""

    def __init__(self, group: Group, plan: Plan, device: torch.device) -> None:
        self._group = group
        self._microbatches = plan.microbatches
        self._hops = max(len(path.hops) for path in plan.paths)
        first: dict[Path, int] = {}
        self._ways = [first.setdefault(path, microbatch) for microbatch, path in enumerate(plan.paths)]
        """For each microbatch, the first microbatch with the same path, which serves as that path's id."""
        self._device = device
        self._rooms: dict[tuple[int, int], Room] = {}
        self._seen: dict[tuple[int, int], Room] = {}

    def begin(self) -> None:
        """Start a run, on all ranks. The rooms grow to the largest sizes seen in earlier runs."""
        self._rooms = dict(self._seen)

    def _tag(self, step: int, microbatch: int, hop: int, direction: int) -> int:
        position = ((step & 1) * self._microbatches + microbatch) * self._hops + hop
        return STEP[position * 4 + direction]

    def _see(self, spec: Spec, microbatch: int, hop: int) -> None:
        """Track the largest sizes, at both ends. Raises ConfigError if the number or dtypes of the tensors changed."""
        way = (self._ways[microbatch], hop)
        room = spec.room
        known = self._seen.get(way, room)
        if [dtype for dtype, _ in known] != [dtype for dtype, _ in room]:
            raise ConfigError(
                f"microbatch {microbatch} leaves hop {hop} as {spec}, but earlier microbatches had different dtypes or "
                "a different number of tensors; only shapes may differ between microbatches"
            )
        self._seen[way] = tuple((dtype, max(size, old)) for (dtype, size), (_, old) in zip(room, known, strict=True))

    def send_forward(self, tensors: Tensors, dst: int, step: int, microbatch: int, hop: int) -> Pending:
        """Send the outputs of `hop` to the rank of the next hop."""
        spec = Spec.of(tensors)
        self._see(spec, microbatch, hop)
        header = packed(spec)
        parts = [part for part in (header[:_HEADER_SIZE], header[_HEADER_SIZE:]) if len(part)]
        works: list[Work] = [self._group.isend(part, dst, self._tag(step, microbatch, hop, _HEADER)) for part in parts]
        sizes = [size for _, size in self._rooms.get((self._ways[microbatch], hop), ())] or [0] * len(tensors)
        payload = [header]
        for tensor, size, (*_, order) in zip(tensors, sizes, spec.tensors, strict=True):
            flat = tensor.detach().permute(order).contiguous().view(-1)
            body, rest = flat[:size], flat[size:]
            if len(body) < size:
                body = torch.cat([body, body.new_zeros(size - len(body))])
            for part, direction in ((body, _FORWARD), (rest, _REST)):
                if len(part):
                    works.append(self._group.tensors.isend(part, dst, self._tag(step, microbatch, hop, direction)))
                    payload.append(part)
        return Pending(works, tuple(payload))

    def receive_forward(self, src: int, step: int, microbatch: int, hop: int) -> Incoming:
        """Post the receive of the outputs of `hop` on `src`."""
        header = torch.empty(_HEADER_SIZE, dtype=torch.int64)
        posted = self._group.irecv(header, src, self._tag(step, microbatch, hop, _HEADER))
        incoming = Incoming(src, step, microbatch, hop, Pending([posted], (header,)))
        room = self._rooms.get((self._ways[microbatch], hop), ())
        incoming.body = self._receive([(size, dtype) for dtype, size in room], incoming, _FORWARD)
        return incoming

    def wait_forward(self, incoming: Incoming) -> tuple[Tensors, list[bool]]:
        """Wait for an activation. Returns its tensors, and for each whether the sender needs its gradient."""
        (header,) = self.wait(incoming.header)
        if (more := int(header[0]) - HEADER_TENSORS) > 0:
            rest, tag = (
                header.new_empty(more * _FIELDS),
                self._tag(incoming.step, incoming.microbatch, incoming.hop, _HEADER),
            )
            self._group.wait(self._group.irecv(rest, incoming.src, tag))
            header = torch.cat([header, rest])
        spec = Spec.unpack(header)
        self._see(spec, incoming.microbatch, incoming.hop)
        bodies = incoming.body.tensors or tuple(torch.empty(0, dtype=t, device=self._device) for t, _ in spec.room)
        beyond = [(max(0, size - len(body)), dtype) for (dtype, size), body in zip(spec.room, bodies, strict=True)]
        rests = self.wait(self._receive(beyond, incoming, _REST))
        self.wait(incoming.body)
        found = []
        for body, rest, (shape, _, _, order) in zip(bodies, rests, spec.tensors, strict=True):
            flat = body[: math.prod(shape)] if not len(rest) else torch.cat([body, rest]) if len(body) else rest
            found.append(unpermute(flat.view([shape[dim] for dim in order]), order))
        return tuple(found), [grad for _, _, grad, _ in spec.tensors]

    def _receive(self, sizes: Sequence[tuple[int, torch.dtype]], incoming: Incoming, direction: int) -> Pending:
        buffers = tuple(torch.empty(size, dtype=dtype, device=self._device) for size, dtype in sizes)
        tag = self._tag(incoming.step, incoming.microbatch, incoming.hop, direction)
        return Pending(
            [self._group.tensors.irecv(buffer, incoming.src, tag) for buffer in buffers if len(buffer)], buffers
        )

    def send_backward(
        self, gradients: Gradients, like: Tensors, dst: int, step: int, microbatch: int, hop: int
    ) -> Pending:
        """Send the gradients of `like`, the inputs of `hop`, to the rank of the previous hop."""
        filled = [torch.zeros_like(t) if g is None else g for g, t in zip(gradients, like, strict=True)]
        payload = tuple(g.permute(order_in_memory(t)).contiguous() for g, t in zip(filled, like, strict=True))
        tag = self._tag(step, microbatch, hop, _BACKWARD)
        works = [self._group.tensors.isend(tensor.view(-1), dst, tag) for tensor in payload]
        if payload:
            works.append(self._group.isend(torch.tensor([g is not None for g in gradients]), dst, tag))
        return Pending(works, payload)

    def receive_backward(self, like: Tensors, src: int, step: int, microbatch: int, hop: int) -> Pending:
        """Post the receive for the gradients of this rank's outputs `like`, from the rank of `hop`."""
        orders = [order_in_memory(t) for t in like]
        fresh = [torch.empty_like(t.permute(order)) for t, order in zip(like, orders, strict=True)]
        used = [torch.empty(len(like), dtype=torch.bool)] if like else []
        tag = self._tag(step, microbatch, hop, _BACKWARD)
        works = [self._group.tensors.irecv(tensor.view(-1), src, tag) for tensor in fresh]
        works += [self._group.irecv(flags, src, tag) for flags in used]
        return Pending(works, (*map(unpermute, fresh, orders), *used))

    def wait_backward(self, pending: Pending) -> Gradients:
        """Wait for gradients."""
        found = self.wait(pending)
        if not found:
            return found
        return tuple(g if used else None for g, used in zip(found[:-1], found[-1].tolist(), strict=True))

    def wait(self, pending: Pending) -> Tensors:
        """Wait for all transfers of `pending`, and return its tensors."""
        for work in pending.works:
            self._group.wait(work)
        return pending.tensors
