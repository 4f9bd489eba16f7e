"""Executes a StridedCopy of geometry.py with numpy views, without a Python loop over elements.

Elements are copied as unsigned integers of the same size, so a NaN keeps its bits. numpy is imported on the first copy,
because contiguous reads do not need it and commands that only read tables start faster without it.
"""

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    import numpy as np

Dims = Sequence[tuple[int, int, int]]
"""(count, source step, target step) in elements, as in StridedCopy.dims."""


def view(buffer: Any, offset: int, counts: Sequence[int], steps: Sequence[int], item: int) -> np.ndarray[Any, Any]:
    """View a byte buffer as elements of `item` bytes. Offset and steps are in elements; numpy checks the bounds."""
    import numpy as np

    strides = [step * item for step in steps]
    return np.ndarray(tuple(counts), f"u{item}", buffer=buffer, offset=offset * item, strides=strides)


def copy(source: Any, source_at: int, target: Any, target_at: int, dims: Dims, item: int) -> None:
    """Copy the elements that `dims` describes."""
    counts = [dim[0] for dim in dims]
    taken = view(source, source_at, counts, [dim[1] for dim in dims], item)
    view(target, target_at, counts, [dim[2] for dim in dims], item)[...] = taken


def dense(dims: Dims, side: int) -> bool:
    """Whether the elements are contiguous on one side (1: source, 2: target) in some order of the dims."""
    expected = 1
    for dim in sorted(dims, key=lambda dim: dim[side]):
        if dim[side] != expected:
            return False
        expected *= dim[0]
    return True
