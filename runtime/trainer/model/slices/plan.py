"""Reads a tensor-parallel plan, and finds the regions that it describes.

A region is the smallest module around a row-wise linear layer and its column-wise ones, such as attention or an MLP,
or a module that holds the weights of all experts.

A region must lie inside a block, and attention must take its number of heads from the tensors' shapes. A module of
experts needs `num_experts`, `forward(tokens, chosen, weights)` and weights that are stacked along their first dim. It
must compute each token independently, without a capacity limit.
"""

import re
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, Final

import torch
from torch import nn

from holdfast.ckpt.universal.model_names import WRAPPED, unwrapped
from holdfast.proto.errors import ConfigError

from ..traced_layout import ModelParts, join

Place = tuple[nn.Module, str]
"""Where a parameter is registered. The tensor there changes with the layer if it is tied."""
_STYLES: Final = {
    **dict.fromkeys(("colwise", "ColwiseParallel"), "colwise"),
    **dict.fromkeys(("rowwise", "RowwiseParallel"), "rowwise"),
    **dict.fromkeys(("experts", "ep_dispatch_experts", "moe_tp_experts"), "experts"),
}


@dataclass(eq=False, slots=True)
class Region:
    """A module whose forward runs once for each slice. plan.py, dataflow.py and model.py fill it in, in this order."""

    path: str
    module: nn.Module
    entry: str
    """The entry of the plan that errors name."""
    rowwise: nn.Module | None = None
    """None for experts."""
    colwise: list[nn.Module] = field(default_factory=list)
    dims: dict[Place, int] = field(default_factory=dict)
    """The parameters of which a slice uses a part, and the dim along which they are sliced."""
    bias: Place | None = None
    """The row-wise layer's bias, which is added to the sum."""
    forks_late: bool = False
    """Whether the slices begin at the column-wise layers instead of the module's arguments, as a residual requires."""
    common: list[Place] = field(default_factory=list)
    """The parameters that are complete on every member, and whose gradient is a sum over the slices."""
    problem: str | None = None
    """Why the region cannot be sliced."""

    def refuse(self, why: str) -> None:
        """Record a problem, unless there is an earlier one."""
        self.problem = self.problem or why


def problems_of(regions: Iterable[Region]) -> str:
    """List why regions cannot be sliced, with those of equal blocks together. Empty if all can."""
    paths: dict[tuple[str, str], list[str]] = {}
    for region in regions:
        if region.problem is not None:
            paths.setdefault((re.sub(r"\.\d+\b", ".*", region.path), region.problem), []).append(region.path)
    return "; ".join(
        f"{found[0] if len(found) == 1 else f'{len(found)} of {pattern}'}: {why}"
        for (pattern, why), found in paths.items()
    )


def parameters_in(module: nn.Module) -> dict[Place, torch.Tensor]:
    """Return the parameters of a module and its descendants."""
    return {(one, key): p for one in module.modules() for key, p in one._parameters.items() if p is not None}


def find_regions(parts: ModelParts, plan: Mapping[str, Any] | None, slices: int) -> list[Region]:
    """Return the regions of the user's plan, or else of the model's. Raises ConfigError for a useless user's entry."""
    styles = dict(_own_styles(parts) if plan is None else _given_styles(parts, plan))
    columns = [path for path, (style, _) in styles.items() if style == "colwise"]
    around = {above for path in columns for above in _ancestors(path)}
    inside = {parts.paths[id(module)] for modules in parts.inner.values() for module in modules}
    regions: dict[str, Region] = {}
    unused = dict(styles)
    for path, (style, entry) in styles.items():
        home = path if style == "experts" else next((above for above in _ancestors(path) if above in around), "")
        if style != "colwise" and path in parts.modules and home in inside:
            region = regions.setdefault(home, Region(home, parts.modules[home], entry))
            _add_experts(region) if style == "experts" else _add_linear(region, parts.modules[path], 1)
            del unused[path]
    for path in columns:
        if owner := next((regions[above] for above in _ancestors(path) if above in regions), None):
            if path in parts.modules:
                _add_linear(owner, parts.modules[path], 0)
            else:
                parent, _, key = path.rpartition(".")
                owner.dims[parts.modules[parent], key] = 0
            del unused[path]
    for _, entry in unused.values() if plan is not None else ():
        raise ConfigError(
            f"tensor_plan entry {entry!r} cannot be sliced: only experts, and colwise layers together with a rowwise "
            "one, are sliced, and only inside the model's blocks"
        )
    registered = Counter(map(id, parameters_in(parts.model).values()))
    for region in regions.values():
        _check_weights(region, registered, slices)
    return list(regions.values())


def has_own_plan(model: nn.Module) -> bool:
    """Whether the model brings a plan that names some of its modules."""
    return any(_own_styles(ModelParts(model, {})))


def _ancestors(path: str) -> Iterator[str]:
    while path := path.rpartition(".")[0]:
        yield path


def _matches(parts: ModelParts, root: str, entry: str) -> list[str]:
    """A plan names modules with or without torch's wrappers."""
    pattern = re.compile(re.escape(unwrapped(join(root, entry))).replace(r"\*", "[^.]*"))
    outermost = (path for path in (*parts.modules, *parts.parameters) if path.rpartition(".")[2] not in WRAPPED)
    return [path for path in outermost if pattern.fullmatch(unwrapped(path))]


def _planned_root(parts: ModelParts) -> str:
    """The outermost transformers model. A PEFT wrapper forwards its attributes, but its paths are longer."""
    return next((path for path, module in parts.modules.items() if "tp_plan" in dir(module)), "")


def _own_styles(parts: ModelParts) -> Iterator[tuple[str, tuple[str, str]]]:
    root = _planned_root(parts)
    for attribute in ("tp_plan", "ep_plan"):
        for entry, style in (getattr(parts.modules[root], attribute, None) or {}).items():
            if style in _STYLES:
                yield from ((path, (_STYLES[style], entry)) for path in _matches(parts, root, entry))


def _given_styles(parts: ModelParts, plan: Mapping[str, Any]) -> Iterator[tuple[str, tuple[str, str]]]:
    for entry, style in plan.items():
        name = style if isinstance(style, str) else type(style).__name__
        if name not in _STYLES:
            raise ConfigError(f'tensor_plan entry {entry!r} is {name!r}: use "colwise", "rowwise" or "experts"')
        paths = _matches(parts, "", str(entry)) or _matches(parts, _planned_root(parts), str(entry))
        if not paths:
            raise ConfigError(
                f"tensor_plan entry {entry!r} matches nothing in {type(parts.model).__name__}: use a path from "
                "named_modules(), with * for an index"
            )
        yield from ((path, (_STYLES[name], entry)) for path in paths)


def _add_linear(region: Region, layer: nn.Module, dim: int) -> None:
    base = getattr(layer, "base_layer", layer)
    if not isinstance(base, nn.Linear) or "weight" not in base._parameters:
        return region.refuse(f"a {type(base).__name__} is not a plain nn.Linear")
    adapters = getattr(layer, "lora_A" if dim else "lora_B", None)
    for linear in (base, *(adapters.values() if isinstance(adapters, nn.ModuleDict) else ())):
        region.dims[linear, "weight"] = dim
        if not dim and linear.bias is not None:
            region.dims[linear, "bias"] = 0
    if not dim:
        return region.colwise.append(layer)
    if region.rowwise is not None:
        region.refuse("it has several rowwise layers, and each needs a module of its own with its colwise layers")
    region.rowwise, region.bias = layer, None if base.bias is None else (base, "bias")


def _add_experts(region: Region) -> None:
    count = vars(region.module).get("num_experts")
    if hasattr(region.module, "base_layer"):
        return region.refuse("its experts have an adapter")
    if {weight.shape[:1] for weight in region.module.parameters(recurse=False)} != {(count,)}:
        return region.refuse("the first dim of its parameters is not its attribute num_experts")
    region.dims |= {place: 0 for place, weight in parameters_in(region.module).items() if weight.shape[:1] == (count,)}


def _check_weights(region: Region, registered: Mapping[int, int], slices: int) -> None:
    for (module, key), dim in region.dims.items():
        weight = getattr(module, key)
        if weight.dim() <= dim or weight.shape[dim] % slices:
            region.refuse(f"{slices} slices do not divide a weight of shape {list(weight.shape)}")
        if registered[id(weight)] > 1:
            region.refuse("one of its weights is tied")
