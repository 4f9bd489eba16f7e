"""Detects slow ranks from the times that they report for their layers. No I/O.

    slowdown = a rank's time / the best time that any rank has had for the same layers, relative to the median rank

A report contains the best step of a window (rank/step_timing.py), which hides short hiccups, and the median
cancels whatever slows all ranks equally. A verdict changes only after several consecutive reports, and each change
doubles the number that this rank needs for the next one. So n reports change it at most log2(n) times.

A rank without a replica that is slow from the start has no better time to compare with, so it is not noticed.
A rank that is slow outside its passes is only reported: fewer layers would not help it.
"""

from dataclasses import dataclass, field
from itertools import islice
from statistics import median_low
from typing import Final

from holdfast.proto.messages.rank import Pace
from holdfast.proto.messages.slow_ranks import PHASES

SLOW: Final = 1.5
"""A verdict changes when the measured slowdown differs from it by this factor."""
RECOVERED: Final = 1.2
"""Below this slowdown a rank is not slow."""
SHARE: Final = 0.1
"""The least fraction of a step that a slow rank must lose. Tiny layers vary a lot, but cost almost nothing."""
REPORTS: Final = 3
"""Number of consecutive reports needed for a rank's first verdict."""
DELAY_S: Final = 0.01
"""The least that a phase must add to a step. A busy host's scheduler can cause less."""
COMPARED: Final = 16
"""A phase is compared with that of at most so many ranks, which bounds the cost of a report."""


@dataclass(slots=True)
class _Rank:
    ratio: float = 1.0
    needed: int = REPORTS
    streak: list[float] = field(default_factory=list)  # slowdowns that contradict the verdict, all on one side of it


class Delays:
    """The ranks that hold up a step outside their passes, by taking longer there than the median rank of their kind."""

    def __init__(self) -> None:
        self.slow: dict[int, tuple[str, float]] = {}
        """Rank -> its phase, and how many times as long that makes a step."""
        self._seconds: dict[str, dict[int, float]] = {}
        self._suspects: dict[int, str] = {}  # rank -> the phase that its last report has shown
        self._ranks: dict[int, _Rank] = {}

    def record(self, rank: int, pace: Pace) -> bool:
        """Record a report. Returns whether that rank has become slow, or has ceased to be."""
        self._forget_times(rank)
        for name, seconds in pace.phases.items():
            self._seconds.setdefault(name, {})[rank] = seconds
        phase, slowdown = self._finding(rank, pace)
        if slowdown >= RECOVERED:
            self._suspects[rank] = phase
        own = self._ranks.setdefault(rank, _Rank())
        contradicts = slowdown < RECOVERED if rank in self.slow else slowdown >= SLOW
        own.streak = [*own.streak, slowdown] if contradicts else []
        if len(own.streak) < own.needed:
            return False
        if self.slow.pop(rank, None) is None:
            self.slow[rank] = phase, round(median_low(own.streak), 2)
        self._ranks[rank] = _Rank(needed=2 * own.needed)
        return True

    def _finding(self, rank: int, pace: Pace) -> tuple[str, float]:
        """The rank's slowest phase and its slowdown, except for phases in which it may wait for another suspect."""
        order = list(PHASES)
        last = min(map(order.index, self._suspects.values()), default=len(order))
        delays = [(0.0, "")]
        for name, seconds in pace.phases.items():
            usual_s = median_low(islice(self._seconds[name].values(), COMPARED))
            phase = name.partition(" ")[0]
            if order.index(phase) <= last:
                delays.append((seconds - usual_s, phase))
        delay_s, phase = max(delays)
        if delay_s < DELAY_S:
            return "", 1.0
        return phase, pace.step_s / max(pace.step_s - delay_s, delay_s / 1000)

    def _forget_times(self, rank: int) -> None:
        self._suspects.pop(rank, None)
        for times in self._seconds.values():
            times.pop(rank, None)

    def forget(self, rank: int) -> None:
        """Forget a rank that has left."""
        self._forget_times(rank)
        self.slow.pop(rank, None)
        self._ranks.pop(rank, None)


class Stragglers:
    """The slow ranks of one trainer of the script."""

    def __init__(self) -> None:
        self.slow: dict[int, float] = {}
        """Rank -> how many times as long as expected it takes."""
        self.best: dict[int, float] = {}
        """Layer -> best time in seconds for the forward and backward pass of one microbatch."""
        self.delays = Delays()
        self._ranks: dict[int, _Rank] = {}

    def record(self, rank: int, pace: Pace) -> bool:
        """Record a report. Returns whether the verdict on that rank has changed."""
        for layer, seconds in pace.seconds.items():
            self.best[layer] = min(seconds, self.best.get(layer, seconds))
        own = self._ranks.setdefault(rank, _Rank())
        own.ratio = sum(pace.seconds.values()) / sum(self.best[layer] for layer in pace.seconds)
        verdict, slowdown = self.slow.get(rank, 1.0), 1.0
        if own.ratio >= RECOVERED:  # avoids a scan of all ranks for a healthy one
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
        """Forget a rank that has left its device."""
        self.delays.forget(rank)
        self.slow.pop(rank, None)
        self._ranks.pop(rank, None)

    def speeds(self) -> dict[int, float]:
        """The relative speeds of the slow ranks, for the planner. A healthy rank has speed 1."""
        return {rank: 1 / slowdown for rank, slowdown in self.slow.items()}
