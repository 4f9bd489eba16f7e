"""Writes PyTorch distributed checkpoints for any number of ranks, for dcp.load and FSDP2.

    "fsdp2:dp=4"  ──▶  target/.metadata, target/__0_0.distcp ... __3_0.distcp

Parameters are split along one dimension as torch.chunk does for Shard(dim), with one file per rank. Buffers and scalars
go into the first file. The keys are those of the source (key_layout.py). For another format, they are those of
get_state_dict(): {"model": {name: T}, "optim": {"state": {name: {"exp_avg": T, ...}}, "param_groups": [...]}}, plus the
job's own values, and the master copies become the parameters, because FSDP2 shards and updates those. Data is streamed.

Invariant: .metadata covers every byte written and is written last, and the folder appears atomically.
"""

from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, replace
from functools import partial
from itertools import product
from pathlib import Path
from typing import Any, Final

from ...dtypes import TORCH_NAMES
from ...universal.accounting import is_native, keeps_of
from ...universal.disk import Disk, explained
from ...universal.errors import UsageError
from ...universal.geometry import full_box, lengths_of, share, volume
from ...universal.hyperparameters import TENSORS
from ...universal.model import Box, Checkpoint, TensorState
from ...universal.read import Reader
from ...universal.write.output import Folder
from ..pickles.inert import Global
from ..pickles.pickling import Construct, dumps, size
from ..streams import BUFFER, MASTER, WEIGHT, box_stream, copy_files, master_of, parameters, value_of
from ..torch_files.objects import client_values, from_json
from ..torch_files.state_dict import hyper_of
from ..torch_files.write import Tensor, archive_into
from .key_layout import KeyLayout, Paths
from .metadata import META, METADATA

FILESYSTEM: Final = "torch.distributed.checkpoint.filesystem"

Path_ = tuple[str | int, ...]


@dataclass(frozen=True, slots=True)
class Item:
    """One archive in one file: a chunk of a tensor, or a value."""

    path: Path_
    rank: int
    value: Any
    shape: tuple[int, ...] | None = None
    """The shape of the complete tensor, or None for a non-tensor value."""
    box: Box = ()

    @property
    def key(self) -> str:
        return ".".join(map(str, self.path))


def write(
    reader: Reader,
    target: Path,
    *,
    dp: int | None = None,
    dim: int = 0,
    model: str | None = None,
    optim: str | None = None,
    flat: bool | None = None,
    masters: bool | None = None,
    fsdp2: bool = False,
    disk: Disk | None = None,
) -> None:
    """Write files for `dp` ranks, with parameters sharded along `dim`. An option that is None follows the source.

    `model` and `optim` are the keys in the job's state dict; an empty `model` puts the parameters at the top level.
    With `flat`, optimizer keys are flattened as with flatten_optimizer_state_dict.
    """
    checkpoint = reader.checkpoint
    recorded = KeyLayout.of(checkpoint)
    layout = (recorded or KeyLayout()).overridden(model=model, optim=optim, flat=flat)
    dp = layout.ranks if dp is None else dp
    if dp < 1 or dim < 0:
        raise UsageError("dp must be at least 1, and dim must not be negative", dp=dp, dim=dim)
    if fsdp2 and masters is False:
        raise UsageError("fsdp2 does not allow masters=false: FSDP2 shards and updates the master copies")
    if masters is None and recorded is None:
        masters = True
    items = [*_tensors(reader, layout, dp, dim, masters=masters), *_groups(checkpoint, layout)]
    if checkpoint.metadata.get("scheduler") is not None:
        items += _leaves(("lr_scheduler",), from_json(checkpoint.metadata["scheduler"], reader), layout.unsplit)
    taken = {item.key for item in items}
    values = client_values(reader, data_objects=is_native(checkpoint, keeps_of("dcp")), topics=layout.has_topics)
    for item in _leaves((), values, layout.unsplit):
        if item.key in layout.sets:
            item = replace(item, value=Construct(Global("builtins", "set"), (item.value,)))
        elif item.key in layout.streams:
            item = replace(item, value=Construct(Global("_io", "BytesIO"), (), (item.value, 0, None), new=True))
        items.append(replace(item, path=("client", *item.path)) if item.key in taken else item)
    subfolders: dict[str, list[Item]] = {}
    for item in items:
        name = layout.folders.get(str(item.path[0]), next(iter(layout.folders.values()), ""))
        subfolders.setdefault(name, []).append(item)
    with Folder(target, disk=disk) as folder:
        for name, own in (subfolders or {"": []}).items():
            path = folder.folder(name) if name else folder.path
            stored = [place for rank in range(dp) for place in _write_rank(path, folder.disk, rank, own)]
            with explained(path / METADATA, "writing a checkpoint's metadata"):
                folder.disk.write_file(path / METADATA, _metadata(own, stored))
        copy_files(reader, folder)


def _tensors(reader: Reader, layout: KeyLayout, dp: int, dim: int, *, masters: bool | None) -> Iterator[Item]:
    """Yield the tensors and steps. If `masters` is None, the master copies stay among the optimizer's states."""
    checkpoint = reader.checkpoint
    paths = Paths(layout, [group.params for group in checkpoint.groups])
    values = (WEIGHT, BUFFER) if masters is None else (WEIGHT, BUFFER, MASTER)
    in_model = {name for name, state in checkpoint.states if state in values}
    for name in filter(in_model.__contains__, parameters(checkpoint)):
        value = value_of(checkpoint, name)
        chosen = master_of(checkpoint, name) if masters else value
        yield from _chunks(reader, paths.of(name), chosen, dp if value.role != "buffer" else 1, dim)
        for alias in (alias for alias, owner in checkpoint.aliases.items() if owner == name):
            yield from _chunks(reader, paths.of(alias), chosen, dp, dim)
    for tensor in checkpoint.states.values():
        if tensor.role == "optim" or (tensor.state == MASTER and masters is None):
            yield from _chunks(reader, paths.of(*tensor.key), tensor, dp, dim)
    for name, step in checkpoint.steps.items():
        tensors = [[["step"], layout.step_dtype, []]] if layout.step_dtype else []
        yield from _leaves(paths.of(name, "step"), hyper_of({"step": step, TENSORS: tensors})["step"])


def _groups(checkpoint: Checkpoint, layout: KeyLayout) -> Iterator[Item]:
    for keys, indices in layout.groups_of([group.params for group in checkpoint.groups]):
        listed = []
        for position, index in enumerate(indices):
            hyper = hyper_of(checkpoint.groups[index].hyper)
            if "param_names" in hyper or position < len(keys.param_names):
                hyper["param_names"] = list(hyper.get("param_names") or keys.param_names[position])
            members = keys.members_of(position, checkpoint.groups[index].params)
            listed.append({**hyper, "params": members})
            for member, (key, value) in product(members if keys.flat else (), hyper.items()):
                yield from _leaves((*keys.path, f"param_groups.{member}.{key}"), value, layout.unsplit)
        if listed and not keys.flat:
            yield from _leaves((*keys.path, "param_groups"), listed, layout.unsplit)


def _leaves(path: Path_, value: Any, unsplit: Collection[str] = ()) -> Iterator[Item]:
    """Flatten a value as DCP does: always dictionaries, lists only if they hold tensors or dicts, never tuples."""
    if _is_mapping(value) and ".".join(map(str, path)) not in unsplit:
        value = value.args[-1]
    if isinstance(value, Tensor):
        yield Item(path, 0, value, value.shape, full_box(value.shape))
    elif path and (_is_leaf(value) or value == {} or ".".join(map(str, path)) in unsplit):
        yield Item(path, 0, value)
    else:
        for key, item in (
            ((str(key), item) for key, item in value.items()) if isinstance(value, dict) else enumerate(value)
        ):
            yield from _leaves((*path, key), item, unsplit)


def _is_mapping(value: Any) -> bool:
    return isinstance(value, Construct) and value.cls.name in ("Counter", "defaultdict") and bool(value.args)


def _is_leaf(value: Any) -> bool:
    if isinstance(value, list):
        return all(map(_is_leaf, value))
    return not (isinstance(value, (dict, Tensor)) or _is_mapping(value))


def _chunks(reader: Reader, path: Path_, tensor: TensorState, dp: int, dim: int) -> Iterator[Item]:
    """Split a tensor like torch.chunk: equal chunks except the last, and none for ranks left without data."""
    shape = tensor.shape
    ranks = range(dp) if shape and tensor.elements else range(1)
    for rank in ranks:
        box = share(shape, dim if dim < len(shape) else 0, rank, len(ranks))
        if volume(box) or len(ranks) == 1:
            lengths = lengths_of(box)
            yield Item(path, rank, Tensor(tensor.dtype, lengths, partial(box_stream, reader, tensor, box)), shape, box)


def _write_rank(folder: Path, disk: Disk, rank: int, items: list[Item]) -> list[tuple[Item, str, int, int]]:
    """Write one rank's file. Return the location of each of its items."""
    file = f"__{rank}_0.distcp"
    own_items = [item for item in items if item.rank == rank]
    if not own_items:
        return []
    found, at = [], 0
    path = folder / file
    with explained(path, "writing a checkpoint"), disk.writing(path) as fd:
        for item in own_items:
            length = archive_into(disk, fd, path, at, item.value)
            found.append((item, file, at, length))
            # Start the next archive at a multiple of 64 bytes, so that its data is aligned too.
            at += -(-length // 64) * 64
    return found


# ---- .metadata --------------------------------------------------------------------------------------------------


def _object(name: str, state: Any, module: str = META) -> Construct:
    return Construct(Global(module, name), (), state, new=True)


def _metadata(items: list[Item], stored: list[tuple[Item, str, int, int]]) -> bytes:
    listed: dict[str, Any] = {}
    chunks: dict[str, list[Any]] = {}
    for item in items:
        if item.shape is None:
            listed[item.key] = _object("BytesStorageMetadata", {})
            continue
        offsets = size(tuple(start for start, _ in item.box))
        sizes = size(lengths_of(item.box))
        if item.key not in chunks:
            chunks[item.key] = []
            shape = {"size": size(item.shape), "chunks": chunks[item.key]}
            listed[item.key] = _object("TensorStorageMetadata", {"properties": _properties(item.value.dtype), **shape})
        chunks[item.key].append(_object("ChunkStorageMetadata", {"offsets": offsets, "sizes": sizes}))
    numbers: dict[str, int] = {}
    storage = {}
    for item, file, offset, length in stored:
        index = numbers[item.key] = numbers.get(item.key, -1) + 1
        place = None if item.shape is None else size(tuple(start for start, _ in item.box))
        key = {"fqn": item.key, "offset": place, "index": None if item.shape is None else index}
        info = {"relative_path": file, "offset": offset, "length": length}
        storage[_object("MetadataIndex", key)] = _object("_StorageInfo", info, FILESYSTEM)
    state: Mapping[str, Any] = {
        "state_dict_metadata": listed,
        "planner_data": {item.key: item.path for item in items},
        "storage_data": storage,
        "storage_meta": _object(
            "StorageMeta", {"checkpoint_id": None, "save_id": None, "load_id": None, "modules": []}
        ),
        "version": "1.0.0",
    }
    return dumps(_object("Metadata", state))


def _properties(dtype: str) -> Construct:
    """Build TensorProperties, which pickles as (dtype, layout, requires_grad, memory format, pin_memory)."""
    layout = Construct(Global("torch.serialization", "_get_layout"), ("torch.strided",))
    contiguous = Construct(Global(META, "_MEM_FORMAT_ENCODING"), (0,))
    return _object("TensorProperties", (Global("torch", TORCH_NAMES[dtype]), layout, False, contiguous, False))
