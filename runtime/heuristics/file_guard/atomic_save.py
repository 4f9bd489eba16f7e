"""Keeps a kill inside the script's own torch.save() from leaving a file that the repeated setup cannot load.

    to a path        written in a hidden folder beside it, under its own name, which is part of the bytes; then renamed
    to an open file  the previous content is already gone, so the next process removes what was written

The commit point is the rename. During a save, a locked marker names what a kill would leave behind.
"""

import contextlib
import fcntl
import functools
import io
import os
import shutil
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final

from holdfast.proto.log import terminal

PARTIAL: Final = ".holdfast-partial-"


def atomic(save: Callable[..., None], markers: Path) -> Callable[..., None]:
    """Wrap torch.save(). `markers` is a private folder of the host."""

    @functools.wraps(save)
    def save_atomically(obj: object, f: Any, *given: Any, **named: Any) -> None:
        if not isinstance(f, (str, os.PathLike)):
            with _marked(markers, _new_file_of(f)):
                return save(obj, f, *given, **named)
        target = Path(os.path.realpath(f))
        folder = target.with_name(f"{PARTIAL}{os.environ.get('RANK', '0')}-{_writer()}")
        if not _may_replace(target):
            return save(obj, f, *given, **named)
        with _marked(markers, str(folder)):
            try:
                folder.mkdir(exist_ok=True)
                save(obj, partial := folder / os.path.basename(f), *given, **named)
                _move(partial, target)
            finally:
                shutil.rmtree(folder, ignore_errors=True)
        return None

    return save_atomically


def remove_torn(markers: Path) -> None:
    """Remove what the saves of this host's dead processes have left."""
    for marker in markers.glob("saving-*"):
        with contextlib.suppress(OSError), marker.open() as file:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
            if not (torn := file.read()):
                continue
            if os.path.isdir(torn):
                shutil.rmtree(torn, ignore_errors=True)
            elif os.stat(torn).st_ino == int(marker.suffix[1:]):
                os.unlink(torn)
                terminal.warning(f"removed {torn}, because its torch.save() was interrupted")
            marker.unlink()


@contextlib.contextmanager
def _marked(markers: Path, path: str) -> Iterator[None]:
    with contextlib.ExitStack() as stack:
        with contextlib.suppress(OSError):  # The save itself must not fail because of its marker.
            if path:
                marker = markers / f"saving-{_writer()}.{os.stat(path).st_ino if os.path.isfile(path) else 0}"
                file = stack.enter_context(marker.open("wb", buffering=0))
                stack.callback(marker.unlink, missing_ok=True)
                fcntl.flock(file, fcntl.LOCK_EX)
                file.write(os.fsencode(path))
        yield


def _writer() -> int:
    return threading.get_native_id()


def _new_file_of(stream: Any) -> str:
    """The path of an open file that is still empty. An empty string for any other stream."""
    if isinstance(stream, (io.BufferedWriter, io.BufferedRandom, io.FileIO)):
        with contextlib.suppress(OSError, ValueError):
            path = os.readlink(f"/proc/self/fd/{stream.fileno()}")
            return path if os.path.isfile(path) and not os.path.getsize(path) and not stream.tell() else ""
    return ""


def _may_replace(target: Path) -> bool:
    """False for a device or a pipe, and wherever torch.save() has its own error to raise."""
    is_writable_file = not os.path.exists(target) or (os.path.isfile(target) and os.access(target, os.W_OK))
    return is_writable_file and os.path.isdir(target.parent) and os.access(target.parent, os.W_OK)


def _move(partial: Path, target: Path) -> None:
    with contextlib.suppress(OSError):
        shutil.copymode(target, partial)
    try:
        partial.replace(target)
    except OSError:  # A file that is mounted by itself, or a bucket that is mounted without renames.
        shutil.copyfile(partial, target)
