"""Reads and writes safetensors files and Hugging Face folders, which contain only weights and buffers.

    model.safetensors                                      one file
    model.safetensors.index.json + model-0000X-of-0000Y    weight_map gives the file of each tensor
    shard-0000R-model-0000X-of-0000Y.safetensors           saved by several ranks; offsets are in the metadata

Opening a checkpoint reads only the headers. transformers, vLLM and others load the written files directly. Invariants:

* an index is rejected if it names a missing file or tensor, or omits a shard of its own series;
* tensors that are in a file but not in the index are read too;
* no shard of a multi-rank save may be missing; the file names give their number;
* a tied parameter is written once under its owner's name, as Hugging Face does; its aliases go into the header.
"""

import contextlib
import json
import os
import re
import threading
from collections.abc import Collection, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from ..universal.accounting import CONFIGS, framework_parts, some, texts_of
from ..universal.disk import Disk, explained
from ..universal.dtype_conversion import FLOATS, float_dtype
from ..universal.errors import CorruptError, IncompleteError, UsageError
from ..universal.export_dtypes import export_dtypes
from ..universal.geometry import box_of, full_box
from ..universal.jsonio import parse
from ..universal.layout import binned
from ..universal.model import Checkpoint, Slab, Span, TensorState, safe_path
from ..universal.read import Reader
from ..universal.safetensors_header import Header, HeaderEntry, build_header, read_header
from ..universal.write.direct import DirectFile
from ..universal.write.output import Folder
from .builder import TOPICS, Builder
from .configs import (
    ADAPTER_CONFIG,
    GENERATION_CONFIG,
    MODEL_CONFIG,
    adapter_config,
    is_adapter,
    is_peft_model,
    model_config,
    read_json,
    with_dtype,
)
from .ledger import explain_bytes
from .streams import copy_files, master_of, parameters, stream, value_of

INDEX: Final = "model.safetensors.index.json"
SINGLE: Final = "model.safetensors"
ADAPTER: Final = "adapter_model.safetensors"
DIFFUSERS: Final = "diffusion_pytorch_model"
STEMS: Final = ("model", DIFFUSERS, "pytorch_lora_weights")
"""The names under which transformers and diffusers look for weights, without their extensions."""
SHARD: Final = re.compile(r"shard-(\d{5})-model-(\d{5})-of-(\d{5})\.safetensors")
NUMBERED: Final = re.compile(r"(.*)-(\d{5})-of-(\d{5})\.(safetensors|bin)")
SHARDING: Final = "DCP_SHARDING_INFO"
MODEL_TOPICS: Final = "holdfast.configs"
"""Header metadata key for the configuration of a model whose weights have no config file beside them."""
ABOUT_FILES: Final = ("format", "DCP_VERSION")
"""Header metadata keys that describe the file itself."""
FILE_BYTES_MAX: Final = 5_000_000_000


def detect(path: Path) -> bool:
    """Whether the path is a .safetensors file or a folder that contains one."""
    if path.is_file():
        return path.suffix == ".safetensors"
    return path.is_dir() and bool(_files(path))


def _files(folder: Path) -> list[str]:
    with explained(folder, "listing a folder"):
        return sorted(entry.name for entry in folder.iterdir() if re.fullmatch(r"(?!\._).*\.safetensors", entry.name))


def open(path: Path) -> Checkpoint:
    """Open a file or folder. Every tensor gets the state "weight"."""
    root, names = (path.parent, [path.name]) if path.is_file() else (path, _files(path))
    builder = Builder()
    if path.is_dir() and os.path.lexists(root / INDEX):
        headers = _indexed(builder, root)
    elif any(SHARD.fullmatch(name) for name in names):
        headers = _sharded(builder, root, [name for name in names if SHARD.fullmatch(name)])
    else:
        if path.is_dir():
            _check_numbered(names, names)
        headers = _every(builder, root, names)
    builder.parsed += headers
    unread = [name for name in names if name not in headers]
    notes = {"notes": [f"not read as part of the model: {some(unread)}"]} if unread else {}
    metadata: dict[str, Any] = {"source": {"framework": "safetensors", "version": "", "mesh": {}, **notes}}
    client = _texts(builder, headers)
    if client:
        metadata["client"] = client
    topic, config = ("adapter_config", ADAPTER_CONFIG) if names == [ADAPTER] else ("model_config", MODEL_CONFIG)
    if (root / config).is_file():
        metadata[topic] = read_json(root, config)
        builder.parsed.append(config)
    kept = dict.fromkeys(("rng", "data", "scheduler", "optimizer"), "absent")
    return builder.checkpoint(root, "safetensors", metadata=metadata, completeness=kept)  # type: ignore[arg-type]


def open_index(root: Path) -> Checkpoint:
    """Open only the files that a folder's INDEX names."""
    builder = Builder()
    add_weights(builder, root, INDEX)
    return builder.checkpoint(root, "safetensors", metadata={}, completeness={})


Headers = dict[str, Header]


def add_weights(builder: Builder, root: Path, file: str, prefix: str = "") -> dict[str, Any]:
    """Add one model of a framework's folder, from a file or an index. Return its headers' user metadata."""
    if file.endswith(".index.json"):
        headers = _indexed(builder, root, file, prefix)
    else:
        headers = {file: read_header(root / file)}
        for entry in headers[file].entries:
            _add_entry(builder, file, replace(entry, name=prefix + entry.name))
    builder.parsed += headers
    return _texts(builder, headers, prefix)


def _texts(builder: Builder, headers: Headers, prefix: str = "") -> dict[str, Any]:
    """Return the headers' user metadata. An alias -> tensor entry, as save_model writes it, is recorded as a tie."""
    client: dict[str, Any] = {}
    names = {name for name, _ in builder.facts}
    for file, header in headers.items():
        for key, text in header.metadata.items():
            if prefix + text in names and prefix + key not in names:
                builder.aliases[prefix + key] = prefix + text
            elif key == MODEL_TOPICS:
                client[TOPICS] = parse(text.encode(), file)
            elif key not in (*ABOUT_FILES, SHARDING):
                client[prefix + key if client.get(key, text) == text else f"{file}: {key}"] = text
    return client


def _every(builder: Builder, root: Path, names: list[str]) -> Headers:
    """Add all files of a folder without an index, skipping those that repeat the model in another precision."""
    headers: Headers = {}
    for name in sorted(names, key=lambda name: (name != SINGLE, name)):
        header = read_header(root / name)
        again = [entry for entry in header.entries if (entry.name, "weight") in builder.facts]
        if again and SINGLE in headers and len(again) == len(header.entries):
            continue
        if again:
            raise UsageError(
                "several files contain the same tensor: the folder has several models or precisions",
                tensor=again[0].name,
                file=name,
                next="pass the path of the file to use",
            )
        headers[name] = header
        for entry in header.entries:
            _add_entry(builder, name, entry)
    return headers


def _add_entry(builder: Builder, file: str, entry: HeaderEntry) -> None:
    slab = Slab(Span(file, entry.offset, entry.nbytes), entry.dtype, box=full_box(entry.shape))
    builder.add(entry.name, "weight", entry.dtype, entry.shape, slab)


def read_index(root: Path, index: str) -> dict[str, str]:
    """Return each tensor's file below `root` according to an index. Raises IncompleteError if a file is missing."""
    value = read_json(root, index)
    folder = index[: index.rfind("/") + 1]
    root = root / folder
    places = value.get("weight_map") if isinstance(value, dict) else None
    if not isinstance(places, dict) or not all(isinstance(f, str) and safe_path(f) for f in places.values()):
        raise CorruptError("the index has no weight_map of files in its folder", file=index)
    files = sorted(set(places.values()))
    missing = [file for file in files if not (root / file).is_file()]
    if missing:
        raise IncompleteError(f"{len(missing)} of {len(files)} files are missing", missing=missing[:8])
    for name in sorted(_check_numbered(files, os.listdir(root)) - set(files)):
        if not name.endswith(".safetensors") or read_header(root / name).entries:
            raise IncompleteError(
                f"the index does not name the shard {name}, so loaders would miss its tensors",
                file=index,
                next="restore the index; safetensors shards can also be converted after removing it",
            )
    return {name: folder + file for name, file in places.items()}


def _indexed(builder: Builder, root: Path, index: str = INDEX, prefix: str = "") -> Headers:
    """Add all tensors in the indexed files, as transformers does. If two files have a tensor, the index decides."""
    places = read_index(root, index)
    builder.parsed.append(index)
    headers = {file: read_header(root / file) for file in sorted(set(places.values()))}
    found = {entry.name: file for file, header in headers.items() for entry in header.entries} | places
    for file, header in headers.items():
        entries = {entry.name: entry for entry in header.entries}
        for name in (name for name, place in found.items() if place == file):
            if name not in entries:
                raise IncompleteError("a tensor listed in the index is missing from its file", tensor=name, file=file)
            _add_entry(builder, file, replace(entries[name], name=prefix + name))
        if overridden := [entry for entry in header.entries if found[entry.name] != file]:
            names = some(entry.name for entry in overridden)
            builder.notes.append(f"tensors in {file} are left out, because they are read from another shard: {names}")
        for entry in overridden:
            explain_bytes(file, entry.offset, entry.offset + entry.nbytes)
    return headers


def _check_numbered(names: list[str], present: Collection[str]) -> set[str]:
    """Return all files of each "X-of-Y" series in `names`. Raises IncompleteError unless they are `present`."""
    found: set[str] = set()
    for name in names:
        if name not in found and (match := NUMBERED.fullmatch(name)):
            count = int(match[3])
            first = 0 if f"{match[1]}-00000-of-{match[3]}.{match[4]}" in present else 1
            wanted = {f"{match[1]}-{i:05d}-of-{match[3]}.{match[4]}" for i in range(first, count + first)}
            missing = sorted(wanted - {*present, *names})
            if missing:
                raise IncompleteError(f"{len(missing)} of {count} files are missing", missing=missing[:8])
            found |= wanted
    return found


def _sharded(builder: Builder, root: Path, names: list[str]) -> Headers:
    """Add the files of PyTorch's distributed Hugging Face writer, whose metadata has each shard's offsets."""
    headers = {name: read_header(root / name) for name in names}
    found: list[tuple[str, HeaderEntry, tuple[int, ...]]] = []
    for name, header in headers.items():
        info = parse(header.metadata.get(SHARDING, "{}").encode(), name)
        for entry in header.entries:
            facts = info.get(entry.name, {}) if isinstance(info, dict) else {}
            offsets = facts.get("saved_offsets") if isinstance(facts, dict) else None
            offsets = [0] * len(entry.shape) if offsets is None else offsets
            if not isinstance(offsets, list) or len(offsets) != len(entry.shape):
                raise CorruptError("a shard does not have one offset per dimension", file=name, tensor=entry.name)
            if not all(type(offset) is int and offset >= 0 for offset in offsets):
                raise CorruptError("a shard has invalid offsets", file=name, tensor=entry.name)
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
    """Write a Hugging Face folder: model.safetensors, several files with an index, or a PEFT adapter.

    `dtype` converts floating-point parameters (export_dtypes.py); the CLI requires --allow-lossy if that rounds them.
    With `masters`, the fp32 master copies are written as the weights.
    """
    if not parameters(reader.checkpoint):
        raise UsageError("the checkpoint has no weights", format=reader.checkpoint.format)
    with Folder(target, disk=disk) as folder:
        write_model(reader, folder, dtype=float_dtype(dtype) if dtype else "", file_bytes=file_bytes, masters=masters)


def write_model(
    reader: Reader,
    folder: Folder,
    *,
    dtype: str = "",
    file_bytes: int,
    masters: bool,
    adapter_files: bool = True,
    skipped: Collection[str] = (),
) -> None:
    """Write the weights, their config and the copied files into `folder`.

    The additional models of an Accelerate checkpoint go to model_1.safetensors and so on, and models that were read
    from subfolders go back there. Without `adapter_files`, an adapter is written as model.safetensors.
    `skipped` has the prefixes of the models that the caller writes itself.
    """
    checkpoint = reader.checkpoint
    tensors = [(master_of if masters else value_of)(checkpoint, name) for name in parameters(checkpoint)]
    dtype_of = export_dtypes(checkpoint, dtype)
    tensors = [replace(tensor, dtype=dtype_of(tensor)) for tensor in tensors]
    models = framework_parts(checkpoint, "models")
    further = [str(model["prefix"]) for model in models if model.get("prefix")]

    def about(prefix: str) -> dict[str, str]:
        ties = {a: owner for a, owner in checkpoint.aliases.items() if _model_of(a, further) == prefix}
        ties = {alias.removeprefix(prefix): owner.removeprefix(prefix) for alias, owner in ties.items()}
        texts = texts_of(checkpoint) | (header_configs(checkpoint.metadata) if is_peft_model(checkpoint) else {})
        return {**({} if prefix else texts), **ties, "format": "pt"}

    for index, model in enumerate(models):
        prefix = str(model.get("prefix") or "")
        own = [tensor for tensor in tensors if prefix and _model_of(tensor.name, further) == prefix]
        if own and "folder" in model:
            _write_submodel(reader, folder, model, binned(own, file_bytes), about(prefix))
        elif own and prefix not in skipped:
            path = folder.path / f"model_{index}.safetensors"
            write_file(reader, path, own, about(prefix), folder.disk, prefix=prefix)
    tensors = [tensor for tensor in tensors if not _model_of(tensor.name, further)]
    adapter = is_adapter(checkpoint)
    if adapter and adapter_files and "" not in skipped:
        write_file(reader, folder.path / ADAPTER, tensors, about(""), folder.disk)
    elif (tensors or not further) and "" not in skipped:
        is_diffusers = adapter_files and "_diffusers_version" in _as_dict(model_config(checkpoint))
        stem = _stem(models[0] if models else {}, DIFFUSERS if is_diffusers else "model")
        _write_shards(reader, folder, stem, binned(tensors, file_bytes), about(""))
    configs = {
        MODEL_CONFIG: model_config(checkpoint) if adapter else _config_for(model_config(checkpoint), tensors, dtype),
        ADAPTER_CONFIG: adapter_config(checkpoint) if adapter else None,
        GENERATION_CONFIG: None
        if GENERATION_CONFIG in checkpoint.opaque
        else checkpoint.metadata.get("generation_config"),
    }
    written = [name for name, config in configs.items() if config is not None]
    for name in written:
        folder.text(name, json.dumps(configs[name], indent=2) + "\n")
    copy_files(reader, folder, rewritten=written)


def header_configs(metadata: Mapping[str, Any]) -> dict[str, str]:
    """Return the header metadata from which open() restores the model's configuration."""
    configs = {topic: metadata[topic] for topic in CONFIGS if topic in metadata}
    return {MODEL_TOPICS: json.dumps(configs)} if configs else {}


def _model_of(name: str, prefixes: list[str]) -> str:
    return next((prefix for prefix in prefixes if name.startswith(prefix)), "")


def _as_dict(value: Any) -> dict[str, Any]:
    return value if isinstance(value, dict) else {}


def _stem(model: Mapping[str, Any], default: str) -> str:
    return str(model["stem"]) if model.get("stem") in STEMS else default


def _write_submodel(
    reader: Reader, folder: Folder, model: Mapping[str, Any], parts: list[list[TensorState]], about: Mapping[str, str]
) -> None:
    name = str(model["folder"])
    if not safe_path(name):
        raise CorruptError("a model's subfolder is outside the checkpoint", folder=name)
    folder.folder(name)
    _write_shards(reader, folder, f"{name}/{_stem(model, 'model')}", parts, about, prefix=str(model["prefix"]))
    if (config := _config_for(model.get("config"), [tensor for part in parts for tensor in part], "")) is not None:
        folder.text(f"{name}/{MODEL_CONFIG}", json.dumps(config, indent=2) + "\n")


def _config_for(config: Any, tensors: list[TensorState], asked: str) -> Any:
    """Return the model's config, with its dtype updated to the one that was `asked` for or that all weights have."""
    dtypes = {tensor.dtype for tensor in tensors if tensor.dtype in FLOATS and tensor.role != "buffer"}
    dtypes = {asked} if asked in dtypes else dtypes
    quantized = "quantization_config" in _as_dict(config)
    if len(dtypes) != 1 or (quantized and not asked) or "_diffusers_version" in _as_dict(config):
        return config
    return with_dtype(config, dtypes.pop(), add=bool(asked))


def _write_shards(
    reader: Reader,
    folder: Folder,
    stem: str,
    parts: list[list[TensorState]],
    about: Mapping[str, str],
    prefix: str = "",
) -> None:
    names = [f"{stem}-{i + 1:05d}-of-{len(parts):05d}.safetensors" for i in range(len(parts))]
    for name, part in zip(names, parts, strict=True):
        path = folder.path / (name if len(parts) > 1 else f"{stem}.safetensors")
        write_file(reader, path, part, about, folder.disk, prefix=prefix)
    if len(parts) > 1:
        files = zip((name.rpartition("/")[2] for name in names), parts, strict=True)
        places = {tensor.name.removeprefix(prefix): name for name, part in files for tensor in part}
        total = sum(tensor.nbytes for part in parts for tensor in part)
        index = {"metadata": {"total_size": total}, "weight_map": dict(sorted(places.items()))}
        folder.text(f"{stem}.safetensors.index.json", json.dumps(index, indent=2) + "\n")


def write_file(
    reader: Reader, path: Path, tensors: list[TensorState], about: Mapping[str, str], disk: Disk, *, prefix: str = ""
) -> None:
    """Write one safetensors file durably. `tensors` are written in their dtypes, with `prefix` removed from names."""
    header = build_header([(t.name.removeprefix(prefix), t.dtype, t.shape, t.nbytes) for t in tensors], about)
    with explained(path, "writing weights"), disk.writing(path) as fd:
        disk.allocate(fd, len(header) + sum(tensor.nbytes for tensor in tensors))
        disk.pwrite(fd, memoryview(header), 0)
        with contextlib.closing(DirectFile(disk, path, fd, threading.local())) as file:
            at = len(header)
            for tensor in tensors:
                for piece in stream(reader, tensor.name, tensor.state, dtype=tensor.dtype):
                    file.pwrite(piece, at)
                    at += piece.nbytes
