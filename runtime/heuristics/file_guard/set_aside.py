"""Holds the files that a repeated setup has removed or replaced, until training resumes.

    RUN_DIR/.holdfast-set-aside-ID/files/data/out/log    the file /data/out/log
    RUN_DIR/.holdfast-set-aside-ID/notes/                what else put_back() must do: see Note
    RUN_DIR/.holdfast-set-aside-ID/mount-N               a link to such a folder on another file system
    RUN_DIR/replaced/data/out/pid.TIME                   a version that has lost its path for good, or may lose it

The folders are the only record, so any rank or agent can put back what a killed process has set aside. The commit point
is the hard link, which fails if another rank was first. A file has at least one name at all times, and keeps its inode.
"""

import contextlib
import enum
import errno
import fcntl
import filecmp
import hashlib
import json
import os
import shutil
import stat
import zlib
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any, Final

from holdfast.proto import env
from holdfast.proto.inputs.records import load_record
from holdfast.proto.log import terminal
from holdfast.proto.slow_storage import StoragePaused, StorageQueue, paused_s, promptly

from . import edits
from .real_paths import real_path

PREFIX: Final = ".holdfast-set-aside-"


class Note(enum.Enum):
    """What put_back() does with a path. Each note has the status of the file that it is about."""

    EDITED = enum.auto()
    """Undo the changes that were made in place."""
    SURPLUS = enum.auto()
    """Remove this new name or copy of an earlier file. If the note has a `source`, only if that is set aside."""
    FOLDER = enum.auto()
    """Create this folder again."""
    MODIFIED = enum.auto()
    """Give this folder its time back if it is created again. Scripts find their newest checkpoint by that time."""
    RENEWED = enum.auto()
    """Let the setup's version stay."""


class SetAside:
    """The files that the ranks with this environment have set aside."""

    def __init__(self, environment: Mapping[str, str]) -> None:
        self._private = environment[env.SETUP_RECORDS]
        name = PREFIX + environment.get(env.SEED, "")
        self.folder = Path(real_path(environment.get(env.RUN_DIR) or self._private, self._private), name)
        self._probes = StorageQueue(flushes_at_exit=False)
        self._used_here = Path(self._private, "set-aside.used")
        self.replaced = self.folder.with_name("replaced")

    @contextlib.contextmanager
    def locked(self, *, all_hosts: bool = False) -> Iterator[None]:
        """Exclude the other ranks of this host, or also those that share the run's folder, if that supports locks."""
        shared = [self.folder.with_name(".setup.lock")] if all_hosts else []
        with contextlib.ExitStack() as stack:
            for path in (Path(self._private, "set-aside.lock"), *shared):
                with contextlib.suppress(OSError):
                    descriptor = os.open(path, os.O_RDWR | os.O_CREAT, 0o600)
                    stack.callback(os.close, descriptor)
                    fcntl.flock(descriptor, fcntl.LOCK_EX)
                    stack.callback(fcntl.flock, descriptor, fcntl.LOCK_UN)  # A fork may share the descriptor.
            yield

    def is_used(self) -> bool:
        """Whether anything is set aside. While the storage pauses, only what this host has set aside counts."""
        with contextlib.suppress(StoragePaused):
            return self._exists()
        return False

    def _exists(self) -> bool:
        """Raises StoragePaused, unless this host has set files aside and must therefore wait."""
        if self._used_here.exists():
            return os.path.isdir(self.folder)
        return promptly(lambda: os.path.isdir(self.folder))

    def _is_out_of_reach(self) -> bool:
        """Whether the storage is known to have paused, and holds nothing of this host's."""
        if not paused_s() or self._used_here.exists():
            return False
        return not self._probes.poll(lambda: os.path.isdir(self.folder))

    def _create(self, inner: Path) -> None:
        with contextlib.suppress(OSError):
            self._used_here.touch()
        for needed in (self.folder, inner):
            needed.mkdir(mode=0o700, exist_ok=True)

    def find(self, path: str) -> Path | None:
        """Where the earlier file of this path is held, if it is."""
        for folder in [] if self._is_out_of_reach() else self._folders():
            held = Path(f"{os.path.realpath(folder)}/files{path}")
            if (os.path.islink(held) or os.path.isfile(held)) and held.parent == held.parent.resolve():
                return held
        return None

    def holds(self, path: str, status: os.stat_result) -> bool:
        """Whether this is the file that is held for the path."""
        with contextlib.suppress(FileNotFoundError):
            return (held := self.find(path)) is not None and os.path.samestat(held.lstat(), status)
        return False

    def note(self, kind: Note, path: str, status: os.stat_result, *, source: str = "") -> None:
        """Leave a note for put_back()."""
        entries = {"path": path, "inode": status.st_ino, "mode": status.st_mode, "source": source}
        entries["modified_ns"] = status.st_mtime_ns
        with contextlib.suppress(OSError):
            self._create(self.folder / "notes")
            self._note_file(kind, path, status).write_text(json.dumps(entries))

    def note_time(self, folder: str) -> None:
        """Call before an entry leaves this folder."""
        with contextlib.suppress(OSError):
            if not self._note_file(Note.MODIFIED, folder, status := os.lstat(folder)).exists():
                self.note(Note.MODIFIED, folder, status)

    def noted(self, kind: Note, path: str) -> dict[str, Any] | None:
        """The note about the file that is now at this path, if any."""
        if self._is_out_of_reach():
            return None
        with contextlib.suppress(OSError, ValueError):
            return _read_note(self._note_file(kind, path, os.lstat(path)))
        return None

    @contextlib.contextmanager
    def forgetting(self, paths: Iterable[str]) -> Iterator[None]:
        """Drop the notes about the files that leave these paths meanwhile. A later file may get the same inode."""
        before = {}
        for path in paths:
            with contextlib.suppress(OSError):
                before[path] = os.lstat(path)
        yield
        if self._is_out_of_reach():
            return
        for path, status in before.items():
            for kind in (Note.SURPLUS, Note.RENEWED) if _inode(path) != status.st_ino else ():
                with contextlib.suppress(OSError):
                    self._note_file(kind, path, status).unlink()

    def _note_file(self, kind: Note, path: str, status: os.stat_result) -> Path:
        inode = 0 if kind in (Note.FOLDER, Note.MODIFIED) else status.st_ino
        return self.folder / "notes" / f"{kind.name}-{hashlib.sha256(os.fsencode(path)).hexdigest()}-{inode}"

    def _notes(self, kind: Note) -> list[dict[str, Any]]:
        found = []
        for file in self.folder.glob(f"notes/{kind.name}-*"):
            with contextlib.suppress(OSError, ValueError):
                found.append(_read_note(file))
        return sorted(found, key=lambda note: note["path"])

    def add_edit(self, path: str, descriptor: int, data: bytes, length: int | None) -> None:
        """Record a change that is about to be made in place. See edits.Watcher."""
        status = os.fstat(descriptor)
        if not self._note_file(Note.EDITED, path, status).exists():
            self.note(Note.EDITED, path, status)
        with _reported(f"cannot undo the repeated setup's change to {path}"):
            edits.record(self.folder / "notes" / str(status.st_ino), descriptor, data, length)

    def add(self, path: str, *, may_copy: bool) -> bool:
        """Give the file a second name here, or else a copy. Returns False if its file system has no place for that."""
        device = os.stat(os.path.dirname(path)).st_dev
        for parent in (self.folder.parent, *reversed(Path(path).parents)):
            with contextlib.suppress(OSError):
                if parent.stat().st_dev == device:
                    self._link(path, parent / self.folder.name, may_copy=may_copy)
                    return True
        return False

    def _link(self, path: str, folder: Path, *, may_copy: bool) -> None:
        self._create(folder)
        if folder != self.folder:
            with contextlib.suppress(FileExistsError):
                (self.folder / f"mount-{zlib.crc32(bytes(folder))}").symlink_to(folder)
        held = Path(f"{folder}/files{path}")
        held.parent.mkdir(parents=True, exist_ok=True)
        try:
            os.link(path, held, follow_symlinks=False)
        except OSError as error:
            if os.path.lexists(held):
                return
            if not may_copy or error.errno == errno.EXDEV:
                raise
            os.rename(shutil.copy2(path, folder / f"partial-{os.getpid()}", follow_symlinks=False), held)

    def detach(self, path: str, *, copies: bool) -> None:
        """Before an earlier file is changed in place, give its path an empty file or a copy instead."""
        with contextlib.suppress(FileNotFoundError):  # A rank of another host was first.
            status = os.lstat(path)
            if stat.S_ISREG(status.st_mode) and (self.holds(path, status) or self.noted(Note.SURPLUS, path)):
                with open(path, "r+b") as earlier, self.forgetting([path]):
                    os.unlink(path)
                    with open(path, "ab") as new:
                        os.fchmod(new.fileno(), status.st_mode)
                        if copies:
                            shutil.copyfileobj(earlier, new)

    def retain(self, file: str | Path, path: str) -> None:
        """Move a version that cannot have its path to the run's folder, unless it equals the one that has."""
        with _reported(f"cannot move {file} to {self.replaced}"):
            if str(file) != path and _are_equal(file, path):
                os.unlink(file)
                return
            target = self._retained(f"{path}.{os.lstat(file).st_mtime_ns}")
            shutil.move(file, target)
            terminal.info(f"the repeated setup has left two versions of {path}; the one not in use is {target}")

    def _retained(self, path: str) -> Path:
        self.replaced.mkdir(mode=0o700, exist_ok=True)
        target = Path(f"{self.replaced}{path}")
        target.parent.mkdir(parents=True, exist_ok=True)
        return target

    def put_beside(self, path: str) -> None:
        """Let the setup's file keep this path, and give the earlier file another name in the same folder."""
        with self.locked(), contextlib.suppress(FileNotFoundError):
            if (held := self.find(path)) is not None and not self.holds(path, os.lstat(path)):
                beside = held.rename(f"{path}.before-{held.lstat().st_mtime_ns}")
                terminal.warning(f"the repeated setup has replaced {path}; the earlier file is {beside}")

    def put_back(self) -> None:
        """Return all files to their paths. A file that cannot be returned is reported, and stays here."""
        try:
            if self._exists():
                self._put_back()
        except StoragePaused:  # Another host's ranks wait for their own files, unless that host was lost.
            StorageQueue().submit(self._put_back)

    def _put_back(self) -> None:
        if not os.path.isdir(self.folder):
            return
        with self.locked(all_hosts=True):
            folders = self._folders()
            roots = [f"{folder}/files" for folder in folders]
            held = {file.removeprefix(root): file for root in roots for file in files_below(root)}
            self._undo_edits(held)
            self._remove_surplus(held)
            for note in self._notes(Note.FOLDER):
                with _reported(f"cannot put {note['path']} back"):
                    self._return_folder(note["path"], note["mode"])
            for path, file in held.items():
                with _reported(f"cannot put {path} back from {file}"):
                    self._return_file(file, path)
            for note in self._notes(Note.MODIFIED):
                if self.noted(Note.FOLDER, note["path"]):
                    set_time(note["path"], note["modified_ns"])
            shutil.rmtree(self.folder / "notes", ignore_errors=True)
            for folder in folders:
                remove_empty(os.path.realpath(folder))
                if folder.is_symlink() and not folder.exists():
                    folder.unlink(missing_ok=True)

    def _undo_edits(self, held: Mapping[str, str]) -> None:
        for note in self._notes(Note.EDITED):
            path = note["path"]
            log = self.folder / "notes" / str(note["inode"])
            file = next((name for name in (path, *held.values()) if _inode(name) == note["inode"]), None)
            if file is None or self.noted(Note.RENEWED, file):
                continue
            with _reported(f"cannot undo the repeated setup's change to {path}"):
                written = list(edits.undo(log, file))
                shutil.rmtree(log)
                with self._retained(f"{path}.undone").open("ab") as undone:
                    undone.writelines(reversed(written))
                if written:
                    terminal.debug(f"what the repeated setup wrote to {path} is now in {undone.name}")

    def _remove_surplus(self, held: Mapping[str, str]) -> None:
        for note in reversed(self._notes(Note.SURPLUS)):
            path = note["path"]
            if _inode(path) != note["inode"] or (note["source"] and note["source"] not in held):
                continue
            with contextlib.suppress(OSError):  # A folder stays if it has other files.
                if stat.S_ISDIR(note["mode"]):
                    os.rmdir(path)
                elif path not in held:
                    os.unlink(path)

    def _return_folder(self, path: str, mode: int) -> None:
        if os.path.lexists(path) and not is_folder(path):
            self.retain(path, path)
        os.makedirs(path, exist_ok=True)
        with contextlib.suppress(PermissionError):
            os.chmod(path, mode | stat.S_IRWXU)

    def _return_file(self, held: str, path: str) -> None:
        # A file with several names returns if it can, so that they still share their content.
        if self.noted(Note.RENEWED, path) and not (os.lstat(held).st_nlink > 1 and _are_equal(held, path)):
            self.retain(held, path)
            return
        if is_folder(path):
            self.retain(path, path)
        os.makedirs(os.path.dirname(path), exist_ok=True)
        os.replace(held, path)
        os.unlink(held)  # A rename does nothing if both names belong to one file.

    def _folders(self) -> list[Path]:
        with contextlib.suppress(OSError):
            return [*(entry for entry in self.folder.iterdir() if entry.name.startswith("mount-")), self.folder]
        return []


@contextlib.contextmanager
def _reported(failure: str) -> Iterator[None]:
    try:
        yield
    except FileNotFoundError:
        return  # A rank of another host was first.
    except OSError as error:
        terminal.warning(f"{failure}: {error.strerror}")


def _inode(path: str) -> int | None:
    with contextlib.suppress(OSError):
        return os.lstat(path).st_ino
    return None


def _are_equal(first: str | Path, second: str) -> bool:
    if os.path.islink(first) or os.path.islink(second):
        return os.path.islink(first) and os.path.islink(second) and os.readlink(first) == os.readlink(second)
    return filecmp.cmp(first, second, shallow=False)


def set_time(path: str, modified_ns: int) -> None:
    """Set the time of the last modification, unless the path is gone or belongs to another user."""
    with contextlib.suppress(OSError):
        os.utime(path, ns=(modified_ns, modified_ns))


def is_folder(path: str) -> bool:
    """Whether this is a folder, and not a link to one."""
    return os.path.isdir(path) and not os.path.islink(path)


def entries_below(path: str) -> list[str]:
    """The path and everything in it, each folder before its content. Symbolic links are not followed."""
    if not is_folder(path):
        return [path] if os.path.lexists(path) else []
    return [path, *(os.path.join(root, name) for root, folders, files in os.walk(path) for name in folders + files)]


def _read_note(file: Path) -> dict[str, Any]:
    """Raises OSError, or ValueError if it is damaged."""
    note: dict[str, Any] = {"source": "", "modified_ns": 0} | load_record(file, dict)
    for key, kind in {"path": str, "source": str, "inode": int, "mode": int, "modified_ns": int}.items():
        if type(note.get(key)) is not kind:
            raise ValueError(f"it has no {key}")
    return note


def files_below(path: str) -> list[str]:
    """Like entries_below(), without the folders."""
    return [entry for entry in entries_below(path) if not is_folder(entry)]


def remove_empty(root: str) -> None:
    """Remove the folders without files at and below `root`."""
    for folder, _, _ in os.walk(root, topdown=False):
        with contextlib.suppress(OSError):
            os.rmdir(folder)
