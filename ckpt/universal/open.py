"""Opens a folder in Holdfast's format and checks everything that does not require reading the payload.

    COMMIT ─▶ MANIFEST.json ─▶ state/*.json ─▶ values ─▶ coverage, overlaps ─▶ file sizes ─▶ Checkpoint

An offset, path or size is used only after it has been checked against the file that it refers to. Invariants:

* a folder without COMMIT is rejected, regardless of its other contents;
* in Holdfast's own format no two slabs share a byte, and every file is a regular file below the root;
* a failed request to an object store raises ObjectStoreError, and never looks like damage or absence.
"""

import os
import posixpath
import stat
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Any, Final

from ..remote.location import Location, Place
from ..util.gc_pause import uncollected
from .chunks import digest
from .disk import explained, if_readable, is_below, place_of
from .errors import CheckpointError, CorruptError, IncompleteError, ObjectStoreError
from .geometry import validate
from .jsonio import parse_canonical
from .manifest import COMMIT, COMMIT_BYTES_MAX, MANIFEST, MANIFEST_BYTES_MAX, check_commit, decode, topics
from .model import Checkpoint, FileFacts, safe_path
from .objects import REQUESTS_IN_FLIGHT
from .retention import POINTER, read_pointer

METADATA_BYTES_MAX: Final = 256 << 20


def is_ours(path: Place | str) -> bool:
    """Whether a folder has a manifest or a COMMIT file of Holdfast's format."""
    folder = Path(path) if isinstance(path, str) else path
    found = False
    with if_readable(folder, "opening a checkpoint"):
        found = (folder / COMMIT).is_file() or (folder / MANIFEST).is_file()
    return found


def named_by_latest(folder: Place) -> Place | None:
    """Return the entry of a folder that its `latest` file names, whatever its format and whether or not it exists."""
    with explained(folder / POINTER, "reading which checkpoint is the latest"):
        name = read_pointer(folder / POINTER) if (folder / POINTER).is_file() else ""
    return folder / name if safe_path(name) and "/" not in name else None


def open_checkpoint(path: Place | str) -> Checkpoint:
    """Open the checkpoint in a folder or at a URL. Raises a CheckpointError that describes the first problem found."""

    def refuse(error: CheckpointError) -> None:
        raise error

    checkpoint = load(place_of(path), refuse)
    with explained(root := checkpoint.root, "opening a checkpoint"):  # One listing replaces a request for each file.
        sizes = root.files() if isinstance(root, Location) and not checkpoint.home else {}
    for name, facts in checkpoint.files.items():
        if sizes.get(name) != facts.nbytes:
            check_file(checkpoint, name, facts)
    return checkpoint


@uncollected()
def load(home: Place, problem: Callable[[CheckpointError], None]) -> Checkpoint:
    """Like open_checkpoint(), but does not check the payload files. Faults of metadata files go to `problem`."""
    with explained(home, "opening a checkpoint"):
        if not (home / COMMIT).exists():
            if not home.is_dir():
                raise IncompleteError("no such folder", path=str(home))
            raise IncompleteError("not a committed checkpoint: there is no COMMIT", path=str(home), file=COMMIT)
    commit = _read(home, COMMIT, COMMIT_BYTES_MAX)
    manifest = _read(home, MANIFEST, MANIFEST_BYTES_MAX)
    check_commit(commit, manifest)
    value = parse_canonical(manifest, MANIFEST)
    listed, base, own = topics(value)
    metadata: dict[str, Any] = {}
    for topic, result in zip(listed, _started(home, [partial(_metadata, home, t, own) for t in listed]), strict=True):
        try:
            metadata[topic] = result()
        except ObjectStoreError:
            raise
        except CheckpointError as error:
            problem(error)
    checkpoint = decode(value, home=home, root=_root(home, base), metadata=metadata)
    validate(checkpoint)
    if not base:
        _refuse_overlaps(checkpoint)
    return checkpoint


def _started(home: Place, reads: list[Callable[[], Any]]) -> list[Callable[[], Any]]:
    """Return a function for each read's result. In object storage, the reads run concurrently."""
    if not isinstance(home, Location):
        return reads
    with ThreadPoolExecutor(REQUESTS_IN_FLIGHT, "checkpoint-open") as pool:
        return [pool.submit(read).result for read in reads]


def _root(home: Place, base: str) -> Place:
    """Return the folder of the payload. For an adopted checkpoint, `base` leads there from `home`."""
    if not base:
        return home
    if not isinstance(home, Location):
        return Path(os.path.normpath(home / base))
    key = posixpath.normpath(posixpath.join(home.key, base))
    if key.partition("/")[0] in ("", ".."):
        raise IncompleteError("the adopted checkpoint's files are outside this bucket", path=str(home), base=base)
    return replace(home, key="" if key == "." else key)


def _read(home: Place, name: str, bytes_max: int) -> bytes:
    path = home / name
    with explained(path, "opening a checkpoint", part=name):
        size = _regular_size(path.stat(follow_symlinks=False), name)
        if size > bytes_max:
            raise CorruptError("the file exceeds the length limit for its kind", file=name, bytes=size)
        return path.read_bytes()


def _regular_size(facts: os.stat_result, name: str) -> int:
    if not stat.S_ISREG(facts.st_mode):
        raise CorruptError("not a regular file", file=name)
    return facts.st_size


def _metadata(home: Place, topic: str, listed: Mapping[str, FileFacts]) -> Any:
    path = f"state/{topic}.json"
    facts = listed.get(path)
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
        size = _regular_size(full.stat(), name)
    if checkpoint.home is None and not is_below(full, checkpoint.root):
        raise CorruptError("a symbolic link points outside the checkpoint", file=name)
    if size != facts.nbytes:
        raise CorruptError("the file has the wrong size", file=name, bytes=size, expected=facts.nbytes)
