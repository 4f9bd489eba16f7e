"""Reads PyTorch distributed checkpoints (DCP, FSDP2, torchtitan, Megatron's torch_dist) in place.

    .metadata  {"model.w": chunks [(0, 0)+(7, 10), (7, 0)+(6, 10)]} + {(fqn, offset): __1_0.distcp @ 1577, 1833 bytes}
               └─▶ each chunk is a separate torch.save archive inside that file ─▶ a box-shaped slab

metadata.py parses .metadata, and compressed.py opens chunks that are zstd streams. Keys are classified as parameters or
optimizer state by their paths (keys.py) or by Megatron's conventions (megatron.py). Invariants:

* an opened chunk holds one tensor of exactly its size and dtype, within its part of the file;
* a chunk that was not opened cannot be read;
* files, their sizes and the chunks' coverage of each tensor are checked before a Checkpoint is returned;
* anything unrecognized is kept among the job's own values and does not prevent reading the rest.
"""

import contextlib
import math
import os
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field, replace
from itertools import groupby
from pathlib import Path
from typing import Any, Final

from ...dtypes import ITEM_BYTES
from ...memory.metadata import as_json
from ...universal.accounting import DCP, UNREAD, UNREAD_OPTIMIZER, some
from ...universal.errors import CorruptError, IncompleteError, MappingError
from ...universal.geometry import box_of, lengths_of, row_major
from ...universal.hyperparameters import Small, numbers
from ...universal.model import Box, BoxFilter, Checkpoint, Kept, Slab, Span
from ..builder import CLIENT, TOPICS, Builder, small_in
from ..ledger import explain_bytes
from ..pickles.inert import Instance, with_items
from ..torch_files.optimizer import GUESSED, owners_of
from ..torch_files.read import Stored, inner_tensors, opened, read_region
from . import megatron
from .compressed import decompressed, label_of, located
from .key_layout import KEY_LAYOUT, KeyLayout, OptimizerKeys, Paths
from .keys import Meaning, assign_roles, classify_keys, client, groups_of, names_in, nested, path_of
from .metadata import FSDP_SUBFOLDERS, METADATA, DcpMetadata, read_metadata, read_subfolders

BOXES: Final = frozenset([("_io", "BytesIO")])
"""The classes in which TransformerEngine's modules store their extra state."""
Groups = list[tuple[dict[str, Any], list[Any]]]
"""An optimizer's groups: the hyperparameters, and the parameters' names or numbers."""


@dataclass(slots=True)
class DcpContents:
    """A checkpoint that is being opened."""

    root: Path
    plan: DcpMetadata
    meanings: dict[str, Meaning]
    values: dict[str, Any] = field(default_factory=dict)
    """Non-tensor values, plus steps and hyperparameters that are tensors (as Small)."""
    blocks: dict[str, tuple[tuple[int, ...], tuple[int, ...]]] = field(default_factory=dict)
    """States in Megatron's flat blocks: the parameter's shape, and the block's."""
    notes: list[str] = field(default_factory=list)
    """Notes on what could not be interpreted."""
    unsupported: set[str] = field(default_factory=set)
    """Keys of tensors whose stored values differ from their logical ones, such as conjugated views."""
    builder: Builder = field(default_factory=Builder)
    optimizers: list[OptimizerKeys] = field(default_factory=list)
    streams: list[str] = field(default_factory=list)
    """Keys of the values that were saved as a BytesIO."""

    def demote(self, keys: Iterable[str], why: str) -> None:
        """Treat keys that cannot be interpreted as the job's own values, and note why."""
        self.meanings.update({key: client(key) for key in keys})
        self.notes.append(f"{why}; kept as values")


def detect(path: Path) -> bool:
    """Whether the path is a folder with .metadata, a Megatron run folder, or Accelerate's sharded FSDP checkpoint."""
    return path.is_dir() and (os.path.lexists(_newest(path) / METADATA) or bool(_fsdp_subfolders(path)))


def _fsdp_subfolders(path: Path) -> list[str]:
    """The separate checkpoints of the model and the optimizer, unless the folder also has unsharded weights."""
    found = [name for name in FSDP_SUBFOLDERS if (path / name / METADATA).is_file()]
    is_sharded = FSDP_SUBFOLDERS[0] in found and not (path / METADATA).exists()
    return found if is_sharded and not any(path.glob("*.safetensors")) else []


def _newest(path: Path) -> Path:
    return path if (path / METADATA).is_file() else megatron.pointed_to(path) or path


def open(path: Path, wanted: BoxFilter | None = None) -> Checkpoint:
    """Open the checkpoint as box-shaped slabs over the .distcp files, omitting chunks that `wanted` rejects.

    Omitted chunks must still exist and cover their tensor, but their archives are not opened. Steps and plain values,
    which are also archives, are always read.
    """
    path = _newest(path)
    subfolders = _fsdp_subfolders(path)
    plan = read_subfolders(path, subfolders) if subfolders else read_metadata(path)
    is_megatron = (path / "metadata.json").is_file()
    names = [*plan.tensors, *plan.values]
    found = DcpContents(path, plan, megatron.classify_keys(names) if is_megatron else classify_keys(plan.paths, names))
    found.builder.parsed += [f"{name}/{METADATA}" for name in subfolders] or [METADATA]
    found.builder.parsed += sorted({place.file for place in plan.places.values()})
    # A rank that had nothing to save leaves an empty file.
    files = (file for name in subfolders or [""] for file in (path / name).glob("*.distcp") if file.is_file())
    found.builder.parsed += [str(file.relative_to(path)) for file in files if not file.stat().st_size]
    _explain_items(plan)
    _read_values(found)
    _groups(found)
    _shapes(found, is_megatron)
    if found.notes and not any(meaning.kind == "value" for meaning in found.meanings.values()):
        raise MappingError(found.notes[0], path=str(path))
    if is_megatron:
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
    source: dict[str, Any] = {"framework": "megatron" if is_megatron else DCP}
    source |= {"version": plan.version, "mesh": {}, **({"notes": found.notes} if found.notes else {})}
    if not is_megatron:
        source[KEY_LAYOUT] = _key_layout(found).as_json()
    if found.unsupported:
        source[UNREAD] = _unread(found)
    client = _with_milestones(found.builder.split_client(nested(plan.paths, job), tuples=True))
    metadata = {"client": client, "source": source}
    form = "megatron:torch_dist" if is_megatron else "dcp"
    checkpoint = found.builder.checkpoint(path, form, metadata=metadata, completeness=kept)
    if plan.compressed:
        checkpoint = located(checkpoint, plan.compressed)
    states = dict(checkpoint.states)
    for key, boxes in unopened.items():
        states[key] = replace(states[key], slabs=tuple(s for s in states[key].slabs if s.box not in boxes))
    return replace(checkpoint, states=states) if unopened else checkpoint


def _explain_items(plan: DcpMetadata) -> None:
    """Account for the archive of each chunk and value that the metadata lists. Each gets a meaning in keys.py."""
    listed = {(name, offsets) for name, (_, _, chunks) in plan.tensors.items() for offsets, _ in chunks}
    values = set(plan.values)
    for key, place in plan.places.items():
        if key in listed or key[0] in values:
            explain_bytes(place.file, place.offset, place.stop)


# ---- classification that needs the values -----------------------------------------------------------------------


def _read_values(found: DcpContents) -> None:
    """Read all non-tensor values, and the steps and hyperparameters that are stored as tensors."""
    plan = found.plan
    anywhere = {name: place for (name, _), place in plan.places.items()}
    small = [name for name in plan.tensors if _is_small(found, name)]
    wanted: list[tuple[Span, str]] = []
    for name in (*plan.values, *small):
        place = plan.places.get((name, None)) or anywhere.get(name)
        if place is None:
            raise IncompleteError("the metadata has no storage location for a value", name=name)
        wanted.append((place, name))
    for file, members in groupby(sorted(wanted, key=lambda one: (one[0].file, one[0].offset)), lambda one: one[0].file):
        with opened(found.root / file) as fd:
            for place, name in members:
                with _item(plan, fd, place, BOXES, edges_only=False) as (source, value):
                    if isinstance(value, Instance) and (value.cls.module, value.cls.name) in BOXES:
                        found.streams.append(name)
                    found.values[name] = _taken(source, value, tensors=found.meanings[name].kind in ("group", "step"))


@contextlib.contextmanager
def _item(
    plan: DcpMetadata, fd: int, place: Span, names: frozenset[tuple[str, str]] = frozenset(), *, edges_only: bool
) -> Iterator[tuple[int, Any]]:
    """Yield the descriptor that the offsets in an item's value refer to, and the value."""
    if place not in plan.compressed:
        yield fd, read_region(fd, place.file, (place.offset, place.stop), names=names)
        return
    with decompressed(fd, place, edges_only=edges_only) as archive:
        yield archive, read_region(archive, label_of(place), names=names)


def _taken(fd: int, value: Any, *, tensors: bool) -> Any:
    """Replace BytesIO stand-ins in a value by their bytes. With `tensors`, also read its tensors."""
    if isinstance(value, Stored):
        return small_in(fd, value) if tensors else value
    if isinstance(value, Instance) and (value.cls.module, value.cls.name) in BOXES:
        return value.state[0] if isinstance(value.state, tuple) and value.state else b""
    if isinstance(value, dict):
        return with_items(value, ((key, _taken(fd, item, tensors=tensors)) for key, item in value.items()))
    if isinstance(value, (list, tuple)):
        return type(value)(_taken(fd, item, tensors=tensors) for item in value)
    return value


def _is_small(found: DcpContents, name: str) -> bool:
    """Whether the tensor is a step or hyperparameter that is stored in a single chunk."""
    kind, (_, shape, chunks) = found.meanings[name].kind, found.plan.tensors[name]
    return (
        len(chunks) == 1 and chunks[0][1] == shape and (kind == "group" or (kind == "step" and math.prod(shape) == 1))
    )


def _groups(found: DcpContents) -> None:
    """Add the optimizers' groups to the builder, and use them to distinguish buffers from parameters."""
    odd = [key for key, meaning in found.meanings.items() if meaning.kind == "group" and key not in found.values]
    if odd:
        found.demote(odd, f"{odd[0]}: the hyper-parameter is stored in several chunks")
    optimizers = groups_of(found.meanings, found.values)
    matches = {owner: _parameters_of(found, owner, groups) for owner, groups in optimizers.items()}
    claims = Counter(name for names in matches.values() for name in set((names or {}).values()))
    trained: set[str] = set()
    for owner, groups in optimizers.items():
        names = matches[owner]
        # The optimizers of two modules may fit the same names, and then nothing shows which is the model's.
        if names is None or any(claims[name] > 1 for name in names.values()):
            keys = [key for key, meaning in found.meanings.items() if meaning.owner == owner]
            place = ".".join(map(str, owner)) or "state"
            found.demote(keys, f"{place}: the optimizer's states cannot be matched to parameters reliably")
            continue
        keys_in_source = _optimizer_keys(found, owner, groups, names)
        found.optimizers.append(keys_in_source)
        for hyper, params in groups:
            own = [names[member] for member in params if names[member] not in trained]
            settings = {
                key: item for key, item in hyper.items() if key != "param_names" or not keys_in_source.param_names
            }
            found.builder.group(len(found.builder.hyper), settings, own)
            trained.update(own)
    chunks = {key: len(chunks) for key, (_, _, chunks) in found.plan.tensors.items()}
    found.meanings = assign_roles(found.meanings, trained, chunks)


def _parameters_of(found: DcpContents, owner: tuple[Any, ...], groups: Groups) -> dict[Any, str] | None:
    """Return the model's name for each member of an optimizer's groups, or None if they do not fit."""
    members = [name for _, params in groups for name in params]
    if not all(isinstance(name, str) for name in members):
        return _numbered(found, owner, groups)
    model = {meaning.name for meaning in found.meanings.values() if meaning.kind == "value"}
    known = names_in(model)
    names = {name: known(name) for name in members}
    return names if not model or model.issuperset(names.values()) else None


def _optimizer_keys(found: DcpContents, owner: tuple[Any, ...], groups: Groups, names: dict[Any, str]) -> OptimizerKeys:
    """Describe the optimizer whose groups the builder gets next."""
    flat = {
        meaning.name: key.partition("param_groups.")[2].removesuffix("." + ".".join(map(str, meaning.key)))
        for key, meaning in found.meanings.items()
        if meaning.kind == "group" and meaning.name and meaning.owner == owner
    }
    members: list[list[Any]] = [[flat.get(member, member) for member in params] for _, params in groups]
    is_renamed = members != [[names[member] for member in params] for _, params in groups]
    is_numbered = not all(isinstance(member, str) for member in names)
    first = len(found.builder.hyper)
    return OptimizerKeys(
        path=list(owner),
        flat=bool(flat),
        groups=list(range(first, first + len(groups))),
        members=members if is_renamed else [],
        param_names=[list(hyper["param_names"]) for hyper, _ in groups if is_numbered and "param_names" in hyper],
    )


def _key_layout(found: DcpContents) -> KeyLayout:
    """Describe the keys of the model and the optimizers. The job's own values have theirs in the topic "client"."""
    plan = found.plan
    files = {place.file for place in plan.places.values()}
    tensors = {key: m for key, m in found.meanings.items() if m.kind in ("value", "optim") and key in plan.tensors}
    steps = {key: meaning for key, meaning in found.meanings.items() if meaning.kind == "step"}
    roots = Counter(_root(path_of(plan.paths, key), m.name) for key, m in tensors.items() if m.kind == "value")
    layout = KeyLayout(
        model=list(roots.most_common(1)[0][0]) if roots else ["model"],
        optimizers=found.optimizers or [OptimizerKeys()],
        step_dtype=next((plan.tensors[key][0] if key in plan.tensors else "" for key in steps), "F32"),
        unsplit=[key for key in plan.values if _has_dictionary(found.values[key])],
        streams=found.streams,
        folders=plan.folders,
        ranks=len({Path(file).name.removeprefix("__").partition("_")[0] for file in files}) or 1,
        has_topics=any(key.startswith(f"{TOPICS}.") for key in found.meanings),
    )
    expected = Paths(layout, [list(names) for names in found.builder.members.values()])
    elsewhere: dict[str, dict[str, list[Any]]] = {}
    for key, meaning in (tensors | steps).items():
        state = "weight" if meaning.kind == "value" else meaning.state
        if (path := path_of(plan.paths, key)) != expected.of(meaning.name, state):
            elsewhere.setdefault(state, {})[meaning.name] = list(path)
    return replace(layout, elsewhere=elsewhere)


def _root(path: tuple[Any, ...], name: str) -> tuple[Any, ...]:
    """Return the part of a tensor's path that is not in its name."""
    return next((path[:at] for at in reversed(range(len(path))) if ".".join(map(str, path[at:])) == name), ())


def _has_dictionary(value: Any) -> bool:
    return isinstance(value, dict) or (isinstance(value, list) and any(map(_has_dictionary, value)))


def _numbered(found: DcpContents, owner: tuple[Any, ...], groups: Groups) -> dict[Any, str] | None:
    """Assign names to the numbered states of a plain optimizer.state_dict(). Return None if they do not fit."""
    own_items = [m for m in found.meanings.values() if m.owner == owner and m.kind in ("optim", "step")]
    if not all(meaning.name.isdigit() for meaning in own_items):
        return None
    model: dict[str, tuple[str, tuple[int, ...]]] = {}
    states: dict[int, dict[str, Stored]] = {}
    for key, (dtype, shape, _) in found.plan.tensors.items():
        meaning = found.meanings[key]
        if meaning.kind == "value":
            model[meaning.name] = dtype, shape
        elif meaning.owner == owner and meaning.kind in ("optim", "step"):
            stored = Stored("", 0, dtype, shape, row_major(shape))
            states.setdefault(int(meaning.name), {})[meaning.state] = stored
    match = owners_of([{**hyper, "params": params} for hyper, params in groups], states, model, {})
    if match is None or not states.keys() <= match[0].keys():
        return None
    names, guessed = match
    if guessed:
        found.notes.append(GUESSED)
    for key, meaning in found.meanings.items():
        if meaning.owner == owner and meaning.kind in ("optim", "step"):
            found.meanings[key] = replace(meaning, name=names[int(meaning.name)])
    return names


def _shapes(found: DcpContents, is_megatron: bool) -> None:
    """Check each state's shape. A state that is neither like its parameter nor in Megatron's flat blocks is demoted.

    States that optimizers normally keep in other shapes, such as factors and scalars, are left as they are.
    """
    plan = found.plan
    shapes = {
        m.name: plan.tensors[key][1] for key, m in found.meanings.items() if m.kind == "value" and key in plan.tensors
    }
    for key, (_, stored, _) in plan.tensors.items():
        meaning = found.meanings[key]
        own = plan.original_shapes.get(key, shapes.get(meaning.name, stored))
        if meaning.kind != "optim" or own == stored:
            continue
        block = megatron.block_of(own, stored) if is_megatron else None
        if block is not None:
            found.blocks[key] = own, block
        elif meaning.role == "param" or (is_megatron and stored):
            found.demote([key], f"{key}: the state has shape {list(stored)}, but its parameter has {list(own)}")
    if is_megatron and any(map(megatron.is_bucket, (*plan.tensors, *plan.values))):
        found.notes.append(megatron.BUCKETS)


def _common(found: DcpContents) -> None:
    """Read Megatron's shared values, and the step that its optimizers store in their groups."""
    common = megatron.common_of(found.root, found.values)
    if common and (found.root / megatron.COMMON).is_file():
        found.values[megatron.COMMON] = common
        found.meanings[megatron.COMMON] = client(megatron.COMMON)
    steps = megatron.steps_in(found.root, common.get("optimizer"))
    for name in (
        {meaning.name for meaning in found.meanings.values() if meaning.kind == "optim"} if len(steps) == 1 else ()
    ):
        found.builder.step(name, min(steps))


def _with_milestones(value: Any) -> Any:
    """Restore the Counter of a MultiStepLR. DCP stores its keys as text, with which the rate would never change."""
    if isinstance(value, list):
        return [_with_milestones(item) for item in value]
    if not isinstance(value, dict):
        return value
    found = {key: _with_milestones(item) for key, item in value.items()}
    steps = found.get("milestones")
    if "last_epoch" in found and isinstance(steps, dict) and all(map(str.isdecimal, steps)):
        found["milestones"] = as_json(Counter({int(step): count for step, count in steps.items()}), str)
    return found


def _unread(found: DcpContents) -> list[str]:
    """Describe the unsupported tensors, with the optimizer's apart, because an export omits those anyway."""
    states = {key for key in found.unsupported if found.meanings[key].role == "optim"}
    kinds = {"tensors of an unsupported kind (subclasses, conjugated, negated)": found.unsupported - states}
    return [f"{kind}: {some(sorted(keys))}" for kind, keys in (kinds | {UNREAD_OPTIMIZER: states}).items() if keys]


def _client(found: DcpContents) -> dict[str, Any]:
    """Return the job's own values by key, and record the steps of the parameters in the builder."""
    kept: dict[str, Any] = {}
    for name, value in found.values.items():
        meaning = found.meanings[name]
        step = numbers(value) if isinstance(value, Small) else value
        if meaning.kind == "step" and type(step) in (int, float):
            found.builder.step(meaning.name, step)
        elif meaning.kind != "group" and name not in found.plan.tensors:
            kept[name] = value
    tensors = (name for name in found.plan.tensors if found.meanings[name].kind == "client")
    tensors = (name for name in tensors if name not in found.unsupported)
    return kept | {name: {"$tensor": CLIENT + name} for name in tensors}


# ---- tensors ----------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class StoredChunk:
    """One chunk of a tensor in a file."""

    name: str
    meaning: Meaning
    dtype: str
    shape: tuple[int, ...]
    """The shape of the complete parameter."""
    place: Span
    offsets: tuple[int, ...]
    sizes: tuple[int, ...]
    block: tuple[int, ...] | None = None
    """The block shape, for a state in Megatron's flat blocks."""

    def parts(self, strides: tuple[int, ...]) -> Iterable[tuple[Box, int, tuple[int, ...]]]:
        """Return the chunk's boxes in the parameter, each with the index of its first element and its strides."""
        if self.block is None:
            return [(box_of(self.offsets, self.sizes), 0, strides)]
        return megatron.unflattened(self.block, self.offsets, self.sizes, strides)

    def slabs(self, offset: int, strides: tuple[int, ...]) -> Iterator[Slab]:
        """Yield the chunk's slabs, given that its data starts at `offset` in the file."""
        item = ITEM_BYTES[self.dtype]
        if self.block is None and strides == row_major(self.sizes):  # the common case
            nbytes = math.prod(self.sizes) * item
            yield Slab(Span(self.place.file, offset, nbytes), self.dtype, box=box_of(self.offsets, self.sizes))
            return
        for box, first, steps in self.parts(strides):
            yield Stored(self.place.file, offset + first * item, self.dtype, lengths_of(box), steps).slab(box)

    def add(self, builder: Builder, offset: int, strides: tuple[int, ...]) -> None:
        for slab in self.slabs(offset, strides):
            builder.add(self.meaning.name, self.meaning.state, self.dtype, self.shape, slab, role=self.meaning.role)


def _add_tensors(found: DcpContents, choose: BoxFilter | None) -> dict[tuple[str, str], set[Box | None]]:
    """Add a slab for each chunk, file by file. Return the boxes of the chunks that `choose` rejected.

    The slab of a rejected chunk only records that the chunk exists; its offset is not that of the data.
    """
    unopened: dict[tuple[str, str], set[Box | None]] = {}
    wanted: list[StoredChunk] = []
    for chunk in _chunks(found):
        key, strides = (chunk.meaning.name, chunk.meaning.state), row_major(chunk.sizes)
        if choose is None or any(choose(*key, chunk.shape, box) for box, _, _ in chunk.parts(strides)):
            wanted.append(chunk)
        else:
            chunk.add(found.builder, chunk.place.offset, strides)
            unopened.setdefault(key, set()).update(box for box, _, _ in chunk.parts(strides))
    wanted.sort(key=lambda chunk: (chunk.place.file, chunk.place.offset))
    for file, chunks in groupby(wanted, key=lambda chunk: chunk.place.file):
        with opened(found.root / file) as fd:
            for chunk in chunks:
                if isinstance(tensor := _stored(found.plan, fd, chunk), Instance):
                    _add_inner(found.builder, chunk, tensor)
                    found.unsupported.add(chunk.name)
                    continue
                place = replace(chunk.place, file=tensor.file)  # a compressed chunk counts as a file of its own
                replace(chunk, place=place).add(found.builder, tensor.offset, tensor.strides)
    for key in {(chunk.meaning.name, chunk.meaning.state) for chunk in wanted if chunk.name in found.unsupported}:
        for held in (found.builder.facts, found.builder.slabs, unopened):
            held.pop(key, None)
    return unopened


def _add_inner(builder: Builder, chunk: StoredChunk, value: Instance) -> None:
    """Add the tensors inside a subclass, unless it is a shard: only its class knows how their parts are joined."""
    meaning = chunk.meaning
    inner = {name: tensor for name, tensor in inner_tensors(value).items() if isinstance(tensor, Stored)}
    if not inner or chunk.sizes != chunk.shape or meaning.kind == "client":
        return
    builder.subclasses.append(chunk.name)
    for attribute, tensor in inner.items():
        if meaning.role == "optim":
            builder.add_tensor(meaning.name, f"{meaning.state}.{attribute}", tensor, role="optim")
        else:
            builder.add_tensor(f"{meaning.name}.{attribute}", meaning.state, tensor)


def _chunks(found: DcpContents) -> Iterator[StoredChunk]:
    """Yield every non-empty chunk, checking that each has a storage location."""
    for name, (dtype, shape, chunks) in found.plan.tensors.items():
        meaning = found.meanings[name]
        if meaning.kind == "group" or (meaning.kind == "step" and name in found.values):
            continue
        if not chunks and 0 not in shape:
            raise IncompleteError("a tensor has no chunks", name=name)
        if meaning.kind == "client":
            meaning = replace(meaning, name=CLIENT + name)
        full_shape, block = found.blocks.get(name, (shape, None))
        found.builder.add(meaning.name, meaning.state, dtype, full_shape, None, role=meaning.role)
        for offsets, sizes in chunks:
            place = found.plan.places.get((name, offsets))
            if place is None:
                raise IncompleteError(
                    "the metadata has no storage location for a chunk", name=name, offsets=list(offsets)
                )
            if 0 not in sizes:
                yield StoredChunk(name, meaning, dtype, full_shape, place, offsets, sizes, block)


def _stored(plan: DcpMetadata, fd: int, chunk: StoredChunk) -> Stored | Instance:
    """Return where the chunk's data is, or a stand-in if its tensor is of an unsupported kind."""
    place = chunk.place
    with _item(plan, fd, place, edges_only=True) as (_, tensor):
        if isinstance(tensor, Stored) and (tensor.shape, tensor.dtype) == (chunk.sizes, chunk.dtype):
            return tensor
        if isinstance(tensor, Instance) and tensor.cls.module == "torch._utils":
            return tensor
    raise CorruptError(
        "a chunk does not match the shape and dtype in the metadata", file=place.file, name=chunk.name, at=place.offset
    )
