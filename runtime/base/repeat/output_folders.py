"""Keeps a job in its first output folder if a repeated setup names another one, for example after the clock.

The setup uses its new folder, which is empty as it expects. When training resumes, that folder is merged into the first
and becomes a link to it, because the script's own variables still hold the new name. The agent removes the links.
"""

from __future__ import annotations

import contextlib
import os
import time
from pathlib import Path
from typing import Final

from holdfast.proto.log import terminal

from .choices import Choices
from .files.ownership import birth_time, is_below
from .files.set_aside import SetAside, files_below, remove_empty

LINKS: Final = "folder-links"
RANKS_APART_S: Final = 60.0
"""Another rank may have created the new folder this long before this process started."""


class OutputFolders:
    """The output folders of this process. `private` is a private folder of the host."""

    def __init__(self, choices: Choices, private: Path) -> None:
        self._choices = choices
        self._private = private
        self._aside = SetAside(os.environ)
        self._new_since = time.time() - RANKS_APART_S
        self._links: dict[str, str] = {}
        self._attributes: list[tuple[object, str, object]] = []
        self._resumed = False

    def first(self, kind: str, folder: object) -> str | None:
        """The folder that replaces this one, or None if it stays."""
        if not isinstance(folder, (str, Path)) or "://" in str(folder) or self._choices.in_loop:
            return None
        key = self._choices.key(kind)
        earlier = self._choices.earlier()
        first: str | None = earlier.get(key)
        if first is None or str(folder) in earlier.values() or not self._can_merge(str(folder), first):
            self._choices.record(key, str(folder))
            return None
        self._links[os.path.abspath(folder)] = os.path.abspath(first)
        if self._resumed:
            self.resumed()
        return first

    def keep(self, holder: object, attribute: str) -> None:
        """Once training has resumed, make this attribute name the folder that it named in the first process."""
        folder = getattr(holder, attribute, None)
        if first := self.first(f"{type(holder).__name__}.{attribute}", folder):
            self._attributes.append((holder, attribute, Path(first) if isinstance(folder, Path) else first))
            if self._resumed:
                self.resumed()

    def resumed(self) -> None:
        """The setup has ended on all ranks."""
        self._resumed = True
        while self._attributes:
            setattr(*self._attributes.pop())
        for new in sorted(self._links):  # A folder comes before those inside it.
            with self._aside.locked():
                self._link(new, self._links.pop(new))

    def _can_merge(self, new: str, first: str) -> bool:
        """Whether the new folder holds only what this setup has written."""
        new = os.path.realpath(new)
        first = os.path.realpath(first)
        if new == first:
            return True
        if is_below(new, [first]) or is_below(first, [new]) or not os.path.isdir(first):
            return False
        with contextlib.suppress(OSError):
            times = (birth_time(path) or os.lstat(path).st_ctime for path in files_below(new))
            return all(created >= self._new_since for created in times)
        return False

    def _link(self, new: str, first: str) -> None:
        if os.path.islink(new) or os.path.realpath(new) == os.path.realpath(first):
            return
        try:
            _merge(new, first)
            os.makedirs(os.path.dirname(new), exist_ok=True)
            os.symlink(first, new)
            with (self._private / LINKS).open("ab") as links:
                links.write(os.fsencode(new) + b"\0")
        except OSError as error:
            if not os.path.islink(new):  # Otherwise a rank of another host was first.
                terminal.warning(f"the job continues in {first}, but cannot link {new} to it: {error.strerror}")
        else:
            terminal.info(f"the job continues in {first}; until it ends, {new} is a link to that folder")


def _merge(new: str, first: str) -> None:
    """Move everything into the first folder. A file whose name is taken there gets the new folder's as a suffix."""
    for folder, subfolders, names in os.walk(new):
        target = Path(first, os.path.relpath(folder, new))
        target.mkdir(exist_ok=True)
        for name in [*names, *(name for name in subfolders if Path(folder, name).is_symlink())]:
            if not target.samefile(folder):  # A rank of another host may have just made the link.
                suffix = f".{os.path.basename(new)}" if os.path.lexists(target / name) else ""
                Path(folder, name).rename(target / f"{name}{suffix}")
    if not os.path.islink(new):
        remove_empty(new)


def remove_links(private: str) -> None:
    """Remove the links that the ranks of this host have made."""
    with contextlib.suppress(OSError):
        for link in filter(os.path.islink, reversed(Path(private, LINKS).read_bytes().split(b"\0"))):
            os.unlink(link)
