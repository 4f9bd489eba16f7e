"""Assigns each tensor its file and offset before anything is written. No I/O.

    weights/model-00001-of-00002.safetensors      "weight" and "buffer": loadable by Hugging Face
    optim/exp_avg-00001-of-00001.safetensors      one family of files for each other state
    state/rng.safetensors                         "rng"

Within a file, tensors are ordered by element size, so that all are aligned without padding. Invariants: the layout
depends only on the arguments, and every byte of a file belongs to the header or to a slab.
"""

import json
import math
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final

from ..dtypes import ITEM_BYTES
from .chunks import chunk_bytes_for, digest
from .errors import UsageError
from .geometry import full_box, lengths_of
from .jsonio import canonical
from .model import Box, Slab, Span, TensorState
from .safetensors_header import HEADER_BYTES_MAX, build_header

STATE_NAME: Final = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.\-]{0,63}\Z")
WEIGHT_STATES: Final = ("weight", "buffer")
FILE_BYTES_MAX: Final = 4 << 30
TILE_BYTES_MIN: Final = 1 << 20
TILES_MAX: Final = 16


@dataclass(frozen=True, slots=True)
class PlannedFile:
    path: str
    header: bytes
    nbytes: int


@dataclass(frozen=True, slots=True)
class FileLayout:
    files: tuple[PlannedFile, ...]
    states: Mapping[tuple[str, str], TensorState]
    """The tensors, with slabs that have no digests yet."""


def plan_digest(states: Sequence[TensorState], *, tile: bool, archive: bool, file_bytes_max: int) -> str:
    """Return a digest of the write plan. An interrupted write can be resumed only with the same plan."""
    listed = [[plan.name, plan.state, plan.dtype, list(plan.shape), plan.role] for plan in states]
    return digest(canonical({"states": listed, "tile": tile, "archive": archive, "file_bytes_max": file_bytes_max}))


def make_layout(states: Iterable[TensorState], *, tile: bool, file_bytes_max: int, checkpoint_id: str) -> FileLayout:
    """Assign the tensors to files. With `tile`, large optimizer tensors are stored as tiles along dim 1."""
    families: dict[str, list[TensorState]] = {}
    seen: set[tuple[str, str]] = set()
    for plan in states:
        if not STATE_NAME.match(plan.state) or not plan.name or "\0" in plan.name:
            raise UsageError("the tensor or state name cannot be stored", name=repr(plan.name), state=repr(plan.state))
        if plan.key in seen:
            raise UsageError("the plan lists a tensor twice", name=plan.name, state=plan.state)
        seen.add(plan.key)
        families.setdefault(_family(plan.state), []).append(plan)
    files: list[PlannedFile] = []
    placed: dict[tuple[str, str], TensorState] = {}
    for family, members in sorted(families.items()):
        bins = binned(members, file_bytes_max)
        for number, content in enumerate(bins, 1):
            single = family == "state/rng" and len(bins) == 1
            path = f"{family}.safetensors" if single else f"{family}-{number:05}-of-{len(bins):05}.safetensors"
            content.sort(key=lambda plan: -ITEM_BYTES[plan.dtype])
            file, found = _place(path, content, tile and family.startswith("optim/"), checkpoint_id)
            files.append(file)
            placed.update(found)
    return FileLayout(tuple(files), {key: placed[key] for key in sorted(placed)})


def _family(state: str) -> str:
    if state in WEIGHT_STATES:
        return "weights/model"
    return "state/rng" if state == "rng" else f"optim/{state}"


def binned(plans: list[TensorState], file_bytes_max: int) -> list[list[TensorState]]:
    """Group tensors into files in the given order, which keeps a layer together. A tensor is never split over files."""
    bins: list[list[TensorState]] = []
    size = file_bytes_max + 1
    for plan in plans:
        if size + plan.nbytes > file_bytes_max:
            bins.append([])
            size = 0
        bins[-1].append(plan)
        size += plan.nbytes
    return bins


def _tiles(plan: TensorState, tile: bool) -> list[Box]:
    """Return the boxes that store a tensor: one, or 2, 4, 8 or 16 along dim 1, each of at least 1 MiB."""
    full = full_box(plan.shape)
    count = 1
    while (
        tile
        and len(plan.shape) > 1
        and count < TILES_MAX
        and plan.nbytes // (2 * count) >= TILE_BYTES_MIN
        and plan.shape[1] % (2 * count) == 0
    ):
        count *= 2
    if count == 1:
        return [full]
    width = plan.shape[1] // count
    return [(full[0], (at * width, (at + 1) * width), *full[2:]) for at in range(count)]


def _place(
    path: str, plans: Sequence[TensorState], tile: bool, checkpoint_id: str
) -> tuple[PlannedFile, dict[tuple[str, str], TensorState]]:
    names = {plan.name for plan in plans if plan.state == "weight"}
    rows: list[tuple[str, str, tuple[int, ...], int]] = []
    boxes: list[tuple[TensorState, Box]] = []
    for plan in plans:
        for box in _tiles(plan, tile):
            shape = lengths_of(box)
            part = "" if shape == plan.shape else f"[:,{box[1][0]}:{box[1][1]}]"
            twice = plan.state == "buffer" and plan.name in names
            name = f"{plan.name}{'::buffer' if twice else ''}{part}"
            rows.append((name, plan.dtype, shape, math.prod(shape) * ITEM_BYTES[plan.dtype]))
            boxes.append((plan, box))
    if len({row[0] for row in rows} - {"__metadata__"}) != len(rows):
        raise UsageError("two tensor names collide in one file", file=path)
    header = build_header(rows, {"format": "pt", "holdfast_id": checkpoint_id})
    if len(header) > HEADER_BYTES_MAX:
        raise UsageError("too many tensors for one file: choose smaller files", file=path, tensors=len(rows))
    reached = len(header)
    slabs: dict[tuple[str, str], list[Slab]] = {}
    for (plan, box), (_, dtype, _, nbytes) in zip(boxes, rows, strict=True):
        span = Span(path, reached, nbytes)
        slabs.setdefault(plan.key, []).append(Slab(span, dtype, box=box, chunk_bytes=chunk_bytes_for(nbytes)))
        reached += nbytes
    found = {plan.key: replace(plan, slabs=tuple(slabs[plan.key])) for plan in plans}
    return PlannedFile(path, header, reached), found


def weight_index(layout: FileLayout) -> bytes:
    """Return model.safetensors.index.json in the form that Hugging Face's loaders expect."""
    weight_map = {
        tensor.name: tensor.slabs[0].span.file.removeprefix("weights/")
        for tensor in layout.states.values()
        if tensor.state in WEIGHT_STATES
    }
    total = sum(tensor.nbytes for tensor in layout.states.values() if tensor.state in WEIGHT_STATES)
    listed = {"metadata": {"total_size": total}, "weight_map": dict(sorted(weight_map.items()))}
    return json.dumps(listed, indent=2, ensure_ascii=False).encode() + b"\n"
