"""Mixture of experts in DeepSpeed's files: maps each rank's local experts to the model's experts.

    ep = 2, 4 experts      rank 0: ...deepspeed_experts.0, .1  ──▶ experts 0, 1
                           rank 1: ...deepspeed_experts.0, .1  ──▶ experts 2, 3     same names, different tensors

Weights are stored in one file per expert, under the model's names. Optimizer states are stored in each rank's
partition, under local names. In DeepSpeed's order, rank r has expert-parallel rank r % ep and shares its experts with
ranks r + ep, r + 2 ep, and so on.

Invariant: each expert parameter comes from exactly one expert-parallel rank.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from ...universal.errors import CorruptError
from ..builder import Builder
from ..torch_files.read import Stored, is_counts, read_torch
from .files import DeepSpeedFiles, check_layers
from .modules import Shapes, shapes_of
from .zero import Rename

LOCAL: Final = re.compile(r"(.*deepspeed_moe\.experts\.deepspeed_experts)\.(\d+)\.(.+)")


@dataclass(frozen=True, slots=True)
class Experts:
    """The number of experts per rank and in total for each expert layer, keyed by the layer's name prefix."""

    local: Mapping[str, int]
    total: Mapping[str, int]

    @classmethod
    def of(cls, models: Iterable[Mapping[str, Any]], files: DeepSpeedFiles) -> Experts:
        """Derive the counts from parameter names and num_experts. Raises IncompleteError for missing expert files."""
        local: dict[str, int] = {}
        counts: list[int] = []
        for model in models:
            for group in shapes_of(model, ""):
                for name in group:
                    if match := LOCAL.fullmatch(name):
                        local[match[1]] = max(local.get(match[1], 0), int(match[2]) + 1)
            listed = model.get("num_experts") or ()
            counts = [*counts, *listed] if isinstance(listed, (list, tuple)) else counts
        if not local:
            return cls({}, {})
        # Only the order links counts to layers, so the counts are unambiguous only if they are all equal.
        if not is_counts(tuple(counts)) or len(set(counts)) != 1 or len(counts) not in (1, len(local)):
            raise CorruptError(
                "cannot determine the number of experts in each layer", layers=sorted(local), counts=counts
            )
        total = dict.fromkeys(local, counts[0])
        for prefix, count in local.items():
            if total[prefix] % count:
                raise CorruptError(
                    "the experts do not divide evenly over the ranks", name=prefix, total=total, local=count
                )
        check_layers(files, set(), dict(enumerate(counts)))
        return cls(local, total)

    def parts(self, shapes: Shapes, dp: int) -> list[tuple[range, Rename]]:
        """Return, for a group, each set of data-parallel ranks that shares its parameters, with a renaming function."""
        prefixes = {match[1] for match in map(LOCAL.fullmatch, shapes) if match}
        if not prefixes:
            return [(range(dp), str)]
        sizes = {self.total[prefix] // self.local[prefix] for prefix in prefixes}
        if len(sizes) != 1 or not all(LOCAL.fullmatch(name) for name in shapes) or dp % (ep := sizes.pop()):
            raise CorruptError("one group has experts with different expert-parallel sizes", names=sorted(prefixes))
        return [(range(rank, dp, ep), self.rename(rank)) for rank in range(ep)]

    def rename(self, rank: int) -> Rename:
        """Return a function that maps this expert-parallel rank's local names to the model's names."""

        def renamed(name: str) -> str:
            match = LOCAL.fullmatch(name)
            if match is None:
                return name
            return f"{match[1]}.{int(match[2]) + rank * self.local[match[1]]}.{match[3]}"

        return renamed

    def add_weights(self, builder: Builder, root: Path, files: DeepSpeedFiles) -> None:
        """Add each expert's weights from its file."""
        for file in files.experts.values():
            tensors = read_torch(root, file)
            if not isinstance(tensors, dict):
                raise CorruptError("the expert file does not contain a dictionary", file=file)
            for name, tensor in tensors.items():
                if isinstance(tensor, Stored):
                    builder.add_tensor(str(name), "weight", tensor)
