"""Selects the timing that a rank reports for straggler detection: its fastest step in each window. No I/O.

Time spent waiting for other ranks is excluded, so the neighbours of a slow rank do not look slow.
launcher/coordinator/placement/stragglers.py evaluates the reports.
"""

from typing import Final

from holdfast.proto.messages.rank import Pace

STEPS: Final = 3
SECONDS: Final = 1.0
"""A window lasts at least STEPS steps and at least this many seconds of step time."""
FIRST_WINDOWS: Final = 30
LATER_FACTOR: Final = 5
"""Later windows are this much longer, because each report takes time from a step."""


def window_s(ended: int) -> float:
    """The least step time of a window, after so many others."""
    return SECONDS if ended < FIRST_WINDOWS else LATER_FACTOR * SECONDS


class PaceWindow:
    """The current window of step timings in one generation."""

    def __init__(self) -> None:
        self._steps: list[Pace] = []
        self._seconds = 0.0
        self._ended = 0

    @property
    def length_s(self) -> float:
        """The least step time of this window."""
        return window_s(self._ended)

    def add(self, pace: Pace, step_s: float) -> Pace | None:
        """Count a step that took `step_s` seconds. Returns the report if it ends a window."""
        self._steps.append(pace)
        self._seconds += step_s
        if len(self._steps) < STEPS or self._seconds < self.length_s:
            return None
        self._ended += 1
        steps, self._steps, self._seconds = self._steps, [], 0.0
        return min(steps, key=lambda one: sum(one.seconds.values()))
