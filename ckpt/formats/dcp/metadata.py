"""Parses the .metadata file of a distributed checkpoint: its tensors, chunks and other values, and their locations.

    Metadata{state_dict_metadata, storage_data, planner_data} ──▶ DcpMetadata(tensors, values, places, paths)

The file is a pickle, which torch itself loads without restrictions. Here pickles/unpickle.py builds inert stand-ins and
executes nothing, so extra objects that frameworks store in it (Megatron's save plans, custom classes) are skipped
rather than rejected.

Invariant: every file that the metadata refers to exists and is long enough.
"""

import re
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any, Final

from ...dtypes import FROM_TORCH
from ...universal.disk import explained
from ...universal.errors import CUT_SHORT, CorruptError, IncompleteError, UnsafeError, UsageError
from ...universal.model import Span, safe_path
from ..pickles.inert import Global, Instance
from ..pickles.unpickle import check_length, loads
from ..torch_files.read import is_counts, plain

META: Final = "torch.distributed.checkpoint.metadata"
METADATA: Final = ".metadata"
FSDP_SUBFOLDERS: Final = ("pytorch_model_fsdp_0", "optimizer_0")
"""Accelerate saves the model and the optimizer as separate checkpoints."""
ZSTD: Final = re.compile(r"stream\.zstd/1(\.\d+)*")
"""The descriptor of torch's ZStandard extension, in the major version that is known."""
ORIGINAL_SHAPE: Final = "nd_reformulated_orig_global_shape"


@dataclass(slots=True)
class DcpMetadata:
    """The contents of .metadata: tensors with their chunks, other values, and where each is stored."""

    tensors: dict[str, tuple[str, tuple[int, ...], list[tuple[tuple[int, ...], tuple[int, ...]]]]] = field(
        default_factory=dict
    )
    values: list[str] = field(default_factory=list)
    places: dict[tuple[str, tuple[int, ...] | None], Span] = field(default_factory=dict)
    paths: dict[str, tuple[Any, ...]] = field(default_factory=dict)
    original_shapes: dict[str, tuple[int, ...]] = field(default_factory=dict)
    """For Megatron's states in flat blocks, the original shape."""
    version: str = ""
    compressed: set[Span] = field(default_factory=set)
    """The places that hold a zstd stream."""
    folders: dict[str, str] = field(default_factory=dict)
    """Top-level key -> its subfolder, if several checkpoints are combined."""


def read_metadata(path: Path) -> DcpMetadata:
    """Parse the .metadata in a folder, and check that the files it refers to exist."""
    with explained(path / METADATA, "reading a checkpoint's metadata"):
        check_length((path / METADATA).stat().st_size, METADATA)
        data = (path / METADATA).read_bytes()
    plan = _plan(loads(data, allowed=None, where=METADATA))
    _check_files(path, plan)
    return plan


def read_subfolders(path: Path, names: Iterable[str]) -> DcpMetadata:
    """Combine the checkpoints in these subfolders, whose keys differ, into one whose files are relative to `path`."""
    whole = DcpMetadata()
    for name in names:
        part = read_metadata(path / name)
        moved = {place: replace(place, file=f"{name}/{place.file}") for place in part.places.values()}
        whole.tensors |= part.tensors
        whole.values += part.values
        whole.places |= {key: moved[place] for key, place in part.places.items()}
        whole.paths |= part.paths
        whole.compressed |= {moved[place] for place in part.compressed}
        whole.version = part.version
        whole.folders |= {str(path[0]): name for path in part.paths.values()}
    return whole


_corrupt: Final = partial(CorruptError, file=METADATA)


def _plan(value: Any) -> DcpMetadata:  # noqa: C901
    if not isinstance(value, Instance) or "state_dict_metadata" not in (value.state or ()):
        if isinstance(value, Instance) and value.cls.module != META:
            raise UnsafeError("a pickle names something that is not data", name=str(value.cls), file=METADATA)
        raise _corrupt("not the metadata of a distributed checkpoint")
    listed, stored, paths = value.get("state_dict_metadata"), value.get("storage_data"), value.get("planner_data")
    if not isinstance(listed, dict) or not isinstance(stored, dict):
        raise _corrupt("the metadata lacks state_dict_metadata or storage_data")
    plan = DcpMetadata(version=str(plain(value.get("version", ""))))
    for name, entry in listed.items():
        if not isinstance(name, str) or not isinstance(entry, Instance):
            raise _corrupt("malformed entry in state_dict_metadata", name=str(name)[:100])
        if entry.cls.name == "BytesStorageMetadata":
            plan.values.append(name)
        else:
            plan.tensors[name] = _tensor(name, entry)
    for key, info in stored.items():
        if not isinstance(key, Instance) or not isinstance(info, Instance):
            raise _corrupt("malformed entry in storage_data")
        name, offset = key.get("fqn"), key.get("offset")
        file, start, length = info.get("relative_path"), info.get("offset"), info.get("length")
        if not isinstance(file, str) or not safe_path(file) or not is_counts((start, length)):
            raise _corrupt("a storage location is outside the checkpoint", name=str(name)[:100], at=str(file)[:100])
        if offset is not None and not is_counts(offset):
            raise _corrupt("a chunk has invalid offsets", name=str(name)[:100])
        plan.places[str(name), offset] = place = Span(file, start, length)
        if _is_compressed(info.get("transform_descriptors")):
            plan.compressed.add(place)
    if isinstance(paths, dict):
        plan.paths = {str(k): tuple(v) for k, v in paths.items() if v and isinstance(v, (tuple, list))}
    original_shapes = value.get("mcore_data")
    for name, facts in original_shapes.items() if isinstance(original_shapes, dict) else ():
        shape = facts.get(ORIGINAL_SHAPE) if isinstance(facts, dict) else None
        if isinstance(shape, tuple) and is_counts(shape):
            plan.original_shapes[str(name)] = shape
    return plan


def _is_compressed(extensions: Any) -> bool:
    """Whether an item's extensions make it a zstd stream. Raises UsageError for any other extension."""
    if not extensions:
        return False
    names = ", ".join(map(str, extensions)) if isinstance(extensions, (list, tuple)) else str(plain(extensions))
    if not ZSTD.fullmatch(names):
        raise UsageError(
            "the DCP checkpoint was saved with an extension that is not supported",
            extension=names[:100],
            next="load it with torch.distributed.checkpoint and save it again with ZStandard alone or no `_extensions`",
        )
    return True


def _tensor(name: str, entry: Instance) -> tuple[str, tuple[int, ...], list[tuple[tuple[int, ...], tuple[int, ...]]]]:
    properties, shape, chunks = entry.get("properties"), entry.get("size"), entry.get("chunks")
    dtype = None
    if isinstance(properties, Instance):
        state = properties.state
        dtype = state[0] if isinstance(state, tuple) and state else properties.get("dtype")
    if not isinstance(dtype, Global) or dtype.name not in FROM_TORCH:
        raise _corrupt("a tensor has an unknown dtype", name=name, dtype=str(dtype))
    if not isinstance(shape, tuple) or not is_counts(shape) or not isinstance(chunks, list):
        raise _corrupt("a tensor has an invalid shape", name=name)
    found = []
    for chunk in chunks:
        offsets, sizes = (chunk.get("offsets"), chunk.get("sizes")) if isinstance(chunk, Instance) else (None, None)
        if not isinstance(offsets, tuple) or not isinstance(sizes, tuple) or not is_counts(offsets + sizes):
            raise _corrupt("a chunk has an invalid shape", name=name)
        if not len(offsets) == len(sizes) == len(shape):
            raise _corrupt("a chunk and its tensor differ in their number of dimensions", name=name)
        found.append((offsets, sizes))
    return FROM_TORCH[dtype.name], shape, found


def _check_files(path: Path, plan: DcpMetadata) -> None:
    """Check that every file the metadata refers to exists and is long enough."""
    ends: dict[str, int] = {}
    for place in plan.places.values():
        ends[place.file] = max(ends.get(place.file, 0), place.stop)
    missing = [file for file in sorted(ends) if not (path / file).is_file()]
    if missing:
        raise IncompleteError(f"{len(missing)} of {len(ends)} files are missing", missing=missing[:8])
    for file, end in ends.items():
        if (path / file).stat().st_size < end:
            nbytes = (path / file).stat().st_size
            raise CorruptError("the file is cut short", file=file, nbytes=nbytes, needs=end, next=CUT_SHORT)
