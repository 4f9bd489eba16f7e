"""Safetensors files and Hugging Face folders: a file, or an index and its files. Weights and buffers only.

    model.safetensors                                      one file
    model.safetensors.index.json + model-0000X-of-0000Y    weight_map says which tensor lies where
    shard-0000R-model-0000X-of-0000Y.safetensors           saved by several ranks: boxes of tensors, in metadata

A header says everything, so reading opens no data. Written files are what transformers, vLLM and others load as
they are. Invariants:

* an index that names a missing file, or a file that lacks a tensor of the index, is refused; what a file has beyond the
  index is read, too;
* of shards of several ranks none may be missing: their number is in their names;
* a tied parameter is written once, under the name that owns it, as Hugging Face does it; others are in the header.
"""

from __future__ import annotations

import contextlib
import json
import re
import threading
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from ..universal.account import some, texts_of
from ..universal.convert import FLOATS, float_dtype
from ..universal.disk import Disk, explained
from ..universal.errors import CorruptError, IncompleteError, UsageError
from ..universal.geometry import box_of, full_box
from ..universal.jsonio import parse, parse_saved
from ..universal.layout import binned
from ..universal.model import Checkpoint, Slab, Span, TensorState, safe_path
from ..universal.read import Reader
from ..universal.stheader import Header, HeaderEntry, build_header, read_header
from ..universal.write.direct import DirectFile
from ..universal.write.output import Folder
from .building import Builder
from .source import master_of, parameters, stream, value_of

INDEX: Final = "model.safetensors.index.json"
SINGLE: Final = "model.safetensors"
INDEX_BYTES_MAX: Final = 256 << 20
SHARD: Final = re.compile(r"shard-(\d{5})-model-(\d{5})-of-(\d{5})\.safetensors")
NUMBERED: Final = re.compile(r"(.*)-(\d{5})-of-(\d{5})\.safetensors")
SHARDING: Final = "DCP_SHARDING_INFO"
ABOUT_FILES: Final = ("format", "DCP_VERSION")
"""What headers say of themselves, besides."""
FILE_BYTES_MAX: Final = 5_000_000_000


def detect(path: Path) -> bool:
    """A .safetensors file, or a folder with an index or with such files."""
    if path.is_file():
        return path.suffix == ".safetensors"
    return path.is_dir() and bool(_files(path))


def _files(folder: Path) -> list[str]:
    with explained(folder, "listing a folder"):
        return sorted(entry.name for entry in folder.iterdir() if entry.name.endswith(".safetensors"))


def open(path: Path) -> Checkpoint:
    """Tensors by their names, as state "weight"."""
    root, names = (path.parent, [path.name]) if path.is_file() else (path, _files(path))
    index = root / INDEX
    builder = Builder()
    if path.is_dir() and index.is_file():
        headers = _indexed(builder, root, index)
    elif any(SHARD.fullmatch(name) for name in names):
        headers = _sharded(builder, root, [name for name in names if SHARD.fullmatch(name)])
    else:
        if path.is_dir():
            _check_numbered(names)
        headers = _every(builder, root, names)
    unread = [name for name in names if name not in headers]
    said = [f"not read, since the model is whole without: {some(unread)}"] if unread else []
    if beside := sorted(one.name for name in ("generation_config.json", "tokenizer*") for one in path.glob(name)):
        said.append(f"no part of a checkpoint, copy them where they are needed: {some(beside)}")
    notes = {"notes": said} if said else {}
    config = root / "config.json"
    metadata: dict[str, Any] = {"source": {"framework": "safetensors", "version": "", "mesh": {}, **notes}}
    client = _texts(builder, headers)
    if client:
        metadata["client"] = client
    if config.is_file():
        with explained(config, "reading a model's config"):
            metadata["model_config"] = parse_saved(config.read_bytes(), "config.json")
    kept = dict.fromkeys(("rng", "data", "scheduler", "optimizer"), "absent")
    return builder.checkpoint(root, "safetensors", metadata=metadata, completeness=kept)  # type: ignore[arg-type]


Headers = dict[str, Header]


def _texts(builder: Builder, headers: Headers) -> dict[str, str]:
    """What people put into the headers; a tied name and its tensor's, as safetensors' save_model does, is a tie."""
    client: dict[str, str] = {}
    names = {name for name, _ in builder.facts}
    for file, header in headers.items():
        for key, text in header.metadata.items():
            if text in names and key not in names:
                builder.aliases[key] = text
            elif key not in (*ABOUT_FILES, SHARDING):
                client[key if client.get(key, text) == text else f"{file}: {key}"] = text
    return client


def _every(builder: Builder, root: Path, names: list[str]) -> Headers:
    """All files of a folder without an index; not those that hold the same model once more, in another precision."""
    headers: Headers = {}
    for name in sorted(names, key=lambda name: (name != SINGLE, name)):
        header = read_header(root / name)
        again = [entry for entry in header.entries if (entry.name, "weight") in builder.facts]
        if again and SINGLE in headers and len(again) == len(header.entries):
            continue
        if again:
            raise UsageError(
                "several files with one tensor: several models, or one in several precisions",
                tensor=again[0].name,
                file=name,
                next="name the file that you mean",
            )
        headers[name] = header
        for entry in header.entries:
            _whole(builder, name, entry)
    return headers


def _whole(builder: Builder, file: str, entry: HeaderEntry) -> None:
    slab = Slab(Span(file, entry.offset, entry.nbytes), entry.dtype, box=full_box(entry.shape))
    builder.add(entry.name, "weight", entry.dtype, entry.shape, slab)


def _indexed(builder: Builder, root: Path, index: Path) -> Headers:
    """All tensors of the files that the index names, as transformers takes them; of two it says which one counts."""
    with explained(index, "reading an index"):
        if index.stat().st_size > INDEX_BYTES_MAX:
            raise CorruptError("an index larger than any", file=INDEX)
        value = parse_saved(index.read_bytes(), INDEX)
    places = value.get("weight_map") if isinstance(value, dict) else None
    if not isinstance(places, dict) or not all(isinstance(f, str) and safe_path(f) for f in places.values()):
        raise CorruptError("an index without a weight_map of files beside it", file=INDEX)
    files = sorted(set(places.values()))
    missing = [file for file in files if not (root / file).is_file()]
    if missing:
        raise IncompleteError(f"{len(missing)} of {len(files)} files are missing", missing=missing[:8])
    headers = {file: read_header(root / file) for file in files}
    found = {entry.name: file for file, header in headers.items() for entry in header.entries} | places
    for file, header in headers.items():
        entries = {entry.name: entry for entry in header.entries}
        for name in (name for name, place in found.items() if place == file):
            if name not in entries:
                raise IncompleteError("a tensor that the index promises is not in its file", tensor=name, file=file)
            _whole(builder, file, entries[name])
    return headers


def _check_numbered(names: list[str]) -> None:
    """Files numbered "X-of-Y" without an index: all Y must be there."""
    for name in names:
        if match := NUMBERED.fullmatch(name):
            count = int(match[3])
            wanted = [f"{match[1]}-{i:05d}-of-{count:05d}.safetensors" for i in range(1, min(count, 100_000) + 1)]
            missing = sorted(set(wanted) - set(names))
            if missing:
                raise IncompleteError(f"{len(missing)} of {count} files are missing", missing=missing[:8])


def _sharded(builder: Builder, root: Path, names: list[str]) -> Headers:
    """Files of PyTorch's distributed Hugging Face writer: each rank's boxes, with their offsets in the metadata."""
    headers = {name: read_header(root / name) for name in names}
    found: list[tuple[str, HeaderEntry, tuple[int, ...]]] = []
    for name, header in headers.items():
        info = parse(header.metadata.get(SHARDING, "{}").encode(), name)
        for entry in header.entries:
            facts = info.get(entry.name, {}) if isinstance(info, dict) else {}
            offsets = facts.get("saved_offsets") if isinstance(facts, dict) else None
            offsets = [0] * len(entry.shape) if offsets is None else offsets
            if not isinstance(offsets, list) or len(offsets) != len(entry.shape):
                raise CorruptError("a shard without its place", file=name, tensor=entry.name)
            if not all(type(offset) is int and offset >= 0 for offset in offsets):
                raise CorruptError("a shard at an impossible place", file=name, tensor=entry.name)
            found.append((name, entry, tuple(offsets)))
    shapes: dict[str, tuple[int, ...]] = {}
    for _, entry, offsets in found:
        stops = tuple(start + length for start, length in zip(offsets, entry.shape, strict=True))
        known = shapes.setdefault(entry.name, stops)
        shapes[entry.name] = tuple(max(a, b) for a, b in zip(known, stops, strict=True))
    for name, entry, offsets in found:
        slab = Slab(Span(name, entry.offset, entry.nbytes), entry.dtype, box=box_of(offsets, entry.shape))
        builder.add(entry.name, "weight", entry.dtype, shapes[entry.name], slab)
    return headers


# ---- writing ------------------------------------------------------------------------------------------------


def write(
    reader: Reader,
    target: Path,
    *,
    dtype: str = "",
    file_bytes: int = FILE_BYTES_MAX,
    masters: bool = False,
    disk: Disk | None = None,
) -> None:
    """A Hugging Face folder: model.safetensors, or several files and their index.

    `dtype` converts floating-point parameters (not buffers) to it; the CLI asks before that loses something.
    `masters`: fp32 copies as the weights.
    """
    checkpoint = reader.checkpoint
    dtype = float_dtype(dtype) if dtype else ""
    tensors = [(master_of if masters else value_of)(checkpoint, name) for name in parameters(checkpoint)]
    if not tensors:
        raise UsageError("a checkpoint without weights", format=checkpoint.format)
    tensors = [replace(t, dtype=dtype) if dtype and t.role != "buffer" and t.dtype in FLOATS else t for t in tensors]
    parts = binned(tensors, file_bytes)
    names = (
        [SINGLE]
        if len(parts) == 1
        else [f"model-{i + 1:05d}-of-{len(parts):05d}.safetensors" for i in range(len(parts))]
    )
    about = {**texts_of(checkpoint), **checkpoint.aliases, "format": "pt"}
    with Folder(target, disk=disk) as folder:
        for name, part in zip(names, parts, strict=True):
            write_file(reader, folder.path / name, part, about, folder.disk)
        if len(parts) > 1:
            places = {t.name: name for name, part in zip(names, parts, strict=True) for t in part}
            total = sum(t.nbytes for t in tensors)
            index = {"metadata": {"total_size": total}, "weight_map": dict(sorted(places.items()))}
            folder.text(INDEX, json.dumps(index, indent=2) + "\n")
        config = checkpoint.metadata.get("model_config")
        if config is not None:
            folder.text("config.json", json.dumps(config, indent=2) + "\n")


def write_file(reader: Reader, path: Path, tensors: list[TensorState], about: Mapping[str, str], disk: Disk) -> None:
    """One safetensors file, durable on return; `tensors` have the dtypes that they are written as."""
    header = build_header([(t.name, t.dtype, t.shape, t.nbytes) for t in tensors], about)
    with explained(path, "writing weights"), disk.writing(path) as fd:
        disk.allocate(fd, len(header) + sum(tensor.nbytes for tensor in tensors))
        disk.pwrite(fd, memoryview(header), 0)
        with contextlib.closing(DirectFile(disk, path, fd, threading.local())) as file:
            at = len(header)
            for tensor in tensors:
                for piece in stream(reader, tensor.name, tensor.state, dtype=tensor.dtype):
                    file.pwrite(piece, at)
                    at += piece.nbytes
