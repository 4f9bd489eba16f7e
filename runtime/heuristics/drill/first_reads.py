"""Lets the processes that a drill starts read the settings that the launch's first process has read.

A user may edit those files for the next experiment as soon as a job runs. The first process therefore copies the short
text files from before the launch that its setup reads. A file that the job itself changes is always read as it is.
"""

from __future__ import annotations

import contextlib
import hashlib
import io
import os
import posix
import sys
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import IO, Any, Final

from holdfast.proto import env
from holdfast.proto.log import terminal

from ...base.compat.own_code import is_own
from ...base.repeat.file_times import birth_time, file_time, is_since
from ..file_guard.interceptor import AnyPath, FilePolicy, calling_modules
from ..file_guard.ownership import is_below
from ..file_guard.process_files import short_text
from .rehearsed import RehearsedFiles

FILES_MAX: Final = 256
PARSERS: Final = ("omegaconf", "hydra", "jsonargparse", "gin", "mmengine", "yacs", "toml", "dotenv", "deepspeed")
"""These read settings for the script. Other libraries read their own caches and stores."""
EDITED: Final = (
    "{} has changed since this job started. Training uses the first version, but a recovery would read the new one: "
    "undo the change, and give the next experiment its own file"
)


class FirstReads:
    """Observes open() in the rank with this environment, from its construction until close()."""

    def __init__(self, environment: Mapping[str, str], *, repeats: bool) -> None:
        self._folder = environment[env.SETUP_RECORDS]
        self._rank = environment.get("RANK", "0")
        self._repeats = repeats
        self._launched = birth_time(self._folder) or file_time()
        self._rehearsed = RehearsedFiles(environment)
        self._copied: dict[str, Path] = {}
        self._policy = FilePolicy()
        self._policy.handle(open=self._open)

    def close(self) -> None:
        """Stop observing. Another rank's setup may have changed a file by now, unless it clearly holds settings."""
        self._policy.close()
        for path, copy in self._copied.items():
            is_clear = path.endswith((".yaml", ".yml", ".toml")) or _is_argument(path)
            if not is_clear and short_text(path) != short_text(copy):
                with contextlib.suppress(OSError):
                    posix.unlink(copy)

    def _open(
        self, open_: Callable[..., IO[Any]], file: AnyPath, mode: str = "r", *args: Any, **kwargs: Any
    ) -> IO[Any]:
        with contextlib.suppress(OSError, TypeError, ValueError):  # The call itself reports wrong arguments.
            if len(args) < 6 and not kwargs.get("opener") and (copy := self._substitute(os.fsdecode(file), mode)):
                kwargs["opener"] = lambda _, flags: posix.open(copy, flags)
        return open_(file, mode, *args, **kwargs)

    def _substitute(self, name: str, mode: str) -> Path | None:
        """Note a call, and return the copy that it must read instead. The guard does not wrap posix's functions."""
        path = os.path.abspath(name)
        copy = Path(self._folder, f"read-{self._rank}-{hashlib.sha256(os.fsencode(path)).hexdigest()}")
        if not set(mode) <= set("rbt"):
            posix.unlink(copy)
        elif not self._repeats:
            self._record(path, copy)
        elif copy.exists() and self._is_edited(path, copy):
            self._warn_once(path, copy.with_suffix(".warned"))
            return copy
        return None

    def _record(self, path: str, copy: Path) -> None:
        if path in self._copied:
            if short_text(path) != short_text(copy):  # The setup may be waiting for that change.
                posix.unlink(copy)
            return
        if len(self._copied) == FILES_MAX or not _is_setting(path):
            return
        if not is_since(path, os.path.getmtime(path), self._launched) and short_text(path) is not None:
            self._copied[path] = copy
            partial = copy.with_suffix(".partial")
            partial.touch(0o600)
            partial.write_bytes(Path(path).read_bytes())
            posix.replace(partial, copy)

    def _is_edited(self, path: str, copy: Path) -> bool:
        with io.FileIO(copy) as first, io.FileIO(path) as current:
            content = first.readall()
            is_equal = content == current.read(len(content) + 1)
        return not is_equal and not self._rehearsed.has_changed(os.path.realpath(path))

    def _warn_once(self, path: str, marker: Path) -> None:
        with contextlib.suppress(OSError), io.FileIO(marker, "x"):
            if self._rank == "0":
                terminal.warning(EDITED.format(path))


def _is_argument(path: str) -> bool:
    return any(os.path.abspath(argument.rpartition("=")[2]) == path for argument in sys.argv[1:])


def _is_setting(path: str) -> bool:
    """Whether the command line names this file, or the script or its parser is opening it."""
    if path.endswith(".py") or is_below(path, ("/proc", "/sys", "/dev")):
        return False
    if _is_argument(path):
        return True
    caller = next((module for module in calling_modules() if module != __name__), "")
    return is_own(caller) or caller.partition(".")[0] in PARSERS
