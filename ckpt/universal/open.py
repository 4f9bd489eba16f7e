"""Opens a folder in Holdfast's format and checks everything that does not require reading the payload.

    COMMIT ─▶ MANIFEST.json ─▶ state/*.json ─▶ values ─▶ coverage, overlaps ─▶ file sizes ─▶ Checkpoint

An offset, path or size is used only after it has been checked against the file that it refers to. Invariants:

* a folder without COMMIT is rejected, regardless of its other contents;
* in Holdfast's own format no two slabs share a byte, and every file is a regular file below the root.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Callable
from itertools import pairwise
from pathlib import Path
from typing import Any, Final

from ..util.gc_pause import uncollected
from .chunks import digest
from .disk import explained, local_path
from .errors import CheckpointError, CorruptError, IncompleteError
from .geometry import validate
from .jsonio import parse_canonical
from .manifest import COMMIT, COMMIT_BYTES_MAX, MANIFEST, MANIFEST_BYTES_MAX, check_commit, decode, topics
from .model import Checkpoint, FileFacts

METADATA_BYTES_MAX: Final = 256 << 20


def is_ours(path: Path | str) -> bool:
    """Whether a folder has a manifest or a COMMIT file of Holdfast's format."""
    return os.path.isfile(os.path.join(path, MANIFEST)) or os.path.isfile(os.path.join(path, COMMIT))


def open_checkpoint(path: Path | str) -> Checkpoint:
    """Open the checkpoint in a folder. Raises a CheckpointError that describes the first problem found."""

    def refuse(error: CheckpointError) -> None:
        raise error

    checkpoint = load(local_path(path), refuse)
    for name, facts in checkpoint.files.items():
        check_file(checkpoint, name, facts)
    return checkpoint


@uncollected()
def load(home: Path, problem: Callable[[CheckpointError], None]) -> Checkpoint:
    """Like open_checkpoint(), but does not check the payload files. Errors in metadata files go to `problem`."""
    if not home.is_dir():
        raise IncompleteError("no such folder", path=str(home))
    if not (home / COMMIT).exists():
        raise IncompleteError("not a committed checkpoint: there is no COMMIT", path=str(home), file=COMMIT)
    commit = _read(home, COMMIT, COMMIT_BYTES_MAX)
    manifest = _read(home, MANIFEST, MANIFEST_BYTES_MAX)
    check_commit(commit, manifest)
    value = parse_canonical(manifest, MANIFEST)
    listed, base, own = topics(value)
    metadata: dict[str, Any] = {}
    for topic in listed:
        path = f"state/{topic}.json"
        try:
            metadata[topic] = _metadata(home, path, own.get(path))
        except CheckpointError as error:
            problem(error)
    root = Path(os.path.normpath(home / base)) if base else home
    checkpoint = decode(value, home=home, root=root, metadata=metadata)
    validate(checkpoint)
    if not base:
        _refuse_overlaps(checkpoint)
    return checkpoint


def _read(home: Path, name: str, bytes_max: int) -> bytes:
    path = home / name
    with explained(path, "opening a checkpoint", part=name):
        facts = path.lstat()
        if not stat.S_ISREG(facts.st_mode):
            raise CorruptError("not a regular file", file=name)
        if facts.st_size > bytes_max:
            raise CorruptError("the file exceeds the length limit for its kind", file=name, bytes=facts.st_size)
        return path.read_bytes()


def _metadata(home: Path, path: str, facts: FileFacts | None) -> Any:
    if facts is None:
        raise IncompleteError("the manifest does not list a metadata file", file=path)
    data = _read(home, path, METADATA_BYTES_MAX)
    if len(data) != facts.nbytes or digest(data) != facts.rest:
        raise CorruptError("digest mismatch", file=path, range=(0, len(data)))
    return parse_canonical(data, path)


def _refuse_overlaps(checkpoint: Checkpoint) -> None:
    spans = [
        (slab.span.file, slab.span.offset, slab.span.stop, tensor.name)
        for tensor in checkpoint.states.values()
        for slab in tensor.slabs
        if slab.span.nbytes
    ]
    for one, other in pairwise(sorted(spans)):
        if one[0] == other[0] and other[1] < one[2]:
            raise CorruptError("two tensors share bytes", file=one[0], one=one[3], other=other[3], offset=other[1])


def check_file(checkpoint: Checkpoint, name: str, facts: FileFacts) -> None:
    """Raise unless the file exists, is a regular file below the root, and has the expected size."""
    full = checkpoint.root / name
    with explained(full, "opening a checkpoint", part=name):
        found = full.stat()
    if not stat.S_ISREG(found.st_mode):
        raise CorruptError("not a regular file", file=name)
    if checkpoint.home is None and not full.resolve().is_relative_to(checkpoint.root.resolve()):
        raise CorruptError("a symbolic link points outside the checkpoint", file=name)
    if found.st_size != facts.nbytes:
        raise CorruptError("the file has the wrong size", file=name, bytes=found.st_size, expected=facts.nbytes)
