"""What a rank's setup has done, for the processes that repeat it on the same host."""

from __future__ import annotations

import contextlib
import json
import os
import time
from pathlib import Path
from typing import Any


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
        self.checkpoint_folders: set[str] = set(found.get("checkpoint_folders", ()))
        """The folders that the script has chosen for Holdfast's checkpoints."""
        self.written: set[str] = set()
        """The paths that this process has created, replaced or removed."""
        self._alone = alone
        self._began = time.time()
        self._unfinished = path.with_suffix(".unfinished")  # lists the writes of setups that have not ended
        self._interrupted: dict[str, float] = {}
        with contextlib.suppress(OSError, ValueError):
            self._interrupted.update(map(json.loads, self._unfinished.read_text().splitlines()))
        self._files: dict[str, int] = found.get("files", {})

    def note_written(self, path: str) -> None:
        """Call before the setup writes a file, so that a kill cannot make a partial file look like training's."""
        if path not in self.written and not self._alone:
            with contextlib.suppress(OSError), self._unfinished.open("a") as file:
                file.write(json.dumps([path, self._began]) + "\n")
        self.written.add(path)

    def is_from_setup(self, path: str, status: os.stat_result) -> bool:
        """Whether a repeated setup has written this file, and training has not changed it since."""
        if path in self.written or self._alone:
            return path in self.written
        if path in self._interrupted and status.st_mtime >= self._interrupted[path]:
            return True
        return self._files.get(path) == status.st_mtime_ns

    def record_files(self) -> None:
        """Note the state of the written files. Call before any rank can resume training."""
        for path in self.written.copy() if not self._alone else ():
            with contextlib.suppress(OSError):
                status = os.lstat(path)
                # An empty file may be a log that has not been flushed yet. An old one has been put back.
                if status.st_size and status.st_mtime >= self._began:
                    self._files[path] = status.st_mtime_ns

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
            "files": self._files,
        }
        partial = self._path.with_suffix(f".{os.getpid()}")
        with contextlib.suppress(OSError):
            partial.write_text(json.dumps(entries))
            partial.replace(self._path)
