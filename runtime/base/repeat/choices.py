"""What a rank's earlier processes have chosen, such as a folder or a tracker's run, for the processes that repeat them.

Each choice is a line that is appended to a file on the host, and to one in the run's folder, which hosts may share.
A script may skip calls after a restart, so a call is identified by the script's active lines, not only by its number.
"""

from __future__ import annotations

import contextlib
import json
import os
import sys
import traceback
from collections import Counter
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Final

from holdfast.proto import env

CHOICES: Final = ".choices"


class Choices:
    """The choices of the rank with this environment. Values must be ones that JSON preserves."""

    def __init__(self, environment: Mapping[str, str]) -> None:
        self.repeats = env.TRAINING_SINCE in environment
        self.in_loop = False
        """Whether the script is in its training loop, whose earlier steps a new process does not repeat."""
        name = f"{environment.get(env.SEED, '')}-{environment.get('RANK', '0')}.jsonl"
        folders = filter(None, (environment.get(env.SETUP_RECORDS), environment.get(env.RUN_DIR)))
        self._paths = [Path(folder, CHOICES, name) for folder in folders]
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
        values: dict[str, Any] = {}
        for path in self._paths if self.repeats and os.getpid() == self._pid else ():
            with contextlib.suppress(OSError, ValueError):
                values.update(map(json.loads, path.read_text().splitlines()))
        return values

    def record(self, key: str, value: Any) -> None:
        """Record a value for later processes, unless the key is empty."""
        if key and os.getpid() == self._pid:
            self._unsaved.append(json.dumps([key, value]) + "\n")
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
        self._saves = True
        for path in self._paths if self._unsaved else ():
            with contextlib.suppress(OSError):
                path.parent.mkdir(exist_ok=True)
                with path.open("a") as file:
                    file.writelines(self._unsaved)
        self._unsaved.clear()
