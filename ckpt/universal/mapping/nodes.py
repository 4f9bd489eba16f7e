"""Lazily computed tensors: a tree of shape transformations over stored tensors, read box by box from its root.

    Merge(0) ── Transpose ── Factor(0, (8, 2, 64)) ── Leaf("q.weight", "exp_avg")
    read(box) ─────────▶ boxes, boxes, ... ──────────────▶ cached source blocks

Elements are moved as unsigned integers of the same size, so their bits are preserved. Only Cast and Scale compute.
Invariants:

* read(box) returns exactly the elements of the box, in an array of the box's shape;
* for any tree, the amount read from the leaves is within a small factor of the box's size.
"""

import math
import threading
from abc import ABC, abstractmethod
from collections import OrderedDict
from collections.abc import Sequence
from typing import Any, Final

import numpy as np

from ...dtypes import ITEM_BYTES
from ..dtype_conversion import convert
from ..errors import LossyError, MappingError
from ..files import BLOCK_BYTES
from ..geometry import boxes_of_flat, copies, flat_tiles, is_flat, region_tiles, row_major, volume
from ..model import Box, Region, TensorState
from ..read import Reader
from ..strided import copy as strided_copy

Array = np.ndarray[Any, Any]
Shape = tuple[int, ...]
WASTE_MAX: Final = 4
"""Read complete rows of a factored axis, instead of one piece per call, if at least 1/WASTE_MAX of each is needed."""


class Blocks:
    """An LRU cache of source tensor blocks, which permuted reads revisit many times."""

    def __init__(self, reader: Reader, budget: int) -> None:
        self._reader = reader
        self._budget = budget
        self._held: OrderedDict[tuple[str, str, int], memoryview] = OrderedDict()
        self._bytes = 0
        self._lock = threading.Lock()

    def get(self, tensor: TensorState, index: int, step: int) -> memoryview:
        """Return up to `step` elements of the tensor, starting at `index * step`."""
        key = (tensor.name, tensor.state, index)
        with self._lock:
            found = self._held.get(key)
            if found is not None:
                self._held.move_to_end(key)
                return found
        low = index * step
        data = memoryview(self._reader.read(*tensor.key, (low, min(low + step, tensor.elements))))
        with self._lock:
            if key not in self._held:
                self._held[key] = data
                self._bytes += data.nbytes
                while self._bytes > self._budget and len(self._held) > 1:
                    self._bytes -= self._held.popitem(last=False)[1].nbytes
        return data


class Node(ABC):
    """A tensor that can be read by box."""

    shape: Shape

    @abstractmethod
    def read(self, box: Box) -> Array:
        """The elements of a box."""


class Leaf(Node):
    """A tensor of the source."""

    def __init__(self, reader: Reader, tensor: TensorState, blocks: Blocks) -> None:
        self.shape = tensor.shape
        self.reader: Final = reader
        self.tensor: Final = tensor
        self._blocks = blocks

    def read(self, box: Box) -> Array:
        item = ITEM_BYTES[self.tensor.dtype]
        targets, size = region_tiles(box, self.shape)
        lengths = tuple(high - low for low, high in box)
        out = np.empty(size, f"u{item}")
        if not size:
            return out.reshape(lengths)
        strides = row_major(self.shape)
        low = sum(start * step for (start, _), step in zip(box, strides, strict=True))
        high = sum((stop - 1) * step for (_, stop), step in zip(box, strides, strict=True)) + 1
        if high - low == size and size * item >= BLOCK_BYTES:
            self.reader.read(*self.tensor.key, (low, high), out.data.cast("B"))
            return out.reshape(lengths)
        step = BLOCK_BYTES // item
        for index in range(low // step, -(-high // step)):
            held = (index * step, min((index + 1) * step, self.tensor.elements))
            found = list(copies(flat_tiles(held, self.shape), targets))
            data = self._blocks.get(self.tensor, index, step) if found else memoryview(b"")
            for part in found:
                strided_copy(data, part.source, out.data.cast("B"), part.target, part.dims, item)
        return out.reshape(lengths)


class Slice(Node):
    """A range of one axis."""

    def __init__(self, node: Node, axis: int, low: int, high: int) -> None:
        self.shape = (*node.shape[:axis], high - low, *node.shape[axis + 1 :])
        self._node, self._axis, self._low = node, axis, low

    def read(self, box: Box) -> Array:
        start, stop = box[self._axis]
        return self._node.read(_with(box, self._axis, (start + self._low, stop + self._low)))


class Concat(Node):
    """Several nodes concatenated along one axis."""

    def __init__(self, nodes: Sequence[Node], axis: int) -> None:
        first = nodes[0].shape
        self.shape = (*first[:axis], sum(node.shape[axis] for node in nodes), *first[axis + 1 :])
        self._nodes, self._axis = nodes, axis

    def read(self, box: Box) -> Array:
        parts = []
        at, (low, high) = 0, box[self._axis]
        for node in self._nodes:
            length = node.shape[self._axis]
            start, stop = max(low, at), min(high, at + length)
            if start < stop:
                parts.append(node.read(_with(box, self._axis, (start - at, stop - at))))
            at += length
        if not parts:
            return self._nodes[0].read(_with(box, self._axis, (0, 0)))
        return parts[0] if len(parts) == 1 else np.concatenate(parts, axis=self._axis)


class Transpose(Node):
    """A node with its axes reordered."""

    def __init__(self, node: Node, order: Sequence[int]) -> None:
        self.shape = tuple(node.shape[axis] for axis in order)
        self._node, self._order = node, tuple(order)

    def read(self, box: Box) -> Array:
        inner = [box[self._order.index(axis)] for axis in range(len(box))]
        return self._node.read(tuple(inner)).transpose(self._order)


class Factor(Node):
    """Splits one axis of A * B elements into two axes of lengths A and B."""

    def __init__(self, node: Node, axis: int, outer: int, inner: int) -> None:
        self.shape = (*node.shape[:axis], outer, inner, *node.shape[axis + 1 :])
        self._node, self._axis, self._inner = node, axis, inner

    def read(self, box: Box) -> Array:
        axis, inner = self._axis, self._inner
        (a, b), (low, high) = box[axis], box[axis + 1]
        rest = (*box[:axis], (0, 0), *box[axis + 2 :])
        if b - a > 1 and 0 < (high - low) * WASTE_MAX < inner:
            rows = [self._node.read(_with(rest, axis, (i * inner + low, i * inner + high))) for i in range(a, b)]
            return np.stack(rows, axis)
        if b - a == 1:
            found = self._node.read(_with(rest, axis, (a * inner + low, a * inner + high)))
            return np.expand_dims(found, axis)
        found = self._node.read(_with(rest, axis, (a * inner, b * inner)))
        shape = (*found.shape[:axis], b - a, inner, *found.shape[axis + 1 :])
        return found.reshape(shape)[(*[slice(None)] * (axis + 1), slice(low, high))]


class Merge(Node):
    """Merges two adjacent axes into one. The inverse of Factor."""

    def __init__(self, node: Node, axis: int) -> None:
        outer, inner = node.shape[axis : axis + 2]
        self.shape = (*node.shape[:axis], outer * inner, *node.shape[axis + 2 :])
        self._node, self._axis, self._inner = node, axis, inner

    def read(self, box: Box) -> Array:
        axis, inner = self._axis, self._inner
        low, high = box[axis]
        parts = [self._rows(box, rows, columns) for rows, columns in boxes_of_flat((low, high), (0, inner))]
        if not parts:
            return self._rows(box, (0, 0), (0, inner))
        return parts[0] if len(parts) == 1 else np.concatenate(parts, axis=axis)

    def _rows(self, box: Box, rows: tuple[int, int], columns: tuple[int, int]) -> Array:
        axis = self._axis
        found = self._node.read((*box[:axis], rows, columns, *box[axis + 1 :]))
        shape = found.shape
        return found.reshape((*shape[:axis], shape[axis] * shape[axis + 1], *shape[axis + 2 :]))


class Pad(Node):
    """Appends zeros along one axis."""

    def __init__(self, node: Node, axis: int, size: int, dtype: str) -> None:
        self.shape = (*node.shape[:axis], size, *node.shape[axis + 1 :])
        self._node, self._axis, self._item = node, axis, ITEM_BYTES[dtype]

    def read(self, box: Box) -> Array:
        length = self._node.shape[self._axis]
        low, high = box[self._axis]
        out = np.zeros([stop - start for start, stop in box], f"u{self._item}")
        if low < length and out.size:
            held = self._node.read(_with(box, self._axis, (low, min(high, length))))
            out[(*[slice(None)] * self._axis, slice(0, held.shape[self._axis]))] = held
        return out


class Unpadded(Slice):
    """Removes the padding from an axis. The first read checks that the padding is all zeros."""

    def __init__(self, node: Node, axis: int, size: int, label: str) -> None:
        super().__init__(node, axis, 0, size)
        self._label = label
        self._checked = False

    def read(self, box: Box) -> Array:
        if not self._checked:
            padded_shape = self._node.shape
            row = max(1, math.prod(padded_shape) // max(padded_shape[self._axis], 1))
            step = max(1, BLOCK_BYTES // 8 // row)
            for low in range(self.shape[self._axis], padded_shape[self._axis], step):
                high = min(low + step, padded_shape[self._axis])
                if self._node.read(_with(tuple((0, n) for n in padded_shape), self._axis, (low, high))).any():
                    raise LossyError("the padding is not zero and would be lost", tensor=self._label, rows=(low, high))
            self._checked = True
        return super().read(box)


class Same(Node):
    """Reduces copies of one tensor to the first, optionally after comparing them, or to their mean."""

    def __init__(self, nodes: Sequence[Node], label: str, dtype: str, check: str, tolerance: float) -> None:
        self.shape = nodes[0].shape
        self._nodes, self._label, self._dtype = nodes, label, dtype
        self._check, self._tolerance = check, tolerance

    def read(self, box: Box) -> Array:
        first = self._nodes[0].read(box)
        if self._check == "first":
            return first
        others = [node.read(box) for node in self._nodes[1:]]
        if self._check == "mean":
            values = [_values(array, self._dtype, "F64") for array in (first, *others)]
            mean = np.sort(np.stack(values), axis=0).sum(axis=0) / len(values)
            return _bits(mean, "F64", self._dtype).reshape(first.shape)
        for index, other in enumerate(others, 1):
            if np.array_equal(first, other):
                continue
            if self._tolerance > 0:
                with np.errstate(invalid="ignore"):
                    apart = np.abs(_values(first, self._dtype, "F64") - _values(other, self._dtype, "F64"))
                if bool((apart <= self._tolerance).all()):
                    continue
            raise MappingError("copies that should be equal differ", tensor=self._label, copy=index, box=box)
        return first


class Cast(Node):
    """Converts values to another dtype."""

    def __init__(self, node: Node, source: str, target: str) -> None:
        self.shape = node.shape
        self._node, self._source, self._target = node, source, target

    def read(self, box: Box) -> Array:
        found = self._node.read(box)
        with np.errstate(over="ignore", invalid="ignore"):
            return _bits(np.ascontiguousarray(found), self._source, self._target).reshape(found.shape)


class Scale(Node):
    """Multiplies values by a factor, rounding once."""

    def __init__(self, node: Node, dtype: str, factor: float) -> None:
        self.shape = node.shape
        self._node, self._dtype, self._factor = node, dtype, factor

    def read(self, box: Box) -> Array:
        found = self._node.read(box)
        with np.errstate(over="ignore", invalid="ignore"):
            scaled = _values(found, self._dtype, "F64") * self._factor
            return _bits(scaled, "F64", self._dtype).reshape(found.shape)


def fill(node: Node, tensor: TensorState, region: Region, out: memoryview) -> None:
    """Write a region of the `tensor` that `node` computes into `out`."""
    if isinstance(node, Leaf):
        node.reader.read(*node.tensor.key, region, out)
        return
    values = np.frombuffer(out, f"u{ITEM_BYTES[tensor.dtype]}")
    at = 0
    for box in boxes_of_flat(region, tensor.shape) if is_flat(region) else [region]:
        size = volume(box)
        found = node.read(box)
        if found.size != size:
            raise MappingError("the mapping produced an unexpected number of elements", name=tensor.name, box=box)
        values[at : at + size].reshape(found.shape)[...] = found
        at += size


def _values(array: Array, source: str, target: str) -> Array:
    return convert(np.ascontiguousarray(array).data.cast("B"), source, target) if array.size else np.empty(0)


def _bits(array: Array, source: str, target: str) -> Array:
    return _values(array, source, target).view(f"u{ITEM_BYTES[target]}")


def _with(box: Box, axis: int, value: tuple[int, int]) -> Box:
    return (*box[:axis], value, *box[axis + 1 :])
