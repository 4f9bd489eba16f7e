"""Refuses a step hook that changes gradients by a norm over the model, which would cover only one pipeline stage.

The hook's operations show from which layers' gradients each tensor is computed. A hook may read any gradient, and may
change one by those of a part of its stage, as clipping by value, by parameter or by block does.

Where a Python number comes from does not show. A hook that scales the entire stage by one is refused if that number is
the ratio of a round limit and a norm of the numbers that the hook has read. Otherwise it gets only a warning.
"""

import functools
import logging
import math
from collections import defaultdict
from collections.abc import Sequence
from fractions import Fraction
from typing import Any, Final

import torch
from torch.utils._pytree import tree_leaves

from holdfast.proto.errors import ConfigError

from .layers.state import ModelState

log = logging.getLogger(__name__)
_OTHER_STAGE: Final = -1
_EPSILONS: Final = (0.0, 1e-6, 1e-8)
_SCALING: Final = ("mul", "div")
_IN_PLACE_OPERATORS: Final = ("__imul__", "__idiv__", "__itruediv__")


class GradientSources:
    """Follows the operations of the hooks that precede one update."""

    def __init__(self, state: ModelState) -> None:
        self._layers = {weight: layer for (layer, _), weight in state.parameters.items()}
        self._stage = set(self._layers.values())
        self._sources: dict[int, set[int]] = {}
        """By the address of a tensor, because gradients share their storage."""
        self._gradients: set[int] = set()
        self._numbers: list[float] = []
        self._of_numbers: set[int] = set()
        self._scaled: defaultdict[float, set[int]] = defaultdict(set)
        """The layers whose gradients each number has scaled."""

    def note(self, name: str, args: Sequence[Any], result: Any) -> None:
        """Call after an operation, without a function mode. Raises ConfigError."""
        if name == "grad":
            self._note_access(args, result)
        elif name.startswith("_foreach_"):
            for index in range(len(args[0])):
                self.note(name.removeprefix("_foreach_"), [_at(index, value) for value in args], _at(index, result))
        else:
            self._note_computation(name, args, result)

    def _note_access(self, args: Sequence[Any], result: Any) -> None:
        weight, *assigned = args
        if assigned and weight in self._layers:
            self._check(self._sources_of(assigned))
        for address in _addresses(result):
            self._sources[address] = {self._layers.get(weight, _OTHER_STAGE)}
            if weight in self._layers:
                self._gradients.add(address)

    def _note_computation(self, name: str, args: Sequence[Any], result: Any) -> None:
        sources = self._sources_of(args)
        if type(result) is float:
            self._numbers += [abs(result)] if sources else []
            self._of_numbers |= sources
        is_gradient = not self._gradients.isdisjoint(_addresses(args[:1]))
        if is_gradient and any(word in name for word in _SCALING) and self._spans_stage(self._of_numbers):
            for number in (value for value in args if isinstance(value, float)):
                self._note_scaling(number, self._sources_of(args[:1]))
        is_in_place = name in _IN_PLACE_OPERATORS or (name.endswith("_") and not name.startswith("_"))
        is_in_place |= name == "data" and result is None
        written = _addresses(args[:1]) if is_in_place else []
        if is_gradient and is_in_place:
            self._check(sources)
        for address in (*written, *_addresses(result)):
            self._sources[address] = sources

    def _note_scaling(self, number: float, layers: set[int]) -> None:
        self._scaled[number] |= layers
        if self._spans_stage(self._scaled[number]) and _is_clipping_factor(number, self._numbers):
            self._check(self._scaled[number])
        _warn_of_number()

    def _sources_of(self, values: Sequence[Any]) -> set[int]:
        return {layer for address in _addresses(values) for layer in self._sources.get(address, ())}

    def _spans_stage(self, sources: set[int]) -> bool:
        return _OTHER_STAGE in sources or (len(sources) > 1 and sources == self._stage)

    def _check(self, sources: set[int]) -> None:
        if self._spans_stage(sources):
            raise ConfigError(
                "a step hook changes gradients by a norm that covers only its pipeline stage: clip with clip_norm=, "
                "or use stages=1"
            )


def _is_clipping_factor(number: float, read: Sequence[float]) -> bool:
    """A simple fraction such as 1 / 3 is a constant, even if it happens to fit a norm of low precision."""
    if not math.isfinite(number) or math.isclose(Fraction(number).limit_denominator(1 << 16), number, rel_tol=1e-13):
        return False
    norms = (math.hypot(*read), math.sqrt(sum(read)), sum(read), max(read), read[-1])
    totals = [norm + epsilon for norm in norms for epsilon in _EPSILONS if 0 < norm < math.inf]
    limits = [limit for total in totals for limit in (total * number, total / number)]
    return any(math.isclose(float(f"{limit:.4g}"), limit, rel_tol=1e-13) for limit in limits)


@functools.cache
def _warn_of_number() -> None:
    log.warning(
        "a step hook scales gradients by a number, and sees only those of its pipeline stage: if that number is a "
        "norm over the model, clip with clip_norm="
    )


def _at(index: int, value: Any) -> Any:
    return value[index] if isinstance(value, (list, tuple)) else value


def _addresses(value: Any) -> list[int]:
    tensors = [leaf for leaf in tree_leaves(value) if type(leaf) is torch.Tensor]
    return [tensor.data_ptr() for tensor in tensors if tensor.layout is torch.strided and tensor.numel()]
