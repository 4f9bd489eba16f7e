"""The .metadata of a distributed checkpoint: which tensors in which chunks, which other values, and where all lies.

    Metadata{state_dict_metadata, storage_data, planner_data} ──▶ DcpMetadata(tensors, values, places, paths)

It is a pickle that torch itself loads without any guard. Here unpickle.py builds stand-ins and executes nothing, so
what frameworks leave in it beside these tables (Megatron's save plans, classes of their own) is skipped, not refused.
Invariant: every file that it speaks of is there, and as long as it has to be.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from ...dtypes import FROM_TORCH
from ...universal.disk import explained
from ...universal.errors import CUT_SHORT, CorruptError, IncompleteError, UnsafeError, UsageError
from ...universal.model import Span, safe_path
from ..pickles.inert import Global, Instance
from ..pickles.unpickle import BYTES_MAX, loads
from ..torch_files.read import is_counts, plain

META: Final = "torch.distributed.checkpoint.metadata"
METADATA: Final = ".metadata"
WHOLE: Final = "nd_reformulated_orig_global_shape"


@dataclass(slots=True)
class DcpMetadata:
    """What .metadata says: tensors with their chunks, other values, and where all of it lies."""

    tensors: dict[str, tuple[str, tuple[int, ...], list[tuple[tuple[int, ...], tuple[int, ...]]]]] = field(
        default_factory=dict
    )
    values: list[str] = field(default_factory=list)
    places: dict[tuple[str, tuple[int, ...] | None], Span] = field(default_factory=dict)
    paths: dict[str, tuple[Any, ...]] = field(default_factory=dict)
    wholes: dict[str, tuple[int, ...]] = field(default_factory=dict)
    """Megatron's: of a state in flat blocks the shape that it has without."""
    version: str = ""


def read_plan(path: Path) -> DcpMetadata:
    """What the .metadata in a folder says; its files are checked to be there."""
    with explained(path / METADATA, "reading a checkpoint's metadata"):
        if (path / METADATA).stat().st_size > BYTES_MAX:
            raise CorruptError("metadata larger than any checkpoint's", file=METADATA)
        data = (path / METADATA).read_bytes()
    plan = _plan(loads(data, allowed=None, where=METADATA))
    _check_files(path, plan)
    return plan


def _wrong(what: str, **fields: object) -> CorruptError:
    return CorruptError(what, file=METADATA, **fields)


def _plan(value: Any) -> DcpMetadata:
    if not isinstance(value, Instance) or "state_dict_metadata" not in (value.state or ()):
        if isinstance(value, Instance) and value.cls.module != META:
            raise UnsafeError("a pickle names something that is not data", name=str(value.cls), file=METADATA)
        raise _wrong("not the metadata of a distributed checkpoint")
    listed, stored, paths = value.get("state_dict_metadata"), value.get("storage_data"), value.get("planner_data")
    if not isinstance(listed, dict) or not isinstance(stored, dict):
        raise _wrong("metadata without its tables")
    plan = DcpMetadata(version=str(plain(value.get("version", ""))))
    for name, entry in listed.items():
        if not isinstance(name, str) or not isinstance(entry, Instance):
            raise _wrong("an entry that cannot be understood", name=str(name)[:100])
        if entry.cls.name == "BytesStorageMetadata":
            plan.values.append(name)
        else:
            plan.tensors[name] = _tensor(name, entry)
    for key, info in stored.items():
        if not isinstance(key, Instance) or not isinstance(info, Instance):
            raise _wrong("a place that cannot be understood")
        name, offset = key.get("fqn"), key.get("offset")
        file, start, length = info.get("relative_path"), info.get("offset"), info.get("length")
        if not isinstance(file, str) or not safe_path(file) or not is_counts((start, length)):
            raise _wrong("a place outside of the checkpoint", name=str(name)[:100], at=str(file)[:100])
        if info.get("transform_descriptors"):
            raise UsageError(
                "DCP checkpoints that were saved with an extension, such as ZStandard, are not supported",
                extension=str(plain(info.get("transform_descriptors")))[:100],
                next="load it with torch.distributed.checkpoint and save it again without `_extensions`",
            )
        if offset is not None and not is_counts(offset):
            raise _wrong("a chunk at an impossible place", name=str(name)[:100])
        plan.places[str(name), offset] = Span(file, start, length)
    if isinstance(paths, dict):
        plan.paths = {str(k): tuple(v) for k, v in paths.items() if v and isinstance(v, (tuple, list))}
    wholes = value.get("mcore_data")
    for name, facts in wholes.items() if isinstance(wholes, dict) else ():
        shape = facts.get(WHOLE) if isinstance(facts, dict) else None
        if isinstance(shape, tuple) and is_counts(shape):
            plan.wholes[str(name)] = shape
    return plan


def _tensor(name: str, entry: Instance) -> tuple[str, tuple[int, ...], list[tuple[tuple[int, ...], tuple[int, ...]]]]:
    properties, shape, chunks = entry.get("properties"), entry.get("size"), entry.get("chunks")
    dtype = None
    if isinstance(properties, Instance):
        state = properties.state
        dtype = state[0] if isinstance(state, tuple) and state else properties.get("dtype")
    if not isinstance(dtype, Global) or dtype.name not in FROM_TORCH:
        raise _wrong("a tensor of an unknown dtype", name=name, dtype=str(dtype))
    if not isinstance(shape, tuple) or not is_counts(shape) or not isinstance(chunks, list):
        raise _wrong("a tensor of an impossible shape", name=name)
    found = []
    for chunk in chunks:
        offsets, sizes = (chunk.get("offsets"), chunk.get("sizes")) if isinstance(chunk, Instance) else (None, None)
        if not isinstance(offsets, tuple) or not isinstance(sizes, tuple) or not is_counts(offsets + sizes):
            raise _wrong("a chunk of an impossible shape", name=name)
        if not len(offsets) == len(sizes) == len(shape):
            raise _wrong("a chunk of another rank than its tensor", name=name)
        found.append((offsets, sizes))
    return FROM_TORCH[dtype.name], shape, found


def _check_files(path: Path, plan: DcpMetadata) -> None:
    """Every file that is spoken of is there, and as long as it has to be."""
    ends: dict[str, int] = {}
    for place in plan.places.values():
        ends[place.file] = max(ends.get(place.file, 0), place.stop)
    missing = [file for file in sorted(ends) if not (path / file).is_file()]
    if missing:
        raise IncompleteError(f"{len(missing)} of {len(ends)} files are missing", missing=missing[:8])
    for file, end in ends.items():
        if (path / file).stat().st_size < end:
            nbytes = (path / file).stat().st_size
            raise CorruptError("a file that is cut short", file=file, nbytes=nbytes, needs=end, next=CUT_SHORT)
