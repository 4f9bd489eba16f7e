"""Computes the GPU benchmark's figures from the reported ends of steps. No I/O."""

import itertools
from collections.abc import Collection, Mapping, Sequence
from statistics import fmean
from typing import Any, Final

Report = Mapping[str, Any]
"""What the training script reports about a step."""
Durations = Mapping[int, float]
"""The seconds of each step that has directly followed the previous one."""

WINDOW: Final = 5
"""So many steps after a snapshot may be slower, because they overlap its copy or record what a recovery compares."""


def durations(reports: Sequence[Report]) -> dict[int, float]:
    """The times between the reports of consecutive steps, among those of one uninterrupted turn."""
    return {after["step"]: after["time_s"] - before["time_s"] for before, after in itertools.pairwise(reports)}


def window_of(snapshot: int) -> range:
    """The steps that a snapshot may slow down. An API may commit its step before or after that is reported."""
    return range(snapshot, snapshot + WINDOW + 1)


def quiet(seconds: Durations, windows: Collection[range]) -> list[float]:
    """The durations of the steps outside all windows."""
    return [took_s for step, took_s in seconds.items() if not any(step in window for window in windows)]


def stall_s(seconds: Durations, window: range, step_s: float) -> float:
    """The time that a window's whole steps have taken beyond as many quiet ones."""
    return sum(seconds[step] - step_s for step in window)


def ratios(turns: Sequence[Sequence[float]], baseline: Sequence[Sequence[float]]) -> list[float]:
    """The ratio of the mean steps in each round in which both sides had any."""
    return [fmean(own) / fmean(other) for own, other in zip(turns, baseline, strict=True) if own and other]


def recovery_parts(killed_s: float, exited_s: float, reports: Sequence[Report]) -> dict[str, float]:
    """Divide the time from a kill to the last of the new process's reports, which is that of the first new step."""
    first = reports[0]
    ends = {
        "exit": min(exited_s, first["imported_s"]),
        "start": first["imported_s"],
        "setup": first["built_s"],
        "restore": first["began_s"],
        "first_step": first["time_s"],
        "later_steps": reports[-1]["time_s"],
    }
    spans = itertools.pairwise([killed_s, *ends.values()])
    return {part: end - start for part, (start, end) in zip(ends, spans, strict=True)}
