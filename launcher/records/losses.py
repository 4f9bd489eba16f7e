"""Completes rank 0's commits with the losses that only another rank has, such as a pipeline's last stage.

Invariants: a loss of rank 0's is never replaced, and the commits in each file are ordered by generation and step.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable
from pathlib import Path
from typing import Final

import numpy as np

from .steps import STEP, Commits

LAG_S: Final = 5.0
"""How much later than rank 0's commit another host may record the same step."""
_NEWEST: Final = 1 << 14


def _position(commit: np.void) -> tuple[int, int]:
    return int(commit["generation"]), int(commit["step"])


def mapped(path: Path) -> Commits:
    """Return the complete commits in a file, without reading them. Raises OSError."""
    count = path.stat().st_size // STEP.itemsize
    return np.memmap(path, STEP, "r", shape=count) if count else np.empty(0, STEP)


def with_losses(commits: Commits, others: Iterable[Path]) -> Commits:
    """Fill in the losses that `commits` lack, in place, from the first of the files that has each."""
    for path in others if np.isnan(commits["loss"]).any() else ():
        other = mapped(path)
        start = bisect_left(other, _position(commits[0]), key=_position)
        part = other[start : bisect_right(other, _position(commits[-1]), key=_position)]
        losses = dict(zip(part[["generation", "step"]].tolist(), part["loss"].tolist(), strict=True))
        lacks: np.ndarray | list[bool] = np.isnan(commits["loss"]) if losses else []
        commits["loss"][lacks] = [losses.get(key, np.nan) for key in commits[lacks][["generation", "step"]].tolist()]
    return commits


def awaited(commits: Commits, others: Iterable[Path], now: float) -> int:
    """Count the newest commits whose loss may still appear in the files."""
    lasts = [_position(other[-1]) for other in map(mapped, others) if len(other)]
    if not lasts:
        return 0
    newest = commits[-_NEWEST:]
    later = newest[bisect_right(newest, max(lasts), key=_position) :]
    is_awaited = np.isnan(later["loss"]) & (np.abs(now - later["time"]) < LAG_S)
    return len(later) - int(is_awaited.argmax()) if is_awaited.any() else 0
