"""Protects each file that a repeated setup is about to destroy, and decides afterwards which version has its path.

The earlier version returns, whatever its age, unless the new one describes the new process. Call these methods only
while the file functions are not intercepted.
"""

import contextlib
import math
import os
import shutil
import stat
from pathlib import Path
from typing import Final

from holdfast.proto.log import terminal

from ...base.repeat.file_times import birth_time, is_born_since, is_since
from .interceptor import FilePolicy
from .journal import SetupJournal
from .ownership import Owner, Repetition
from .private_view import PrivateView
from .process_files import short_text
from .renewals import Renewals
from .set_aside import PREFIX, Note, SetAside, is_folder

REPORTS: Final = 5


class Protection:
    """The protected files of one process. `scratch` is a private folder."""

    def __init__(
        self, journal: SetupJournal, aside: SetAside, scratch: str, repetition: Repetition, policy: FilePolicy
    ) -> None:
        self._journal = journal
        self._aside = aside
        self._repetition = repetition
        self._policy = policy
        self.view = PrivateView(scratch)
        self.renewals = Renewals(repetition.began)
        self.own_folders = {os.path.realpath(scratch)}
        self._shows_view = False
        self._has_warned_of_child = False
        self._edited: dict[int, Owner] = {}  # by inode
        self.vacated: set[str] = set()
        """The paths whose files this process has set aside, and to which it has moved no other."""
        self._reported: set[str] = set()
        # Until a setup has run to its end, what it removes is what the user wants gone.
        self._is_first = not (journal.is_known or repetition.alone) and math.isinf(repetition.training_since)

    def is_own(self, path: str) -> bool:
        """Whether the path is in a folder that only this process has filled."""
        return any(str(folder) in self.own_folders for folder in (path, *Path(path).parents))

    def is_from_setup(self, path: str) -> bool:
        """Whether an earlier setup has written this file, and training has not changed it since."""
        with contextlib.suppress(OSError):
            return self._journal.is_from_setup(path, self._repetition.training_since)
        return False

    def owner(self, path: str) -> Owner:
        """The owner of the file that is now at this path."""
        if path in self.view.changes or PREFIX in path:
            return Owner.RUNNING_JOB
        try:
            status = os.lstat(path)
        except OSError:
            return Owner.SETUP
        if self._is_first or not (stat.S_ISREG(status.st_mode) or stat.S_ISLNK(status.st_mode)):
            return Owner.SETUP
        if self._repetition.alone:
            if status.st_nlink > 1 and not is_born_since(path, self._repetition.began):
                return Owner.RUNNING_JOB  # under a new name
        elif self._aside.noted(Note.SURPLUS, path):
            return Owner.SETUP
        elif self._aside.find(path) is not None:
            return Owner.EARLIER if self._aside.holds(path, status) else Owner.SETUP
        if self.is_own(path) or self._journal.is_new(path, status):
            return Owner.SETUP
        owner = self._edited.get(status.st_ino) or self._repetition.owner(path, status)
        if owner is Owner.RUNNING_JOB and not self._repetition.alone and self.is_from_setup(path):
            return Owner.EARLIER  # Other ranks may wait for the new version, also in one of Holdfast's folders.
        return owner

    def is_earlier(self, path: str) -> bool:
        """Whether the content at this path is from before this setup."""
        if path in self.view.changes:
            return not (self.view.changes[path] or "").startswith("/proc/")
        return self.owner(path) is not Owner.SETUP or self._aside.noted(Note.SURPLUS, path) is not None

    def protect(self, path: str) -> Owner:
        """Prepare for the destruction of the file at this path. The result says how to carry it out."""
        owner = self.owner(path)
        if owner is Owner.SETUP:
            held = None if self._repetition.alone else self._aside.find(path)
            if held is None:
                self._journal.note_written(path)
            elif self.is_from_setup(str(held)):
                self.renewals.candidates.add(path)
            return owner
        is_from_setup = self.is_from_setup(path)
        if owner is Owner.EARLIER:
            self._aside.note_time(os.path.dirname(path))
        if owner is Owner.EARLIER and not self._aside.add(path, may_copy=is_from_setup):
            owner = Owner.RUNNING_JOB
        if owner is Owner.RUNNING_JOB:
            self.show_view()
        else:
            self.vacated.add(path)
        if is_from_setup:
            self.renewals.candidates.add(path)
        else:
            self.renewals.candidates.discard(path)
            self._report(path, owner)
        return owner

    def protect_folder(self, path: str) -> bool:
        """Prepare for the removal of a folder. Returns whether it is from before this setup."""
        if self._aside.noted(Note.SURPLUS, path):
            return True
        if self._is_first or self.is_own(path) or is_born_since(path, self._repetition.began):
            return False
        if not self._repetition.alone and not self._aside.noted(Note.FOLDER, path):
            self._aside.note(Note.FOLDER, path, os.lstat(path))
            self._aside.note_time(path)
            self._aside.note_time(os.path.dirname(path))
        return True

    def protect_from_child(self, path: str) -> bool:
        """Protect a file or folder from a process that lacks the view. Returns whether it will come back."""
        if is_folder(path):
            return self.protect_folder(path)
        owner = self.owner(path)
        if owner is Owner.RUNNING_JOB or (owner is Owner.EARLIER and not self._aside.add(path, may_copy=False)):
            if not self._has_warned_of_child:
                remedy = "use os and shutil instead, or skip the command if HOLDFAST_INCARNATION is not 0"
                terminal.warning(f"a command of the repeated setup may destroy {path}; {remedy}")
            self._has_warned_of_child = True
            return False
        self.protect(path)
        return self.is_earlier(path)

    def _report(self, path: str, owner: Owner) -> None:
        if path not in self._reported and len(self._reported) < REPORTS:
            self._reported.add(path)
            where = f"; it is in {self._aside.folder} until training resumes" if owner is Owner.EARLIER else ""
            terminal.debug(f"kept {path}, which the repeated setup would have destroyed{where}")

    def show_view(self) -> None:
        """Make the functions that inspect files show this process's view."""
        if not self._shows_view:
            self._shows_view = True
            self.view.show(self._policy)

    def prepare_edit(self, path: str) -> None:
        """Call before a file is changed in place, after which its times no longer show its owner."""
        if path in self.view.changes or not self.is_earlier(path):
            return
        owner = self.owner(path)
        with contextlib.suppress(FileNotFoundError):
            self._edited[os.stat(path).st_ino] = Owner.EARLIER if owner is Owner.SETUP else owner
        if owner is Owner.EARLIER and self.is_from_setup(path):
            self.renewals.candidates.add(path)

    def spare_unguarded_moves(self) -> None:
        """Keep a returning file from overwriting the only name of another, which a child process has moved there."""
        while self.vacated:
            path = self.vacated.pop()
            with contextlib.suppress(OSError):
                status = os.lstat(path)
                is_old = not is_since(path, max(birth_time(path) or 0.0, status.st_mtime), self._journal.began)
                is_only_name = stat.S_ISREG(status.st_mode) and status.st_nlink == 1
                if is_old and is_only_name and not self._aside.noted(Note.SURPLUS, path):
                    self._aside.put_beside(path)

    def choose_version(self, path: str, *, in_use: bool) -> None:
        """Decide whether this setup's file replaces that of an earlier setup."""
        held = self._aside.find(path)
        status = os.lstat(path)
        if self._aside.holds(path, status) or self._aside.noted(Note.SURPLUS, path):
            return
        if held is None:
            renews = self.renewals.names_process(path)
        elif os.path.islink(path):
            text = os.readlink(path)
            is_rewritten = self._aside.find(os.path.realpath(path)) is not None
            renews = held.is_symlink() and not is_rewritten and self.renewals.renews_link(path, text)
        else:
            renews = in_use or self.renewals.renews_file(path, old=held, new=path)
        if renews:
            self._aside.note(Note.RENEWED, path, status)
            self._journal.record_files([path])
        elif held is not None and (held.lstat().st_size, short_text(held)) != (status.st_size, short_text(path)):
            self._report(path, Owner.EARLIER)

    def renew_from_view(self, path: str) -> None:
        """If the private file at this path describes this process, make it the real one."""
        content = self.view.content(path)
        if not self.is_from_setup(path):  # Training has changed it meanwhile.
            return
        if (text := self.view.links.get(path)) is not None:
            if not (os.path.islink(path) and os.readlink(path) != text and self.renewals.renews_link(path, text)):
                return
            self._aside.retain(path, path)
            os.symlink(text, path)
        else:
            if short_text(path) == short_text(content) or not self.renewals.renews_file(path, old=path, new=content):
                return
            if not self.renewals.names_process(content):  # The other ranks may rely on any other value.
                return
            mode = os.stat(path).st_mode
            self._aside.retain(path, path)
            Path(path).touch(mode, exist_ok=False)
            shutil.copyfile(content, path)
        self._journal.record_files([path])
