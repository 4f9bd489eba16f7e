"""Follows what a repeated setup reads and writes, to decide which of its files replace those of earlier setups.

Only a version that a setup wrote can be replaced: never training's, and never one from before the job.
"""

import functools
import os
import re
from pathlib import Path

from ...base.repeat.file_times import is_born_since
from .open_logs import written_by
from .process_files import identifiers, is_update, short_text, words


class Renewals:
    """The observations of one process, whose setup began at the time `began`."""

    def __init__(self, began: float) -> None:
        self._began = began
        self.candidates: set[str] = set()
        """The paths at which this process has changed an earlier setup's file."""
        self.new_folders: set[str] = set()
        """The folders that this setup has asked for, and no earlier one."""
        self.has_read_changes = False
        """Whether this setup has read a file that the job has changed, so that what it writes may derive from that."""
        self._independent: set[str] = set()
        self._copies: set[str] = set()

    def read_changes(self) -> None:
        """The setup reads a file that the job has changed."""
        self.has_read_changes = True
        self._independent.difference_update(path for _, path in written_by("self"))

    def replaced(self, path: str, *, from_scratch: bool) -> None:
        """The setup starts a new file at this path."""
        self._copies.discard(path)
        self._independent.discard(path)
        if from_scratch and not self.has_read_changes:
            self._independent.add(path)

    def copied(self, source: str, target: str, *, is_earlier: bool) -> None:
        """The setup gives `target` the content of `source`, which it has written itself unless `is_earlier`."""
        self.replaced(target, from_scratch=False)
        if is_earlier or source in self._copies:
            self._copies.add(target)
        elif source in self._independent:
            self._independent.add(target)

    @functools.cached_property
    def _own(self) -> set[str]:
        outermost = (folder for folder in self.new_folders if os.path.dirname(folder) not in self.new_folders)
        names = set(map(os.path.basename, outermost))
        numbers = {number for name in names for number in re.findall(r"^\D*0*(\d+)$", name)}  # of run7, for a counter
        return identifiers() | names | numbers

    def names_process(self, path: str) -> bool:
        """Whether a file has a pid, a port or a new folder of this process. Call once the setup has ended."""
        return not self._own.isdisjoint(words(short_text(path) or ""))

    def renews_file(self, path: str, *, old: str | Path, new: str) -> bool:
        """Whether the file `new` describes this process as `old` did an earlier one. Call once the setup has ended."""
        before = short_text(old)
        after = short_text(new)
        if before is None or after is None or path in self._copies or os.path.islink(old):
            return False
        return is_update(before, after, own=self._own, independent=path in self._independent)

    def renews_link(self, path: str, text: str) -> bool:
        """Whether a symbolic link with this text leads to something that did not exist before this setup."""
        target = os.path.realpath(os.path.join(os.path.dirname(path), text))
        if not self._copies.isdisjoint((path, target)):
            return False
        return target in self.new_folders or not os.path.exists(target) or is_born_since(target, self._began)
