"""Commits a checkpoint in object storage, without a rename or a lock, and removes what failed attempts leave behind.

    step-00000010/
      1. weights/model-00001-of-00001.ID-0.safetensors ...   the payload (upload.py)
      2. .staged/state/trainer.json.ID ...                   the small files, whose final names are fixed by the format
      3. MANIFEST.json                                       created only if it does not exist
      4. state/trainer.json ...                              copied from 2, which is then removed
      5. COMMIT

ID identifies an attempt. Several may be under way, as when a saver that was declared lost wakes up. Until 3 they write
different objects. The attempt that creates MANIFEST.json wins, and 4 and 5 are a function of that manifest: whichever
process performs them, however late, writes the same bytes. So the objects of one attempt never appear under the COMMIT
of another, and the next job finishes a commit that was interrupted after 3.

A writer that is delayed until its checkpoint has been pruned can still add a COMMIT. A prefix therefore counts as
committed only with both COMMIT and MANIFEST.json (retention.py).
"""

import contextlib
import os
import re
from collections.abc import Collection, Mapping
from dataclasses import replace
from typing import Final

from ...remote.location import Location
from ..chunks import digest
from ..disk import explained
from ..errors import CorruptError, UsageError
from ..jsonio import parse_canonical
from ..layout import FileLayout
from ..manifest import COMMIT, MANIFEST, MARK, commit_bytes, encode, topics
from ..model import Checkpoint, FileFacts, Span
from ..retention import committed, remove_objects
from .writer import WEIGHT_INDEX, Details, described, small_files

_STAGED: Final = ".staged/"
_OPAQUE: Final = "state/opaque/"
_TAGGED: Final = re.compile(r"\.staged/.*\.([0-9a-f]{16})\Z|.*\.([0-9a-f]{16})-\d+\.safetensors\Z")
_SMALL: Final = re.compile(rf"{COMMIT}|{MANIFEST}|{MARK}|{WEIGHT_INDEX}|state/\w+\.json|{_OPAQUE}.+")


def new_id() -> str:
    """Return an id for an attempt."""
    return os.urandom(8).hex()


def attempt_of(path: str) -> str:
    """Return the id of the attempt that wrote a payload file or a staged file, or "" for any other object."""
    match = _TAGGED.match(path)
    return match[1] or match[2] if match else ""


def has_other_objects(paths: Collection[str]) -> bool:
    """Whether a prefix with these objects holds more than the attempts at a checkpoint have written."""
    others = [path for path in paths if not attempt_of(path)]
    return bool(others) and (len(others) == len(paths) or not all(map(_SMALL.fullmatch, others)))


def commit(
    payload: Checkpoint, details: Details, *, archive: bool = False, opaque: Mapping[str, bytes] | None = None
) -> Checkpoint:
    """Turn uploaded files into a checkpoint. `payload` has the prefix, the id, the tensors and the files.

    `opaque` has further small files by name, such as a tokenizer's.

    Raises:
        UsageError: Another attempt has won, or the files were removed because a later step is committed.
        ObjectStoreError: A request failed. The checkpoint is either complete or not committed.
    """
    target = payload.root
    assert isinstance(target, Location)
    small = small_files(details, FileLayout((), payload.states), payload.files, archive=archive)
    spans = {name: Span(_OPAQUE + name, 0, len(data)) for name, data in (opaque or {}).items()}
    small |= {_OPAQUE + name: data for name, data in (opaque or {}).items()}
    facts = {path: FileFacts(len(data), digest(data)) for path, data in small.items()}
    checkpoint = described(replace(payload, opaque=spans), details, {**payload.files, **facts})
    manifest = encode(checkpoint, parents=details.parents)
    with explained(target, "committing a checkpoint"):
        if not (target / COMMIT).is_file():
            for path, data in small.items():
                (target / f"{_STAGED}{path}.{payload.id}").write_bytes(data)
            with contextlib.suppress(FileExistsError):  # also raised if a retry finds this attempt's own manifest
                (target / MANIFEST).write_bytes(manifest, exclusive=True)
            finish(target)
        with contextlib.suppress(FileNotFoundError):
            if committed(target) and (target / COMMIT).read_bytes() == commit_bytes(manifest):
                return checkpoint
    raise UsageError("another writer has created or removed this checkpoint", target=str(target))


def finish(target: Location) -> None:
    """Complete the commit of the attempt that created MANIFEST.json, if all of its objects exist. Raises OSError."""
    with contextlib.suppress(FileNotFoundError, CorruptError):  # finished or pruned meanwhile, or not a saver's
        manifest = (target / MANIFEST).read_bytes()
        value = parse_canonical(manifest, MANIFEST)
        files, winner = topics(value)[2], value.get("id")
        staged = {path: f"{_STAGED}{path}.{winner}" for path in files if not attempt_of(path)}
        sizes = target.files()
        if any(sizes.get(staged.get(path, path)) != facts.nbytes for path, facts in files.items()):
            return
        for path, source in staged.items():
            (target / path).write_bytes((target / source).read_bytes())
        (target / COMMIT).write_bytes(commit_bytes(manifest))
        for source in staged.values():
            (target / source).unlink()


def sweep(target: Location, paths: Collection[str]) -> None:
    """Remove what failed attempts and interrupted removals left among the objects `paths`. Raises OSError.

    The caller has seen this step or a later one committed, so no attempt that matters is under way here. A prefix
    without any object of an attempt was not written by a saver, and is left alone. Neither do the objects of another
    checkpoint that was written below this one count as an attempt's.
    """
    own = [path for path in paths if path.startswith(_STAGED) or path.count("/") == 1]
    attempts = {attempt_of(path) for path in own} - {""}
    if not attempts:
        return
    if COMMIT not in paths or MANIFEST not in paths:
        if not has_other_objects(paths):
            return remove_objects(target)
        for path in filter(attempt_of, own):
            (target / path).unlink()
    elif len(attempts) > 1 or any(path.startswith(_STAGED) for path in paths):
        files: Mapping[str, FileFacts] = topics(parse_canonical((target / MANIFEST).read_bytes(), MANIFEST))[2]
        for path in own:
            if attempt_of(path) and path not in files:
                (target / path).unlink()
