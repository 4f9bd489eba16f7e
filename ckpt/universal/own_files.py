"""Names and reads Holdfast's own small files in a folder that belongs to the user.

Invariants: an entry is Holdfast's only if its content shows that, and any other entry is neither changed nor relied on.
A damaged record therefore counts as the user's.
"""

import contextlib
import itertools
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

from holdfast.proto.inputs.limits import TEXT_BYTES, InputError
from holdfast.proto.inputs.text import decode, parse_json

from ..remote.location import Location, Place
from .disk import Disk
from .objects import read_range


def head_of(file: Place, nbytes: int) -> bytes | None:
    """The first bytes of a regular file or an object, or None if there is no such entry or a link. Raises OSError."""
    if isinstance(file, Path) and (file.is_symlink() or not file.is_file()):
        return None
    with contextlib.suppress(FileNotFoundError):
        return read_range(file, 0, nbytes)
    return None


def parse_record(content: bytes) -> dict[str, Any] | None:
    """The JSON object in `content`, or None if there is none within the limits on input."""
    with contextlib.suppress(InputError):
        if len(content) <= TEXT_BYTES and isinstance(value := parse_json(decode(content)), dict):
            return value
    return None


def read_record(file: Place) -> dict[str, Any] | None:
    """The JSON object in a file, or None if it is missing or damaged. Raises OSError if the storage fails."""
    return parse_record(head_of(file, TEXT_BYTES + 1) or b"")


def write_record(file: Place, content: bytes) -> None:
    """Replace a small file in one step. Raises OSError."""
    if isinstance(file, Location):
        file.write_bytes(content)
    else:
        Disk().replace_file(file, content)


def own_place[P: Place](wanted: P, is_own: Callable[[P], bool]) -> P:
    """Of NAME, NAME-2 and so on, the first that `is_own`, or else the first that is free. Raises OSError."""
    if is_own(wanted):
        return wanted
    folder: Any = wanted.parent
    taken = set()
    with contextlib.suppress(FileNotFoundError):
        taken = {path.name for path in folder.iterdir()}
    stem, suffix = os.path.splitext(wanted.name)
    names = [wanted.name, *(f"{stem}-{number}{suffix}" for number in range(2, len(taken) + 2))]
    own = (name for name in names if name in taken and is_own(folder / name))
    free = (name for name in names if name not in taken)
    place: P = folder / next(itertools.chain(own, free))
    return place


def is_taken(place: Place) -> bool:
    """Whether any entry has this name, even a broken link. Raises OSError if an object store does not answer."""
    return place.exists() if isinstance(place, Location) else os.path.lexists(place)
