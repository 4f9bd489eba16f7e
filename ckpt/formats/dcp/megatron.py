"""Megatron-core's conventions on top of DCP: key names, flattened optimizer state, and the run folder's pointer file.

    runs/latest_checkpointed_iteration.txt  "2"  ──▶  runs/iter_0000002/{.metadata, metadata.json, __0_0.distcp}

Before version 0.14, the distributed optimizer stores each block of a parameter as one flat row:

    w [4, 3] split into blocks [2, 3]  ──▶  optimizer.state.exp_avg.w [2, 1, 6]

Invariant: a state that is assigned to a parameter has the parameter's shape and element order.
"""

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
from .keys import Meaning, client, state_of, unique

BUCKETS: Final = (
    "Megatron's dp_reshardable optimizer format, which has buckets in place of parameters, is kept as values; "
    "to convert its states, save with --dist-ckpt-optim-fully-reshardable"
)
Shape = tuple[int, ...]


def pointed_to(folder: Path) -> Path | None:
    """Return a run folder's newest checkpoint as Megatron finds it, or None if there is no pointer file."""
    pointer = folder / ITERATION
    if not pointer.is_file():
        return None
    with explained(pointer, "reading which checkpoint is the newest"):
        text = read_pointer(pointer)[:64]
    if text != "release" and not (text.isascii() and text.isdigit()):
        raise IncompleteError("the pointer file does not contain an iteration number", file=ITERATION, text=repr(text))
    found = folder / ("release" if text == "release" else f"iter_{int(text):07d}")
    if not found.is_dir():
        raise IncompleteError(
            "the checkpoint that the pointer file names is missing", file=ITERATION, missing=found.name
        )
    return found


def classify_keys(names: Iterable[str]) -> dict[str, Meaning]:
    """Classify Megatron's keys. States are named optimizer.state.STATE.NAME, and per-rank values contain /shard_."""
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
    """Whether a key belongs to an optimizer layout that stores buckets instead of parameters."""
    parts = name.split(".")
    return "optimizer" in parts[:2] and "distributed" in parts[:3]


COMMON: Final = "common.pt"
"""The file of non-tensor values. Since 2026 they are in the distributed files, as common_state/shard_0_1."""


def common_of(root: Path, values: dict[str, Any]) -> dict[str, Any]:
    """Return the values that all ranks share: arguments, scheduler and the optimizer's groups."""
    value = read_torch(root, COMMON) if (root / COMMON).is_file() else values.get("common_state/shard_0_1")
    while isinstance(value, (list, tuple)) and len(value) == 1:
        value = value[0]
    return value if isinstance(value, dict) else {}


def steps_in(root: Path, value: Any) -> set[float]:
    """Return the step counts that an optimizer stores for all its parameters, in its groups or next to its states."""
    if isinstance(value, (list, tuple)):
        return {step for item in value for step in steps_in(root, item)}
    if not isinstance(value, dict):
        return set()
    own = {step for key in ("step", "common_step") if (step := number(root, value.get(key))) is not None}
    return own.union(*(steps_in(root, item) for item in value.values()))


# ---- flat blocks ----------------------------------------------------------------------------------------------


def block_of(shape: Shape, stored: Shape) -> Shape | None:
    """Return the block shape if `stored` is the flattened form of a parameter of `shape`, otherwise None."""
    cuts = stored[:-1]
    if len(cuts) != len(shape) or any(not n or length % n for length, n in zip(shape, cuts, strict=True)):
        return None
    block = tuple(length // n for length, n in zip(shape, cuts, strict=True))
    return block if math.prod(block) == stored[-1] else None


def unflattened(block: Shape, offsets: Shape, sizes: Shape, strides: Shape) -> Iterator[tuple[Box, int, Shape]]:
    """Map a chunk of a flat state to boxes of the parameter. Yield (box, first element in the chunk, strides).

    `offsets` and `sizes` locate the chunk in the state's stored shape. `strides` are the chunk's, in elements.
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
