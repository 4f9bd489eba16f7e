"""Finds the checkpoints that no pruning may remove, because a user has linked them or added to them.

A job's saver and `holdfast ckpt prune` both ask here. Removal is irreversible, so anything doubtful stays.
"""

import contextlib
import os
from collections import deque
from collections.abc import Collection, Iterator
from itertools import islice
from pathlib import Path
from typing import Final

from ..remote.location import Location, Place
from .disk import explained
from .errors import CheckpointError
from .folder_moves import files_in
from .jsonio import parse_canonical
from .manifest import COMMIT, MANIFEST, MANIFEST_BYTES_MAX, MARK, topics
from .objects import read_range
from .retention import committed
from .write.journal import FILE_NAME as JOURNAL
from .write.object_commit import attempt_of

NEAR: Final = 3
"""How many steps up or down the tree a link may be from the folder. No file system lists the links to a path."""
_FOLDERS_MAX: Final = 256
_ENTRIES_MAX: Final = 4096
"""A neighbour may be a dataset."""


def spared(folder: Place, names: Collection[str]) -> dict[str, str]:
    """Map those of the folder's entries `names` that must stay to the reason. Raises CheckpointError."""
    linked = _linked(folder) if names and isinstance(folder, Path) else {}
    reasons = {name: linked.get(name) or _addition(folder / name) for name in names}
    return {name: reason for name, reason in reasons.items() if reason}


def _linked(folder: Path) -> dict[str, str]:
    """The entries that are links, or into which a link leads from nearby."""
    real = Path(os.path.realpath(folder))
    found = {}
    for link in _links_near(real):
        target = Path(os.path.realpath(link))
        if real in target.parents and not link.is_relative_to(entry := real / target.relative_to(real).parts[0]):
            found[entry.name] = f"it is referenced by the link {os.path.relpath(link, real)}"
        if link.parent == real:
            found[link.name] = "it is a link"
    return found


def _links_near(folder: Path) -> Iterator[Path]:
    """All links in the folder and its subfolders, and then those up to NEAR folders away, the nearest first."""
    queue = deque([(folder, 0)])
    seen = {folder}
    others = 0
    while queue:
        place, distance = queue.popleft()
        is_inside = folder in (place, place.parent)
        others += not is_inside
        if not is_inside and others > _FOLDERS_MAX:
            continue
        entries = list(islice(_entries(place), None if is_inside else _ENTRIES_MAX))
        yield from (Path(entry.path) for entry in entries if entry.is_symlink())
        if distance < NEAR and place.parent != folder:
            around = {place.parent, *(Path(entry.path) for entry in entries if entry.is_dir(follow_symlinks=False))}
            queue.extend((neighbour, distance + 1) for neighbour in sorted(around - seen))
            seen |= around


def _entries(folder: Path) -> Iterator[os.DirEntry[str]]:
    with contextlib.suppress(OSError), os.scandir(folder) as entries:
        yield from entries


def _addition(path: Place) -> str:
    """Name a file that the manifest of a Holdfast checkpoint does not list. Other formats have no such list."""
    if not committed(path):
        return ""
    with explained(path, "listing a checkpoint"):
        files = (
            [name for name in path.files() if not attempt_of(name)] if isinstance(path, Location) else files_in(path)
        )
        try:
            listed = topics(parse_canonical(read_range(path / MANIFEST, 0, MANIFEST_BYTES_MAX), MANIFEST))[2]
        except FileNotFoundError, CheckpointError:
            return "its manifest cannot be read"
    added = sorted(set(files) - {*listed, COMMIT, MANIFEST, JOURNAL, MARK})
    return f"{added[0]} has been added to it" if added else ""
