"""Implements `Trainer.memory`: the loop's own variables, which are restored in a replacement process.

The snapshot of step n is taken inside `step.run()`, before the rest of the loop body, so it contains the memory as it
was when `run()` was called. A process that resumes from step n therefore receives that step again: `run()` restores the
memory and returns the recorded result without training, and the rest of the body repeats what the lost process did. A
surviving rank's memory is never rolled back, because its loop body does not run again when a step is repeated.

Only a few copies are retained, whatever the interval between snapshots. A survivor that repeats many steps therefore
lacks the memory of most of them. Invariant: no rank snapshots such a step, or offers it as its live state, so another
failure returns to the same snapshot.
"""

import copy
from collections.abc import Iterable, Mapping
from typing import Any, Final

from holdfast.ckpt.memory.history import Histories
from holdfast.proto.errors import ConfigError

from ..base.snapshot.mutation_check import refill

RECENT_STEPS: Final = 2
"""The loop's current step and the one before it, from either of which the ranks' live state may resume."""
SNAPSHOTS_MAX: Final = 4
"""Copies of earlier steps whose snapshots are not yet protected, so that a recovery can take them again."""

Copies = tuple[int, list[int]]
"""The step that a rank's loop has reached, and the steps of which it has a copy of the memory."""


class LoopMemory:
    """One rank's `Trainer.memory` and its recent history. Main thread only."""

    def __init__(self, rank: int) -> None:
        self._rank = rank
        self._values: dict[str, Any] | None = None
        self._looping = False
        self._loop_step = 0
        self._snapshotted: set[int] = set()
        self._of_ranks: list[Copies] = []
        self._repeats_until = 0
        self._histories = Histories()
        self._at_run: dict[int, Any] = {}
        """Step -> the memory when its run() was called; None if a loaded state had no memory."""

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
            self._loop_step = step

    def has(self, step: int) -> bool:
        """Whether the script uses the memory and a copy for `step` is available."""
        return self._values is not None and self._at_run.get(step) is not None

    def restore(self, step: int) -> None:
        """Restore the copy for `step` in place, because the script may refer to its lists and dictionaries."""
        if self.has(step):
            refill(self._values, self._histories.restored(copy.deepcopy(self._at_run[step])))

    def forget(self, reached: int, snapshotted: int) -> None:
        """Drop the copies that no snapshot will need.

        Args:
            reached: No tolerated failure returns to an earlier step.
            snapshotted: The newest step whose snapshot has been started.
        """
        unprotected = sorted(step for step in {*self._snapshotted, snapshotted} if step > reached)
        self._snapshotted = set(unprotected[-SNAPSHOTS_MAX:])
        self._at_run = {
            step: values
            for step, values in self._at_run.items()
            if step in self._snapshotted or (self._values is not None and step > self._loop_step - RECENT_STEPS)
        }

    def report(self) -> Copies:
        """Return this rank's argument for agree()."""
        return self._loop_step, sorted(self._at_run)

    def agree(self, reports: Iterable[Copies]) -> None:
        """Note which copies the ranks have at the start of a generation."""
        self._of_ranks = list(reports)
        self._repeats_until = max(loop_step for loop_step, _ in self._of_ranks)

    def is_lost(self, step: int) -> bool:
        """Whether `step` is being repeated, and some rank no longer has its memory of that step."""
        if not 0 < step < self._repeats_until:
            return False
        return any(step < loop_step and step not in copies for loop_step, copies in self._of_ranks)

    def metadata(self, step: int) -> dict[str, Any]:
        """Return the snapshot metadata for `step`; empty if the script does not use the memory."""
        if self._values is None:
            return {}
        return {"loop": {"rank": self._rank, "memory": self._at_run.get(step)}}

    def load(self, step: int, metadata: Mapping[str, Any]) -> None:
        """Load the output of metadata(), unless this process has run that step itself."""
        if self._at_run.get(step) is None:
            self._at_run[step] = Histories().condensed((metadata.get("loop") or {}).get("memory"))
