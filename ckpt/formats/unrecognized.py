"""Explains a path that is in no supported format, by naming the checkpoints inside it."""

import contextlib
from collections.abc import Callable, Iterator
from itertools import islice
from pathlib import Path
from typing import Final

from ..universal.accounting import SHOWN
from ..universal.errors import CheckpointError

_ENTRIES_MAX: Final = 500
_OPENED_MAX: Final = 20


def advice_for(folder: Path, detect: Callable[[Path], object], open_found: Callable[[Path], object]) -> dict[str, str]:
    """Return the `next` field of the error, if anything below `folder` is detected and opens."""
    readable: list[str] = []
    for path in islice(_detected(folder, detect), _OPENED_MAX):
        if len(readable) == SHOWN:
            readable.append("...")
            break
        with contextlib.suppress(CheckpointError, OSError):
            open_found(path)
            readable.append(str(path.relative_to(folder)))
    return {"next": f"pass one of the checkpoints in it: {', '.join(readable)}"} if readable else {}


def _detected(folder: Path, detect: Callable[[Path], object]) -> Iterator[Path]:
    """Search breadth-first, and only so far, because the folder may be a data set or a home directory."""
    waiting = [folder]
    for path in islice(waiting, _ENTRIES_MAX):
        with contextlib.suppress(CheckpointError, OSError):
            if detect(path):
                yield path
            elif path.is_dir():
                waiting += sorted(entry for entry in path.iterdir() if not entry.name.startswith("."))
