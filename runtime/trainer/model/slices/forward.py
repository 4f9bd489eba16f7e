"""Runs a region's own forward on each local slice of its weights.

    arguments ▸ fork ▸ slice 0: colwise ... rowwise ▸ join ▸ bias, and the rest of the forward, once
                     ▸ slice 1: colwise ... rowwise ▸

The join sums the slices' results, and the fork their gradients. Invariant: a slice builds the same graph and draws the
same random numbers on whichever member it runs, and nothing but TensorGroup.total() adds the values of two slices.
"""

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any

import torch
from torch import nn

from holdfast.proto.errors import ConfigError

from ....base.device import rng
from ...parallel.tensor_group import TensorGroup
from ..nested_tensors import replace_tensors, tensors_in
from .plan import Region

Change = tuple[dict[str, Any], str, Any]
Forward = Callable[..., Any]


@contextmanager
def replaced(changes: Iterable[Change]) -> Iterator[None]:
    """Temporarily set `table[key] = value` for each change."""
    before: list[Change] = []
    try:
        for table, key, value in changes:
            before.append((table, key, table.get(key, table)))
            table[key] = value
        yield
    finally:
        for table, key, value in reversed(before):
            table.pop(key) if value is table else table.update({key: value})


def wrapping(module: nn.Module, wrapper: Forward, *leading: Any) -> Change:
    """The change after which a module calls `wrapper(*leading, its forward, its arguments)`."""
    return vars(module), "forward", partial(wrapper, *leading, module.forward)


def run_sliced(
    region: Region, group: TensorGroup, device: torch.device, forward: Forward, /, *args: Any, **kwargs: Any
) -> Any:
    """Return what `forward` returns with complete weights. Collective. Raises Fenced or PeerLost."""
    call = _Call(region, group, device, forward, (args, kwargs))
    return call.experts() if region.rowwise is None else call.linears(region.rowwise)


class _Fork(torch.autograd.Function):
    """Gives each local slice an alias of each tensor. One collective sums all their gradients."""

    @staticmethod
    def forward(ctx: Any, group: TensorGroup, *tensors: torch.Tensor) -> tuple[torch.Tensor, ...]:
        ctx.group, ctx.width = group, len(tensors)
        ctx.set_materialize_grads(False)
        return tuple(tensor.view_as(tensor) for _ in range(group.count) for tensor in tensors)

    @staticmethod
    def backward(ctx: Any, *gradients: Any) -> Any:
        used = {at: gradients[at :: ctx.width] for at in range(ctx.width) if gradients[at] is not None}
        sums = {}
        if len(used) > 1:
            rows = [torch.cat([one.reshape(-1) for one in row]) for row in zip(*used.values(), strict=True)]
            flats = ctx.group.total(rows).split([gradients[at].numel() for at in used])
            for at, flat in zip(used, flats, strict=True):
                sums[at] = flat.view_as(gradients[at]).to(gradients[at].dtype, copy=True)
        else:
            sums = {at: ctx.group.total(parts) for at, parts in used.items()}
        return None, *map(sums.get, range(ctx.width))


class _Join(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, group: TensorGroup, *parts: torch.Tensor) -> torch.Tensor:
        ctx.count = len(parts)
        return group.total(parts).detach()  # The model could not modify a view in place.

    @staticmethod
    def backward(ctx: Any, *gradients: Any) -> Any:
        return None, *gradients * ctx.count


def _fork(group: TensorGroup, tensors: Iterable[torch.Tensor]) -> list[dict[int, torch.Tensor]]:
    """For each local slice: the id of a tensor that needs a gradient -> the slice's alias."""
    shared = {id(tensor): tensor for tensor in tensors if tensor.requires_grad}
    aliases = iter(_Fork.apply(group, *shared.values()) if shared else ())
    return [{known: next(aliases) for known in shared} for _ in range(group.count)]


class _SliceDone(BaseException):
    """Leaves the forward after the row-wise layer. Not an Exception, so that the model does not catch it."""


class _Call:
    """One call of a region. The first local slice runs the others when it reaches the row-wise layer."""

    def __init__(
        self, region: Region, group: TensorGroup, device: torch.device, forward: Forward, arguments: Any
    ) -> None:
        self._region, self._group, self._device = region, group, device
        self._forward, self._arguments = forward, arguments
        with rng.one_at_a_time:
            self._key = rng.number()
        self._bias = None if region.bias is None else getattr(*region.bias)
        self._common = {place: getattr(*place) for place in region.common}
        self._aliases = _fork(group, (*(() if region.forks_late else tensors_in(arguments)), *self._common.values()))
        local = {place: getattr(*place) for place in region.dims if place not in self._common}
        # Even a single slice is a view: autocast caches the cast of a leaf, which changes how gradients are summed.
        self._chunks = {
            place: weight.chunk(group.count, region.dims[place]) if group.count > 1 else [weight.view_as(weight)]
            for place, weight in local.items()
        }
        self._parts: list[torch.Tensor] = []
        self._columns = 0
        """The calls of column-wise layers in the current slice."""
        self._input: torch.Tensor | None = None
        self._late: list[torch.Tensor] = []
        """With `forks_late`, each slice's alias of `_input`, the argument of the first column-wise layer."""

    def _seed(self, *parts: int) -> None:
        rng.seed(self._device, rng.key(self._key, *parts))

    def _run_slice(self, forward: Forward) -> Any:
        region, group, index = self._region, self._group, len(self._parts)
        own = self._aliases[index]
        values = {place: chunks[index].contiguous() for place, chunks in self._chunks.items()}
        for place, weight in self._common.items():
            values[place] = own.get(id(weight), weight)
            if place in region.dims:
                values[place] = values[place].chunk(group.slices, region.dims[place])[group.first + index]
        if region.bias is not None:
            values[region.bias] = None
        args, kwargs = replace_tensors(self._arguments, lambda tensor: own.get(id(tensor), tensor), in_place=False)
        self._columns = 0
        self._seed(0)
        with replaced((module._parameters, key, value) for (module, key), value in values.items()):
            return forward(*args, **kwargs)

    def _join(self) -> torch.Tensor:
        self._seed()
        total: torch.Tensor = _Join.apply(self._group, *self._parts)
        return total if self._bias is None else total + self._bias.to(total.dtype)

    # ---- linear layers ------------------------------------------------------------------------------

    def linears(self, rowwise: nn.Module) -> Any:
        changes = [wrapping(layer, self._colwise, bool(layer._modules)) for layer in self._region.colwise]
        with replaced([*changes, wrapping(rowwise, self._rowwise)]):
            result = self._run_slice(self._forward)
        self._expect(len(self._parts) == self._group.count)
        return result

    def _expect(self, holds: bool) -> None:
        if not holds:
            raise ConfigError(
                f"{self._region.path} does not end its slices with one call of its rowwise layer, unlike for the first "
                "microbatch: pass a tensor_plan without it"
            )

    def _colwise(self, adapted: bool, forward: Forward, /, input: torch.Tensor, *args: Any, **kwargs: Any) -> Any:
        index, earlier = len(self._parts), self._columns
        self._expect(index < self._group.count)
        self._columns += 1
        if self._region.forks_late and not earlier:
            self._input = input
            self._late = self._late or [own.get(id(input), input) for own in _fork(self._group, [input])]
        if adapted:  # An adapter's dropout applies to the input, so all slices need the same mask.
            self._seed(self._columns)
        result = forward(self._late[index] if input is self._input else input, *args, **kwargs)
        if adapted or not earlier:
            self._seed(self._columns, self._group.first + index)
        return result

    def _rowwise(self, forward: Forward, /, *args: Any, **kwargs: Any) -> torch.Tensor:
        self._expect(len(self._parts) < self._group.count)
        self._parts.append(forward(*args, **kwargs))
        if len(self._parts) > 1:
            raise _SliceDone
        for _ in range(1, self._group.count):
            with suppress(_SliceDone):
                self._run_slice(self._forward)
        return self._join()

    # ---- experts ------------------------------------------------------------------------------------

    def experts(self) -> torch.Tensor:
        attributes = vars(self._region.module)
        width = attributes["num_experts"] // self._group.slices
        with replaced([(attributes, "num_experts", width)]):
            for number in range(self._group.first, self._group.first + self._group.count):
                self._parts.append(self._run_slice(partial(self._routed, number, width)))
        return self._join()

    def _routed(self, number: int, width: int, /, *args: Any, **kwargs: Any) -> torch.Tensor:
        """Compute the (token, expert) pairs of one slice, each as a token that chose one expert."""
        hidden, chosen, scores = *args, *kwargs.values()
        self._seed(0, number)
        pairs = torch.where((chosen // width).clamp(0, self._group.slices - 1) == number)
        rows = hidden[:, None].expand(-1, chosen.shape[1], -1)
        if len(pairs[0]):
            rows = self._forward(rows[pairs], chosen[pairs][:, None] - number * width, scores[pairs][:, None])
        else:  # An idle slice discards one result, so that it reaches the fork and its gradients are zeros, not None.
            rows = self._forward(hidden[:1], torch.zeros_like(chosen[:1, :1]), scores[:1, :1])[:0]
        total: torch.Tensor = rows.new_zeros(*chosen.shape, rows.shape[-1]).index_put_(pairs, rows).sum(1)
        return total.to(rows.dtype)
