"""Changes to files that only this process sees, because the running job needs the real ones.

Private content is stored in files without a name, so a kill leaves nothing behind.
"""

from __future__ import annotations

import contextlib
import errno
import os
import tempfile
from collections.abc import Callable, Iterator
from typing import Any, Self

from .ownership import resolved


class PrivateView:
    """The differences from the real file system, by resolved path. `scratch` is a private folder."""

    def __init__(self, scratch: str) -> None:
        self._scratch = scratch
        self._descriptors = contextlib.ExitStack()
        self.changes: dict[str, str | None] = {}
        """Where the content of a path is, or None if it is removed."""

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

    def move_in(self, source: str, path: str) -> None:
        """Give the path the content of a real file, which is removed."""
        descriptor = os.open(source, os.O_RDONLY)
        self._descriptors.callback(os.close, descriptor)
        os.unlink(source)
        self.changes[path] = f"/proc/self/fd/{descriptor}"

    def handlers(self) -> dict[Any, Callable[..., Any]]:
        """The functions that must show the changes. Each handler takes the original as its first argument."""
        on_content = dict.fromkeys((os.stat, os.lstat, os.chmod, os.utime), self._on_content)
        return {**on_content, os.access: self._access, os.listdir: self._listdir, os.scandir: self._scandir}

    def _on_content(self, function: Any, path: Any, *given: Any, **named: Any) -> Any:
        if isinstance(path, int) or (target := resolved(path, named.get("dir_fd"))) not in self.changes:
            return function(path, *given, **named)
        named.pop("follow_symlinks", None)
        return (os.stat if function == os.lstat else function)(self.content(target), *given, **named)

    def _access(self, access: Any, *given: Any, **named: Any) -> Any:
        with contextlib.suppress(FileNotFoundError):
            return self._on_content(access, *given, **named)
        return False

    def _folder(self, path: Any) -> str:
        name = f"/proc/self/fd/{path}" if isinstance(path, int) else os.fsdecode(path or ".")
        return self.content(os.path.realpath(name))

    def _listdir(self, listdir: Any, path: Any = None) -> list[Any]:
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
