"""`Trainer.memory`: what the script's loop remembers from step to step, restored in a process that replaces a rank.

The snapshot of step n is taken inside `step.run()`, before the rest of the loop's body. It holds the memory as it was
when `run()` was called. So a process that resumes from step n is given that step once more: `run()` trains nothing,
puts that memory in place and returns the recorded result, and the rest of the body then does what the lost process
did. A survivor's memory is never rolled back, because its loop does not run again when it redoes a step.
"""

from __future__ import annotations

import copy
from collections.abc import Mapping
from typing import Any

from holdfast.proto.errors import ConfigError

from ..snapshot.mutation_check import refill


class LoopMemory:
    """Of one rank. Main thread only."""

    def __init__(self, rank: int) -> None:
        self._rank = rank
        self._values: dict[str, Any] | None = None
        self._looping = False
        self._at_run: dict[int, dict[str, Any]] = {}
        """Step -> the memory when its run() was called, for every step that may be redone and snapshotted again."""

    def values(self) -> dict[str, Any]:
        """The script's dictionary. Raises ConfigError if it is first asked for inside the loop."""
        if self._values is None:
            if self._looping:
                raise ConfigError("trainer.memory is first used inside the loop: give it its entries before the loop")
            self._values = {}
        return self._values

    def begin(self) -> None:
        """The script's loop begins."""
        self._looping = True

    def capture(self, step: int) -> None:
        """The script calls run() of `step`."""
        if self._values is not None:
            self._at_run[step] = copy.deepcopy(self._values)

    def has(self, step: int) -> bool:
        """Whether the script uses the memory, and a restored state holds that of `step`."""
        return self._values is not None and step in self._at_run

    def restore(self, step: int) -> None:
        """Be as when run() of `step` was called, in the same lists and dictionaries: the script may refer to them."""
        if self.has(step):
            refill(self._values, copy.deepcopy(self._at_run[step]))

    def forget(self, step: int) -> None:
        """No step before this one will be snapshotted again."""
        self._at_run = {later: values for later, values in self._at_run.items() if later >= step}

    def metadata(self, step: int) -> dict[str, Any]:
        """What belongs to the state after `step`; nothing for a script that does not use the memory."""
        if self._values is None:
            return {}
        return {"loop": {"rank": self._rank, "memory": self._at_run.get(step)}}

    def load(self, step: int, metadata: Mapping[str, Any]) -> None:
        """Undo metadata(), unless this process has run that step itself."""
        if (kept := (metadata.get("loop") or {}).get("memory")) is not None:
            self._at_run.setdefault(step, kept)
