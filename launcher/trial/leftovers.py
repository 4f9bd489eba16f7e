"""Compares the folders that a trial may write to with what they were, whichever code or program has written.

Invariant: only files that have appeared during a run, in a folder that this run's steps have created, leave their
paths. They are moved, not deleted. Any other difference is only listed.
"""

import contextlib
import os
import shutil
import stat
import tempfile
from collections import deque
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final

from holdfast.proto.log import job_log
from holdfast.proto.phrases import listed
from holdfast.runtime.base.compat.own_code import is_installed
from holdfast.runtime.base.repeat.file_times import birth_time, file_time, is_since
from holdfast.runtime.heuristics.file_guard.ownership import is_below
from holdfast.runtime.heuristics.file_guard.undo_log import UndoLog

ENTRIES_MAX: Final = 50_000
"""How many entries are read below each folder, nearest first. It may hold a dataset."""
NAMES_SHOWN: Final = 20
Listing = dict[str, os.stat_result]


class Leftovers:
    """Watches the current folder, the folders that `arguments` name, and those that the steps are seen to write to."""

    def __init__(self, arguments: Iterable[str], own_folder: Path) -> None:
        self._began = file_time()
        self._own = [os.path.realpath(own_folder)]
        self._before: dict[str, Listing] = {}
        self._noted: set[str] = set()
        self._moved: list[str] = []
        self._store = ""
        named = [os.path.realpath(word.rpartition("=")[2]) for word in arguments]
        self._absent = {path for path in named if not os.path.lexists(path)}
        for root in dict.fromkeys([os.getcwd(), *named]):
            self._scan(root)

    def _scan(self, root: str) -> None:
        waiting = deque([root])
        count = 0
        while waiting and count < ENTRIES_MAX:
            folder = waiting.popleft()
            if not os.path.isdir(folder) or is_installed(folder) or is_below(folder, ["/proc", "/sys", "/dev"]):
                continue
            if folder not in self._before:
                self._before[folder] = self._listing(folder)
            count += len(self._before[folder])
            waiting += [path for path, status in self._before[folder].items() if stat.S_ISDIR(status.st_mode)]

    def _listing(self, folder: str) -> Listing:
        found = {}
        with contextlib.suppress(OSError):
            for name in os.listdir(folder):
                path = os.path.join(folder, name)
                with contextlib.suppress(OSError):
                    if name != "__pycache__" and not is_below(path, self._own):
                        found[path] = os.lstat(path)
        return found

    def undo(self, run_folder: Path) -> None:
        """Call after each run. A folder that only native code has kept from going would be a partial checkpoint."""
        files = UndoLog(run_folder)
        is_new = files.paths()
        files.undo()
        self._noted.update(is_new)
        for folder in sorted((path for path in is_new if is_new[path]), reverse=True):
            if os.path.isdir(folder) and not os.path.islink(folder):
                with contextlib.suppress(OSError):  # What stays is listed.
                    self._clear(folder)

    def _clear(self, folder: str) -> None:
        for path, status in self._listing(folder).items():
            if stat.S_ISDIR(status.st_mode) or path in self._noted:  # undo() spares a log that another program shares.
                continue
            if is_since(path, birth_time(path) or status.st_mtime, self._began):
                self._store = self._store or tempfile.mkdtemp(prefix="holdfast-leftovers-")
                target = Path(f"{self._store}{path}")
                target.parent.mkdir(parents=True, exist_ok=True)
                shutil.move(path, target)
                self._moved.append(path)
        os.rmdir(folder)

    def differences(self) -> Iterator[tuple[str, str]]:
        """Each path that is not as it was, and how."""
        for folder, before in self._before.items():
            now = self._listing(folder)
            yield from ((path, "new") for path in now.keys() - before.keys())
            yield from ((path, "removed") for path in before.keys() - now.keys())
            for path in before.keys() & now.keys():
                if self._has_changed(path, before[path], now[path]):
                    yield path, "changed"
        yield from ((path, "new") for path in self._absent if os.path.lexists(path))
        shared = os.path.realpath(tempfile.gettempdir())  # Other programs write there all the time.
        for folder in {os.path.dirname(path) for path in self._noted} - {*self._before, shared}:
            for path, status in self._listing(folder).items():
                if path not in self._noted and is_since(path, status.st_mtime, self._began):
                    yield path, "new or changed"

    def _has_changed(self, path: str, before: os.stat_result, now: os.stat_result) -> bool:
        if stat.S_ISDIR(now.st_mode) or _is_own_output(now):
            return before.st_mode != now.st_mode
        # A log has a new time after its added rows were removed.
        return before.st_size != now.st_size or (before.st_mtime_ns != now.st_mtime_ns and path not in self._noted)

    def report(self) -> None:
        """Log what was moved, and what remains."""
        if self._moved:
            names = listed([os.path.relpath(path) for path in dict.fromkeys(self._moved)], NAMES_SHOWN)
            job_log.info(f"moved the rest of the folders that the steps created to {self._store}: {names}")
        if found := sorted({f"{os.path.relpath(path)} ({how})" for path, how in self.differences()}):
            job_log.warning(
                f"warning: not as before the check: {listed(found, NAMES_SHOWN)}. The script's setup, native code or "
                "another program has done that. Remove what the real job must not find"
            )


def _is_own_output(status: os.stat_result) -> bool:
    with contextlib.suppress(OSError):
        return any(os.path.samestat(status, os.fstat(descriptor)) for descriptor in (1, 2))
    return False
