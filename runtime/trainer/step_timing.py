"""What a rank reports of its speed: its fastest step of each window. Pure.

Time spent waiting for other ranks is not counted, so the neighbours of a slow rank do not look slow. Not here: who is a
straggler (launcher/coordinator/stragglers.py).
"""

from __future__ import annotations

from typing import Final

from holdfast.proto.messages import Pace

STEPS: Final = 3
SECONDS: Final = 1.0
"""A window has at least STEPS steps, and at least this much time in steps."""


class PaceWindow:
    """Of one generation."""

    def __init__(self) -> None:
        self._steps: list[Pace] = []
        self._seconds = 0.0

    def add(self, pace: Pace, step_s: float) -> Pace | None:
        """Count a step that took `step_s` seconds. Returns the report if it ends a window."""
        self._steps.append(pace)
        self._seconds += step_s
        if len(self._steps) < STEPS or self._seconds < SECONDS:
            return None
        steps, self._steps, self._seconds = self._steps, [], 0.0
        return min(steps, key=lambda one: sum(one.seconds.values()))
