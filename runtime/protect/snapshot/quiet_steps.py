"""Spares the coordinator the reports of the steps between two automatic snapshots. No I/O.

    one rank has news ──▶ Holds ──▶ coordinator ──▶ Keep with `awaited` > `decided` ──▶ the others send withheld Holds

Invariant: a withheld report is sent as soon as a decision is pending, even if the rank never commits again. A stop
relies on that, since one rank may need a buffer for its last step while the others are blocked in the next.
"""

from __future__ import annotations

from dataclasses import fields
from operator import attrgetter
from typing import Final

from holdfast.proto.ids import NO_STEP
from holdfast.proto.messages.rank import Holds, Keep

_content: Final = attrgetter(*(field.name for field in fields(Holds) if field.name != "step"))


def needs_decision(holds: Holds, before: Holds | None, keep: Keep, submitted: int) -> bool:
    """Whether to report `holds` in a step without a snapshot. `submitted` is the newest step that had one.

    No decision is needed while the last one retains just that snapshot, so that the other buffer is free for the next.
    """
    if before is None or _content(holds) != _content(before) or keep.is_pending or not keep.every:
        return True
    is_safe = submitted == keep.sealed and (not keep.placement or keep.protected == submitted)
    is_free = keep.steps == {submitted} and max(holds.steps, default=NO_STEP) == submitted
    return not (is_safe and is_free) or NO_STEP < keep.due <= holds.step + 1


class QuietSteps:
    """The report that one rank has withheld. Not thread-safe."""

    def __init__(self) -> None:
        self._before: Holds | None = None
        self._withheld: Holds | None = None

    @property
    def is_withholding(self) -> bool:
        """Whether the last report had no news, and the coordinator has not asked for it."""
        return self._withheld is not None

    def filter(self, holds: Holds, keep: Keep, submitted: int) -> Holds | None:
        """Return the report of a step without a snapshot, or None if it is withheld."""
        is_needed = needs_decision(holds, self._before, keep, submitted)
        self._before, self._withheld = holds, None if is_needed else holds
        return holds if is_needed else None

    def requested(self, keep: Keep) -> Holds | None:
        """Return the withheld report, once, if the coordinator waits for it."""
        if not keep.is_pending:
            return None
        holds, self._withheld = self._withheld, None
        return holds

    def forget(self) -> None:
        """Drop the withheld report, because a newer one follows or the generation is over."""
        self._before = self._withheld = None
