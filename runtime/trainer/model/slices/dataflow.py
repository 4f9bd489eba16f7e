"""Follows the tensors of each region while the unsliced model is traced.

A slice's values may leave it only through the join, and its gradients only through the fork. Any other path can give
the right result in one process and a wrong one in a group, so comparison.py cannot find it.
"""

from collections.abc import Hashable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from typing import Any, Final

import torch
from torch.utils.weak import WeakIdKeyDictionary

from ..nested_tensors import replace_tensors, tensors_in
from ..side_effects import has_hooks
from .forward import Forward, replaced, wrapping
from .plan import Region, parameters_in

_BEFORE, _BETWEEN, _COLWISE, _AFTER = range(4)
"""Where a call is: before its first column-wise layer, between its layers, in a column-wise one, or past the join."""
_ESCAPES: Final = "one of its weights or intermediate results is used elsewhere"


@dataclass(frozen=True, slots=True)
class Example:
    """One call that represents all calls with the same operations and shapes."""

    arguments: Any
    training: tuple[bool, ...]
    """The mode of each of the region's modules."""
    regions: list[Region] = field(default_factory=list)


class _Visit:
    """The tensors, by id, that one call of a region reads and makes in each phase."""

    def __init__(self, region: Region, arguments: Any) -> None:
        self.region = region
        self.phase = _BETWEEN if region.rowwise is None else _BEFORE
        self.tensors: dict[int, torch.Tensor] = {}
        self.arguments = self.ids(tensors_in(arguments))
        self.read: list[set[int]] = [set() for _ in range(4)]
        self.made: list[set[int]] = [set() for _ in range(4)]
        self.input: set[int] = set()
        self.joined: set[int] = set()
        self.nests = False
        self.operations: list[Hashable] = []

    def ids(self, tensors: Iterable[torch.Tensor]) -> set[int]:
        found = {id(tensor): tensor for tensor in tensors}
        self.tensors |= found
        return {*found}

    def layer(self, rowwise: bool, forward: Forward, /, *args: Any, **kwargs: Any) -> Any:
        if self.phase == _AFTER or (rowwise and self.phase == _BEFORE):
            self.region.refuse("it does not call its rowwise layer once, after its colwise layers")
        self.input = self.input or self.ids(tensors_in((args, kwargs)))
        self.phase = _BETWEEN if rowwise else _COLWISE
        self.operations.append(rowwise)
        result = forward(*args, **kwargs)
        self.phase = _AFTER if rowwise else _BETWEEN
        self.joined = self.ids(tensors_in(result)) if rowwise else set()
        return result


class Dataflow:
    """Decides where each region forks and which parameters its slices share, and collects examples to compare."""

    def __init__(self, regions: Sequence[Region]) -> None:
        self._regions = [region for region in regions if region.problem is None]
        self.examples: dict[Hashable, Example] = {}
        self.called: set[Region] = set()
        self._visits: list[_Visit] = []
        self._owners = WeakIdKeyDictionary({getattr(*place): one for one in self._regions for place in one.dims})
        """Tensors that will differ between the slices -> their region."""

    @property
    def path(self) -> str:
        """The path of the region in which the trace is, or an empty string."""
        return self._visits[-1].region.path if self._visits else ""

    def watching(self) -> AbstractContextManager[None]:
        """Wrap a trace that reports to operation()."""
        return replaced(wrapping(region.module, self._call, region) for region in self._regions)

    def operation(self, name: str, read: list[torch.Tensor], made: list[torch.Tensor]) -> None:
        """Record an operation anywhere in the model or the loss. `made` includes the tensors that it modified."""
        for region in filter(None, map(self._owners.get, read)):
            if not any(visit.region is region for visit in self._visits):
                region.refuse(_ESCAPES)
        for visit in self._visits:
            visit.read[visit.phase] |= visit.ids(read)
            visit.made[visit.phase] |= visit.ids(made)
            visit.operations.append((name, *(tensor.shape for tensor in made)))

    def _call(self, region: Region, forward: Forward, /, *args: Any, **kwargs: Any) -> Any:
        for outer in self._visits:
            outer.nests |= outer.phase == _BEFORE
            if outer.phase in (_BETWEEN, _COLWISE):
                outer.region.refuse("its slices would call another sliced module")
        with torch._C.DisableTorchFunction():
            arguments = replace_tensors((args, kwargs), _detached, in_place=False)
        self._visits.append(visit := _Visit(region, (args, kwargs)))
        held = [*_held_by((args, kwargs), set())]
        layers = [] if region.rowwise is None else [*region.colwise, region.rowwise]
        with replaced(wrapping(layer, visit.layer, layer is region.rowwise) for layer in layers):
            result = forward(*args, **kwargs)
        self._visits.pop()
        if [*map(id, held)] != [*map(id, _held_by((args, kwargs), set()))]:
            region.refuse("it stores tensors in an argument (for a key-value cache, set use_cache=False)")
        visit.read[_AFTER] |= visit.ids(tensors_in(result)).difference(*visit.made)  # passed through
        if region.rowwise is None:
            visit.joined = visit.ids(tensors_in(result))
        with torch._C.DisableTorchFunction():
            self._judge(visit)
            weights = [(p.shape, region.dims.get(place)) for place, p in parameters_in(region.module).items()]
        training = tuple(module.training for module in region.module.modules())
        kind = (*map(type, region.module.modules()), training, region.forks_late, *weights, *visit.operations)
        self.examples.setdefault(kind, Example(arguments, training)).regions.append(region)
        return result

    def _judge(self, visit: _Visit) -> None:
        region, read, made = visit.region, visit.read, visit.made
        late = visit.nests or bool(read[_AFTER] & (visit.arguments | made[_BEFORE]))
        inner = (made[_BETWEEN] | made[_COLWISE] | (set() if late else made[_BEFORE])) - visit.joined
        outside = read[_AFTER] | (read[_BEFORE] if late else set())
        parameters = parameters_in(region.module)
        if region not in self.called:
            self.called.add(region)
            region.forks_late = late
            region.common = [place for place, p in parameters.items() if id(p) not in outside and place != region.bias]
        if late != region.forks_late or not visit.joined:
            region.refuse("it does not use its layers in the same way in every call")
        weights = {id(parameters[place]) for place in (*region.common, *region.dims, region.bias) if place}
        if made[_BEFORE].union(inner) & visit.arguments:
            region.refuse("it modifies an argument in place")
        if outside & (inner | weights):
            region.refuse(_ESCAPES)
        entering = read[_BETWEEN] | (read[_COLWISE] - visit.input if late else read[_COLWISE] | read[_BEFORE])
        entering -= inner | visit.joined | weights | (set() if late else visit.arguments)
        if any(visit.tensors[known].requires_grad for known in entering):
            region.refuse("its slices would use a tensor whose gradient cannot be summed over them")
        for module in list(region.module.modules())[1:]:
            if has_hooks(module) or module._forward_pre_hooks:
                region.refuse(f"a hook on its {type(module).__name__} would see only slices")
        self._owners.update({visit.tensors[known]: region for known in inner})


def _held_by(value: Any, seen: set[int]) -> Iterator[torch.Tensor]:
    """Yield the tensors in containers, and in the attributes of plain objects such as caches."""
    if isinstance(value, torch.Tensor):
        yield value
    elif id(value) not in seen and not callable(value):
        seen.add(id(value))
        members = value if isinstance(value, (tuple, list, Mapping)) else getattr(value, "__dict__", ())
        for member in members.values() if isinstance(members, Mapping) else members:
            yield from _held_by(member, seen)


def _detached(tensor: torch.Tensor) -> torch.Tensor:
    return tensor.detach().requires_grad_(tensor.requires_grad)
