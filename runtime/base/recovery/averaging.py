"""What both APIs need to rebuild a layer from others: its kind, and the average that a recipe asks for. No I/O."""

import hashlib
import re
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

from torch import nn

from holdfast.ckpt.universal.model_names import unwrapped
from holdfast.proto.recovery.kinds import Kind, component_of
from holdfast.proto.recovery.neighbours import Copy, Recipe

from ..state.inspection import is_of

_NO_ROLE: Final = re.compile(r"^_|^training$|(^|_)(i|id|idx|index|num|number|depth|name|prefix|layer)$")
"""Attributes that are private, or that only number or name a block."""


def kind_of(block: nn.Module, tensors: Sequence[object], path: str, extras: Sequence[object] = ()) -> Kind:
    """Observe the block at `path`, which may be empty. `tensors` and `extras` describe those in and outside it."""
    modules = {unwrapped(name): module for name, module in block.named_modules()}  # without torch's wrappers
    return Kind(
        block=_hash([type(modules[""]).__name__, *tensors]),
        component=_hash(component_of(path)) if path else "",
        role=_hash([_settings(module) for module in modules.values() if next(module.parameters(), None) is not None]),
        extras=_hash(extras) if extras else "",
    )


def _settings(module: nn.Module) -> tuple[str, list[tuple[str, int | str]]]:
    """Return a module's class, flags, sizes and names of modes. Floats are left out: rates often grow with depth."""
    plain = [(name, value) for name, value in vars(module).items() if is_of(value, (int, str))]
    return type(module).__name__, sorted(setting for setting in plain if not _NO_ROLE.search(setting[0]))


def _hash(value: object) -> str:
    return hashlib.sha256(repr(value).encode()).hexdigest()[:8]


def combine(recipe: Recipe, fetch: Callable[[int, int], Mapping[str, Any]]) -> dict[str, Any]:
    """Compute the tensors of `recipe.layer`. `fetch(layer, rank)` returns a live rank's tensors of a layer, by name."""
    if isinstance(recipe, Copy):
        return dict(fetch(recipe.from_layer, recipe.from_rank))
    fetched = [fetch(term.layer, term.rank) for term in recipe.terms]
    weights = [term.weight for term in recipe.terms]
    made = {name: tensor for tensors in fetched for name, tensor in tensors.items()}
    common = [name for name in made if all(name in tensors for tensors in fetched)]
    return made | {name: blend([tensors[name] for tensors in fetched], weights) for name in common}


def blend(tensors: Sequence[Any], weights: Sequence[float]) -> Any:
    """Return the weighted average or, for non-floating-point tensors such as counters, the most heavily weighted one.

    The sum is computed in the tensors' dtype, so pass 16-bit tensors as float32.
    """
    if not tensors[0].is_floating_point():
        return tensors[max(range(len(weights)), key=lambda i: weights[i])]
    total = tensors[0] * weights[0]
    for tensor, weight in zip(tensors[1:], weights[1:], strict=True):
        total = total + tensor * weight
    return total / sum(weights)
