"""Undoes what a forward pass of Holdfast's own, such as a trace, leaves in a model's attributes and buffers.

Invariant: no method of a container's subclass runs, and nothing that is unchanged is written to.
"""

from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from itertools import chain
from typing import Any, Final

import torch
from torch import nn

from .inspection import all_items, is_of
from .plain_data import CONTAINERS, MUTABLE_CONTAINERS, generator_state, is_generator, set_generator_state
from .tensor_views import flat_bytes

DEPTH_MAX: Final = 4


@contextmanager
def left_unchanged(modules: Iterable[nn.Module]) -> Iterator[None]:
    """Restore the modules' attributes, hooks and buffers, and what their containers and generators hold."""
    with ExitStack() as stack:
        for restore in restorers([vars(module) for module in modules]):
            stack.callback(restore)
        yield


def restorers(values: Iterable[Any]) -> Iterator[Callable[[], object]]:
    """Functions that restore these containers, tensors and generators, and those inside them. Not parameters."""
    seen: dict[int, object] = {}
    level = list(values)
    for _ in range(DEPTH_MAX):
        found = {id(value): value for value in level if id(value) not in seen}
        seen |= found
        level = []
        for value in found.values():
            level += [item for _, item in all_items(value, kinds=CONTAINERS)]
            if is_of(value, MUTABLE_CONTAINERS):
                base: Any = next(kind for kind in (OrderedDict, *MUTABLE_CONTAINERS) if is_of(value, kind))
                yield partial(_refill, value, base, _content(value, base))
            elif is_of(value, torch.Tensor) and _is_plain(value):
                yield partial(_put_back, value, value.data, value.detach().to("cpu", copy=True))
            elif is_generator(value):
                yield partial(set_generator_state, value, generator_state(value, of_base=True), of_base=True)


def _content(container: Any, base: Any) -> list[tuple[Any, ...]]:
    return list(base.items(container) if issubclass(base, dict) else zip(base.__iter__(container)))


def _refill(container: Any, base: Any, before: list[tuple[Any, ...]]) -> None:
    if [*map(id, chain(*_content(container, base)))] == [*map(id, chain(*before))]:
        return
    base.clear(container)
    add = base.__setitem__ if issubclass(base, dict) else getattr(base, "add", None) or base.append
    for entry in before:
        add(container, *entry)


def _is_plain(tensor: torch.Tensor) -> bool:
    if is_of(tensor, nn.Parameter) or hasattr(type(tensor), "__tensor_flatten__") or nn.parameter.is_lazy(tensor):
        return False
    return tensor.layout is torch.strided and not (tensor.requires_grad or tensor.is_meta or tensor.is_quantized)


def _put_back(tensor: torch.Tensor, data: torch.Tensor, before: torch.Tensor) -> None:
    """`data` has the tensor's memory and shape from before. A snapshot may be reading an unchanged tensor."""
    if not tensor.is_set_to(data):
        tensor.data = data
    if not flat_bytes(data.cpu().resolve_conj().contiguous()).equal(flat_bytes(before.resolve_conj().contiguous())):
        data.copy_(before)
    if tensor.grad_fn is not None and tensor._base is None:
        tensor.detach_()
