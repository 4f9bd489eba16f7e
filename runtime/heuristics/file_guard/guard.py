"""Lets a repeated setup remove, rename and overwrite files without losing any.

    Owner.SETUP        the operation is carried out
    Owner.EARLIER      the file is set aside, the operation is carried out, and close() puts the file back
    Owner.RUNNING_JOB  the operation changes only this process's view, which close() discards

Other programs and C libraries are not affected, but the operands of rm, mv and cp are set aside.
"""

import contextlib
import errno
import functools
import operator
import os
import shutil
import stat
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import IO, Any

from ...base.repeat.file_times import is_born_since, is_since
from . import commands, edits
from .interceptor import AnyPath, FilePolicy, Handler
from .journal import SetupJournal
from .open_logs import OpenLogs
from .ownership import Owner, Repetition, is_below, resolved
from .process_files import short_text
from .protection import Protection
from .set_aside import Note, SetAside, entries_below, is_folder


class FolderRecorder:
    """Notes the folders and links that a first setup creates, from its construction until close()."""

    def __init__(self, journal: SetupJournal) -> None:
        self._journal = journal
        self._policy = FilePolicy()
        self._policy.handle(mkdir=self._mkdir, link=self._link, symlink=self._link, rename=self._rename)

    def close(self) -> None:
        """Stop recording."""
        self._policy.close()

    def _mkdir(self, mkdir: Handler, path: AnyPath, mode: int = 0o777, *, dir_fd: int | None = None) -> None:
        mkdir(path, mode, dir_fd=dir_fd)
        self._journal.folders.add(resolved(path, dir_fd))

    def _link(self, link: Handler, src: AnyPath, dst: AnyPath, *args: Any, **kwargs: Any) -> None:
        link(src, dst, *args, **kwargs)
        self._journal.names.add(resolved(dst, kwargs.get("dst_dir_fd", kwargs.get("dir_fd"))))

    def _rename(self, rename: Handler, src: AnyPath, dst: AnyPath, **folders: int | None) -> None:
        rename(src, dst, **folders)
        if is_folder(target := resolved(dst, folders.get("dst_dir_fd"))):
            self._journal.names.add(target)


class FileGuard:
    """Guards the files of this process from its construction until close(). `scratch` is a private folder."""

    def __init__(self, journal: SetupJournal, aside: SetAside, scratch: str, repetition: Repetition) -> None:
        self._journal = journal
        self._aside = aside
        self._repetition = repetition
        self._logs = OpenLogs()
        self._earlier_folders = set(journal.folders)  # Each may be created once more.
        self._earlier_names = set(journal.names)
        self._private_folders: set[str] = set()
        self._recorded: set[str] = set()
        self._copying: set[str] = set()
        self._leftovers = contextlib.ExitStack()  # removes the real names that renames in the view have needed
        self._policy = FilePolicy()
        self._protection = Protection(journal, aside, scratch, repetition, self._policy)
        self._view = self._protection.view
        self._renewals = self._protection.renewals
        self._policy.handle(
            remove=self._remove,
            rename=self._rename,
            mkdir=self._mkdir,
            rmdir=self._rmdir,
            lstat=operator.call,  # rmtree() fails if the private view replaces this function while it runs.
            link=self._link,
            symlink=self._symlink,
            copy=self._copy,
            truncate=self._truncate,
            open_descriptor=self._open_descriptor,
            open=self._open,
        )

    def joining(self) -> None:
        """Prepare for the restore, which reads Holdfast's own files, and after which any rank may put files back."""
        self._logs.flush()  # These writes are still the setup's, and must be recorded.
        with self._policy.suspended():
            for path in [path for path in self._view.changes if is_below(path, self._repetition.busy_folders)]:
                del self._view.changes[path]
            in_use = self._logs.unmovable() if not self._repetition.alone and self._aside.is_used() else set()
            for path in in_use - self._renewals.candidates:
                if not self._aside.noted(Note.RENEWED, path):
                    self._aside.put_beside(path)
            self._protection.spare_unguarded_moves()
            written = self._journal.written - self._recorded  # Training may have changed the others by now.
            self._recorded |= written
            self._journal.record_files(filter(self._protection.is_own, written) if self._repetition.alone else written)
            for path in self._renewals.candidates - self._view.changes.keys():
                self._renewals.candidates.discard(path)
                with contextlib.suppress(OSError):
                    self._protection.choose_version(path, in_use=path in in_use)

    def close(self) -> None:
        """Stop guarding, put the earlier files back, and continue them with the descriptors that are still open."""
        self.joining()
        self._policy.close()
        self._aside.put_back()
        for path in self._renewals.candidates & self._view.changes.keys():
            with contextlib.suppress(OSError):
                self._protection.renew_from_view(path)
        self._logs.reconnect()
        self._view.close()
        self._leftovers.close()

    def starts_child(self, command: Any, folder: Any) -> None:
        """Set aside what a command is about to destroy."""
        if not self._policy.active:
            return
        with self._policy.suspended(), contextlib.suppress(OSError, TypeError, ValueError):  # The call reports those.
            for change in commands.changes(command, os.path.abspath(folder or ".")):
                for path in entries_below(change.path):
                    with contextlib.suppress(FileNotFoundError):  # Another rank's command was first.
                        self._protect_operand(path, change)

    def _protect_operand(self, path: str, change: commands.Change) -> None:
        if not self._protection.protect_from_child(path):
            return
        for new in change.new_paths:
            self._note_surplus(new + path.removeprefix(change.path), os.lstat(path), source="")
        if change.in_place:
            with self._aside.locked():
                self._aside.detach(path, copies=True)  # The shell may never reach that command.

    def merged(self, folder: str, suffix: str) -> None:
        """After close(): earlier files have taken paths in this folder, and the setup's have got this suffix."""
        paths = [path for path in self._journal.written if is_below(path, [folder])]
        for path in paths:
            self._logs.follow(path)
        in_use = self._logs.unmovable()
        for path in paths:
            own = path + suffix
            with contextlib.suppress(OSError):
                if own in in_use or not os.path.isfile(own):
                    continue
                is_setups = self._protection.is_from_setup(path)
                if is_setups and self._renewals.renews_file(path, old=path, new=own):
                    if short_text(path) != short_text(own):
                        self._aside.retain(path, path)
                    os.replace(own, path)
                else:
                    self._aside.retain(own, path)
        self._logs.reconnect()

    # ---- the handlers ---------------------------------------------------------------------------------

    def _mkdir(self, mkdir: Handler, path: AnyPath, mode: int = 0o777, *, dir_fd: int | None = None) -> None:
        folder = resolved(path, dir_fd)
        self._view.content(os.path.dirname(folder))
        try:
            mkdir(path, mode, dir_fd=dir_fd)
        except FileExistsError:
            if folder not in self._journal.folders and is_born_since(folder, self._repetition.training_since):
                self._renewals.new_folders.add(folder)  # Another rank was first.
            if folder not in self._earlier_folders and not self._view.is_removed(folder):
                raise
        else:
            if folder not in self._journal.folders and not self._aside.noted(Note.FOLDER, folder):
                self._protection.own_folders.add(folder)  # No earlier file returns to it.
                self._renewals.new_folders.add(folder)
                if mode == stat.S_IRWXU:
                    self._private_folders.add(folder)
        self._view.changes.pop(folder, None)
        self._earlier_folders.discard(folder)
        self._journal.folders.add(folder)

    def _rmdir(self, rmdir: Handler, path: AnyPath, *, dir_fd: int | None = None) -> None:
        folder = self._view.content(resolved(path, dir_fd))
        entries = [os.path.join(folder, name) for name in os.listdir(folder)]
        is_busy = self._repetition.alone and not self._protection.is_own(folder)
        if not is_busy and not any(map(self._view.is_removed, entries)):
            if not entries and is_folder(folder):
                self._protection.protect_folder(folder)
            with self._aside.forgetting([folder]):
                rmdir(path, dir_fd=dir_fd)
            return
        for entry in entries:  # The job may have added some since the setup listed the folder.
            with contextlib.suppress(FileNotFoundError):
                if not is_since(entry, os.lstat(self._view.content(entry)).st_mtime, self._repetition.began):
                    raise OSError(errno.ENOTEMPTY, os.strerror(errno.ENOTEMPTY), path)
        self._protection.show_view()
        self._view.changes[folder] = None

    def _remove(self, remove: Handler, path: AnyPath, *, dir_fd: int | None = None) -> None:
        target = resolved(path, dir_fd)
        self._view.content(target)
        if self._protection.protect(target) is Owner.RUNNING_JOB:
            self._view.changes[target] = None
        else:
            with self._aside.forgetting([target]):
                remove(path, dir_fd=dir_fd)

    def _truncate(self, truncate: Handler, path: AnyPath | int, length: int) -> None:
        if not isinstance(path, int):
            target = os.path.realpath(os.fsdecode(path))
            content = self._view.content(target)
            if self._protection.protect(target) is Owner.RUNNING_JOB:
                self._view.create(target)
                path = shutil.copyfile(content, self._view.content(target))
            else:
                self._aside.detach(target, copies=True)
        truncate(path, length)

    def _rename(self, rename: Handler, src: AnyPath, dst: AnyPath, **folders: int | None) -> None:
        source = resolved(src, folders.get("src_dir_fd"))
        target = resolved(dst, folders.get("dst_dir_fd"))
        os.lstat(self._view.content(source))
        if source == target or is_below(target, [source]):
            rename(src, dst, **folders)
            return
        if is_folder(source) and is_folder(target) and self._is_made_by_setup(target):
            with self._policy.suspended(False):
                shutil.rmtree(target)
        if is_folder(target) and target not in self._view.changes and self._view.listdir(os.listdir, target):
            code = errno.ENOTEMPTY if is_folder(source) else errno.EISDIR
            raise OSError(code, os.strerror(code), dst)
        moves = {path: target + path.removeprefix(source) for path in entries_below(source) or [source]}
        earlier = {path for path in moves if is_folder(path) and self._protection.protect_folder(path)}
        earlier.update(filter(self._protection.is_earlier, moves))
        owners = {self._protection.protect(path) for path in (target, *moves)}
        if Owner.RUNNING_JOB in owners or (self._repetition.alone and earlier):
            self._protection.show_view()
            self._rename_in_view(source, target)
        else:
            if is_folder(target):
                self._protection.protect_folder(target)
            for path, new in moves.items():
                if path in earlier:
                    note = self._aside.noted(Note.SURPLUS, path)
                    self._note_surplus(new, os.lstat(path), source=note["source"] if note else "")
                    self._note_archive(os.path.dirname(new), beside=path)
                elif not os.path.lexists(new):
                    self._protection.protect(new)
            with self._aside.forgetting([target, *moves]):
                rename(src, dst, **folders)
        for path, new in moves.items():
            self._protection.vacated.discard(new)
            self._renewals.copied(path, new, is_earlier=path in earlier)

    def _is_made_by_setup(self, path: str) -> bool:
        """Whether the first setup gave a link or a folder this name, so that the same call would now fail."""
        if path not in self._earlier_names or self._view.is_removed(path):
            return False
        self._earlier_names.discard(path)
        return os.path.lexists(path)

    def _note_surplus(self, path: str, status: os.stat_result, *, source: str) -> None:
        if not self._repetition.alone and not self._aside.holds(path, status):
            self._aside.note(Note.SURPLUS, path, status, source=source)

    def _note_archive(self, folder: str, *, beside: str) -> None:
        """A folder that only this setup has created, to move the files beside it there, goes when they return."""
        if folder in self._renewals.new_folders and os.path.dirname(folder) == os.path.dirname(beside):
            self._note_surplus(folder, os.lstat(folder), source="")
            self._journal.folders.discard(folder)

    def _rename_in_view(self, source: str, target: str) -> None:
        content = self._view.content(source)
        if is_folder(source):
            with contextlib.suppress(FileExistsError):
                os.makedirs(target)
                self._leftovers.callback(_remove_leftover, source, target)
            self._view.changes.pop(target, None)
            for name in self._view.listdir(os.listdir, source):
                with contextlib.suppress(FileNotFoundError):
                    self._rename_in_view(os.path.join(source, name), os.path.join(target, name))
            self._view.changes[source] = None
        elif self._protection.owner(source) is not Owner.SETUP or self._protection.is_earlier(source):
            self._view.changes.update({source: None, target: content})
            self._view.links.pop(target, None)
            if content == source and is_born_since(source, self._repetition.began):
                with contextlib.suppress(OSError):  # A child process may have written it, and may read it next.
                    os.link(source, target)
        elif self._protection.protect(target) is Owner.RUNNING_JOB:
            self._view.move_in(source, target)
        else:
            os.replace(source, target)

    def _origin(self, source: str, target: str) -> str:
        """The `source` for the note about a copy. The job may need a copy of an input, or one in mkdtemp()'s folder."""
        if note := self._aside.noted(Note.SURPLUS, source):
            return str(note["source"])
        since = self._repetition.training_since
        is_output = is_since(source, os.lstat(self._view.content(source)).st_mtime, since) and since > 0
        is_backup = (
            is_output and not self._protection.is_from_setup(source) and not is_below(target, self._private_folders)
        )
        return "" if is_backup else source

    def _copy(self, copyfile: Handler, src: AnyPath, dst: AnyPath, **kwargs: Any) -> object:
        source = self._view.follow(os.fsdecode(src))
        target = self._view.follow(os.fsdecode(dst))
        is_earlier = self._protection.is_earlier(source)
        is_own = target in self._journal.written and os.path.lexists(target) and not self._protection.is_earlier(target)
        self._copying.add(source)
        try:
            with self._policy.suspended(False):
                result = copyfile(src, dst, **kwargs)
        finally:
            self._copying.discard(source)
        self._renewals.copied(source, target, is_earlier=is_earlier)
        if is_earlier and not is_own and self._protection.owner(target) is Owner.SETUP:
            with contextlib.suppress(FileNotFoundError):
                self._note_surplus(target, os.lstat(target), source=self._origin(source, target))
        return result

    def _link(self, link: Handler, src: AnyPath, dst: AnyPath, **kwargs: Any) -> None:
        source = resolved(src, kwargs.get("src_dir_fd"))
        target = resolved(dst, kwargs.get("dst_dir_fd"))
        status = os.lstat(self._view.content(source))
        is_earlier = self._protection.is_earlier(source)
        if self._free(target) or source in self._view.changes:
            self._view.changes[target] = self._view.content(source)
        else:
            link(src, dst, **kwargs)
            self._protection.vacated.discard(target)
            if is_earlier:
                self._note_surplus(target, status, source=self._origin(source, target))
        self._renewals.copied(source, target, is_earlier=is_earlier)

    def _symlink(self, symlink: Handler, src: AnyPath, dst: AnyPath, *args: Any, **kwargs: Any) -> None:
        target = resolved(dst, kwargs.get("dir_fd"))
        if self._free(target):
            self._view.link(os.fsdecode(src), target)
        else:
            symlink(src, dst, *args, **kwargs)
        self._renewals.replaced(target, from_scratch=False)

    def _free(self, path: str) -> bool:
        """Prepare a path for a new link. Returns whether that must be created in the view."""
        if self._is_made_by_setup(path) and not is_folder(path):
            self._remove(os.unlink, path)
        if not os.path.lexists(path):
            self._protection.protect(path)
        return self._view.is_removed(path)

    def _open_descriptor(
        self, open_: Callable[..., int], path: AnyPath, flags: int, mode: int = 0o777, **folder: int | None
    ) -> int:
        writes = flags & (os.O_WRONLY | os.O_RDWR | os.O_CREAT)
        if not flags & (os.O_WRONLY | os.O_TRUNC) and not self._renewals.has_read_changes:
            with contextlib.suppress(OSError):
                self._note_read(path, folder.get("dir_fd"))
        if not writes and not self._view.changes:
            return open_(path, flags, mode, **folder)
        target = self._view.follow(resolved(path, folder["dir_fd"]) if folder.get("dir_fd") else os.fsdecode(path))
        if writes:
            with self._aside.locked():
                flags = self._prepare_write(target, flags)
        if not flags & os.O_CREAT:
            self._view.content(target)
        if target in self._view.changes or (self._view.links and not is_below(target, ["/proc"])):
            descriptor = open_(self._view.content(target), flags & ~os.O_NOFOLLOW, mode)
        else:
            descriptor = open_(path, flags, mode, **folder)
        if writes and (target in self._view.changes or self._aside.find(target)):
            self._logs.add(descriptor, target)
        return descriptor

    def _note_read(self, path: AnyPath, dir_fd: int | None) -> None:
        status = os.stat(path, dir_fd=dir_fd)
        if stat.S_ISREG(status.st_mode) and status.st_size and status.st_ctime >= self._journal.first_began:
            target = os.path.realpath(resolved(path, dir_fd))
            if target not in self._copying and self._protection.is_earlier(target):
                self._renewals.read_changes()

    def _prepare_write(self, path: str, flags: int) -> int:
        """Protect the file that an open() with these flags would empty. Returns the flags to use."""
        exists = not self._view.is_removed(path) and os.path.lexists(self._view.content(path))
        if not exists and not flags & os.O_CREAT:
            return flags
        if exists and (flags & os.O_EXCL or not flags & os.O_TRUNC):
            self._protection.prepare_edit(path)
            return flags
        owner = self._protection.protect(path)
        self._renewals.replaced(path, from_scratch=bool(flags & (os.O_TRUNC | os.O_EXCL)))
        if owner is Owner.RUNNING_JOB:
            self._view.create(path)
            return flags & ~os.O_EXCL
        self._aside.detach(path, copies=False)
        return flags

    def _open(
        self, open_: Callable[..., IO[Any]], file: AnyPath | int, mode: str = "r", *rest: Any, **kwargs: Any
    ) -> IO[Any]:
        if isinstance(file, int) or kwargs.get("opener") or len(rest) > 5:
            with self._policy.suspended(False):  # The opener is the caller's code.
                return open_(file, mode, *rest, **kwargs)
        if "x" in mode and self._is_left_over(os.path.realpath(os.fsdecode(file))):
            mode = mode.replace("x", "w")
        opener = functools.partial(self._open_descriptor, os.open, mode=0o666)
        stream = open_(file, mode, *rest, **kwargs | {"opener": opener})
        if stream.writable():
            path = self._view.follow(os.fsdecode(file))
            self._logs.add_stream(stream, path)
            appends_to_job = "a" in mode and self._repetition.alone and path not in self._view.changes
            if ("a" in mode or "r" in mode) and not appends_to_job and self._protection.is_earlier(path):
                edits.watch(stream, functools.partial(self._editing, path))
        return stream

    @contextlib.contextmanager
    def _editing(self, path: str, descriptor: int, data: bytes, length: int | None) -> Iterator[None]:
        """See edits.Watcher."""
        if not self._policy.active:
            yield
            return
        with self._policy.suspended(), self._aside.locked():
            if not self._repetition.alone:
                self._aside.add_edit(path, descriptor, data, length)
            elif os.fstat(descriptor).st_nlink:  # A private file has no name.
                self._protection.protect(path)
                self._view.divert(descriptor, path)
                self._logs.add(descriptor, path)
            yield

    def _is_left_over(self, path: str) -> bool:
        """Whether an earlier process has left this file in a folder that was empty in the first setup."""
        if path in self._journal.written or path in self._view.changes or self._protection.is_own(path):
            return False
        if os.path.dirname(path) not in self._journal.folders or not os.path.isfile(path):
            return False
        return self._repetition.alone or not is_since(path, os.path.getmtime(path), self._repetition.began)


def _remove_leftover(source: str, target: str) -> None:
    """Remove a folder that a rename in the view has created, with the second names that it has given files."""
    with contextlib.suppress(OSError):
        for entry in Path(target).iterdir():
            with contextlib.suppress(OSError):
                if entry.samefile(Path(source, entry.name)):
                    entry.unlink()
        os.rmdir(target)
