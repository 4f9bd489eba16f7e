"""Activations and gradients between the ranks of a path: what is sent, under which tag, in which shape.

    tag = ((step parity, microbatch, hop), direction)      messages with one tag are matched in their order
    header      shapes, order in memory, dtypes and whether gradients flow: before every activation, since a microbatch
                padded to its longest sample has a shape of its own
    room        elements to receive into before the header is here: the largest of that hop in earlier runs
    rest        what is beyond the room; all of it in a generation's first run

Both ends know the room without asking, as they saw the same activations; a shorter tensor is sent filled up to it, as
every message must have the size that is waited for. Per path, since two of them
may hand on other things at one hop: one an embedding's output, the other a block's. Gradients need no header: both ends
know the activation; which outputs were used goes with them. A receive is posted into fresh memory, one
action ahead, so at most look-ahead + 1 buffers exist per direction.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import lru_cache, partial
from typing import Final

import torch

from holdfast.proto.errors import ConfigError
from holdfast.proto.plan import Path, Plan

from .group import Group, Work
from .tags import STEP

HEADER_TENSORS: Final = 8
"""So many tensors are described in the header, whose size is fixed. A second message describes any others."""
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
"""None: of an output that nothing made use of."""
Room = tuple[tuple[torch.dtype, int], ...]


def order_in_memory(tensor: torch.Tensor) -> tuple[int, ...]:
    """Its dimensions from the outermost to the innermost; as they are numbered if there are gaps."""
    numbered = tuple(range(tensor.dim()))
    order = tuple(sorted(numbered, key=tensor.stride, reverse=True))
    return order if order == numbered or tensor.permute(order).is_contiguous() else numbered


def laid_out(tensor: torch.Tensor, order: tuple[int, ...]) -> torch.Tensor:
    """The same values without gaps, with the dimensions in this order in memory. Kernels may round by that."""
    straight = tensor.permute(order)
    return tensor if straight.is_contiguous() else numbered_again(straight.contiguous(), order)


def handed_on(tensor: torch.Tensor) -> torch.Tensor:
    """A layer's output as another rank would get it, and later its gradient: so the next layer rounds alike here."""
    order = order_in_memory(tensor)
    tensor = laid_out(tensor, order)
    if tensor.grad_fn is not None:
        tensor.register_hook(partial(_gradient_laid_out, order))
    return tensor


def _gradient_laid_out(order: tuple[int, ...], gradient: torch.Tensor | None) -> torch.Tensor | None:
    return None if gradient is None else laid_out(gradient, order)


def numbered_again(straight: torch.Tensor, order: tuple[int, ...]) -> torch.Tensor:
    """Undo `permute(order)`."""
    return straight.permute([order.index(dim) for dim in range(len(order))])


@dataclass(frozen=True, slots=True)
class Spec:
    """Shape, dtype, whether gradients flow, and order in memory of each tensor that crosses a boundary."""

    tensors: tuple[tuple[tuple[int, ...], torch.dtype, bool, tuple[int, ...]], ...]

    @staticmethod
    def of(tensors: Tensors) -> Spec:
        """Spec of actual tensors."""
        return Spec(tuple((tuple(t.shape), t.dtype, t.requires_grad, order_in_memory(t)) for t in tensors))

    def __str__(self) -> str:
        return ", ".join(f"{str(dtype).removeprefix('torch.')}{list(shape)}" for shape, dtype, *_ in self.tensors)

    @property
    def room(self) -> Room:
        """What these tensors take."""
        return tuple((dtype, math.prod(shape)) for shape, dtype, *_ in self.tensors)

    @staticmethod
    def unpack(message: torch.Tensor) -> Spec:
        """Undo `packed`."""
        count, *values = message.tolist()
        rows = [values[i * _FIELDS : (i + 1) * _FIELDS] for i in range(count)]
        dims = [[tuple(row[at : at + row[2]]) for at in (3, 3 + DIMS_MAX)] for row in rows]
        pairs = zip(rows, dims, strict=True)
        return Spec(tuple((shape, _DTYPES[row[0]], bool(row[1]), order) for row, (shape, order) in pairs))


@lru_cache(maxsize=256)
def packed(spec: Spec) -> torch.Tensor:
    """A spec as numbers, not to be written to: most microbatches have the shapes of others."""
    if any(len(shape) > DIMS_MAX for shape, *_ in spec.tensors):
        raise ConfigError(f"a layer may hand on tensors of at most {DIMS_MAX} dimensions, got {spec}")
    values = [len(spec.tensors)]
    for shape, dtype, grad, order in spec.tensors:
        if dtype not in _DTYPES:
            raise ConfigError(f"a layer hands on {dtype}, which cannot be sent to another rank")
        rest = [0] * (DIMS_MAX - len(shape))
        values += [_DTYPES.index(dtype), int(grad), len(shape), *shape, *rest, *order, *rest]
    return torch.tensor(values + [0] * (_HEADER_SIZE - len(values)))


@dataclass(slots=True)
class Pending:
    """Operations under way and the tensors that they use."""

    works: list[Work]
    tensors: Tensors


@dataclass(slots=True)
class Incoming:
    """An activation under way: its header, and what fits into the room."""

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
        """By microbatch, the first one that has the same path: it stands for the path."""
        self._device = device
        self._rooms: dict[tuple[int, int], Room] = {}
        self._seen: dict[tuple[int, int], Room] = {}

    def begin(self) -> None:
        """A run begins, on all ranks: from now on there is room for what the runs before it had."""
        self._rooms = dict(self._seen)

    def _tag(self, step: int, microbatch: int, hop: int, direction: int) -> int:
        position = ((step & 1) * self._microbatches + microbatch) * self._hops + hop
        return STEP[position * 4 + direction]

    def _see(self, spec: Spec, microbatch: int, hop: int) -> None:
        """Remember the largest; both ends do. Raises ConfigError for what is of another kind than before."""
        way = (self._ways[microbatch], hop)
        room = spec.room
        known = self._seen.get(way, room)
        if [dtype for dtype, _ in known] != [dtype for dtype, _ in room]:
            raise ConfigError(
                f"microbatch {microbatch} leaves hop {hop} as {spec}, earlier ones as tensors of other types or "
                "another number of them; only shapes may differ between microbatches"
            )
        self._seen[way] = tuple((dtype, max(size, old)) for (dtype, size), (_, old) in zip(room, known, strict=True))

    def send_forward(self, tensors: Tensors, dst: int, step: int, microbatch: int, hop: int) -> Pending:
        """Send the outputs of `hop` to the rank of the next hop."""
        spec = Spec.of(tensors)
        self._see(spec, microbatch, hop)
        header = packed(spec)
        parts = [part for part in (header[:_HEADER_SIZE], header[_HEADER_SIZE:]) if len(part)]
        works = [self._group.isend(part, dst, self._tag(step, microbatch, hop, _HEADER)) for part in parts]
        sizes = [size for _, size in self._rooms.get((self._ways[microbatch], hop), ())] or [0] * len(tensors)
        payload = [header]
        for tensor, size, (*_, order) in zip(tensors, sizes, spec.tensors, strict=True):
            flat = tensor.detach().permute(order).contiguous().view(-1)
            body, rest = flat[:size], flat[size:]
            if len(body) < size:
                body = torch.cat([body, body.new_zeros(size - len(body))])
            for part, direction in ((body, _FORWARD), (rest, _REST)):
                if len(part):
                    works.append(self._group.isend(part, dst, self._tag(step, microbatch, hop, direction)))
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
        """Wait for an activation; its tensors, and for which of them the sender wants gradients."""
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
            whole = body[: math.prod(shape)] if not len(rest) else torch.cat([body, rest]) if len(body) else rest
            found.append(numbered_again(whole.view([shape[dim] for dim in order]), order))
        return tuple(found), [grad for _, _, grad, _ in spec.tensors]

    def _receive(self, sizes: Sequence[tuple[int, torch.dtype]], incoming: Incoming, direction: int) -> Pending:
        buffers = tuple(torch.empty(size, dtype=dtype, device=self._device) for size, dtype in sizes)
        tag = self._tag(incoming.step, incoming.microbatch, incoming.hop, direction)
        return Pending([self._group.irecv(buffer, incoming.src, tag) for buffer in buffers if len(buffer)], buffers)

    def send_backward(
        self, gradients: Gradients, like: Tensors, dst: int, step: int, microbatch: int, hop: int
    ) -> Pending:
        """Send the gradients of `like`, the inputs of `hop`, to the rank of the previous hop."""
        filled = [torch.zeros_like(t) if g is None else g for g, t in zip(gradients, like, strict=True)]
        payload = tuple(g.permute(order_in_memory(t)).contiguous() for g, t in zip(filled, like, strict=True))
        if payload:
            payload += (torch.tensor([g is not None for g in gradients]),)
        tag = self._tag(step, microbatch, hop, _BACKWARD)
        return Pending([self._group.isend(tensor.view(-1), dst, tag) for tensor in payload], payload)

    def receive_backward(self, like: Tensors, src: int, step: int, microbatch: int, hop: int) -> Pending:
        """Post the receive of the gradients of our outputs, from the rank of `hop`."""
        orders = [order_in_memory(t) for t in like]
        fresh = [torch.empty_like(t.permute(order)) for t, order in zip(like, orders, strict=True)]
        used = [torch.empty(len(like), dtype=torch.bool)] if like else []
        tag = self._tag(step, microbatch, hop, _BACKWARD)
        works = [self._group.irecv(tensor.view(-1), src, tag) for tensor in (*fresh, *used)]
        return Pending(works, (*map(numbered_again, fresh, orders), *used))

    def wait_backward(self, pending: Pending) -> Gradients:
        """Wait for gradients."""
        found = self.wait(pending)
        if not found:
            return found
        return tuple(g if used else None for g, used in zip(found[:-1], found[-1].tolist(), strict=True))

    def wait(self, pending: Pending) -> Tensors:
        """Wait until all of `pending` is done; its tensors."""
        for work in pending.works:
            self._group.wait(work)
        return pending.tensors
