"""The step history of a run, in memory that does not grow with the number of steps. No I/O.

    commits, in order ─┬─▶ buckets (buckets.py), as for each scalar
                       ├─▶ one segment per generation
                       └─▶ the most recent commits, unchanged

A step's *position* is its number plus the steps of the script's earlier trainers. Invariant: the result does not depend
on how the commits are batched.
"""

from dataclasses import dataclass
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from holdfast.proto.lease import COMMIT, StepCommit, StepScalar
from holdfast.proto.scalars import NAME_BYTES, in_order

from .buckets import Buckets, Column, where, without_repeated

STEP: Final = np.dtype([(name, f"<{code}") for name, code in zip(StepCommit._fields, COMMIT.format[1:], strict=True)])
Commits = NDArray[np.void]
SCALAR: Final = np.dtype(list(zip(StepScalar._fields, ("<d", "<q", "<i", "<i", f"S{NAME_BYTES}"), strict=True)))
Scalars = NDArray[np.void]

RECENT: Final = 240
NAMES: Final = 64
"""The most scalars that get a curve."""


@dataclass(slots=True)
class Segment:
    """The recorded steps of one generation. `first` and `last` are positions; times are those of commits."""

    launch: int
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
        self.launch = 0
        """The launch of an experiment whose records are being added."""
        self.undone: set[int] = set()
        """The launches between a rollback and its undo. None of their steps counts."""
        self.newest: dict[str, float] = {}
        """The last value of each scalar."""
        self._buckets = Buckets("loss", "seconds", "tokens")
        self._scalars: dict[str, Buckets] = {}
        self._offsets: dict[int, int] = {}

    def add(self, commits: Commits) -> None:
        """Add the next commits of the record."""
        if not len(commits):
            return
        for part in np.split(commits, np.flatnonzero(np.diff(commits["generation"])) + 1):
            first, last = StepCommit(*part[0].item()), StepCommit(*part[-1].item())
            offset = self._offsets.setdefault(first.trainer, self.segments[-1].last if self.segments else 0)
            if not self.segments or self.segments[-1].generation != first.generation:
                self.segments.append(
                    Segment(self.launch, first.generation, offset + first.step, first.time, first.seconds)
                )
            segment = self.segments[-1]
            segment.last, segment.last_time = offset + last.step, last.time
            segment.count += len(part)
            segment.seconds += float(part["seconds"].sum())
        self.recent = np.concatenate([self.recent, commits[-RECENT:]])[-RECENT:]
        self._buckets.add(self.positions(commits), commits, self.launch)

    def add_scalars(self, scalars: Scalars) -> None:
        """Add the next scalars of the record, after their commits."""
        for stored in dict.fromkeys(scalars["name"].tolist()):
            name = stored.decode(errors="replace")
            if name in self._scalars or len(self._scalars) < NAMES:
                own = scalars[scalars["name"] == stored]
                self._scalars.setdefault(name, Buckets("value")).add(self.positions(own), own, self.launch)
                self.newest[name] = float(own["value"][-1])

    @property
    def count(self) -> int:
        """Number of commits."""
        return self._buckets.count

    @property
    def width(self) -> int:
        """Number of commits per bucket."""
        return self._buckets.width

    def position(self, trainer: int, step: int) -> int:
        """Return the position of a trainer's step within the entire run."""
        return self._offsets.get(trainer, 0) + step

    def positions(self, commits: Commits) -> NDArray[np.int64]:
        """Return the positions of commits that have been added."""
        found = commits["step"].astype(np.int64)
        for trainer, offset in self._offsets.items():
            found[commits["trainer"] == trainer] += offset
        return found

    def standing(self) -> list[Segment]:
        """The segments that no undo has set aside."""
        return [segment for segment in self.segments if segment.launch not in self.undone]

    def kept_until(self) -> dict[int, int]:
        """Map each generation to its last position that no later generation repeated."""
        found = {segment.generation: -1 for segment in self.segments}
        limit = max((segment.last for segment in self.segments), default=0)
        for segment in reversed(self.standing()):
            found[segment.generation] = min(segment.last, limit)
            limit = min(limit, segment.first - 1)
        return found

    def kept(self, commits: Commits) -> NDArray[np.bool_]:
        """Return a mask of the commits or scalars that were not rolled back."""
        return self._kept(commits["generation"], self.positions(commits))

    def _kept(self, generations: NDArray[Any], positions: NDArray[Any]) -> NDArray[np.bool_]:
        until = self.kept_until()
        distinct, places = np.unique(generations, return_inverse=True)
        limits = np.array([until.get(int(generation), -1) for generation in distinct])
        kept: NDArray[np.bool_] = positions <= limits[places]
        return kept

    def curve(self) -> dict[str, Column]:
        """Return columns by position, without rolled-back buckets. Loss, seconds and tokens are means."""
        columns = self._buckets.columns()
        return without_repeated(where(columns, ~np.isin(columns["launch"], [*self.undone])))

    def abandoned(self, launch: int, position: int) -> dict[str, Column]:
        """Like curve(), for the steps after `position` as they were before `launch`."""
        columns = self._buckets.columns()
        is_standing = ~np.isin(columns["launch"], [*self.undone])
        earlier = without_repeated(where(columns, is_standing & (columns["launch"] < launch)))
        return where(earlier, earlier["position"] >= position)

    def undone_curve(self) -> dict[str, Column]:
        """Like curve(), for the launches that an undo has set aside."""
        columns = self._buckets.columns()
        return without_repeated(where(columns, np.isin(columns["launch"], [*self.undone])))

    def scalar_curves(self) -> dict[str, dict[str, Column]]:
        """Like curve(), with a column "value" for each scalar."""
        every = {name: self._scalars[name].columns() for name in in_order(self._scalars)}
        return {
            name: without_repeated(where(columns, self._kept(columns["generation"], columns["position"])))
            for name, columns in every.items()
        }
