"""What a rank's setup has done, for the processes that repeat it on the same host."""

import contextlib
import json
import os
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from ...base.repeat.file_times import file_time, is_since


class SetupJournal:
    """One rank's journal. If it cannot be read or written, a repeated setup just knows less.

    Args:
        path: The file, which save() replaces atomically.
        repeats: Whether to start from the entries of earlier processes.
        alone: Whether the job is training, and may be using the files that earlier setups have written.
    """

    def __init__(self, path: Path, *, repeats: bool, alone: bool = False) -> None:
        self._path = path
        found: dict[str, Any] = {}
        with contextlib.suppress(OSError, ValueError):
            found = json.loads(path.read_text()) if repeats else {}
        self.folders: set[str] = set(found.get("folders", ()))
        """The folders that the setup has created."""
        self.names: set[str] = set(found.get("names", ()))
        """The links that the first setup has created, and the names to which it has moved folders."""
        self.checkpoint_folders: set[str] = set(found.get("checkpoint_folders", ()))
        """The folders that the script has chosen for Holdfast's checkpoints."""
        self.written: set[str] = set()
        """The paths that this process has created, replaced or removed."""
        self._alone = alone
        self.began = file_time()
        self.is_known = bool(found)
        """Whether an earlier process has completed this rank's setup on this host."""
        self.first_began: float = found.get("first_began", 0.0 if repeats else self.began)
        """When the first setup began, or 0 if that is unknown."""
        self._unfinished = path.with_suffix(".unfinished")  # lists the writes of setups that have not ended
        self._interrupted: dict[str, float] = {}
        with contextlib.suppress(OSError, ValueError):
            self._interrupted.update(map(json.loads, self._unfinished.read_text().splitlines()))
        self._files: set[str] = set(found.get("files", ()))

    def note_written(self, path: str) -> None:
        """Call before the setup creates a file, so that a partial one is not protected after a kill."""
        if path not in self.written and not self._alone:
            with contextlib.suppress(OSError), self._unfinished.open("a") as file:
                file.write(json.dumps([path, self.began]) + "\n")
        self.written.add(path)

    def is_new(self, path: str, status: os.stat_result) -> bool:
        """Whether a setup has created this file since training last resumed."""
        if path in self.written or self._alone:
            return path in self.written
        return path in self._interrupted and is_since(path, status.st_mtime, self._interrupted[path])

    def is_from_setup(self, path: str, training_since: float) -> bool:
        """Whether an earlier setup has written this file, and training has not changed it since. Raises OSError."""
        status = os.lstat(path)
        if _version(status) in self._files:
            return True
        return is_since(path, status.st_mtime, self.first_began) and not is_since(path, status.st_mtime, training_since)

    def record_files(self, paths: Iterable[str]) -> None:
        """Note that these files are as this setup has written them."""
        for path in paths:
            with contextlib.suppress(OSError):
                status = os.lstat(path)
                # An empty file may be a log before its flush.
                if status.st_size and is_since(path, status.st_mtime, self.began):
                    self._files.add(_version(status))

    def finish(self) -> None:
        """The setup has ended, so training makes all later changes."""
        self.save()
        with contextlib.suppress(OSError):
            self._unfinished.unlink()

    def save(self) -> None:
        """Write the journal."""
        entries = {
            "folders": list(filter(os.path.isdir, self.folders.copy())),
            "checkpoint_folders": list(self.checkpoint_folders),
            "files": list(self._files),
            "names": list(self.names),
            "first_began": self.first_began,
        }
        partial = self._path.with_suffix(f".{os.getpid()}")
        with contextlib.suppress(OSError):
            partial.write_text(json.dumps(entries))
            partial.replace(self._path)


def _version(status: os.stat_result) -> str:
    return f"{status.st_ino} {status.st_mtime_ns} {status.st_size}"
