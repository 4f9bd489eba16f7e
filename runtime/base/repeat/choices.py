"""What a rank's earlier processes have chosen, such as a folder or a tracker's run, for the processes that repeat them.

Each choice is a line that is appended to a file on the host, and to one in the run's folder, which hosts may share.
While that folder's storage pauses, the host's file is enough, unless the rank has just come from another host.
A script may skip calls after a restart, so a call is identified by the script's active lines, not only by its number.
"""

import contextlib
import io
import json
import os
import posix
import sys
import traceback
from collections import Counter
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any, Final

from holdfast.proto import env
from holdfast.proto.slow_storage import StoragePaused, StorageQueue, promptly

CHOICES: Final = ".choices"
_COMPLETE: Final = "complete up to incarnation"
"""A key in the host's file, which has the choices of that process and of all earlier ones."""


class Choices:
    """The choices of the rank with this environment. Values must be ones that JSON preserves."""

    def __init__(self, environment: Mapping[str, str]) -> None:
        self.repeats = env.TRAINING_SINCE in environment
        self.in_loop = False
        """Whether the script is in its training loop, whose earlier steps a new process does not repeat."""
        name = f"{environment.get(env.SEED, '')}-{environment.get('RANK', '0')}.jsonl"
        self._local = _path(environment.get(env.SETUP_RECORDS), name)
        self._shared = _path(environment.get(env.RUN_DIR), name)
        self._environment = environment
        self._writes = StorageQueue()
        self._has_paused = False
        self._pid = os.getpid()
        self._calls = Counter[str]()
        self._unsaved: list[str] = []
        self._saves = False

    def key(self, kind: str) -> str:
        """Identify the current call. All calls from one place in the training loop have the same key."""
        script = getattr(sys.modules.get("__main__"), "__dict__", None)
        lines = [line for frame, line in traceback.walk_stack(sys._getframe()) if frame.f_globals is script]
        place = f"{kind} at {lines}"
        self._calls[place] += 1
        if self.in_loop:
            if self._calls[place] > 1:  # Each pass makes its own choice, and their numbers are unknown.
                self.record(place, None)
                return ""
            return place
        return f"{place} #{self._calls[place]}"

    def earlier(self) -> dict[str, Any]:
        """The recorded values by key. Empty in a rank's first process and in its children."""
        if not self.repeats or os.getpid() != self._pid:
            return {}
        local = _read(self._local)
        if local.pop(_COMPLETE, -2) < self._incarnation() - 1:
            return local | _read(self._shared)
        if not self._has_paused:
            with contextlib.suppress(StoragePaused):  # The host's disk may have been full.
                return promptly(partial(_read, self._shared)) | local
        self._has_paused = True
        return local

    def _incarnation(self) -> int:
        """That of a warm standby changes when it becomes the rank."""
        return int(self._environment.get(env.INCARNATION) or 0)

    def record(self, key: str, value: Any) -> None:
        """Record a value for later processes, unless the key is empty."""
        if key and os.getpid() == self._pid:
            self._unsaved.append(_line(key, value))
            if self._saves:
                self.save()

    def first_value(self, kind: str, choose: Callable[[], Any]) -> Any:
        """What the call of this kind with the same number has returned in the rank's first process."""
        self._calls[kind] += 1
        key = f"{kind} #{self._calls[kind]}"
        if (value := self.earlier().get(key)) is None:
            self.record(key, value := choose())
        return value

    def save(self) -> None:
        """Write the choices, now and from now on. A script that never joins the job leaves no files."""
        if not self._saves and os.getpid() == self._pid:
            known = _read(self._local)
            values = self.earlier() | {_COMPLETE: self._incarnation()}
            _append(self._local, "".join(_line(*item) for item in values.items() if item not in known.items()))
        self._saves = True
        if text := "".join(self._unsaved):
            _append(self._local, text)
            self._writes.submit(partial(_append, self._shared, text), len(text))
        self._unsaved.clear()


def _path(folder: str | None, name: str) -> Path | None:
    return Path(folder, CHOICES, name) if folder else None


def _line(key: str, value: Any) -> str:
    return json.dumps([key, value]) + "\n"


def _read(path: Path | None) -> dict[str, Any]:
    values: dict[str, Any] = {}
    if path is not None:
        with contextlib.suppress(OSError, ValueError), io.FileIO(path) as file:
            values.update(map(json.loads, file.readall().splitlines()))
    return values


def _append(path: Path | None, text: str) -> None:
    """The guard of a repeated setup does not wrap these functions. It would take the file for the script's."""
    if path is not None:
        with contextlib.suppress(OSError):
            posix.mkdir(path.parent)
        with contextlib.suppress(OSError), io.FileIO(path, "a") as file:
            file.write(text.encode())
