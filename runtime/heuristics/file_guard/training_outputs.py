"""The paths that training has created, which the second try of a failed setup does not see.

They are recognized by their times, so a healthy job records nothing, and all hosts agree on a shared folder. The answer
is not cached: a path appears on all ranks as soon as one rank's setup writes it. Call this only while the file
functions are not intercepted.

Invariant: a path is hidden only once its files have been copied. A script that has not seen them may replace them at
any later time and by any means, and a hard link would not withstand a write in place.

A path that another program has created since training began is hidden too. So are changed files on a file system
without birth times, such as NFS 3.
"""

from __future__ import annotations

import os
import stat
import sys
from collections.abc import Collection

from ...base.compat.own_code import is_installed
from ...base.repeat.file_times import birth_time, is_since
from .ownership import is_below, is_lock
from .set_aside import PREFIX, SetAside, files_below


class TrainingOutputs:
    """What was created from `since` on, and has not changed from `until` on, except below `own_folders`."""

    def __init__(self, since: float, until: float, own_folders: Collection[str], aside: SetAside) -> None:
        self._since = since
        self._until = until
        self._exempt = ("/proc", "/sys", str(aside.replaced), *own_folders)
        self.aside = aside
        self._needed = [os.path.realpath(folder) for folder in (".", *sys.path)]
        self.recreated: set[str] = set()
        """The folders that this setup has created again."""
        self.hidden: set[str] = set()
        """The paths that the setup would otherwise have seen."""

    def hides(self, path: str) -> bool:
        """Whether the setup must not see this resolved path."""
        try:
            if not self._is_output(path):
                return False
            for file in files_below(path) if path not in self.hidden else ():
                if not is_below(file, self._exempt) and (os.path.isfile(file) or os.path.islink(file)):
                    self.aside.keep_copy(file)
        except OSError:
            return False
        self.hidden.add(path)
        return True

    def _is_output(self, path: str) -> bool:
        if path in self.recreated or PREFIX in path or is_below(path, self._exempt):
            return False
        if is_installed(path) or path.endswith(".py"):  # A new host may have installed the program only now.
            return False
        status = os.lstat(path)
        born = birth_time(path)
        if not is_since(path, min(born or status.st_mtime, status.st_mtime), self._since):
            return False
        if is_since(path, status.st_mtime, self._until) or is_lock(path, status):
            return False
        if not stat.S_ISDIR(status.st_mode):
            return stat.S_ISREG(status.st_mode) or stat.S_ISLNK(status.st_mode)
        if any(is_below(folder, [path]) for folder in self._needed):
            return False
        # Without a birth time, a new entry makes an old folder look new.
        return born is not None or all(self._is_output(os.path.join(path, name)) for name in os.listdir(path))
