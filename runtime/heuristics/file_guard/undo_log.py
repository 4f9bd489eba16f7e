"""The files that the steps of a trial have changed, so that its next run and the real job do not find them.

Otherwise a script that resumes from its own newest checkpoint would load one of the trial's.

    RUN/undo/log    a line for each path before a process first changes it; undo() reads them backwards
    RUN/undo/ID     an earlier file or link, or the rows that were added to a log (edits.py)

The commit point is the line, which precedes the change. Invariant: only a path with a line is touched, so a folder in
which another program has stored something stays. So do the rows of a log that another program has added to since.
"""

import contextlib
import fcntl
import json
import os
import shutil
import stat
import uuid
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

from holdfast.proto.log import terminal

from . import edits
from .set_aside import is_folder, set_time

_ABSENT: Final = "absent"
_FOLDER: Final = "folder"
_MODIFIED: Final = "modified"
_APPENDED: Final = "appended"


class UndoLog:
    """The log that the ranks of one run share."""

    def __init__(self, run_folder: Path) -> None:
        self._folder = run_folder.absolute() / "undo"
        self._noted: set[str] = set()
        self._appended: set[str] = set()
        self._timed: set[str] = set()

    def note(self, path: str, *, in_place: bool = False) -> None:
        """Call before a resolved path is created, replaced or removed, or overwritten `in_place`. Raises OSError."""
        if path in self._noted:
            return
        self._folder.mkdir(mode=0o700, exist_ok=True)
        self._note_time(os.path.dirname(path))
        if not os.path.lexists(path):
            self._write(path, _ABSENT)
        elif stat.S_ISDIR(mode := os.lstat(path).st_mode):
            self._note_time(path)
            self._write(path, _FOLDER)
        elif stat.S_ISREG(mode) or stat.S_ISLNK(mode):
            backup = self._folder / uuid.uuid4().hex
            _link_or_copy(path, backup, may_link=not in_place)
            self._write(path, backup.name, in_place=in_place)
        self._noted.add(path)
        self._appended.discard(path)

    def _note_time(self, folder: str) -> None:
        """Scripts find their newest checkpoint by the time of its folder."""
        if folder not in self._timed and os.path.isdir(folder):
            self._write(folder, _MODIFIED, number=os.stat(folder).st_mtime_ns)
            self._timed.add(folder)

    def note_append(self, path: str) -> None:
        """Call before rows are added to a file, which may not exist yet. Raises OSError."""
        if path in self._appended:
            return
        if not os.path.exists(path):
            self.note(path)
        self._folder.mkdir(mode=0o700, exist_ok=True)
        self._write(path, _APPENDED, number=os.path.getsize(path) if os.path.exists(path) else 0)
        self._appended.add(path)
        self._noted.discard(path)

    @contextlib.contextmanager
    def writing(self, descriptor: int, data: bytes, length: int | None) -> Iterator[None]:
        """The edits.Watcher of such a file. The lock keeps the ranks' records in the order of their rows."""
        with contextlib.ExitStack() as stack:
            with contextlib.suppress(OSError):  # The rows then stay.
                fcntl.lockf(stack.enter_context((self._folder / "lock").open("ab")), fcntl.LOCK_EX)
                edits.record(self._folder / str(os.fstat(descriptor).st_ino), descriptor, data, length)
            yield

    def _write(self, path: str, earlier: str, *, in_place: bool = False, number: int = 0) -> None:
        """`number` is the size of a log, or the time of a folder."""
        with (self._folder / "log").open("a") as log:
            log.write("\n" + json.dumps([path, earlier, in_place, number]))

    def _entries(self) -> list[list[Any]]:
        """The lines of the log, newest first."""
        entries = []
        with contextlib.suppress(FileNotFoundError):
            for line in (self._folder / "log").read_text().splitlines():
                with contextlib.suppress(ValueError):  # A kill may have cut it short.
                    entries.append(json.loads(line))
        return entries[::-1]

    def paths(self) -> dict[str, bool]:
        """Each path that undo() will touch, and whether it did not exist before the steps."""
        return {path: earlier == _ABSENT for path, earlier, *_ in self._entries() if earlier != _MODIFIED}

    def undo(self) -> None:
        """Return the paths to what they were. Call it once, after the ranks have ended."""
        is_shared: dict[str, bool] = {}
        is_complete = True
        for path, earlier, in_place, number in self._entries():
            try:
                if earlier == _APPENDED:
                    is_shared[path] = self._remove_rows(path) > number
                elif earlier == _MODIFIED:
                    set_time(path, number)
                elif not (earlier == _ABSENT and is_shared.get(path)):
                    self._restore(path, earlier, in_place=in_place)
            except OSError as error:
                is_complete = False
                terminal.warning(f"cannot undo the steps' change to {path}: {error}; see {self._folder}")
        if is_complete:
            shutil.rmtree(self._folder, ignore_errors=True)

    def _remove_rows(self, path: str) -> int:
        """Returns the remaining size."""
        if not os.path.isfile(path):
            return 0
        if (rows := self._folder / str(os.stat(path).st_ino)).exists():
            list(edits.undo(rows, path))
        return os.path.getsize(path)

    def _restore(self, path: str, earlier: str, *, in_place: bool) -> None:
        if in_place and os.path.isfile(path) and not os.path.islink(path):
            shutil.copy2(self._folder / earlier, path)
            return
        if not is_folder(path):
            with contextlib.suppress(FileNotFoundError, NotADirectoryError):
                os.unlink(path)
        elif earlier != _FOLDER:
            with contextlib.suppress(OSError):
                os.rmdir(path)
        if earlier == _FOLDER:
            os.makedirs(path, exist_ok=True)
        elif earlier != _ABSENT:
            os.makedirs(os.path.dirname(path), exist_ok=True)
            _link_or_copy(self._folder / earlier, path)  # An interrupted undo() can then be repeated.


def _link_or_copy(source: str | Path, target: str | Path, *, may_link: bool = True) -> None:
    if may_link:
        with contextlib.suppress(OSError):
            os.link(source, target, follow_symlinks=False)
            return
    shutil.copy2(source, target, follow_symlinks=False)
