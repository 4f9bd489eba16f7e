"""The latest checkpoint of a folder, its `latest` pointer, and the pruning of old checkpoints.

    runs/
      step-00000100/  step-00000200/     committed checkpoints
      latest                             one line with the name of a checkpoint; replaced by a rename

A pure function decides what to remove. The commit point of a removal is a rename (folder_moves.py), which precedes the
deletion of any file, so a crash leaves the checkpoint either complete or unreadable. In object storage it is the
deletion of COMMIT, and a request that fails raises ObjectStoreError. Invariants:

* the latest checkpoint is the committed one with the highest step, for a resume and for every tool alike. The pointer
  may lag behind, and decides only among checkpoints with other names;
* "latest" is only ever set to a checkpoint that is committed at that time, and never replaces an entry of the user;
* plan_prune() never selects the newest committed checkpoint or a protected one.
"""

import contextlib
import itertools
import math
import os
import re
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Literal

from holdfast.proto.inputs.limits import InputError
from holdfast.proto.inputs.text import decode

from ..remote.location import Location, Place
from .disk import Disk, explained, if_readable, place_of
from .errors import CorruptError, IncompleteError, UsageError
from .folder_moves import withdraw
from .manifest import COMMIT, MANIFEST
from .objects import read_range
from .own_files import head_of, is_taken

NAME: Final = re.compile(r"step-(\d{8,15})\Z")
"""If the user has taken a step's name, its checkpoint gets more leading zeros (saver/step_selection.py)."""
POINTER: Final = "latest"
ROLLBACK_PREFIX: Final = ".holdfast-rollback-"
ROLLBACK: Final = re.compile(re.escape(ROLLBACK_PREFIX) + r"(\d{1,15})\Z")
"""The journal of an unfinished rollback to that step (saver/rollback.py). Later steps do not count meanwhile."""
ITERATION: Final = "latest_checkpointed_iteration.txt"
"""The equivalent of "latest" in a Megatron run. It contains a number (formats/dcp/megatron.py)."""


@dataclass(frozen=True, slots=True)
class Candidate:
    """The properties of a checkpoint that pruning depends on."""

    name: str
    step: int
    metric: float | None = None


def committed(folder: Place) -> bool:
    """Whether a folder has a COMMIT file. This does not verify the data."""
    if isinstance(folder, Location):  # write/object_commit.py explains why COMMIT alone is not enough there
        with explained(folder, "looking for a checkpoint"):
            return (folder / COMMIT).is_file() and (folder / MANIFEST).is_file()
    return (folder / COMMIT).is_file()


def entry_names(folder: Place) -> list[str]:
    """Return the sorted names in a folder, or none if it is missing."""
    names = []
    with if_readable(folder, "listing checkpoints"):
        names = sorted(path.name for path in folder.iterdir())
    return names


def committed_steps(folder: Place | str, newest: int | None = None) -> dict[int, Place]:
    """Map the step of each committed checkpoint, or of the `newest` few, to its path, in ascending order.

    The result is empty if the folder is missing. Raises ObjectStoreError if a store does not answer.
    """
    base = place_of(folder)
    names = entry_names(base)
    last = min((int(match[1]) for match in map(ROLLBACK.match, names) if match), default=math.inf)
    named = [(int(match[1]), name) for name in names if (match := NAME.match(name)) and int(match[1]) <= last]
    found = ((step, base / name) for step, name in sorted(named, reverse=True) if committed(base / name))
    return dict(reversed(list(itertools.islice(found, newest))))


def newest_step(folder: Place) -> Place | None:
    """Return the checkpoint that `--resume latest` starts from, if a job has saved any in the folder."""
    return next(iter(committed_steps(folder, newest=1).values()), None)


def write_latest(folder: Place | str, name: str, disk: Disk | None = None) -> None:
    """Point "latest" to a committed checkpoint in the folder. A crash before the rename keeps the old pointer."""
    base, disk = place_of(folder), disk or Disk()
    if "/" in name or name.startswith(".") or not committed(base / name):
        raise UsageError("latest must point to a committed checkpoint in its own folder", name=name, folder=str(base))
    pointer, line = base / POINTER, name.encode() + b"\n"
    with explained(pointer, "updating the latest pointer"):
        if own_pointer(base) is None:
            return
        if isinstance(pointer, Location):
            pointer.write_bytes(line)
        else:
            disk.replace_file(pointer, line)


def own_pointer(folder: Place) -> str | None:
    """The name that write_latest() has stored, "" if there is none, or None if "latest" is the user's.

    Raises OSError.
    """
    content = head_of(folder / POINTER, 4096)
    if content is None:
        return None if isinstance(folder, Path) and is_taken(folder / POINTER) else ""
    match = re.fullmatch(rb"(\w[\w.-]{0,200})\n", content)
    name = match[1].decode() if match else ""
    return name if name and (NAME.match(name) or committed(folder / name)) else None


def read_pointer(file: Place) -> str:
    """The name or number in a file such as "latest", which users edit. Raises OSError or CorruptError."""
    try:
        return decode(read_range(file, 0, 4096)).strip()
    except InputError as error:
        raise CorruptError("the pointer file is not text", file=str(file), reason=str(error)) from None


def read_latest(folder: Place | str) -> Place:
    """Return the checkpoint that "latest" points to. Raises IncompleteError if there is none."""
    base = place_of(folder)
    try:
        name = read_pointer(base / POINTER)
    except FileNotFoundError:
        raise IncompleteError("no checkpoint here yet", folder=str(base), file=POINTER) from None
    except OSError:
        with explained(base / POINTER, "reading the latest pointer"):
            raise
    if not name or "/" in name or name.startswith(".") or not committed(base / name):
        raise IncompleteError("latest does not point to a committed checkpoint", folder=str(base), name=repr(name))
    return base / name


def plan_prune(
    found: Sequence[Candidate],
    *,
    keep_last: int,
    keep_best: int = 0,
    best: Literal["min", "max"] = "min",
    protected: Collection[str] = (),
) -> list[str]:
    """Return the names to remove, oldest first: those that are not among the newest, the best or the protected."""
    if keep_last < 0 or keep_best < 0:
        raise UsageError(
            "the number of checkpoints to keep must not be negative", keep_last=keep_last, keep_best=keep_best
        )
    newest = sorted(found, key=lambda one: (one.step, one.name), reverse=True)
    sign = 1 if best == "min" else -1
    # A NaN metric never counts as best. On a tie, the newer checkpoint is kept.
    rated = [one for one in newest if one.metric is not None and not math.isnan(one.metric)]
    rated.sort(key=lambda one: sign * (one.metric or 0.0))
    kept = {one.name for one in [*newest[: max(keep_last, 1)], *rated[:keep_best]]} | set(protected)
    return [one.name for one in reversed(newest) if one.name not in kept]


def prune(folder: Place | str, names: Iterable[str], disk: Disk | None = None) -> None:
    """Remove checkpoints. A crash never leaves a partial one that looks committed."""
    base, disk = place_of(folder), disk or Disk()
    for name in names:
        if "/" in name or name.startswith(".") or not name:
            raise UsageError("the name does not refer to a checkpoint in this folder", name=repr(name))
        with explained(base / name, "removing a checkpoint"):
            if isinstance(base, Location):
                remove_objects(base / name)
                continue
            withdraw(base / name, base / f".{name}.removed-{os.urandom(4).hex()}", disk)


def remove_objects(folder: Location) -> None:
    """Delete everything under a prefix, COMMIT first. Raises OSError.

    The tensor files go last, because their names show the next retention pass that a saver wrote this prefix.
    """
    for name in (COMMIT, MANIFEST):
        (folder / name).unlink()
    for path in sorted(folder.files(), key=lambda path: path.endswith(".safetensors")):
        (folder / path).unlink()
    for name in (COMMIT, MANIFEST):  # a delayed writer may have committed the files that were just deleted
        (folder / name).unlink()


def remove_hidden(folder: Path, disk: Disk) -> None:
    """Remove a staging folder whose writer may still be running. That writer's commit then fails."""
    hidden = folder.parent / f".{folder.name.lstrip('.').partition('.')[0]}.removed-{os.urandom(4).hex()}"
    with explained(folder, "removing an unfinished write"), contextlib.suppress(FileNotFoundError):
        withdraw(folder, hidden, disk)


def leftovers(folder: Place | str) -> list[Place]:
    """List the hidden folders left by interrupted writes and removals. This includes any write in progress."""
    marks = (".tmp-", ".removed-")
    found: Iterable[Place] = place_of(folder).iterdir()
    return sorted((p for p in found if p.name.startswith(".") and any(m in p.name for m in marks)), key=str)
