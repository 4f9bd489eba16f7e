"""Records the tensors that the pickle parser finds while a checkpoint is opened, so that no file is parsed twice.

Invariant: only the parser lists tensors. A layout's reader can explain their bytes, but cannot remove them. census.py
reports what is neither converted nor explained.
"""

import contextlib
from collections.abc import Iterator
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Final

from ..universal.model import Flat


@dataclass(frozen=True, slots=True)
class Ledger:
    """Byte ranges, by their file's path below the checkpoint's root."""

    tensors: dict[str, list[Flat]] = field(default_factory=dict)
    explained: dict[str, list[Flat]] = field(default_factory=dict)


_CURRENT: Final[ContextVar[Ledger | None]] = ContextVar("ledger", default=None)


@contextlib.contextmanager
def recording() -> Iterator[Ledger]:
    """Yield the ledger of what this thread reads inside the block."""
    ledger = Ledger()
    token = _CURRENT.set(ledger)
    try:
        yield ledger
    finally:
        _CURRENT.reset(token)


def record(file: str, tensors: list[Flat]) -> None:
    """Record the bytes of all tensors in a file."""
    if ledger := _CURRENT.get():
        ledger.tensors[file] = tensors


def explain_bytes(file: str, start: int, stop: int) -> None:
    """Record bytes that need no slab: they were read as a value, hold no state, or are named as left out."""
    if start < stop and (ledger := _CURRENT.get()):
        ledger.explained.setdefault(file, []).append((start, stop))
