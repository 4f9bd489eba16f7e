"""Lets a script resume inside an epoch if it cannot resume at the epoch's end. No I/O.

A script that resumes from an epoch's last step runs the code after that epoch without having run the loop's body, which
it never does under torchrun. If that code fails, for example on the epoch's summed loss, the job returns to the
snapshot before. A script that keeps such values in `run.memory` repeats nothing.
"""

from __future__ import annotations

from holdfast.proto.messages.rank import EmptyEpoch


class EpochEnds:
    """Matches a rank's EmptyEpoch with its agent's report of a failure. They may arrive in either order."""

    def __init__(self) -> None:
        self._empty: EmptyEpoch | None = None
        self._failed: set[int] = set()  # generations

    def on_empty(self, empty: EmptyEpoch) -> None:
        """A rank has resumed in an epoch without batches."""
        self._empty = empty
        self._failed &= {empty.generation}

    def on_script_failed(self, generation: int) -> None:
        """A process has ended by itself before this generation committed a step."""
        self._failed.add(generation)

    def must_avoid(self, step: int) -> bool:
        """Whether the script has failed after resuming from this step."""
        return self._empty is not None and self._empty.step == step and self._empty.generation in self._failed
