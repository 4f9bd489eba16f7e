"""A curve in memory that does not grow with its length. No I/O.

Consecutive values share a bucket, which has their mean, minimum and maximum. The buckets' width doubles when there are
too many. Invariant: the result does not depend on how the values are batched.
"""

from collections.abc import Mapping
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

Column = NDArray[np.float64]
BUCKETS: Final = 2000
_PLACE: Final[dict[str, np.ufunc]] = {"index": np.fmin, "position": np.fmax, "generation": np.fmax, "launch": np.fmax}
_VALUE: Final[dict[str, np.ufunc]] = {"": np.add, "_count": np.add, "_min": np.fmin, "_max": np.fmax}


class Buckets:
    """Named values by position. Those that are not finite are left out."""

    def __init__(self, *names: str) -> None:
        self.count = 0
        self.width = 1
        """Number of entries per bucket."""
        self._names = names
        self._merges = _PLACE | {name + part: merge for name in names for part, merge in _VALUE.items()}
        self._columns: dict[str, Column] = {name: np.empty(0) for name in self._merges}

    def add(self, positions: NDArray[Any], entries: Mapping[str, Any] | NDArray[np.void], launch: int) -> None:
        """Add the next entries, which have a column for each name and for the generation."""
        new = {"index": self.count + np.arange(len(positions)), "position": positions}
        new |= {"generation": entries["generation"], "launch": np.full(len(positions), launch)}
        for name in self._names:
            finite = np.isfinite(entries[name])
            new |= {name: np.where(finite, entries[name], 0.0), f"{name}_count": finite}
            new |= dict.fromkeys((f"{name}_min", f"{name}_max"), np.where(finite, entries[name], np.nan))
        self.count += len(positions)
        while self.count > self.width * BUCKETS:
            self.width *= 2
        both = {name: np.concatenate([old, new[name]]) for name, old in self._columns.items()}
        # No bucket spans two launches, because a rollback may separate them.
        is_first = np.diff(both["index"].astype(np.int64) // self.width, prepend=-1) != 0
        starts = np.flatnonzero(is_first | (np.diff(both["launch"], prepend=-1) != 0))
        self._columns = {name: merge.reduceat(both[name], starts) for name, merge in self._merges.items()}

    def columns(self) -> dict[str, Column]:
        """Return all buckets in the order of their entries. A name's own column has the means."""
        found = dict(self._columns)
        for name in self._names:
            found[name] = found[name] / np.where(found[f"{name}_count"] > 0, found[f"{name}_count"], np.nan)
        return found


def where(columns: Mapping[str, Column], mask: NDArray[np.bool_]) -> dict[str, Column]:
    """Select buckets."""
    return {name: column[mask] for name, column in columns.items()}


def without_repeated(columns: Mapping[str, Column]) -> dict[str, Column]:
    """Drop the buckets whose position, or an earlier one, comes again."""
    position = columns["position"]
    return where(columns, position < np.minimum.accumulate(np.append(position, np.inf)[::-1])[::-1][1:])
