"""Holds the files that a repeated setup has removed or replaced, until training resumes.

    RUN_DIR/.holdfast-set-aside-ID/files/data/out/log    the file /data/out/log
    RUN_DIR/.holdfast-set-aside-ID/mount-N               a link to such a folder on another file system

The folders are the only record, so any rank or agent can put back what a killed process has set aside. The commit point
is the hard link, which fails if another rank was first. A file has at least one name at all times, and keeps its inode.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import shutil
import zlib
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Final

from holdfast.proto import env
from holdfast.proto.log import terminal

PREFIX: Final = ".holdfast-set-aside-"


class SetAside:
    """The files that the ranks with this environment have set aside."""

    def __init__(self, environment: Mapping[str, str]) -> None:
        self._private = environment[env.SETUP_RECORDS]
        name = PREFIX + environment.get(env.SEED, "")
        self.folder = Path(environment.get(env.RUN_DIR) or self._private, name).resolve()

    @contextlib.contextmanager
    def locked(self) -> Iterator[None]:
        """Exclude the other ranks of this host."""
        with contextlib.ExitStack() as stack:
            with contextlib.suppress(OSError):
                descriptor = os.open(Path(self._private, "set-aside.lock"), os.O_RDWR | os.O_CREAT, 0o600)
                stack.callback(os.close, descriptor)
                fcntl.flock(descriptor, fcntl.LOCK_EX)
                stack.callback(fcntl.flock, descriptor, fcntl.LOCK_UN)  # A fork may share the descriptor.
            yield

    def find(self, path: str) -> Path | None:
        """Where the earlier file of this path is held, if it is."""
        return next(filter(os.path.isfile, (Path(f"{folder}/files{path}") for folder in self._folders())), None)

    def add(self, path: str) -> bool:
        """Give the file a second name here. Returns False if its file system has no place for one."""
        device = os.stat(os.path.dirname(path)).st_dev
        for parent in (self.folder.parent, *reversed(Path(path).parents)):
            with contextlib.suppress(OSError):
                if parent.stat().st_dev == device:
                    self._link(path, parent / self.folder.name)
                    return True
        return False

    def _link(self, path: str, folder: Path) -> None:
        for needed in (self.folder, folder):
            needed.mkdir(mode=0o700, exist_ok=True)
        if folder != self.folder:
            with contextlib.suppress(FileExistsError):
                (self.folder / f"mount-{zlib.crc32(bytes(folder))}").symlink_to(folder)
        held = Path(f"{folder}/files{path}")
        held.parent.mkdir(parents=True, exist_ok=True)
        with contextlib.suppress(FileExistsError):
            os.link(path, held)

    def detach(self, path: str, *, copies: bool) -> None:
        """Before a held file is changed in place, remove it from its path, or leave a copy there."""
        with contextlib.suppress(FileNotFoundError):  # A rank of another host was first.
            if (held := self.find(path)) is not None and held.samefile(path):
                os.unlink(path)
                if copies:
                    shutil.copy(held, path)

    def put_beside(self, path: str) -> None:
        """Let the setup's file keep this path, and give the earlier file another name in the same folder."""
        with self.locked(), contextlib.suppress(FileNotFoundError):
            if (held := self.find(path)) is not None and not held.samefile(path):
                beside = held.rename(f"{path}.before-{held.stat().st_mtime_ns}")
                terminal.warning(f"the repeated setup has replaced {path} and uses it; the earlier file is {beside}")

    def put_back(self) -> None:
        """Return all files to their paths. A file that cannot be returned is reported, and stays here."""
        if not os.path.isdir(self.folder):
            return
        with self.locked():
            for folder in self._folders():
                for held in files_below(f"{folder}/files"):
                    _put_back(held, held.removeprefix(f"{folder}/files"))
                remove_empty(os.path.realpath(folder))
                if folder.is_symlink() and not folder.exists():
                    folder.unlink(missing_ok=True)

    def _folders(self) -> list[Path]:
        with contextlib.suppress(OSError):
            return [*(entry for entry in self.folder.iterdir() if entry.name != "files"), self.folder]
        return []


def _put_back(held: str, path: str) -> None:
    try:
        os.makedirs(os.path.dirname(path), exist_ok=True)
        os.replace(held, path)
        os.unlink(held)  # A rename does nothing if both names belong to one file.
    except OSError as error:
        if error.errno != errno.ENOENT:
            terminal.warning(f"cannot put {path} back: {error.strerror}; the file is at {held}")


def files_below(path: str) -> list[str]:
    """The files in a folder and its subfolders, or the path itself if it is not a folder."""
    if os.path.islink(path) or os.path.isfile(path):
        return [path]
    return [os.path.join(folder, name) for folder, _, names in os.walk(path) for name in names]


def remove_empty(root: str) -> None:
    """Remove the folders without files at and below `root`."""
    for folder, _, _ in os.walk(root, topdown=False):
        with contextlib.suppress(OSError):
            os.rmdir(folder)
