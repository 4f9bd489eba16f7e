"""Encodes a Checkpoint as MANIFEST.json and COMMIT, and decodes them as untrusted input. No I/O.

    COMMIT         {"format":..,"manifest_bytes":N,"manifest_sha256":".."}     written last
      └▶ MANIFEST.json    files, tensors with their slabs and digests, aliases, groups, steps
           └▶ files      the payload, and state/*.json with one file per metadata topic

decode() is the inverse of encode(). The manifest's digest is cryptographic, but the chunk digests are not: they detect
damage, not forgery. Decoding checks types and ranges by constructing the classes of model.py, whose constructors reject
invalid values.
"""

import contextlib
import hashlib
import re
from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Any, Final

from .chunks import digest
from .errors import CorruptError, IncompleteError, UsageError
from .jsonio import canonical, parse_canonical
from .model import ELEMENTS_MAX, Checkpoint, FileFacts, ParamGroup, Slab, Span, TensorState, safe_path

if TYPE_CHECKING:
    from ..remote.location import Place

MANIFEST: Final = "MANIFEST.json"
COMMIT: Final = "COMMIT"
MARK: Final = "DAMAGED"
"""A rank adds this file to a checkpoint whose bytes are wrong (saver/damage_mark.py)."""
RETAINED: Final = "RETAINED"
"""`holdfast save` adds this file. Like any addition, it keeps the checkpoint from being pruned (spared.py)."""
FORMAT: Final = "holdfast-checkpoint"
VERSION: Final = 1
MANIFEST_BYTES_MAX: Final = 1 << 30
COMMIT_BYTES_MAX: Final = 4096
TOPIC: Final = re.compile(r"[a-z0-9_]{1,64}\Z")
_HEX32: Final = re.compile(r"[0-9a-f]{32}\Z")


def commit_bytes(manifest: bytes) -> bytes:
    """Return the deterministic content of COMMIT. It has its own digest, which shows which of the two is damaged."""
    fields = {
        "format": FORMAT,
        "version": VERSION,
        "manifest_bytes": len(manifest),
        "manifest_sha256": hashlib.sha256(manifest).hexdigest(),
    }
    return canonical({**fields, "check": digest(canonical(fields))})


def check_commit(commit: bytes, manifest: bytes) -> None:
    """Raise an error that names the damaged file unless COMMIT matches this manifest."""
    fields = parse_canonical(commit, COMMIT)
    if not isinstance(fields, dict) or fields.get("format") != FORMAT:
        raise CorruptError("not a Holdfast COMMIT file", file=COMMIT)
    if fields.pop("check", None) != digest(canonical(fields)):
        raise CorruptError("digest mismatch", file=COMMIT, range=(0, len(commit)))
    if fields.get("version") != VERSION:
        raise UsageError("unsupported format version: use another version of holdfast", version=fields.get("version"))
    if fields.get("manifest_bytes") != len(manifest):
        raise CorruptError(
            "the manifest's length differs from the length in COMMIT",
            file=MANIFEST,
            bytes=len(manifest),
            expected=fields.get("manifest_bytes"),
        )
    if commit_bytes(manifest) != commit:
        raise CorruptError("digest mismatch", file=MANIFEST, range=(0, len(manifest)))


def encode(checkpoint: Checkpoint, *, base: str = "", parents: tuple[str, ...] = ()) -> bytes:
    """Return the content of MANIFEST.json. For an adopted checkpoint, `base` is the location of the payload."""
    for topic in checkpoint.metadata:
        if not TOPIC.match(topic):
            raise UsageError("the metadata topic is not a valid file name", topic=repr(topic))
    states = [checkpoint.states[key] for key in sorted(checkpoint.states)]
    value: dict[str, Any] = {
        "format": FORMAT,
        "version": VERSION,
        "id": checkpoint.id,
        "parents": list(parents),
        "layout": checkpoint.format,
        "files": _facts(checkpoint.files),
        "tensors": [{**facts_of(tensor), "slabs": [_slab(slab) for slab in tensor.slabs]} for tensor in states],
        "aliases": dict(checkpoint.aliases),
        "groups": [{"hyper": dict(g.hyper), "params": list(g.params)} for g in checkpoint.groups],
        "steps": dict(checkpoint.steps),
        "metadata": sorted(checkpoint.metadata),
        "completeness": dict(checkpoint.completeness),
        "opaque": {name: [span.file, span.offset, span.nbytes] for name, span in checkpoint.opaque.items()},
    }
    if base:
        value["base"] = base
        value["own_files"] = _facts(checkpoint.own_files)
    return canonical(value)


def _facts(files: Mapping[str, FileFacts]) -> dict[str, Any]:
    return {
        path: {"bytes": facts.nbytes, "rest": facts.rest, **({"probe": facts.probe} if facts.probe else {})}
        for path, facts in files.items()
    }


def facts_of(tensor: TensorState) -> dict[str, Any]:
    """Describe a tensor, without its slabs, as a JSON object."""
    return {
        "name": tensor.name,
        "state": tensor.state,
        "dtype": tensor.dtype,
        "shape": list(tensor.shape),
        "role": tensor.role,
    }


def _slab(slab: Slab) -> dict[str, Any]:
    value: dict[str, Any] = {"file": slab.span.file, "offset": slab.span.offset, "bytes": slab.span.nbytes}
    if slab.box is not None:
        value["box"] = [list(pair) for pair in slab.box]
    else:
        assert slab.flat is not None
        value["flat"] = list(slab.flat)
    if slab.strides is not None:
        value["strides"] = list(slab.strides)
    if slab.chunk_bytes:
        value["chunk"] = slab.chunk_bytes
        value["digests"] = "".join(slab.digests)
    if slab.codec != "raw":
        value["codec"] = slab.codec
        value["stored"] = list(slab.stored)
    if slab.skip:
        value["skip"] = slab.skip
    return value


@contextlib.contextmanager
def _malformed_as_corrupt() -> Iterator[None]:
    """Report type and lookup errors in the block as a corrupt manifest."""
    try:
        yield
    except (KeyError, IndexError, TypeError, ValueError, AttributeError, OverflowError) as error:
        reason = f"{type(error).__name__}: {error}"[:200]
        raise CorruptError("the manifest is malformed", file=MANIFEST, reason=reason) from error


def topics(value: Any) -> tuple[tuple[str, ...], str, dict[str, FileFacts]]:
    """Return what is needed before decode(): metadata topics, base ("" unless adopted), and the folder's own files."""
    if not isinstance(value, dict) or value.get("format") != FORMAT:
        raise CorruptError("not a Holdfast manifest", file=MANIFEST)
    if value.get("version") != VERSION:
        raise UsageError(
            "unsupported manifest version: upgrade holdfast to read it", file=MANIFEST, version=value.get("version")
        )
    listed, base = value.get("metadata"), value.get("base", "")
    if not isinstance(listed, list) or any(not isinstance(t, str) or not TOPIC.match(t) for t in listed):
        raise CorruptError("the manifest's metadata topics are invalid", file=MANIFEST)
    if not isinstance(base, str) or "\0" in base:
        raise CorruptError("the manifest's base is not a path", file=MANIFEST)
    with _malformed_as_corrupt():
        return tuple(listed), base, _decode_facts(value.get("own_files" if base else "files"))


@_malformed_as_corrupt()
def decode(value: Any, *, home: Place, root: Place, metadata: Mapping[str, Any]) -> Checkpoint:
    """Build the checkpoint from a parsed manifest. `metadata` holds the parsed state/*.json files by topic."""
    if (value["layout"] == "holdfast") == ("base" in value):
        raise CorruptError("a manifest must have a base if and only if its layout is not holdfast", file=MANIFEST)
    tensors = [_decode_tensor(item) for item in _list(value["tensors"])]
    states = {tensor.key: tensor for tensor in tensors}
    if len(states) != len(tensors):
        raise CorruptError("the manifest lists a tensor twice", file=MANIFEST)
    files = _decode_facts(value["files"])
    for tensor in tensors:
        where = {"name": tensor.name, "state": tensor.state}
        for slab in tensor.slabs:
            facts = files.get(slab.span.file)
            if facts is None:
                raise IncompleteError(
                    "a slab is in a file that the manifest does not list", **where, file=slab.span.file
                )
            if slab.span.stop > facts.nbytes:
                raise CorruptError("a slab extends beyond the end of its file", **where, file=slab.span.file)
    return Checkpoint(
        root=root,
        format=_text(value["layout"]),
        states=states,
        aliases={_text(alias): _text(owner) for alias, owner in value["aliases"].items()},
        groups=tuple(
            ParamGroup(index, dict(group["hyper"]), tuple(_text(name) for name in _list(group["params"])))
            for index, group in enumerate(_list(value["groups"]))
        ),
        steps={_text(name): _step(step) for name, step in value["steps"].items()},
        metadata=metadata,
        completeness={_text(topic): kept for topic, kept in value["completeness"].items()},
        opaque={_text(name): Span(_text(s[0]), _int(s[1]), _int(s[2])) for name, s in value["opaque"].items()},
        id=_text(value["id"]),
        home=home if root != home else None,
        files=files,
        own_files=_decode_facts(value["own_files"]) if "base" in value else {},
    )


def _decode_facts(value: Any) -> dict[str, FileFacts]:
    if not isinstance(value, dict):
        raise CorruptError("the manifest has no file list", file=MANIFEST)
    found = {}
    for path, facts in value.items():
        if not safe_path(path) or not isinstance(facts, dict):
            raise CorruptError("a path points outside the checkpoint", file=repr(path))
        rest, probe = facts.get("rest"), facts.get("probe", "")
        if not isinstance(rest, str) or not isinstance(probe, str) or not (rest == "" or _HEX32.match(rest)):
            raise CorruptError("the manifest has no valid digest for a file", file=path)
        found[path] = FileFacts(_int(facts.get("bytes")), rest, probe)
    return found


def _decode_tensor(item: Any) -> TensorState:
    return TensorState(
        _text(item["name"]),
        _text(item["state"]),
        _text(item["dtype"]),
        tuple(_int(length) for length in _list(item["shape"])),
        tuple(_decode_slab(slab, _text(item["dtype"])) for slab in _list(item["slabs"])),
        item["role"],
    )


def _decode_slab(item: Any, dtype: str) -> Slab:
    digests = _text(item.get("digests", ""))
    if len(digests) % 32 or not re.fullmatch(r"[0-9a-f]*", digests):
        raise CorruptError("a slab's digests are malformed", file=repr(item.get("file")))
    box, flat, strides = item.get("box"), item.get("flat"), item.get("strides")
    return Slab(
        Span(_text(item["file"]), _int(item["offset"]), _int(item["bytes"])),
        dtype,
        box=None if box is None else tuple((_int(low), _int(high)) for low, high in _list(box)),
        flat=None if flat is None else (_int(flat[0]), _int(flat[1])),
        codec=item.get("codec", "raw"),
        chunk_bytes=_int(item.get("chunk", 0)),
        digests=tuple(digests[at : at + 32] for at in range(0, len(digests), 32)),
        strides=None if strides is None else tuple(_int(step) for step in _list(strides)),
        stored=tuple(_int(size) for size in _list(item.get("stored", []))),
        skip=_int(item.get("skip", 0)),
    )


def _list(value: Any) -> list[Any]:
    if not isinstance(value, list):
        raise TypeError(f"expected a list, found {type(value).__name__}")
    return value


def _text(value: Any) -> str:
    if not isinstance(value, str):
        raise TypeError(f"expected a string, found {type(value).__name__}")
    return value


def _int(value: Any) -> int:
    if type(value) is not int or not 0 <= value <= ELEMENTS_MAX:
        raise ValueError(f"expected a size, found {value!r}")
    return value


def _step(value: Any) -> int | float:
    if type(value) not in (int, float):
        raise TypeError(f"expected a step, found {type(value).__name__}")
    return value  # type: ignore[no-any-return]
