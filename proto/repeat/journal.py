"""What a rank's setup has done and chosen, for the processes that repeat it on the same host."""

from __future__ import annotations

import contextlib
import json
import os
from collections import Counter
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any, TypeVar

Value = TypeVar("Value")


class SetupJournal:
    """One rank's journal. If it cannot be read or written, a repeated setup just knows less.

    Args:
        path: The file, which save() replaces atomically.
        repeats: Whether to start from the entries of earlier processes.
    """

    def __init__(self, path: Path, *, repeats: bool) -> None:
        self._path = path
        found: dict[str, Any] = {}
        with contextlib.suppress(OSError, ValueError):
            found = json.loads(path.read_text()) if repeats else {}
        self.folders: set[str] = set(found.get("folders", ()))
        """The folders that the setup has created."""
        self._files: dict[str, int] = found.get("files", {})
        self._values: dict[str, list[Any]] = found.get("values", {})
        self._asked = Counter[str]()

    def first_value(self, key: str, choose: Callable[[], Value]) -> Value:
        """What the same call returned in the rank's first process. The value must be one that JSON preserves."""
        values, index = self._values.setdefault(key, []), self._asked[key]
        self._asked[key] += 1
        if index == len(values):
            values.append(choose())
        return values[index]  # type: ignore[no-any-return]

    def is_from_setup(self, path: str, status: os.stat_result) -> bool:
        """Whether a repeated setup has written this file, and nothing has changed it since."""
        return self._files.get(path) == status.st_ctime_ns

    def save(self, written: Iterable[str] = ()) -> None:
        """Write the journal, with the files that this setup has `written`."""
        for path in written:
            with contextlib.suppress(OSError):
                if (status := os.lstat(path)).st_size:  # An empty file may be a log that has not been flushed yet.
                    self._files[path] = status.st_ctime_ns
        entries = {"folders": list(filter(os.path.isdir, self.folders)), "files": self._files, "values": self._values}
        partial = self._path.with_suffix(f".{os.getpid()}")
        with contextlib.suppress(OSError):
            partial.write_text(json.dumps(entries))
            partial.replace(self._path)
