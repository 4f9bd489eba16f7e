"""Keeps a job's outputs in one folder if a repeated setup names another one, for example after the clock.

The setup uses its new folder, which is empty as it expects. When training resumes, the earlier folder takes over its
files and then its name. Each earlier name becomes a link and stays one, because other ranks, restored state and files
may hold it. The commit point is the rename; after a kill before it, the next process moves the folder.

The new name becomes the link instead if the folder cannot be renamed, or if rank 0 has another name for it. A warm
standby that never takes over leaves the folders that its setup has created.
"""

import contextlib
import ctypes
import os
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

from holdfast.proto.log import terminal

from ...base.repeat.choices import Choices
from ...base.repeat.file_times import AT_FDCWD, file_time, is_since
from ..file_guard.ownership import is_below, resolved
from ..file_guard.set_aside import SetAside, files_below, is_folder

_KIND: Final = "folder of "
_RENAME_EXCHANGE: Final = 2


class OutputFolders:
    """The output folders of this process. `on_merge` gets a folder, and the suffix of files whose name was taken."""

    def __init__(self, choices: Choices, *, on_merge: Callable[[str, str], None]) -> None:
        self._choices = choices
        self._on_merge = on_merge
        self._aside = SetAside(os.environ)
        self._moves: dict[str, list[str]] = {}  # the earlier names, by new name
        self._resumed = False
        self._own: set[str] = set()

    def named(self, kind: str, folder: object) -> str | None:
        """Note that the script names this folder. Returns the existing folder that will move there, if any."""
        if not isinstance(folder, (str, Path)) or "://" in str(folder) or self._choices.in_loop:
            return None
        new = os.path.abspath(folder)
        key = self._choices.key(_KIND + kind)
        known = _folders(self._choices)
        since, *names = known.get(key, [0.0])
        is_another = new not in (*names, *self._own) and any(new in other for other in known.values())
        if names == [new]:
            return None
        if not names or is_another or not _can_merge(new, names, since):
            self._choices.record(key, [file_time(), new])
            return None
        earlier = [name for name in names if name != new]
        self._choices.record(key, [since, *earlier, new])
        self._moves[new] = earlier
        self._own.add(new)
        if self._resumed:
            self.resumed()
            return None
        return next(filter(os.path.isdir, earlier), None)

    def resumed(self) -> None:
        """The setup has ended on all ranks."""
        self._resumed = True
        working = os.readlink("/proc/self/cwd").removesuffix(" (deleted)")
        for new in sorted(self._moves):  # A folder comes before those inside it.
            names = self._moves.pop(new)
            suffix = f".{os.path.basename(new)}"
            with self._aside.locked(all_hosts=True):
                try:
                    self._move(names, resolved(new), suffix)
                except OSError as error:
                    terminal.warning(f"cannot move {names[-1]} to {new}, so both have outputs: {error.strerror}")
                if os.path.isdir(working) and is_below(working, [resolved(new)]):
                    os.chdir(working)
                self._on_merge(resolved(new), suffix)

    def _move(self, names: list[str], new: str, suffix: str) -> None:
        if (found := next(filter(os.path.isdir, names), None)) is None:
            return
        folder = os.path.realpath(found)
        if os.path.realpath(new) != folder:
            new = os.path.realpath(new)
        if new == folder:
            return
        stays = self._is_named_by_rank_zero(folder, new)
        os.makedirs(os.path.dirname(new), exist_ok=True)
        os.symlink(folder, probe := f"{new}.{os.getpid()}")  # Without links, both folders must stay as they are.
        os.unlink(probe)
        if is_folder(new):
            _merge(new, folder, suffix)
        if stays or not _rename_and_link(folder, new):
            _point(new, folder)
            terminal.info(f"the job continues in {folder}, which cannot move; {new} is a link to it")
            return
        for name in map(resolved, names):  # The kernel follows only 40 links in a row.
            if name != folder and os.path.islink(name) and os.path.realpath(name) == new:
                _point(name, new)
        terminal.info(f"moved {folder} to {new}, which the script now names; the old name is a link")

    def _is_named_by_rank_zero(self, folder: str, new: str) -> bool:
        """If ranks disagree on a folder's name, that of rank 0 is the real one, since it usually exports the result."""
        if os.environ.get("RANK", "0") == "0":
            return False
        current = {resolved(names[-1]) for names in _folders(Choices({**os.environ, "RANK": "0"})).values()}
        return folder in current and new not in current


def _folders(choices: Choices) -> dict[str, list[Any]]:
    """For each call that names a folder: the time of the first, and then the names, oldest first."""
    return {key: value for key, value in choices.earlier().items() if key.startswith(_KIND)}


def _can_merge(new: str, names: list[str], since: float) -> bool:
    """Whether the new folder is apart from the earlier one, and has no file that is older."""
    new = os.path.realpath(new)
    first = os.path.realpath(names[0])
    if new == first:
        return True
    if is_below(new, [first]) or is_below(first, [new]):
        return False
    for path in files_below(new):
        with contextlib.suppress(FileNotFoundError):
            if not is_since(path, os.lstat(path).st_ctime, since):
                return False
    return True


def _merge(source: str, folder: str, suffix: str) -> None:
    """Move everything into `folder`, and remove `source`. An entry whose name is taken gets the suffix."""
    for name in os.listdir(source):
        entry = os.path.join(source, name)
        target = os.path.join(folder, name)
        if is_folder(entry) and os.path.isdir(target):
            _merge(entry, target, suffix)
        elif os.path.islink(entry) and os.path.islink(target) and os.readlink(entry) == os.readlink(target):
            os.unlink(entry)
        else:
            while os.path.lexists(target):
                target += suffix
            shutil.move(entry, target)
    os.rmdir(source)


def _rename_and_link(folder: str, new: str) -> bool:
    """Rename a folder, and leave a link. Where the file system allows, the old name is valid at all times."""
    text = os.path.relpath(new, os.path.dirname(folder))
    Path(new).unlink(missing_ok=True)
    os.symlink(text, new)
    exchange = getattr(ctypes.CDLL(None), "renameat2", None)
    if exchange and not exchange(AT_FDCWD, os.fsencode(folder), AT_FDCWD, os.fsencode(new), _RENAME_EXCHANGE):
        return True
    os.unlink(new)
    try:
        os.rename(folder, new)
    except OSError:  # It is a mount point, or on another file system.
        return False
    os.symlink(text, folder)
    return True


def _point(link: str, folder: str) -> None:
    partial = f"{link}.{os.getpid()}"
    os.symlink(os.path.relpath(folder, os.path.dirname(link)), partial)
    os.replace(partial, link)
