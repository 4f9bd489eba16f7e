"""Which ranks are slow, from the times that they report for their layers. Pure.

    slowdown = a rank's time / the best time that any rank has had for the same layers, relative to the median rank

A report holds the best step of a window (runtime/trainer/step_timing.py), so a hiccup does not show in it, and the
median takes out
whatever slows all ranks alike. A verdict changes only after several reports in a row, and each change doubles how many
that rank needs for the next: of n reports at most log2(n) change it. Not here: who gets less work (partitioner.py).
"""

from __future__ import annotations

from dataclasses import dataclass, field
from statistics import median_low
from typing import Final

from holdfast.proto.messages import Pace

SLOW: Final = 1.5
"""A verdict changes when the slowdown is off from it by this factor."""
RECOVERED: Final = 1.2
"""Below this slowdown a rank is not slow."""
SHARE: Final = 0.1
"""Least part of a step that a rank must lose to count as slow: tiny layers vary a lot, and cost nothing."""
REPORTS: Final = 3
"""In a row, before a rank's first verdict."""


@dataclass(slots=True)
class _Rank:
    ratio: float = 1.0
    needed: int = REPORTS
    streak: list[float] = field(default_factory=list)  # slowdowns that contradict the verdict, all on one side of it


class Stragglers:
    """Of one trainer of the script."""

    def __init__(self) -> None:
        self.slow: dict[int, float] = {}
        """Rank -> how many times as long as expected it takes."""
        self.best: dict[int, float] = {}
        """Unit -> least seconds for forward and backward of one microbatch."""
        self._ranks: dict[int, _Rank] = {}

    def heard(self, rank: int, pace: Pace) -> bool:
        """Take a report. Returns whether the verdict on that rank has changed."""
        for unit, seconds in pace.seconds.items():
            self.best[unit] = min(seconds, self.best.get(unit, seconds))
        own = self._ranks.setdefault(rank, _Rank())
        own.ratio = sum(pace.seconds.values()) / sum(self.best[unit] for unit in pace.seconds)
        verdict, slowdown = self.slow.get(rank, 1.0), 1.0
        if own.ratio >= RECOVERED:  # healthy ranks cost no pass over all
            slowdown = own.ratio / median_low(one.ratio for one in self._ranks.values())
        worse = slowdown >= verdict * SLOW and pace.busy * (1 - verdict / slowdown) >= SHARE
        better = rank in self.slow and slowdown < max(RECOVERED, verdict / SLOW)
        same_side = [one for one in own.streak if (one > verdict) == worse]
        own.streak = [*same_side, slowdown] if worse or better else []
        if len(own.streak) < own.needed:
            return False
        self.slow[rank], own.streak, own.needed = round(median_low(own.streak), 2), [], 2 * own.needed
        if self.slow[rank] < RECOVERED:
            del self.slow[rank]
        return True

    def forget(self, rank: int) -> None:
        """The rank has left its device."""
        self.slow.pop(rank, None)
        self._ranks.pop(rank, None)

    def speeds(self) -> dict[int, float]:
        """Of slow ranks, as the planner takes them: 1 is a healthy rank's."""
        return {rank: 1 / slowdown for rank, slowdown in self.slow.items()}
