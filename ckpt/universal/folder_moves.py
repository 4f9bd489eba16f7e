"""Makes a folder appear or disappear in one step, also on file systems that rename only files, such as bucket mounts.

                 usually              where a folder cannot be renamed
    publish      rename the folder    mkdir ▸ COMMIT to .holdfast-pending-ID ▸ the other files ▸ that marker to COMMIT
    withdraw     rename it, delete    COMMIT to .holdfast-removed ▸ delete the other files ▸ delete that marker

In another format, the last file of commit_order() takes the place of COMMIT. The functions raise OSError. Invariants:

* the commit point is always a single rename, and a crash leaves the folder complete, empty, marked or absent;
* a process that removes an unfinished folder first takes its pending marker, so that the writer's commit fails.
"""

import contextlib
import errno
import os
import re
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from .disk import Disk
from .manifest import COMMIT

POINTERS: Final = r"latest|latest_universal|latest_checkpointed_iteration\.txt"
_PENDING: Final = ".holdfast-pending-"
_REMOVED: Final = ".holdfast-removed"
_REFUSALS: Final = (errno.EPERM, errno.EACCES, errno.ENOSYS, errno.EOPNOTSUPP, errno.EXDEV, errno.EINVAL, errno.EMFILE)
"""How file systems refuse to rename a folder. gcsfuse reports EMFILE for one that exceeds its limit of files."""
_DELETE_ROUNDS: Final = 5
"""Other hosts write heartbeats into the folder of an attempt for as long as it exists."""
_LATE: Final = (
    r"(adapter_)?model(-\d+-of-\d+)?\.safetensors|[^/]+/[^/]*_model_states\.pt",
    r"model\.safetensors\.index\.json|\.metadata",
    rf"{POINTERS}|{COMMIT}",
)
"""Files by which readers recognize a checkpoint. Each group appears after all other files and earlier groups."""


def commit_order(names: Iterable[str]) -> list[list[str]]:
    """Group a folder's files. A group may appear in any order once the earlier groups are complete."""
    groups: dict[int, list[str]] = {}
    for name in sorted(names):
        rank = next((index for index, pattern in enumerate(_LATE) if re.fullmatch(pattern, name)), -1)
        groups.setdefault(rank, []).append(name)
    return [groups[rank] for rank in sorted(groups)]


def publish(source: Path, target: Path, disk: Disk, files: Iterable[str] | None = None) -> bool:
    """Move a complete file or folder to a name that does not exist. The caller syncs the target's parent.

    Args:
        source: It is gone afterwards, unless `files` is given and were moved one by one.
        target: The new name.
        disk: Performs the file system calls.
        files: The relative paths that must arrive, for a source that another process may be deleting.

    Returns:
        Whether `source` itself was renamed.
    """
    if _renamed(source, target, disk):
        return True
    names = [name for group in commit_order(files_in(source) if files is None else files) for name in group]
    folders = [target / path.relative_to(source) for path in sorted(source.rglob("*")) if _is_folder(path)]
    pending = target / f"{_PENDING}{os.urandom(8).hex()}"
    target.mkdir()  # fails if another writer was first
    try:
        if names:
            disk.rename(source / names[-1], pending)
            disk.fsync_directory(target)
        for folder in folders:
            disk.mkdir(folder)
        for name in names[:-1]:
            disk.rename(source / name, target / name)
        for folder in (*folders, target):
            disk.fsync_directory(folder)
        if names:
            disk.rename(pending, target / names[-1])
            disk.fsync_directory((target / names[-1]).parent)
    except BaseException:
        with contextlib.suppress(OSError):
            remove_unfinished(target, disk)
        raise
    if files is None:
        disk.remove_tree(source)
    return False


def move_resumably(source: Path, target: Path, disk: Disk) -> None:
    """Move a file or folder. Unlike publish(), it loses nothing in a failure, and a second call completes it."""
    if not os.path.lexists(source):
        return
    target.parent.mkdir(parents=True, exist_ok=True)
    if _is_folder(target) or not _renamed(source, target, disk):
        for name in (name for group in commit_order(files_in(source)) for name in group):
            move_resumably(source / name, target / name, disk)
        disk.remove_tree(source)
    for folder in (target.parent, target.parent.parent, source.parent):
        disk.fsync_directory(folder)


def withdraw(folder: Path, hidden: Path, disk: Disk) -> None:
    """Remove a folder so that no reader finds a part of it. It is renamed to `hidden` first, where that is possible."""
    if _renamed(folder, hidden, disk):
        disk.fsync_directory(folder.parent)
        disk.remove_tree(hidden)
        return
    if groups := commit_order(files_in(folder)):
        try:
            disk.rename(folder / groups[-1][-1], folder / _REMOVED)
        except FileNotFoundError:  # a writer that is still running has replaced that file
            disk.write_file(folder / _REMOVED, b"")
        disk.fsync_directory(folder)
    _delete(folder, disk)


def is_unfinished(folder: Path) -> bool:
    """Whether publish() or withdraw() is at work in the folder, or was interrupted there."""
    with contextlib.suppress(OSError):
        return any(name.startswith((_PENDING, _REMOVED)) for name in os.listdir(folder))
    return False


def remove_unfinished(folder: Path, disk: Disk) -> None:
    """Remove a folder if it is unfinished or empty. Any other folder stays."""
    for pending in folder.glob(f"{_PENDING}*"):
        with contextlib.suppress(FileNotFoundError):  # its writer has just committed
            disk.rename(pending, folder / _REMOVED)
    if (folder / _REMOVED).exists():
        _delete(folder, disk)
    else:
        with contextlib.suppress(OSError):
            folder.rmdir()


def _renamed(source: Path, target: Path, disk: Disk) -> bool:
    """Rename `source`. Returns False if it is a folder and the file system cannot rename folders."""
    try:
        disk.rename(source, target)
    except OSError as error:
        if error.errno in _REFUSALS and _is_folder(source) and os.access(source.parent, os.W_OK):
            return False
        raise
    return True


def _delete(folder: Path, disk: Disk) -> None:
    """Delete a folder in the reverse of the order in which it appeared, and its marker after the files."""
    for group in reversed(commit_order(set(files_in(folder)) - {_REMOVED})):
        for name in group:
            disk.unlink(folder / name)
    for _ in range(_DELETE_ROUNDS - 1):
        with contextlib.suppress(OSError):
            return disk.remove_tree(folder)
    return disk.remove_tree(folder)


def files_in(folder: Path) -> list[str]:
    """The relative paths of all files and links below a folder."""
    return [path.relative_to(folder).as_posix() for path in folder.rglob("*") if not _is_folder(path)]


def _is_folder(path: Path) -> bool:
    return path.is_dir() and not path.is_symlink()
