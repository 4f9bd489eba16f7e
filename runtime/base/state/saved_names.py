"""Records how save_pretrained() renames, splits and joins a model's tensors, by watching it convert empty ones.

ckpt/universal/saved_names/view.py defines the recipes. Invariant: a tensor that an unknown operation has produced or
changed has no recipe, and then nothing is recorded, so that an export never has wrong values.
"""

import os
import weakref
from collections.abc import Mapping
from functools import lru_cache
from itertools import accumulate, pairwise
from typing import Any

import torch
from torch.overrides import TorchFunctionMode

from ..compat.features import SAVED_NAMES
from ..compat.framework_tables import TRANSFORMERS
from .transformers_names import complete_shape


def saved_names(model: Any, own: Mapping[str, torch.Tensor]) -> dict[str, Any]:
    """Return the checkpoint's topic for a model with the tensors `own`. It is empty if they are saved as they are."""
    return _traced(weakref.ref(model), tuple((name, complete_shape(tensor)) for name, tensor in own.items()))


@lru_cache(maxsize=8)  # protect() describes a model whenever a tensor is replaced, and many experts take seconds
def _traced(model: weakref.ref[Any], own: tuple[tuple[str, tuple[int, ...]], ...]) -> dict[str, Any]:
    TRANSFORMERS.require(SAVED_NAMES)
    from transformers.core_model_loading import revert_weight_conversion

    empty = {name: torch.empty(shape, device="meta") for name, shape in own}
    tracer = _Tracer(empty)
    with tracer:
        saved = revert_weight_conversion(model(), empty)
    recipes = {name: tracer.recipes.get(tensor) for name, tensor in saved.items()}
    if None in recipes.values():
        return {"tensors": len(own)}
    shapes = {recipe: tuple(tensor.shape) for tensor, recipe in tracer.recipes.items()}
    changed = {name: recipe for name, recipe in _compact(recipes, shapes).items() if recipe != name}
    return {"tensors": len(own), "recipes": changed} if changed else {}


class _Tracer(TorchFunctionMode):
    def __init__(self, tensors: Mapping[str, torch.Tensor]) -> None:
        super().__init__()
        self.recipes: dict[torch.Tensor, Any] = {
            tensor: ("tensor", name, tuple(tensor.shape)) for name, tensor in tensors.items()
        }

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        outputs = result if isinstance(result, (list, tuple)) else [result]
        if func.__name__ == "__setitem__" or (func.__name__.endswith("_") and args and result is args[0]):
            self.recipes.clear()  # it may have changed any tensor through a view
        elif args and outputs and isinstance(outputs[0], torch.Tensor):
            self.recipes.update(zip(outputs, self._derived(func.__name__, args, kwargs or {}, outputs), strict=False))
        return result

    def _derived(self, operation: str, args: Any, kwargs: Any, outputs: Any) -> list[Any]:
        """Return the recipe of each output, or nothing."""
        inputs = args[0] if operation == "cat" else args[:1]
        known = [self.recipes.get(tensor) if isinstance(tensor, torch.Tensor) else None for tensor in inputs]
        if None in known or outputs[0].dtype != inputs[0].dtype:
            return []

        def dim_at(position: int, keyword: str = "dim") -> int:
            return int((args[position] if len(args) > position else kwargs.get(keyword, 0)) % inputs[0].ndim)

        match operation:
            case "contiguous" | "clone" | "detach":
                return known
            case "reshape" | "view" | "squeeze" | "unsqueeze" | "flatten":
                return [("reshape", known[0], tuple(outputs[0].shape))]
            case "transpose":
                return [("transpose", known[0], dim_at(1, "dim0"), dim_at(2, "dim1"))]
            case "cat":
                return [("concat", tuple(known), dim_at(1))]
            case "chunk" | "split":
                dim = dim_at(2)
                bounds = pairwise(accumulate((part.shape[dim] for part in outputs), initial=0))
                return [("slice", known[0], dim, low, high) for low, high in bounds]
        return []


def _compact(recipes: Mapping[str, Any], shapes: Mapping[Any, tuple[int, ...]]) -> dict[str, Any]:
    """Write the experts of one tensor as one recipe, because a large model has tens of thousands."""
    found = dict(recipes)
    stacks: dict[Any, dict[int, str]] = {}
    for name, recipe in recipes.items():
        match recipe:
            case ("tensor", own, _):
                found[name] = own
            case ("reshape", ("slice", stack, 0, index, _), shape) if shape == shapes[stack][1:]:
                stacks.setdefault(stack, {})[index] = name
    for stack, names in stacks.items():
        prefix = os.path.commonprefix(list(names.values()))  # noqa: RUF071 - these are not paths
        pattern = f"{prefix}*{names.get(0, '')[len(prefix) + 1 :]}"
        if names == {index: pattern.replace("*", str(index)) for index in range(shapes[stack][0])}:
            for name in names.values():
                del found[name]
            found[pattern] = ("unstack", stack, 0)
    return found
