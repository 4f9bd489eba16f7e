"""The one reader for text files that users supply, and for the JSON in them. Each function raises InputError."""

import io
import json
from collections import Counter
from pathlib import Path
from typing import Any, Final

from ..units import format_size
from . import limits
from .limits import InputError, excerpt
from .values import parse_path

LFS_START: Final = b"version https://git-lfs.github.com/spec/"
LFS_HINT: Final = "a Git LFS pointer, not the file itself; run `git lfs pull` in its repository"


def decode(data: bytes) -> str:
    """Return the UTF-8 text in `data`, without its byte order mark and with "\\n" as its only line ending."""
    if data.startswith(LFS_START):
        raise InputError(f"it is {LFS_HINT}")
    try:
        return io.TextIOWrapper(io.BytesIO(data), encoding="utf-8-sig").read()
    except UnicodeDecodeError as error:
        raise InputError(f"{error}; save it as UTF-8 text") from None


def read_text(path: str | Path, what: str = "", *, limit_bytes: int = limits.TEXT_BYTES) -> str:
    """Read a text file or a pipe, as `decode` does.

    Args:
        path: The file, as `parse_path` reads it.
        what: The option or argument that named the file, for the error message.
        limit_bytes: A larger file is refused, and no more than this is read from a pipe or device.
    """
    file = parse_path(path, what)
    try:
        with file.open("rb") as stream:
            data = stream.read(limit_bytes + 1)
        if len(data) > limit_bytes:
            raise InputError(f"it is larger than the limit of {format_size(limit_bytes)}; is it the right file?")
        return decode(data)
    except OSError as error:
        raise InputError(f"{what} {path}: {error.strerror}".lstrip()) from None
    except InputError as error:
        raise InputError(f"{what} {path}: {error}".lstrip()) from None


def parse_json(text: str) -> Any:
    """Return the value of a JSON text. A key that occurs twice in an object is refused: one value would be lost."""
    try:
        value = json.loads(text, object_pairs_hook=_object)
    except (ValueError, RecursionError) as error:
        raise InputError(f"not JSON: {error}") from None
    if too_deep(value):
        raise InputError(f"it is nested more than {limits.NESTING} levels deep")
    return value


def read_json(path: str | Path, what: str = "", *, limit_bytes: int = limits.TEXT_BYTES) -> Any:
    """Read a JSON file. The arguments are those of `read_text`."""
    text = read_text(path, what, limit_bytes=limit_bytes)
    try:
        return parse_json(text)
    except InputError as error:
        raise InputError(f"{what} {path}: {error}".lstrip()) from None


def too_deep(value: Any) -> bool:
    """Whether lists and dicts in `value` are nested beyond the limit."""
    level = [value]
    for _ in range(limits.NESTING + 1):
        groups = (item.values() if isinstance(item, dict) else item for item in level if isinstance(item, (dict, list)))
        level = [inner for group in groups for inner in group if isinstance(inner, (dict, list))]
        if not level:
            return False
    return True


def _object(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    found = dict(pairs)
    if len(found) < len(pairs):
        ((key, _),) = Counter(key for key, _ in pairs).most_common(1)
        raise InputError(f"the key {excerpt(key)} occurs twice in one object; remove one")
    return found
