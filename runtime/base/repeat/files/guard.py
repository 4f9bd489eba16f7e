"""Lets a repeated setup remove, rename and overwrite files without losing what training has written.

    Owner.SETUP        the operation is carried out
    Owner.TRAINING     the file is set aside, the operation is carried out, and close() puts the file back
    Owner.RUNNING_JOB  the operation changes only this process's view, which close() discards

Python's file functions are wrapped, because an audit hook cannot redirect an operation, and cannot be removed once
training resumes. Other programs and C libraries are not affected.
"""

from __future__ import annotations

import builtins
import contextlib
import errno
import functools
import os
import shutil
import stat
from pathlib import Path
from typing import Any, Final

from holdfast.proto.log import terminal

from ..journal import SetupJournal
from ..patches import Interceptor
from .open_logs import OpenLogs
from .ownership import Owner, Repetition, birth_time, is_below, resolved
from .private_view import PrivateView
from .set_aside import PREFIX, SetAside, files_below, remove_empty

REPORTS: Final = 5


class FolderRecorder:
    """Notes the folders that a first setup creates, from its construction until close()."""

    def __init__(self, journal: SetupJournal) -> None:
        self._journal = journal
        self._calls = Interceptor()
        self._calls.add({os.mkdir: self._mkdir})

    def close(self) -> None:
        """Stop recording."""
        self._calls.close()

    def _mkdir(self, mkdir: Any, path: Any, mode: int = 0o777, *, dir_fd: int | None = None) -> None:
        mkdir(path, mode, dir_fd=dir_fd)
        self._journal.folders.add(resolved(path, dir_fd))


class FileGuard:
    """Wraps the file functions of this process from its construction until close(). `scratch` is a private folder."""

    def __init__(self, journal: SetupJournal, aside: SetAside, scratch: str, repetition: Repetition) -> None:
        self._journal = journal
        self._aside = aside
        self._repetition = repetition
        self._view = PrivateView(scratch)
        self._shows_view = False
        self._logs = OpenLogs()
        self._own_folders = {os.path.realpath(scratch)}
        self._earlier_folders = set(journal.folders)  # Each may be created once more.
        self._appended: dict[str, Owner] = {}  # the owners before this process changed the files' times
        self._moved: list[tuple[str, str]] = []
        self._reported: set[str] = set()
        self._calls = Interceptor()
        self._calls.add(
            {
                **dict.fromkeys((os.remove, os.unlink), self._remove),
                **dict.fromkeys((os.rename, os.replace), self._rename),
                os.mkdir: self._mkdir,
                os.rmdir: self._rmdir,
                os.truncate: self._truncate,
                os.open: self._open_descriptor,
                builtins.open: self._open,
            }
        )

    def joining(self) -> None:
        """Prepare for the restore, which reads Holdfast's own files, and after which any rank may put files back."""
        with self._calls.suspended():
            self._logs.flush()
            for path in [path for path in self._view.changes if is_below(path, self._repetition.busy_folders)]:
                del self._view.changes[path]
            for path in self._logs.unmovable() if self._aside.folder.exists() else ():
                self._aside.put_beside(path)

    def close(self) -> None:
        """Stop guarding, put training's files back, and continue them with the descriptors that are still open."""
        self.joining()
        self._calls.close()
        self._aside.put_back()
        self._logs.reconnect()
        self._view.close()
        for source, target in self._moved:
            for path in files_below(target):
                with contextlib.suppress(OSError):
                    if os.path.samefile(path, source + path.removeprefix(target)):
                        os.unlink(path)
            remove_empty(target)

    def _is_own(self, path: str) -> bool:
        return any(str(folder) in self._own_folders for folder in (path, *Path(path).parents))

    def _owner(self, path: str) -> Owner:
        if path in self._view.changes or PREFIX in path:
            return Owner.RUNNING_JOB
        try:
            status = os.lstat(path)
        except OSError:
            return Owner.SETUP
        if status.st_nlink > 1 and stat.S_ISREG(status.st_mode) and is_below(path, dict(self._moved).values()):
            return Owner.RUNNING_JOB if self._repetition.alone else Owner.TRAINING  # under its new name
        if not stat.S_ISREG(status.st_mode) or self._is_own(path) or self._journal.is_from_setup(path, status):
            return Owner.SETUP
        if not self._repetition.alone and (held := self._aside.find(path)) is not None:
            return Owner.TRAINING if os.path.samestat(held.stat(), status) else Owner.SETUP
        born = birth_time(path) or status.st_mtime
        return self._appended.get(path) or self._repetition.owner(path, born=born, modified=status.st_mtime)

    def _protect(self, path: str) -> Owner:
        """Prepare for the destruction of the file at this path. The result says how to carry it out."""
        owner = self._owner(path)
        if owner is Owner.SETUP:
            self._journal.note_written(path)
            return owner
        if owner is Owner.TRAINING and not self._aside.add(path):
            owner = Owner.RUNNING_JOB
        if owner is Owner.RUNNING_JOB:
            self._show_view()
        if path not in self._reported and len(self._reported) < REPORTS:
            self._reported.add(path)
            where = f"; it is in {self._aside.folder} until training resumes" if owner is Owner.TRAINING else ""
            terminal.warning(f"kept {path}, which the repeated setup would have destroyed{where}")
        return owner

    def _show_view(self) -> None:
        if not self._shows_view:
            self._shows_view = True
            self._calls.add(self._view.handlers())

    # ---- the wrapped functions, each with its original as the first argument --------------------------

    def _mkdir(self, mkdir: Any, path: Any, mode: int = 0o777, *, dir_fd: int | None = None) -> None:
        folder = resolved(path, dir_fd)
        self._view.content(os.path.dirname(folder))
        try:
            mkdir(path, mode, dir_fd=dir_fd)
        except FileExistsError:
            if folder not in self._earlier_folders and not self._view.is_removed(folder):
                raise
        else:
            if folder not in self._journal.folders:  # Otherwise training's files may return to it.
                self._own_folders.add(folder)
        self._view.changes.pop(folder, None)
        self._earlier_folders.discard(folder)
        self._journal.folders.add(folder)

    def _rmdir(self, rmdir: Any, path: Any, *, dir_fd: int | None = None) -> None:
        folder = self._view.content(resolved(path, dir_fd))
        entries = [os.path.join(folder, name) for name in os.listdir(folder)]
        is_busy = self._repetition.alone and not self._is_own(folder)
        if not is_busy and not any(map(self._view.is_removed, entries)):
            rmdir(path, dir_fd=dir_fd)
            return
        for entry in entries:  # The job may have added some since the setup listed the folder.
            with contextlib.suppress(FileNotFoundError):
                if os.lstat(self._view.content(entry)).st_mtime < self._repetition.began:
                    raise OSError(errno.ENOTEMPTY, os.strerror(errno.ENOTEMPTY), path)
        self._show_view()
        self._view.changes[folder] = None

    def _remove(self, remove: Any, path: Any, *, dir_fd: int | None = None) -> None:
        target = resolved(path, dir_fd)
        self._view.content(target)
        if self._protect(target) is Owner.RUNNING_JOB:
            self._view.changes[target] = None
        else:
            remove(path, dir_fd=dir_fd)

    def _truncate(self, truncate: Any, path: Any, length: int) -> None:
        if not isinstance(path, int):
            target = os.path.realpath(os.fsdecode(path))
            content = self._view.content(target)
            if self._protect(target) is Owner.RUNNING_JOB:
                self._view.create(target)
                path = shutil.copyfile(content, self._view.content(target))
            else:
                self._aside.detach(target, copies=True)
        truncate(path, length)

    def _rename(self, rename: Any, src: Any, dst: Any, **folders: int | None) -> None:
        source = resolved(src, folders.get("src_dir_fd"))
        target = resolved(dst, folders.get("dst_dir_fd"))
        os.lstat(self._view.content(source))
        if source == target:
            return
        owners = {path: self._protect(path) for path in files_below(source) or [source]}
        if Owner.RUNNING_JOB in (self._protect(target), *owners.values()):
            self._rename_in_view(source, target)
            return
        rename(src, dst, **folders)
        for path in owners:
            if owners[path] is Owner.SETUP:
                self._journal.note_written(target + path.removeprefix(source))
        if Owner.TRAINING in owners.values():
            self._moved.append((source, target))

    def _rename_in_view(self, source: str, target: str) -> None:
        content = self._view.content(source)
        if os.path.isdir(source) and not os.path.islink(source):
            os.makedirs(target, exist_ok=True)
            self._view.changes.pop(target, None)
            for name in os.listdir(source):
                with contextlib.suppress(FileNotFoundError):
                    self._rename_in_view(os.path.join(source, name), os.path.join(target, name))
            self._rmdir(os.rmdir, source)
            self._moved.append((source, target))
        elif self._owner(source) is not Owner.SETUP:
            self._view.changes.update({source: None, target: content})
            if content == source and (birth_time(source) or 0.0) >= self._repetition.began:
                with contextlib.suppress(OSError):  # A child process may have written it, and may read it next.
                    os.link(source, target)
        elif self._owner(target) is Owner.RUNNING_JOB:
            self._view.move_in(source, target)
        else:
            os.replace(source, target)

    def _open_descriptor(self, open_: Any, path: Any, flags: int, mode: int = 0o777, **folder: int | None) -> Any:
        writes = flags & (os.O_WRONLY | os.O_RDWR | os.O_CREAT)
        if not writes and not self._view.changes:
            return open_(path, flags, mode, **folder)
        target = os.path.realpath(resolved(path, folder.get("dir_fd")))
        if writes:
            with self._aside.locked():
                flags = self._prepare_write(target, flags)
        if target in self._view.changes:
            descriptor = open_(self._view.content(target), flags & ~os.O_NOFOLLOW, mode)
        else:
            descriptor = open_(path, flags, mode, **folder)
        if writes and (target in self._view.changes or self._aside.find(target)):
            self._logs.add(descriptor, target)
        return descriptor

    def _prepare_write(self, path: str, flags: int) -> int:
        """Protect the file that an open() with these flags would empty. Returns the flags to use."""
        exists = not self._view.is_removed(path) and os.path.lexists(self._view.content(path))
        if not exists and not flags & os.O_CREAT:
            return flags
        if exists and (flags & os.O_EXCL or not flags & os.O_TRUNC):
            self._appended[path] = self._owner(path)
            return flags
        owner = self._protect(path)
        if owner is Owner.RUNNING_JOB:
            self._view.create(path)
            return flags & ~os.O_EXCL
        if owner is Owner.TRAINING:
            self._aside.detach(path, copies=not flags & os.O_CREAT)
        return flags

    def _open(self, open_: Any, file: Any, mode: str = "r", *rest: Any, **named: Any) -> Any:
        if isinstance(file, int) or named.get("opener") or len(rest) > 5:
            with self._calls.suspended(False):  # The opener is the caller's code.
                return open_(file, mode, *rest, **named)
        if "x" in mode and self._is_left_over(os.path.realpath(os.fsdecode(file))):
            mode = mode.replace("x", "w")
        opener = functools.partial(self._open_descriptor, os.open, mode=0o666)
        stream = open_(file, mode, *rest, **named | {"opener": opener})
        self._logs.add_stream(stream)
        return stream

    def _is_left_over(self, path: str) -> bool:
        """Whether an earlier process has left this file in a folder that was empty in the first setup."""
        if path in self._journal.written or path in self._view.changes or self._is_own(path):
            return False
        if os.path.dirname(path) not in self._journal.folders or not os.path.isfile(path):
            return False
        return self._repetition.alone or os.path.getmtime(path) < self._repetition.began
