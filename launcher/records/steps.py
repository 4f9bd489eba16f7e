"""The step history of a run, in memory that does not grow with the number of steps. No I/O.

    commits, in order ─┬─▶ buckets with mean, minimum and maximum; their width doubles when there are too many
                       ├─▶ one segment per generation
                       └─▶ the most recent commits, unchanged

A step's *position* is its number plus the steps of the script's earlier trainers. Invariant: the result does not depend
on how the commits are batched.
"""

from dataclasses import dataclass
from typing import Final

import numpy as np
from numpy.typing import NDArray

from holdfast.proto.lease import COMMIT, StepCommit

STEP: Final = np.dtype([(name, f"<{code}") for name, code in zip(StepCommit._fields, COMMIT.format[1:], strict=True)])
Commits = NDArray[np.void]
Column = NDArray[np.float64]

BUCKETS: Final = 2000
RECENT: Final = 240
_MERGE: Final[dict[str, np.ufunc]] = {
    **dict.fromkeys(("count", "losses", "loss", "seconds", "tokens"), np.add),
    **dict.fromkeys(("index", "loss_min", "seconds_min"), np.fmin),
    **dict.fromkeys(("position", "time", "loss_max", "seconds_max"), np.fmax),
}


@dataclass(slots=True)
class Segment:
    """The recorded steps of one generation. `first` and `last` are positions; times are those of commits."""

    generation: int
    first: int
    first_time: float
    first_s: float
    """Duration of the first step, which includes connecting and warming up."""
    last: int = 0
    last_time: float = 0.0
    count: int = 0
    seconds: float = 0.0


class StepHistory:
    """The buckets, segments and most recent commits of a run."""

    def __init__(self) -> None:
        self.segments: list[Segment] = []
        self.recent: Commits = np.empty(0, STEP)
        self.count = 0
        self.width = 1
        """Number of commits per bucket."""
        self._buckets: dict[str, Column] = {name: np.empty(0) for name in _MERGE}
        self._offsets: dict[int, int] = {}

    def add(self, commits: Commits) -> None:
        """Add the next commits of the record."""
        if not len(commits):
            return
        for part in np.split(commits, np.flatnonzero(np.diff(commits["generation"])) + 1):
            first, last = StepCommit(*part[0].item()), StepCommit(*part[-1].item())
            offset = self._offsets.setdefault(first.trainer, self.segments[-1].last if self.segments else 0)
            if not self.segments or self.segments[-1].generation != first.generation:
                self.segments.append(Segment(first.generation, offset + first.step, first.time, first.seconds))
            segment = self.segments[-1]
            segment.last, segment.last_time = offset + last.step, last.time
            segment.count += len(part)
            segment.seconds += float(part["seconds"].sum())
        self.recent = np.concatenate([self.recent, commits[-RECENT:]])[-RECENT:]
        self._merge(commits)

    def _merge(self, commits: Commits) -> None:
        finite = np.isfinite(commits["loss"])
        new = {
            "index": self.count + np.arange(len(commits)),
            "count": np.ones(len(commits)),
            "position": self.positions(commits),
            "losses": finite,
            "loss": np.where(finite, commits["loss"], 0.0),
            **dict.fromkeys(("loss_min", "loss_max"), np.where(finite, commits["loss"], np.nan)),
            **dict.fromkeys(("seconds", "seconds_min", "seconds_max"), commits["seconds"]),
            **{name: commits[name] for name in ("time", "tokens")},
        }
        self.count += len(commits)
        while self.count > self.width * BUCKETS:
            self.width *= 2
        both = {name: np.concatenate([old, new[name]]) for name, old in self._buckets.items()}
        starts = np.flatnonzero(np.diff(both["index"].astype(np.int64) // self.width, prepend=-1))
        self._buckets = {name: merge.reduceat(both[name], starts) for name, merge in _MERGE.items()}

    def position(self, trainer: int, step: int) -> int:
        """Return the position of a trainer's step within the entire run."""
        return self._offsets.get(trainer, 0) + step

    def positions(self, commits: Commits) -> NDArray[np.int64]:
        """Return the positions of commits that have been added."""
        found = commits["step"].astype(np.int64)
        for trainer, offset in self._offsets.items():
            found[commits["trainer"] == trainer] += offset
        return found

    def kept_until(self) -> dict[int, int]:
        """Map each generation to its last position that no later generation repeated."""
        found: dict[int, int] = {}
        limit = self.segments[-1].last if self.segments else 0
        for segment in reversed(self.segments):
            found[segment.generation] = min(segment.last, limit)
            limit = min(limit, segment.first - 1)
        return found

    def kept(self, commits: Commits) -> NDArray[np.bool_]:
        """Return a mask of the commits that were not rolled back."""
        until = self.kept_until()
        generations, where = np.unique(commits["generation"], return_inverse=True)
        limits = np.array([until.get(int(generation), -1) for generation in generations])
        kept: NDArray[np.bool_] = self.positions(commits) <= limits[where]
        return kept

    def curve(self) -> dict[str, Column]:
        """Return columns by position, without rolled-back buckets. Loss, seconds and tokens are means."""
        position = self._buckets["position"]
        later = np.minimum.accumulate(np.append(position, np.inf)[::-1])[::-1][1:]
        found = {name: column[position < later] for name, column in self._buckets.items()}
        found["loss"] /= np.where(found["losses"] > 0, found["losses"], np.nan)
        found["seconds"] /= found["count"]
        found["tokens"] /= found["count"]
        return found
