"""PyTorch distributed checkpoints (DCP, FSDP2, torchtitan, Megatron's torch_dist), read where they lie.

    .metadata  {"model.w": chunks [(0, 0)+(7, 10), (7, 0)+(6, 10)]} + {(fqn, offset): __1_0.distcp @ 1577, 1833 bytes}
               └─▶ each chunk is a torch.save archive of its own inside of that file ─▶ a box-shaped slab

.metadata is read by plan.py. What is a parameter and what an optimizer's state is told by the keys' paths
(paths.py), or as Megatron has it (megatron.py). Invariants:

* a chunk's archive, where it is opened, holds one tensor of exactly the chunk's size and dtype, inside of its part of
  the file; of one that is not opened nothing can be read;
* everything is checked to be there (files, sizes, chunks that cover their tensor) before a Checkpoint is returned;
* what is not understood is kept among the job's values, and does not bar the rest.
"""

from __future__ import annotations

import math
import os
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field, replace
from itertools import groupby
from pathlib import Path
from typing import Any, Final

from ...dtypes import ITEM_BYTES
from ...universal.errors import CorruptError, IncompleteError, MappingError
from ...universal.geometry import box_of, lengths_of, row_major
from ...universal.hyperparameters import Small, numbers
from ...universal.model import Box, BoxFilter, Checkpoint, Kept, Slab, Span
from ..building import CLIENT, Builder, small_in
from ..pickles.inert import Instance
from ..torch_files.optimizer import GUESSED, owners_of
from ..torch_files.read import Stored, opened, read_region
from . import megatron
from .paths import Meaning, client, groups_of, names_in, nested, settled, where
from .plan import METADATA, DcpMetadata, read_plan

BOXES: Final = frozenset([("_io", "BytesIO")])
"""What TransformerEngine's modules put their extra state into."""


@dataclass(slots=True)
class DcpContents:
    """A checkpoint that is being opened."""

    root: Path
    plan: DcpMetadata
    meanings: dict[str, Meaning]
    values: dict[str, Any] = field(default_factory=dict)
    """What is no tensor; and steps and hyper-parameters that are, as Small."""
    blocks: dict[str, tuple[tuple[int, ...], tuple[int, ...]]] = field(default_factory=dict)
    """States in Megatron's flat blocks: the parameter's shape, and the block's."""
    notes: list[str] = field(default_factory=list)
    """What is not understood."""
    builder: Builder = field(default_factory=Builder)

    def demote(self, keys: Iterable[str], why: str) -> None:
        """Make values of the job of what is not understood."""
        self.meanings.update({key: client(key) for key in keys})
        self.notes.append(f"{why}; kept as values")


def detect(path: Path) -> bool:
    """A folder with .metadata in it; or one of a Megatron run, whose newest checkpoint has it."""
    return path.is_dir() and os.path.lexists(_newest(path) / METADATA)


def _newest(path: Path) -> Path:
    return path if (path / METADATA).is_file() else megatron.pointed_to(path) or path


def open(path: Path, wanted: BoxFilter | None = None) -> Checkpoint:
    """The checkpoint, as box-shaped slabs over the .distcp files; without those that `wanted` says no to.

    Those, too, must be there and cover their tensor; only their archives are not opened. Steps and plain values, which
    are archives as well, are always read.
    """
    path = _newest(path)
    plan = read_plan(path)
    theirs = (path / "metadata.json").is_file()
    names = [*plan.tensors, *plan.values]
    found = DcpContents(path, plan, megatron.where(names) if theirs else where(plan.paths, names))
    found.builder.parsed += [METADATA, *sorted({place.file for place in plan.places.values()})]
    # A rank that had nothing to save leaves an empty file.
    found.builder.parsed += [file.name for file in path.glob("*.distcp") if file.is_file() and not file.stat().st_size]
    _read_values(found)
    _groups(found)
    _shapes(found, theirs)
    if found.notes and not any(meaning.kind == "value" for meaning in found.meanings.values()):
        raise MappingError(found.notes[0], path=str(path))
    if theirs:
        _common(found)
    unopened = _add_tensors(found, wanted)
    job = _client(found)
    optimizer = any(meaning.kind in ("optim", "step", "group") for meaning in found.meanings.values())
    kept: dict[str, Kept] = {
        "optimizer": "absent" if not optimizer else "remapped" if GUESSED in found.notes else "exact",
        "scheduler": "exact" if any("scheduler" in key for key in job) else "absent",
        "rng": "exact" if any("rng" in key for key in job) else "absent",
        "data": "exact" if any("data" in key for key in job) else "absent",
    }
    source: dict[str, Any] = {"framework": "megatron" if theirs else "torch.distributed.checkpoint"}
    source |= {"version": plan.version, "mesh": {}, **({"notes": found.notes} if found.notes else {})}
    metadata = {"client": found.builder.split_client(nested(plan.paths, job), tuples=True), "source": source}
    form = "megatron:torch_dist" if theirs else "dcp"
    checkpoint = found.builder.checkpoint(path, form, metadata=metadata, completeness=kept)
    states = dict(checkpoint.states)
    for key, boxes in unopened.items():
        states[key] = replace(states[key], slabs=tuple(s for s in states[key].slabs if s.box not in boxes))
    return replace(checkpoint, states=states) if unopened else checkpoint


# ---- what the keys mean, once values are known -------------------------------------------------------------------


def _read_values(found: DcpContents) -> None:
    """All that is no tensor, and the steps and hyper-parameters that are."""
    plan = found.plan
    anywhere = {name: place for (name, _), place in plan.places.items()}
    small = [name for name in plan.tensors if _is_small(found, name)]
    wanted: list[tuple[Span, str]] = []
    for name in (*plan.values, *small):
        place = plan.places.get((name, None)) or anywhere.get(name)
        if place is None:
            raise IncompleteError("a value that is nowhere", name=name)
        wanted.append((place, name))
    for file, members in groupby(sorted(wanted, key=lambda one: (one[0].file, one[0].offset)), lambda one: one[0].file):
        with opened(found.root / file) as fd:
            for place, name in members:
                value = read_region(fd, file, (place.offset, place.stop), names=BOXES)
                found.values[name] = _taken(fd, value, tensors=found.meanings[name].kind in ("group", "step"))


def _taken(fd: int, value: Any, *, tensors: bool) -> Any:
    """A value with what is in its boxes; with `tensors` also what is in its tensors."""
    if isinstance(value, Stored):
        return small_in(fd, value) if tensors else value
    if isinstance(value, Instance) and (value.cls.module, value.cls.name) in BOXES:
        return value.state[0] if isinstance(value.state, tuple) and value.state else b""
    if isinstance(value, dict):
        return {key: _taken(fd, item, tensors=tensors) for key, item in value.items()}
    if isinstance(value, (list, tuple)):
        return type(value)(_taken(fd, item, tensors=tensors) for item in value)
    return value


def _is_small(found: DcpContents, name: str) -> bool:
    """Whether it is a step or a hyper-parameter that can be read at once."""
    kind, (_, shape, chunks) = found.meanings[name].kind, found.plan.tensors[name]
    return (
        len(chunks) == 1 and chunks[0][1] == shape and (kind == "group" or (kind == "step" and math.prod(shape) == 1))
    )


def _groups(found: DcpContents) -> None:
    """Give the builder the optimizers' groups, and tell buffers from parameters by them."""
    odd = [key for key, meaning in found.meanings.items() if meaning.kind == "group" and key not in found.values]
    if odd:
        found.demote(odd, f"{odd[0]}: a hyper-parameter in several parts")
    known = names_in({meaning.name for meaning in found.meanings.values() if meaning.kind == "value"})
    trained: set[str] = set()
    for owner, groups in groups_of(found.meanings, found.values).items():
        if not all(isinstance(name, str) for _, params in groups for name in params):
            names = _numbered(found, owner, groups)
            if names is None:
                whole = [key for key, meaning in found.meanings.items() if meaning.owner == owner]
                place = ".".join(map(str, owner)) or "state"
                found.demote(whole, f"{place}: an optimizer whose states fit no parameters for sure")
                continue
            groups = [(hyper, [names[number] for number in params]) for hyper, params in groups]
        for hyper, params in groups:
            own = [name for name in map(known, params) if name not in trained]
            found.builder.group(len(found.builder.hyper), hyper, own)
            trained.update(own)
    chunks = {key: len(chunks) for key, (_, _, chunks) in found.plan.tensors.items()}
    found.meanings = settled(found.meanings, trained, chunks)


def _numbered(
    found: DcpContents, owner: tuple[Any, ...], groups: list[tuple[dict[str, Any], list[Any]]]
) -> dict[Any, str] | None:
    """Names for the numbers of torch's own optimizer.state_dict(), whose states get them; None if they do not fit."""
    mine = [m for m in found.meanings.values() if m.owner == owner and m.kind in ("optim", "step")]
    if not all(meant.name.isdigit() for meant in mine):
        return None
    model: dict[str, tuple[str, tuple[int, ...]]] = {}
    states: dict[int, dict[str, Stored]] = {}
    for key, (dtype, shape, _) in found.plan.tensors.items():
        meant = found.meanings[key]
        if meant.kind == "value":
            model[meant.name] = dtype, shape
        elif meant.owner == owner and meant.kind in ("optim", "step"):
            stored = Stored("", 0, dtype, shape, row_major(shape))
            states.setdefault(int(meant.name), {})[meant.state] = stored
    told = owners_of([{**hyper, "params": params} for hyper, params in groups], states, model, {})
    if told is None or not states.keys() <= told[0].keys():
        return None
    names, guessed = told
    for hyper, _ in groups:
        hyper.pop("param_names", None)
    if guessed:
        found.notes.append(GUESSED)
    for key, meant in found.meanings.items():
        if meant.owner == owner and meant.kind in ("optim", "step"):
            found.meanings[key] = replace(meant, name=names[int(meant.name)])
    return names


def _shapes(found: DcpContents, theirs: bool) -> None:
    """States have the shape of their parameter, are Megatron's flat blocks of it, or are not given to it.

    What optimizers keep in other shapes by themselves (factors, scalars) stays as it is.
    """
    plan = found.plan
    shapes = {
        m.name: plan.tensors[key][1] for key, m in found.meanings.items() if m.kind == "value" and key in plan.tensors
    }
    for key, (_, stored, _) in plan.tensors.items():
        meant = found.meanings[key]
        own = plan.wholes.get(key, shapes.get(meant.name, stored))
        if meant.kind != "optim" or own == stored:
            continue
        block = megatron.block_of(own, stored) if theirs else None
        if block is not None:
            found.blocks[key] = own, block
        elif meant.role == "param" or (theirs and stored):
            found.demote([key], f"{key}: a state of shape {list(stored)}, where its parameter has {list(own)}")
    if theirs and any(map(megatron.is_bucket, (*plan.tensors, *plan.values))):
        found.notes.append(megatron.BUCKETS)


def _common(found: DcpContents) -> None:
    """Megatron's values for all ranks, and the step that its optimizers keep in their groups."""
    common = megatron.common_of(found.root, found.values)
    if common and (found.root / megatron.COMMON).is_file():
        found.values[megatron.COMMON] = common
        found.meanings[megatron.COMMON] = client(megatron.COMMON)
    steps = megatron.steps_in(found.root, common.get("optimizer"))
    for name in {meant.name for meant in found.meanings.values() if meant.kind == "optim"} if len(steps) == 1 else ():
        found.builder.step(name, min(steps))


def _client(found: DcpContents) -> dict[str, Any]:
    """The job's own values by key; steps go to their parameters."""
    kept: dict[str, Any] = {}
    for name, value in found.values.items():
        meant = found.meanings[name]
        step = numbers(value) if isinstance(value, Small) else value
        if meant.kind == "step" and type(step) in (int, float):
            found.builder.step(meant.name, step)
        elif meant.kind != "group" and name not in found.plan.tensors:
            kept[name] = value
    tensors = (name for name in found.plan.tensors if found.meanings[name].kind == "client")
    return kept | {name: {"$tensor": CLIENT + name} for name in tensors}


# ---- tensors ----------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class StoredChunk:
    """A part of a tensor in a file."""

    name: str
    meant: Meaning
    dtype: str
    shape: tuple[int, ...]
    """Of the parameter."""
    place: Span
    offsets: tuple[int, ...]
    sizes: tuple[int, ...]
    block: tuple[int, ...] | None = None
    """Of a state in flat blocks."""

    def parts(self, strides: tuple[int, ...]) -> Iterable[tuple[Box, int, tuple[int, ...]]]:
        """Its boxes of the parameter, each with the place of its first element, and the steps of its dims."""
        if self.block is None:
            return [(box_of(self.offsets, self.sizes), 0, strides)]
        return megatron.unflattened(self.block, self.offsets, self.sizes, strides)

    def slabs(self, offset: int, strides: tuple[int, ...]) -> Iterator[Slab]:
        """Its elements, which lie from `offset` of the file on."""
        item = ITEM_BYTES[self.dtype]
        if self.block is None and strides == row_major(self.sizes):  # nearly all are
            nbytes = math.prod(self.sizes) * item
            yield Slab(Span(self.place.file, offset, nbytes), self.dtype, box=box_of(self.offsets, self.sizes))
            return
        for box, first, steps in self.parts(strides):
            yield Stored(self.place.file, offset + first * item, self.dtype, lengths_of(box), steps).slab(box)

    def add(self, builder: Builder, offset: int, strides: tuple[int, ...]) -> None:
        for slab in self.slabs(offset, strides):
            builder.add(self.meant.name, self.meant.state, self.dtype, self.shape, slab, role=self.meant.role)


def _add_tensors(found: DcpContents, choose: BoxFilter | None) -> dict[tuple[str, str], set[Box | None]]:
    """A slab for each chunk, file by file.

    Of a chunk that is not chosen the slab only says that it is there, not where its bytes begin. Gives those.
    """
    unopened: dict[tuple[str, str], set[Box | None]] = {}
    wanted: list[StoredChunk] = []
    for chunk in _chunks(found):
        key, strides = (chunk.meant.name, chunk.meant.state), row_major(chunk.sizes)
        if choose is None or any(choose(*key, chunk.shape, box) for box, _, _ in chunk.parts(strides)):
            wanted.append(chunk)
        else:
            chunk.add(found.builder, chunk.place.offset, strides)
            unopened.setdefault(key, set()).update(box for box, _, _ in chunk.parts(strides))
    wanted.sort(key=lambda chunk: (chunk.place.file, chunk.place.offset))
    for file, chunks in groupby(wanted, key=lambda chunk: chunk.place.file):
        with opened(found.root / file) as fd:
            for chunk in chunks:
                tensor = _stored(fd, chunk)
                chunk.add(found.builder, tensor.offset, tensor.strides)
    return unopened


def _chunks(found: DcpContents) -> Iterator[StoredChunk]:
    """Every chunk that has elements, checked to be somewhere."""
    for name, (dtype, shape, chunks) in found.plan.tensors.items():
        meant = found.meanings[name]
        if meant.kind == "group" or (meant.kind == "step" and name in found.values):
            continue
        if not chunks and 0 not in shape:
            raise IncompleteError("a tensor without chunks", name=name)
        if meant.kind == "client":
            meant = replace(meant, name=CLIENT + name)
        whole, block = found.blocks.get(name, (shape, None))
        found.builder.add(meant.name, meant.state, dtype, whole, None, role=meant.role)
        for offsets, sizes in chunks:
            place = found.plan.places.get((name, offsets))
            if place is None:
                raise IncompleteError("a chunk that is nowhere", name=name, offsets=list(offsets))
            if 0 not in sizes:
                yield StoredChunk(name, meant, dtype, whole, place, offsets, sizes, block)


def _stored(fd: int, chunk: StoredChunk) -> Stored:
    place = chunk.place
    tensor = read_region(fd, place.file, (place.offset, place.stop))
    if not isinstance(tensor, Stored) or (tensor.shape, tensor.dtype) != (chunk.sizes, chunk.dtype):
        raise CorruptError(
            "a chunk that is not what the metadata says", file=place.file, name=chunk.name, at=place.offset
        )
    return tensor
