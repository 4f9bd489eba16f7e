"""Limits the bytes that one search reads, whatever the size of the user's data.

Invariant: the samples of a value depend on that value alone, so that growing data elsewhere never looks like a change.
A value for which the search has no bytes left is not read at all.
"""

from collections import Counter
from typing import Any, Final

import numpy as np

from ...base.objects.walk import Place
from ...base.state.inspection import is_of
from .digests import (
    BUFFERS,
    SAMPLE_ELEMENTS,
    combined,
    generator_digest,
    magnitude,
    plain_tensor,
    samples_digest,
    simple_digest,
)
from .mapped import Backing, MappedFiles

SEARCH_BYTES: Final = 8 << 20
"""A search samples this much of long values, and as much of others. Then it reads only numbers and short strings."""
VARIABLE_BYTES: Final = 4 << 20
"""The share of one variable with all that it holds, so that a dataset does not hide the state after it."""
VALUE_BYTES: Final = 512 << 10
"""The samples of one value's items shrink as they approach this sum."""
ITEM_BYTES: Final = 128
"""The smallest sample, and what reading any item counts as."""
FAULT_BYTES: Final = 256 << 10
"""What touching a file counts as, because the kernel reads ahead."""
_GENERATOR_BYTES: Final = 5000
_LOADED_ELEMENTS: Final = 256


class Budget:
    """The bytes of one search for one purpose. The value that exhausts them is still finished."""

    def __init__(self) -> None:
        self._spent_bytes = 0
        self._by_root = Counter[str]()

    def allows(self, place: Place) -> bool:
        """Whether there are bytes left for this place."""
        return self._spent_bytes < SEARCH_BYTES and self._by_root[place.root.name] < VARIABLE_BYTES

    def spend(self, place: Place, nbytes: int) -> None:
        """Count what has been read at a place."""
        self._spent_bytes += nbytes
        self._by_root[place.root.name] += nbytes


class ValueReader:
    """Samples the items of one value."""

    def __init__(self, files: MappedFiles) -> None:
        self._files = files
        self._arrays: list[tuple[Any, int]] = []
        self.spent_bytes = 0

    def digest(self, item: Any) -> str | None:
        """The digest of an item; None for a container or another object."""
        share_bytes = max((VALUE_BYTES - self.spent_bytes) // 4, ITEM_BYTES)
        self.spent_bytes += ITEM_BYTES
        if type(item) in (str, bytes):
            return samples_digest(item, self._take(len(item), 1, share_bytes))
        if is_of(item, np.ndarray):
            return self._array_digest(np.ndarray.view(item, np.ndarray), share_bytes)
        if (tensor := plain_tensor(item)) is not None:
            return self._array_digest(tensor, share_bytes)
        if type(item) in BUFFERS:
            return self._array_digest(np.frombuffer(item, np.uint8), share_bytes)
        if digest := generator_digest(item):
            self.spent_bytes += _GENERATOR_BYTES
        return digest or simple_digest(item)

    def magnitude(self) -> float:
        """The sum of magnitude() over the arrays that have been read."""
        return sum(magnitude(array, count) for array, count in self._arrays)

    def _array_digest(self, array: Any, share_bytes: int) -> str:
        header = f"{array.dtype}{tuple(array.shape)}"
        backing = self._files.backing(array)
        if backing is Backing.DATA_FILE or not array.nbytes or 3 * array.itemsize > share_bytes:
            return combined([header])
        if backing is Backing.LOADED_FILE:
            if self.spent_bytes > VALUE_BYTES:
                return combined([header])
            self.spent_bytes += FAULT_BYTES
            array = array[(*[0] * (array.ndim - 1), slice(_LOADED_ELEMENTS))] if array.ndim else array
        count = self._take(array.nbytes, array.itemsize, share_bytes)
        self._arrays.append((array, count))
        return samples_digest(array, count)

    def _take(self, nbytes: int, element_bytes: int, share_bytes: int) -> int:
        """The number of elements in each of an item's three samples."""
        count = min(SAMPLE_ELEMENTS, share_bytes // (3 * element_bytes))
        self.spent_bytes += min(nbytes, 3 * count * element_bytes)
        return count
