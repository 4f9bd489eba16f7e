"""Finds the newest intact checkpoint of a folder, and sets the damaged ones after it aside.

A small checkpoint is verified completely. Reading a large one twice would delay every resume, so only its structure is
checked here. The rank that finds a wrong digest in it leaves a mark, and the next start passes over it.

Invariants: only the job that owns the folder moves a checkpoint, nothing moves unless an intact one remains, and an
error of the storage never counts as damage.
"""

import itertools
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

from ..remote.location import Location, Place
from ..remote.store import PART_BYTES
from ..universal.disk import Disk, explained
from ..universal.errors import CorruptError, IncompleteError
from ..universal.folder_moves import commit_order, publish
from ..universal.manifest import MARK
from ..universal.model import Checkpoint, TensorState
from ..universal.open import open_checkpoint
from ..universal.own_files import is_taken
from ..universal.retention import remove_objects

VERIFIED_BYTES_MAX: Final = 8 << 30
"""The largest checkpoint that is verified completely before the ranks start."""
DAMAGE: Final = (CorruptError, IncompleteError)
_THREADS: Final = 8


def damage_of(path: Place) -> str:
    """Return what is wrong with a checkpoint, or "". Raises CheckpointError if the storage fails."""
    try:
        checkpoint = open_checkpoint(path)
    except DAMAGE as error:
        return str(error)
    with explained(path, "opening a checkpoint"):
        if (path / MARK).is_file():
            return "a rank has found a digest mismatch"
    if sum(facts.nbytes for facts in checkpoint.files.values()) <= VERIFIED_BYTES_MAX:
        try:
            _read_tensors(checkpoint)
        except CorruptError as error:
            return f"{error.message} in {error.fields.get('file', 'a tensor')}"
    return ""


def _read_tensors(checkpoint: Checkpoint) -> None:
    """Read what the ranks will, which checks the digests."""
    from ..universal.read import Reader  # Only a job that resumes needs it.

    def read(tensor: TensorState) -> None:
        for _ in reader.stream(tensor.name, tensor.state):
            pass

    with Reader(checkpoint) as reader, ThreadPoolExecutor(_THREADS, "checkpoint-verify") as pool:
        list(pool.map(read, checkpoint.states.values()))


def damaged_newest(there: Mapping[int, Place]) -> dict[int, str]:
    """Map the steps after the newest intact checkpoint to their damage, newest first. Raises CheckpointError."""
    found = {}
    for step in sorted(there, reverse=True):
        if not (damage := damage_of(there[step])):
            break
        found[step] = damage
    return found


def set_aside(path: Place) -> Place:
    """Move a checkpoint to a name that no job resumes from or prunes, so that its step can be written again.

    In object storage it is copied first, so a crash leaves the original. Raises CheckpointError.
    """
    with explained(path, "setting a damaged checkpoint aside"):
        names = (f"damaged{f'-{number}' if number > 1 else ''}-{path.name}" for number in itertools.count(1))
        target = next(path.parent / name for name in names if not is_taken(path.parent / name))
        if isinstance(path, Location):
            assert isinstance(target, Location)
            move_objects(path, target)
        else:
            assert isinstance(target, Path)
            publish(path, target, Disk())
    return target


def move_objects(source: Location, target: Location) -> None:
    """Copy an object or a prefix, and then remove it. A second call completes an interrupted one. Raises OSError."""

    def copy(name: str, nbytes: int) -> None:
        starts = range(0, nbytes, PART_BYTES)
        blocks = ((source / name).read_range(start, min(start + PART_BYTES, nbytes)) for start in starts)
        (target / name).upload(blocks, nbytes)

    if source.is_file():
        target.write_bytes(source.read_bytes())
        source.unlink()
    sizes = source.files()
    with ThreadPoolExecutor(_THREADS, "checkpoint-copy") as pool:
        for names in commit_order(sizes):
            list(pool.map(copy, names, map(sizes.__getitem__, names)))
    remove_objects(source)
