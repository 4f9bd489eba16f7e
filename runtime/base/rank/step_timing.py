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
LATER_STEPS: Final = 64
LATER_MOST_S: Final = 60.0
"""Later windows are that much longer, and have so many steps if those fit, because timing takes time from a step."""


def window_s(ended: int, step_s: float) -> float:
    """The least step time of a window, after so many others."""
    return SECONDS if ended < FIRST_WINDOWS else max(LATER_FACTOR * SECONDS, min(LATER_STEPS * step_s, LATER_MOST_S))


class PaceWindow:
    """The current window of step timings in one generation."""

    def __init__(self) -> None:
        self._steps: list[Pace] = []
        self._seconds = 0.0
        self._ended = 0
        self.length_s = window_s(0, 0.0)
        """The least step time of this window."""

    def add(self, pace: Pace, step_s: float, steps: int = 1) -> Pace | None:
        """Count the timing of one of so many `steps`, which took `step_s` together. Returns a window's report."""
        self._steps.append(pace)
        self._seconds += step_s
        if len(self._steps) < STEPS or self._seconds < self.length_s:
            return None
        self._ended += 1
        self.length_s = window_s(self._ended, step_s / steps)
        fastest = min(self._steps, key=lambda one: sum(one.seconds.values()))
        self._steps = []
        self._seconds = 0.0
        return fastest
