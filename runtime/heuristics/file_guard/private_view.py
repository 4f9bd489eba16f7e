"""Changes to files that only this process sees, because the running job needs the real ones.

Private content is stored in files without a name, so a kill leaves nothing behind.
"""

import contextlib
import errno
import fcntl
import os
import shutil
import tempfile
from collections.abc import Iterator
from typing import Any, Self

from .interceptor import AnyPath, FilePolicy, Handler
from .ownership import resolved


class PrivateView:
    """The differences from the real file system, by resolved path. `scratch` is a private folder."""

    def __init__(self, scratch: str) -> None:
        self._scratch = scratch
        self._descriptors = contextlib.ExitStack()
        self.changes: dict[str, str | None] = {}
        """Where the content of a path is, or None if it is removed."""
        self.links: dict[str, str] = {}
        """The text of each changed path that is a symbolic link."""

    def close(self) -> None:
        """Discard all changes."""
        self.changes.clear()
        self._descriptors.close()

    def is_removed(self, path: str) -> bool:
        """Whether this process has removed the path."""
        return self.changes.get(path, path) is None

    def content(self, path: str) -> str:
        """The path at which the content is. Raises FileNotFoundError if it is removed."""
        if (content := self.changes.get(path, path)) is None:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)
        return content

    def create(self, path: str) -> None:
        """Give the path an empty file."""
        descriptor, name = tempfile.mkstemp(dir=self._scratch)
        os.close(descriptor)
        self.move_in(name, path)

    def divert(self, descriptor: int, path: str) -> None:
        """Give the path a copy of an open file, and make the descriptor continue in that."""
        self.create(path)
        copy = shutil.copyfile(f"/proc/self/fd/{descriptor}", self.content(path))
        private = os.open(copy, os.O_RDWR | fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_APPEND)
        os.lseek(private, os.lseek(descriptor, 0, os.SEEK_CUR), os.SEEK_SET)
        os.dup2(private, descriptor, inheritable=False)
        os.close(private)

    def link(self, text: str, path: str) -> None:
        """Make the path a symbolic link."""
        self.links[path] = text
        self.changes[path] = os.path.realpath(os.path.join(os.path.dirname(path), text))

    def follow(self, path: str) -> str:
        """Like os.path.realpath(), with the links as this process sees them."""
        if not self.changes:
            return os.path.realpath(path)
        folder, name = os.path.split(os.path.join(os.getcwd(), path))
        entry = os.path.normpath(os.path.join(self.follow(folder) if folder.strip("/") else "/", name))
        if entry in self.links:
            return self.changes.get(entry) or entry
        return entry if entry in self.changes else os.path.realpath(entry)

    def move_in(self, source: str, path: str) -> None:
        """Give the path the content of a real file, which is removed."""
        if os.path.islink(source):
            self.link(os.readlink(source), path)
            os.unlink(source)
            return
        self.links.pop(path, None)
        descriptor = os.open(source, os.O_RDONLY)
        self._descriptors.callback(os.close, descriptor)
        os.unlink(source)
        self.changes[path] = f"/proc/self/fd/{descriptor}"

    def show(self, policy: FilePolicy) -> None:
        """Make the functions that inspect files show the changes."""
        policy.handle(
            metadata=self._metadata, lstat=self._lstat, access=self._access, listdir=self.listdir, scandir=self._scandir
        )

    def _metadata(self, function: Handler, path: AnyPath | int, *args: Any, **kwargs: Any) -> object:
        if isinstance(path, int):
            return function(path, *args, **kwargs)
        target = resolved(path, kwargs.get("dir_fd"))
        if target not in self.changes:
            return function(path, *args, **kwargs)
        kwargs.pop("follow_symlinks", None)
        return function(self.content(target), *args, **kwargs)

    def _lstat(self, _: Handler, path: AnyPath, *, dir_fd: int | None = None) -> object:
        return self._metadata(os.stat, path, dir_fd=dir_fd, follow_symlinks=False)

    def _access(self, access: Handler, *args: Any, **kwargs: Any) -> object:
        with contextlib.suppress(FileNotFoundError):
            return self._metadata(access, *args, **kwargs)
        return False

    def _folder(self, path: Any) -> str:
        name = f"/proc/self/fd/{path}" if isinstance(path, int) else os.fsdecode(path or ".")
        return self.content(os.path.realpath(name))

    def listdir(self, listdir: Any, path: Any = None) -> list[Any]:
        """The names in a folder, as this process sees them."""
        folder = self._folder(path)
        names = [os.fsdecode(name) for name in listdir(path)]
        names += [os.path.basename(changed) for changed in self.changes if os.path.dirname(changed) == folder]
        visible = [name for name in dict.fromkeys(names) if not self.is_removed(os.path.join(folder, name))]
        return list(map(os.fsencode, visible)) if isinstance(path, bytes) else visible

    def _scandir(self, scandir: Any, path: Any = None) -> _Entries:
        folder = self._folder(path)
        with scandir(path) as entries:
            visible = [entry for entry in entries if not self.is_removed(os.path.join(folder, os.fsdecode(entry.name)))]
        return _Entries(visible)


class _Entries(Iterator[Any]):
    """The interface of what os.scandir() returns."""

    def __init__(self, entries: list[Any]) -> None:
        self._entries = iter(entries)

    def __next__(self) -> Any:
        return next(self._entries)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        self._entries = iter(())
