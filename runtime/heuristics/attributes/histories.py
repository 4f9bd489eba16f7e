"""Tells the logs among a program's attributes from its data, by what their histories cost in each step.

Nobody has asked to protect these values, so a dataset, a cache or a sliding window must not slow training. Such an
attribute gets no history from then on, and is subject to ../limits.py.
"""

from collections.abc import Collection
from typing import Any, Final

from holdfast.ckpt.memory.history import Histories, Work

from ...base.state.plain_data import SCALARS
from ..limits import FLOATS_MAX
from .plain_values import PlainValue

WIDTH_MAX: Final = 128
"""The entries of a log have at most this many values."""
COMPARED_MAX: Final = 32768
BYTES_MAX: Final = 64 << 20
"""The largest history, after compression."""
REWRITTEN_ITEMS: Final = 1024
REWRITES_MAX: Final = 3
"""In so many consecutive searches, that many old items may be encoded again, as after a restore or a trim."""


class AttributeHistories:
    """Describes attributes. `elsewhere` is as for PlainValue."""

    def __init__(self, elsewhere: Collection[int]) -> None:
        self._elsewhere = elsewhere
        self._histories = Histories(width_max=WIDTH_MAX)
        self._has_begun = False
        self._data: set[tuple[str, str]] = set()
        self._logs: dict[tuple[str, str], tuple[int, int]] = {}  # their items, and their consecutive rewrites

    def described(self, place: tuple[str, str], value: Any) -> PlainValue:
        """Describe the value of one attribute. `place` is its holder's name and its own."""
        if type(value) not in SCALARS and place not in self._data:
            work = self._histories.work = Work()
            described = PlainValue(value, self._elsewhere, self._history_of)
            if described.is_complete and (not work.items or self._is_log(place, work)):
                described.has_text |= work.has_text
                return described
            self._data.add(place)
        return PlainValue(value, self._elsewhere)

    def end_search(self) -> None:
        """Release the histories of the values that this search has not found."""
        self._histories.sweep()
        self._has_begun = True

    def _history_of(self, value: Any) -> Any:
        """What is very long before training is a dataset or a vocabulary."""
        return self._histories.of(value) if self._has_begun or len(value) <= FLOATS_MAX else None

    def _is_log(self, place: tuple[str, str], work: Work) -> bool:
        items, rewrites = self._logs.get(place, (0, 0))
        appended = max(0, work.items - items)
        rewrites = rewrites + 1 if work.encoded > REWRITTEN_ITEMS + 8 * appended else 0  # Appending merges chunks.
        self._logs[place] = work.items, rewrites
        return rewrites <= REWRITES_MAX and work.compared <= COMPARED_MAX and work.nbytes <= BYTES_MAX
