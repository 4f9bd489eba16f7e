"""Implements `Trainer.memory`: the loop's own variables, which are restored in a replacement process.

The snapshot of step n is taken inside `step.run()`, before the rest of the loop body, so it contains the memory as it
was when `run()` was called. A process that resumes from step n therefore receives that step again: `run()` restores the
memory and returns the recorded result without training, and the rest of the body repeats what the lost process did. A
surviving rank's memory is never rolled back, because its loop body does not run again when a step is repeated.
"""

from __future__ import annotations

import copy
from collections.abc import Mapping
from typing import Any

from holdfast.ckpt.memory.history import Histories
from holdfast.proto.errors import ConfigError

from ..base.snapshot.mutation_check import refill


class LoopMemory:
    """One rank's `Trainer.memory` and its recent history. Main thread only."""

    def __init__(self, rank: int) -> None:
        self._rank = rank
        self._values: dict[str, Any] | None = None
        self._looping = False
        self._forgotten: int | None = None
        self._histories = Histories()
        self._at_run: dict[int, Any] = {}
        """Step -> the memory when its run() was called, for every step that may be redone and snapshotted again."""

    def values(self) -> dict[str, Any]:
        """Return the script's dictionary. Raises ConfigError if the first access is inside the loop."""
        if self._values is None:
            if self._looping:
                raise ConfigError("trainer.memory was first used inside the loop: create its entries before the loop")
            self._values = {}
        return self._values

    def begin(self) -> None:
        """Record that the script's loop has started."""
        self._looping = True

    def capture(self, step: int) -> None:
        """Copy the memory when the script calls run() for `step`."""
        if self._values is not None:
            self._at_run[step] = self._histories.copied(self._values)

    def has(self, step: int) -> bool:
        """Whether the script uses the memory and a copy for `step` is available."""
        return self._values is not None and step in self._at_run

    def restore(self, step: int) -> None:
        """Restore the copy for `step` in place, because the script may refer to its lists and dictionaries."""
        if self.has(step):
            refill(self._values, self._histories.restored(copy.deepcopy(self._at_run[step])))

    def forget(self, step: int) -> None:
        """Drop the copies before `step`, which will not be snapshotted again."""
        if step != self._forgotten:
            self._forgotten = step
            self._at_run = {later: values for later, values in self._at_run.items() if later >= step}

    def metadata(self, step: int) -> dict[str, Any]:
        """Return the snapshot metadata for `step`; empty if the script does not use the memory."""
        if self._values is None:
            return {}
        return {"loop": {"rank": self._rank, "memory": self._at_run.get(step)}}

    def load(self, step: int, metadata: Mapping[str, Any]) -> None:
        """Load the output of metadata(), unless this process has run that step itself."""
        if (kept := (metadata.get("loop") or {}).get("memory")) is not None:
            self._at_run.setdefault(step, Histories().condensed(kept))
