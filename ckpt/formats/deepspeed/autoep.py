"""The experts of DeepSpeed's AutoEP, which stacks each rank's experts in tensors of the same names. No I/O.

    ep = 2, 4 experts      rank 0: mlp.experts.w1 [2, ...]  ──▶ rows 0, 1 of mlp.experts.w1 [4, ...]
                           rank 1: mlp.experts.w1 [2, ...]  ──▶ rows 2, 3

Below ZeRO-3, each expert's weights also have a file, under names such as mlp.experts.w1.3.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass, fields, replace
from typing import Any

from ...universal.errors import UnsupportedError
from ...universal.model import Role, Slab
from ..builder import Builder
from .files import GATHER


def stacks_of(model: Mapping[str, Any]) -> dict[str, Mapping[str, Any]]:
    """Map each stacked tensor to what a rank's model file records about its layer. Raises UnsupportedError."""
    layers = model.get("ds_autoep_layers") or model.get("autoep_layers") or ()
    for layer in layers:
        ranks = (layer.get("expert_placement") or {}).get("ranks") or ()
        placed = [list(rank["experts"]) for rank in ranks]
        each = layer["num_local_experts"]
        if placed and placed != [list(range(first, first + each)) for first in range(0, layer["num_experts"], each)]:
            raise UnsupportedError("this placement of AutoEP's experts is not supported", experts=placed, next=GATHER)
    return {f"{layer['expert_key_prefix']}.{part}": layer for layer in layers for part in ("w1", "w2", "w3")}


def router_aliases(model: Mapping[str, Any]) -> dict[str, str]:
    """Return the second names of the routers' tensors. AutoEP registers a router again under the name `gate`."""
    module = model.get("module") or {}
    blocks = {layer["expert_key_prefix"].removesuffix("experts") for layer in stacks_of(model).values()}
    pairs = ((name, name.partition("router.")) for name in (module if blocks else ()))
    found = {f"{block}gate.{rest}": name for name, (block, _, rest) in pairs if block in blocks}
    return {alias: owner for alias, owner in found.items() if alias in module}


@dataclass(slots=True)
class Stacked(Builder):
    """The builder of one of `count` equal blocks of rows, which adds its flat pieces to the complete tensors."""

    index: int = 0
    count: int = 1

    @classmethod
    def of(cls, builder: Builder, index: int, count: int) -> Stacked:
        """Create a builder that shares its contents with `builder`."""
        return cls(**{part.name: getattr(builder, part.name) for part in fields(Builder)}, index=index, count=count)

    def add(
        self, name: str, state: str, dtype: str, shape: tuple[int, ...], slab: Slab | None, *, role: Role = "param"
    ) -> None:
        """See Builder."""
        if slab is not None:
            assert slab.flat is not None
            first = self.index * math.prod(shape)
            slab = replace(slab, flat=(first + slab.flat[0], first + slab.flat[1]))
        Builder.add(self, name, state, dtype, (shape[0] * self.count, *shape[1:]), slab, role=role)
