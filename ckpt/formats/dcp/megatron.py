"""What Megatron-core makes of a distributed checkpoint: its names, its flat blocks, its folder's pointer.

    runs/latest_checkpointed_iteration.txt  "2"  ──▶  runs/iter_0000002/{.metadata, metadata.json, __0_0.distcp}

    w [4, 3] cut into blocks [2, 3]  ──▶  optimizer.state.exp_avg.w [2, 1, 6]      before 0.14, with the distributed
                                                                                   optimizer: each block is one row

Invariant: a state that is given to a parameter has its shape, element for element.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator
from itertools import product
from pathlib import Path
from typing import Any, Final

from ...universal.disk import explained
from ...universal.errors import IncompleteError
from ...universal.geometry import boxes_of_flat, row_major
from ...universal.model import Box
from ...universal.retention import ITERATION, read_pointer
from ..torch_files.read import number, read_torch
from .paths import Meaning, client, state_of, unique

BUCKETS: Final = (
    "Megatron's dp_reshardable optimizer format, which has buckets in place of parameters, is kept as values; "
    "to have its states, save with --dist-ckpt-optim-fully-reshardable"
)
Shape = tuple[int, ...]


def pointed_to(folder: Path) -> Path | None:
    """The newest checkpoint of a run's folder, as Megatron finds it; None if the folder has no such pointer."""
    pointer = folder / ITERATION
    if not pointer.is_file():
        return None
    with explained(pointer, "reading which checkpoint is the newest"):
        text = read_pointer(pointer)[:64]
    if text != "release" and not (text.isascii() and text.isdigit()):
        raise IncompleteError("a pointer that names no iteration", file=ITERATION, text=repr(text))
    found = folder / ("release" if text == "release" else f"iter_{int(text):07d}")
    if not found.is_dir():
        raise IncompleteError("the newest checkpoint of the folder is not there", file=ITERATION, missing=found.name)
    return found


def where(names: Iterable[str]) -> dict[str, Meaning]:
    """The meaning of each name: optimizer.state.exp_avg.NAME; what belongs to ranks has /shard_ in it."""
    return unique({name: _meaning(name) for name in names})


def _meaning(name: str) -> Meaning:
    parts = name.split(".")
    if "/shard_" in name or is_bucket(name):
        return client(name)
    if parts[0] == "optimizer" and len(parts) > 3 and parts[1] == "state":
        return state_of(".".join(parts[3:]), parts[2])
    if parts[0] in ("optimizer", "opt_param_scheduler", "rng_state", "iteration"):
        return client(name)
    return Meaning("value", name)


def is_bucket(name: str) -> bool:
    """Whether a key belongs to a layout of the optimizer that has no parameters."""
    parts = name.split(".")
    return "optimizer" in parts[:2] and "distributed" in parts[:3]


COMMON: Final = "common.pt"
"""What is no tensor; in the distributed files themselves since 2026, as common_state/shard_0_1."""


def common_of(root: Path, values: dict[str, Any]) -> dict[str, Any]:
    """The job's values that all ranks share: arguments, scheduler, the optimizer's groups."""
    value = read_torch(root, COMMON) if (root / COMMON).is_file() else values.get("common_state/shard_0_1")
    while isinstance(value, (list, tuple)) and len(value) == 1:
        value = value[0]
    return value if isinstance(value, dict) else {}


def steps_in(root: Path, value: Any) -> set[float]:
    """Steps that an optimizer keeps for all of its parameters: in its groups, or beside its states."""
    if isinstance(value, (list, tuple)):
        return {step for item in value for step in steps_in(root, item)}
    if not isinstance(value, dict):
        return set()
    own = {step for key in ("step", "common_step") if (step := number(root, value.get(key))) is not None}
    return own.union(*(steps_in(root, item) for item in value.values()))


# ---- flat blocks ----------------------------------------------------------------------------------------------


def block_of(shape: Shape, stored: Shape) -> Shape | None:
    """The block that each row of a flat state is, if that is what `stored` is of a parameter of `shape`."""
    cuts = stored[:-1]
    if len(cuts) != len(shape) or any(not n or length % n for length, n in zip(shape, cuts, strict=True)):
        return None
    block = tuple(length // n for length, n in zip(shape, cuts, strict=True))
    return block if math.prod(block) == stored[-1] else None


def unflattened(block: Shape, offsets: Shape, sizes: Shape, strides: Shape) -> Iterator[tuple[Box, int, Shape]]:
    """A part of a flat state as boxes of the parameter: (box, its first element in the part, steps of its dims).

    `offsets`, `sizes`: of the part, in the state's stored shape. `strides`: of the part in memory, in elements.
    """
    low, high = offsets[-1], offsets[-1] + sizes[-1]
    steps = tuple(step * strides[-1] for step in row_major(block))
    for place in product(*(range(size) for size in sizes[:-1])):
        row = sum(at * step for at, step in zip(place, strides, strict=False))
        corner = [(first + at) * length for first, at, length in zip(offsets, place, block, strict=False)]
        for box in boxes_of_flat((low, high), block):
            first = sum(start * step for (start, _), step in zip(box, steps, strict=True)) - low * strides[-1]
            moved = tuple((start + at, stop + at) for (start, stop), at in zip(box, corner, strict=True))
            yield moved, row + first, steps
