"""Passes requests to a running job through one of its folders, so that no address, port or secret is needed.

    a command     writes .holdfast-request-KIND-ID, and waits for the same name with .answer
    the job       lists the folder, writes the answer, and removes the request

Each file appears in one step. Invariant: on a file system, a job acts only for its own user, the folder's, and root.
"""

import contextlib
import json
import os
import re
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any, Final

from holdfast.proto.inputs.limits import TEXT_BYTES

from ..remote.location import Place
from ..universal.own_files import head_of, write_record

_PREFIX: Final = ".holdfast-request-"
_ANSWER: Final = ".answer"


def requests_among(folder: Place, names: Iterable[str], kind: str) -> list[str]:
    """Those of the folder's entries that are requests of this kind."""
    pattern = re.compile(rf"{re.escape(_PREFIX)}{kind}-[0-9a-f]{{16}}")
    return [name for name in names if pattern.fullmatch(name) and _is_permitted(folder / name)]


def _is_permitted(request: Place) -> bool:
    with contextlib.suppress(OSError):
        return not isinstance(request, Path) or request.lstat().st_uid in (
            0,
            os.geteuid(),
            request.parent.stat().st_uid,
        )
    return False


def content_of(file: Place) -> dict[str, Any] | None:
    """A request or an answer, or None if there is none. Raises OSError."""
    with contextlib.suppress(ValueError, RecursionError):
        found = json.loads(head_of(file, TEXT_BYTES) or b"")  # A loss may be NaN.
        return found if isinstance(found, dict) else None
    return None


def answer(request: Place, reply: Mapping[str, Any]) -> None:
    """Answer a request and remove it, unless its command has given up. Raises OSError."""
    if request.is_file():
        write_record(_answer_to(request), json.dumps(reply).encode())
        remove(request)


def answer_of(request: Place) -> dict[str, Any] | None:
    """The answer, or None if there is none yet. Raises OSError."""
    file = _answer_to(request)
    # NFS remembers that a name is missing, until the folder is listed again.
    return content_of(file) if file in request.parent.iterdir() else None


@contextlib.contextmanager
def posted(folder: Place, kind: str, content: Mapping[str, Any]) -> Iterator[Place]:
    """Write a request, and remove it and its answer afterwards. Raises OSError."""
    request = folder / f"{_PREFIX}{kind}-{os.urandom(8).hex()}"
    write_record(request, json.dumps(content).encode())
    try:
        yield request
    finally:
        remove(request)
        remove(_answer_to(request))


def remove(file: Place) -> None:
    """Remove a request or an answer, if it is still there. Raises OSError."""
    with contextlib.suppress(FileNotFoundError):
        file.unlink()


def _answer_to(request: Place) -> Place:
    return request.parent / f"{request.name}{_ANSWER}"
