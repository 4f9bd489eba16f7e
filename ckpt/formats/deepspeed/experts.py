"""Mixture of experts in DeepSpeed's files: maps each rank's local experts to the model's experts.

    ep = 2, 4 experts      rank 0: ...deepspeed_experts.0, .1  ──▶ experts 0, 1
                           rank 1: ...deepspeed_experts.0, .1  ──▶ experts 2, 3     same names, different tensors

Weights are stored in one file per expert, under the model's names. Optimizer states are stored in each rank's
partition, under local names. In DeepSpeed's order, rank r has expert-parallel rank r % ep and shares its experts with
ranks r + ep, r + 2 ep, and so on. With use_data_before_expert_parallelism, consecutive ranks share them instead.
autoep.py describes the other kind of experts.

Invariant: each expert parameter comes from exactly one expert-parallel rank.
"""

import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any, Final

from ...universal.errors import UnsupportedError
from ...universal.geometry import full_box
from ..builder import Builder
from ..torch_files.read import Stored, is_counts
from .autoep import Stacked, stacks_of
from .files import GATHER, RANKS_MAX, DeepSpeedFiles, check_layers
from .layers import tensors_in_file
from .modules import Shapes, add_value, buffers_of, shapes_of
from .zero import Rename

LOCAL: Final = re.compile(r"(.*deepspeed_moe\.experts\.deepspeed_experts)\.(\d+)\.(.+)")

DATA_FIRST: Final = "use_data_before_expert_parallelism"


@dataclass(frozen=True, slots=True)
class Experts:
    """The experts of one model-parallel rank."""

    model: Mapping[str, Any]
    weights: Mapping[str, Stored]
    total: Mapping[str, int]
    """The number of experts in each of DeepSpeed's own expert layers, by its name prefix, in the model's order."""

    @classmethod
    def of(cls, root: Path, files: DeepSpeedFiles, model: Mapping[str, Any], mp: int) -> Experts:
        """List the experts' files. Raises IncompleteError if one is missing."""
        counts = model.get("num_experts")
        if isinstance(counts, list) and is_counts(tuple(counts)):
            check_layers(files, set(), {(layer, mp): min(count, RANKS_MAX) for layer, count in enumerate(counts)})
        weights: dict[str, Stored] = {}
        for (_, _, rank), file in sorted(files.experts.items()):
            weights |= tensors_in_file(root, file) if rank == mp else {}
        return cls(model, weights, _counted(weights))

    def parts(self, builder: Builder, shapes: Shapes, dp: int, sharing: int) -> Iterator[tuple[Builder, range, Rename]]:
        """Yield each set of data-parallel ranks that shares a group's parameters, with its builder and its names.

        `sharing` is the size of such a set, or 0 if the files do not record it.
        """
        stacks = stacks_of(self.model)
        local = _counted(shapes)
        sizes = {stacks[name]["ep_size"] for name in shapes if name in stacks}
        sizes |= {dp // sharing if sharing else self.total[prefix] // count for prefix, count in local.items()}
        ep = max(sizes, default=1)
        is_pure = all(map(LOCAL.fullmatch, shapes)) or shapes.keys() <= stacks.keys()
        if len(sizes) > 1 or dp % ep or (ep > 1 and not is_pure):
            message = "an optimizer group that mixes expert-parallel sizes is not supported"
            raise UnsupportedError(message, names=list(shapes)[:8], next=GATHER)
        is_data_first = (self.model.get("ds_config") or {}).get(DATA_FIRST)
        for rank in range(ep):
            ranks = range(rank * dp // ep, (rank + 1) * dp // ep) if is_data_first else range(rank, dp, ep)
            if local:
                yield builder, ranks, partial(self._renamed, rank=rank, ep=ep)
            else:
                yield Stacked.of(builder, rank, ep) if ep > 1 else builder, ranks, str

    def _renamed(self, name: str, *, rank: int, ep: int) -> str:
        match = LOCAL.fullmatch(name)
        return f"{match[1]}.{int(match[2]) + rank * self.total[match[1]] // ep}.{match[3]}" if match else name

    def add_weights(self, builder: Builder) -> None:
        """Add each expert's weights. Call it after adding the master copies, which show what is trained."""
        stacks = stacks_of(self.model)
        buffers = buffers_of(self.model, "")
        lists_trained = bool(shapes_of(self.model, ""))
        for name, tensor in self.weights.items():
            stack, _, row = name.rpartition(".")
            is_trained = (stack if stack in stacks else name, "fp32") in builder.facts or not lists_trained
            if stack in stacks and row.isdigit():
                rows = replace(tensor, shape=(1, *tensor.shape), strides=(0, *tensor.strides))
                slab = rows.slab(((int(row), int(row) + 1), *full_box(tensor.shape)))
                shape = (stacks[stack]["num_experts"], *tensor.shape)
                builder.add(stack, "weight", tensor.dtype, shape, slab, role="param" if is_trained else "frozen")
            elif match := LOCAL.fullmatch(name):
                is_buffer = f"{match[1]}.0.{match[3]}" in buffers
                add_value(builder, name, tensor, is_buffer=is_buffer, is_trained=is_trained)


def _counted(names: Iterable[str]) -> dict[str, int]:
    """Return the number of experts that the names show for each layer."""
    found: dict[str, int] = {}
    for match in filter(None, map(LOCAL.fullmatch, names)):
        found[match[1]] = max(found.get(match[1], 0), int(match[2]) + 1)
    return found
