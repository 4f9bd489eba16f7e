"""The one reader for text files that users supply, and for the JSON in them. Each function raises InputError."""

from __future__ import annotations

import codecs
import json
import re
from collections import Counter
from pathlib import Path
from typing import Any, Final

from . import limits
from .causes import cause_in
from .limits import InputError, excerpt
from .values import parse_path

_MARKS: Final = (  # UTF-32 first: its little-endian mark begins with UTF-16's
    (codecs.BOM_UTF32_LE, "utf-32-le"),
    (codecs.BOM_UTF32_BE, "utf-32-be"),
    (codecs.BOM_UTF8, "utf-8"),
    (codecs.BOM_UTF16_LE, "utf-16-le"),
    (codecs.BOM_UTF16_BE, "utf-16-be"),
)
_WINDOWS_1252: Final = {byte: bytes([byte]).decode("cp1252", "ignore") or chr(byte) for byte in range(0x80, 0xA0)}


def decode(data: bytes) -> str:
    """Return the text in `data`, without byte order marks and with "\\n" as its only line ending.

    A byte order mark selects UTF-8, UTF-16 or UTF-32. Without one, UTF-16 is recognised by its zero bytes, and a line
    that is not valid UTF-8 is read as Windows-1252, a superset of printable Latin-1.
    """
    if cause := cause_in(data):
        raise InputError(f"it is {cause}")
    encoding = _encoding(data)
    try:
        text = data.decode(encoding)
    except UnicodeDecodeError as error:
        if encoding != "utf-8":
            raise InputError(f"it is not valid {encoding.upper()} at byte {error.start}; save it as UTF-8") from None
        text = "".join(map(_decode_line, data.removeprefix(codecs.BOM_UTF8).splitlines(keepends=True)))
    text = re.sub(r"\r+\n?", lambda end: "\n" if end[0][-1] == "\n" else "\n" * len(end[0]), text)
    return text.replace("\n\ufeff", "\n").lstrip("\ufeff").removesuffix("\x1a")  # files joined by cat, or by DOS copy


def _encoding(data: bytes) -> str:
    for mark, encoding in _MARKS:
        if data.startswith(mark):
            return encoding
    even, odd = data[:64:2], data[1:64:2]
    if odd and all(even) and 2 * odd.count(0) > len(odd):
        return "utf-16-le"
    return "utf-16-be" if odd and all(odd) and 2 * even.count(0) > len(even) else "utf-8"


def _decode_line(line: bytes) -> str:
    try:
        return line.decode()
    except UnicodeDecodeError:
        return line.decode("latin-1").translate(_WINDOWS_1252)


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
            too_large = file.stat().st_size > limit_bytes
            data = stream.read(1024 if too_large else limit_bytes + 1)
        if (too_large or len(data) > limit_bytes) and not cause_in(data):
            raise InputError(
                f"it is larger than the limit of {limit_bytes / 2**20:g} MiB; check that it is the right file"
            )
        return decode(data)
    except OSError as error:
        raise InputError(f"{what} {path}: {error.strerror}".lstrip()) from None
    except InputError as error:
        raise InputError(f"{what} {path}: {error}".lstrip()) from None


def parse_json(text: str) -> Any:
    """Return the value of a JSON text. A key that occurs twice in an object is refused: one value would be lost."""
    if not text.strip():
        raise InputError("it is empty")
    try:
        value = json.loads(text, object_pairs_hook=_object)
    except json.JSONDecodeError as error:
        raise InputError(f"not JSON at {json_mistake(error)}") from None
    except ValueError:
        raise InputError("it has a number with thousands of digits") from None
    except RecursionError:
        raise InputError(f"it is nested more than {limits.NESTING} levels deep") from None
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


def json_mistake(error: json.JSONDecodeError) -> str:
    """Describe where a JSON text is wrong, and name the mistake if it is a common one."""
    return f"line {error.lineno}, column {error.colno}: {_mistake(error)}"


def _mistake(error: json.JSONDecodeError) -> str:
    before, after = error.doc[: error.pos].rstrip(), error.doc[error.pos :].lstrip()
    if not after or error.msg.startswith("Unterminated"):
        return "the text ends too early, as after an interrupted copy"
    if after.startswith(("//", "/*", "#")):
        return "JSON has no comments"
    if after[0] in "'\u2018\u2019\u201c\u201d":
        return 'JSON needs straight double quotes (")'
    if before.endswith(",") and after[0] in "]}":
        return "remove the trailing comma"
    return f"{error.msg.lower()}, found {excerpt(after[:20])}"
