"""Names the Git LFS pointer behind an error about an unreadable checkpoint, as in a clone without `git lfs pull`.

Files are examined only after a failure, so a successful read costs nothing.
"""

import contextlib
from collections.abc import Iterable, Iterator
from itertools import chain, islice
from pathlib import Path
from typing import Final

from holdfast.proto.inputs.records import open_record
from holdfast.proto.inputs.text import LFS_HINT, LFS_START

from ..remote.location import Place
from .errors import CorruptError, IncompleteError, UnsafeError, UsageError

_FILES_MAX: Final = 2000


@contextlib.contextmanager
def naming_lfs_pointers(paths: Iterable[Place]) -> Iterator[None]:
    """Rewrite an error from the block if it concerns a pointer at or below `paths`. The error keeps its class."""
    try:
        yield
    except (CorruptError, IncompleteError, UnsafeError, UsageError) as error:
        named = error.fields.get("file") or error.fields.get("path")
        if named and (pointer := _find_pointer(paths, str(named))):
            error.message = f"{pointer} is {LFS_HINT}"
            error.fields = {}
        raise


def is_lfs_pointer(file: Path) -> bool:
    """Whether Git LFS has left a pointer in place of the file."""
    with contextlib.suppress(OSError, ValueError), open_record(file) as stream:
        return stream.read(len(LFS_START)) == LFS_START
    return False


def _find_pointer(paths: Iterable[Place], named: str) -> Path | None:
    for path in paths:
        if isinstance(path, Path):
            for file in islice(chain([path], path.rglob("*")), _FILES_MAX):
                if named in str(file) and is_lfs_pointer(file):
                    return file
    return None
