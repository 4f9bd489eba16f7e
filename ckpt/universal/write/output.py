"""Creates an output folder or file atomically. Used by all writers except writer.py.

    with Folder(target) as folder:      .name.tmp-1f3a.../        fsync, then one rename
        write_torch(folder.path / ...)

The caller must fsync the files that it writes. The rename is the commit point: a crash before it leaves only a hidden
folder that readers ignore, and a crash after it leaves the complete output. An existing target is never modified.
folder_moves.py describes the commit on a file system that cannot rename folders.
"""

import contextlib
import os
from pathlib import Path
from typing import Self

from ..disk import Disk, explained, refuse_existing
from ..folder_moves import publish


class Folder:
    """A staging folder. If `single` is set, the file of that name becomes the target instead of the folder."""

    def __init__(self, target: Path, *, disk: Disk | None = None, single: str = "") -> None:
        self.target = Path(os.path.abspath(target))
        self.disk = disk or Disk()
        self.single = single
        self.path = self.target.parent / f".{self.target.name}.tmp-{os.urandom(6).hex()}"
        refuse_existing(self.target, parent=True)

    def __enter__(self) -> Self:
        with explained(self.path, "creating the staging folder"):
            self.disk.mkdir(self.path)
        return self

    def folder(self, name: str) -> Path:
        path = self.path / name
        with explained(path, "creating a folder"):
            for parent in [*reversed(path.relative_to(self.path).parents), Path(name)]:
                self.disk.mkdir(self.path / parent)
        return path

    def text(self, name: str, text: str) -> None:
        with explained(self.path / name, "writing a file"):
            self.disk.write_file(self.path / name, text.encode())

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if error is not None:
            with contextlib.suppress(OSError):
                self.disk.remove_tree(self.path)
            return
        with explained(self.target, "committing the output"):
            for inner in sorted((p for p in self.path.rglob("*") if p.is_dir()), reverse=True):
                self.disk.fsync_directory(inner)
            self.disk.fsync_directory(self.path)
            refuse_existing(self.target)
            publish(self.path / self.single if self.single else self.path, self.target, self.disk)
            self.disk.fsync_directory(self.target.parent)
            if self.single:
                self.disk.remove_tree(self.path)
