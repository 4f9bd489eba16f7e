"""The readers of Holdfast's own records, which a crash, a full disk or another program may have damaged.

Invariant: whatever a file holds, these use bounded memory, never wait for a pipe, and raise only OSError or ValueError.
"""

import json
import os
import stat
from collections.abc import Iterator
from pathlib import Path
from typing import Any, BinaryIO

from ..units import format_size
from . import limits
from .text import too_deep
from .typed import as_type


def open_record(path: Path) -> BinaryIO:
    """Open a regular file for reading."""
    if not stat.S_ISREG(path.stat().st_mode):
        raise ValueError("it is not a regular file")
    return path.open("rb")


def record_bytes(path: Path) -> bytes:
    """The content of a small record."""
    with open_record(path) as file:
        size = os.fstat(file.fileno()).st_size
        if size > limits.TEXT_BYTES:
            raise ValueError(f"it is larger than the limit of {format_size(limits.TEXT_BYTES)}")
        return file.read(size)


def record_lines(path: Path) -> Iterator[bytes]:
    """The lines of a log, without those above the limit. It stops once those add up to RECORD_BYTES."""
    skipped = 0
    is_rest = False
    with open_record(path) as file:
        while skipped < limits.RECORD_BYTES and (line := file.readline(limits.TEXT_BYTES)):
            if is_rest or len(line) == limits.TEXT_BYTES:
                skipped += len(line)
                is_rest = not line.endswith(b"\n")
            else:
                yield line


def load_record[T](path: Path, kind: type[T]) -> T:
    """Read a JSON file as a value of that type. See as_type()."""
    return as_type(json_of(record_bytes(path)), kind)


def json_of(text: str | bytes) -> Any:
    """The value of a JSON text within the limit on nesting."""
    try:
        value = json.loads(text)
        if not too_deep(value):
            return value
    except RecursionError:
        pass
    raise ValueError(f"it is nested more than {limits.NESTING} levels deep")
