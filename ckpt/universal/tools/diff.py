"""Compares two checkpoints tensor by tensor, regardless of their layouts.

    a ──▶ block ──┐
                  ├─▶ bits? values? ulps? ──▶ TensorDiff(differing, max_abs, max_ulp, cosine, first)
    b ──▶ block ──┘

Tensors are paired by name and state. Elements with equal bits are equal, even NaNs. If the dtypes differ, only values
are compared. The caller decides what is close enough. Invariants:

* max_ulp counts representable steps between two values of one dtype; -0.0 and 0.0 are 0 apart but differ in bits;
* memory use is a few blocks per job.
"""

import math
from collections.abc import Collection, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from typing import Any, Final

import numpy as np

from ...dtypes import ITEM_BYTES
from ..accounting import SAVED_NAMES, is_private
from ..dtype_conversion import FLOATS, NUMPY, convert
from ..model import Checkpoint, TensorState
from ..read import Reader
from ..view import blocks, is_optimizer
from .adapters import canonical_config

Tensors = dict[tuple[str, str], TensorState]
Array = np.ndarray[Any, Any]
COMPARE_BYTES: Final = 1 << 20
"""The size of a compared block, small enough that its float64 copies stay in the CPU cache."""


@dataclass(frozen=True, slots=True)
class TensorDiff:
    """The result for one tensor, which may exist in only one of the checkpoints."""

    name: str
    state: str
    kind: str
    """One of same, differs, close (equal values but other bits: -0.0 or another dtype), only_a, only_b and shape."""
    elements: int = 0
    differing: int = 0
    """The number of elements whose bits differ or, for different dtypes, whose values differ."""
    max_abs: float = 0.0
    """The largest absolute difference. It is infinite if only one value of a pair is NaN or infinite."""
    max_ulp: int | None = None
    """None if the dtypes differ or are not floating point."""
    cosine: float | None = None
    """Cosine similarity of the flattened tensors. None if they are not real numbers, or one is zero or not finite."""
    first: int | None = None
    """Flat index of the first element that differs."""
    note: str = ""

    @property
    def key(self) -> tuple[str, str]:
        return self.name, self.state


def compare(a: Reader, b: Reader, *, jobs: int = 1, weights_only: bool = False) -> list[TensorDiff]:
    """Compare all tensors, sorted by name. A name that is an alias in only one checkpoint is compared as its owner.

    `weights_only` skips optimizer states, tensors that belong to no parameter, and master copies that only one side
    has.
    """
    shared = a.checkpoint.aliases.items() & b.checkpoint.aliases.items()
    one, other = (states_of(reader.checkpoint, skip={alias for alias, _ in shared}) for reader in (a, b))
    one, other = _values_paired(one, other), _values_paired(other, one)
    keys = sorted(one.keys() | other.keys())
    if weights_only:
        tensors = one | other
        keys = [key for key in keys if not (is_optimizer(tensors[key]) or is_private(tensors[key]))]
        lone = one.keys() ^ other.keys()
        keys = [key for key in keys if not (key in lone and key[1] == "fp32" and (key[0], "weight") in tensors)]
    with ThreadPoolExecutor(jobs, thread_name_prefix="checkpoint-diff") as pool:
        return list(pool.map(lambda key: _compare(a, b, one.get(key), other.get(key), key), keys))


def _values_paired(own: Tensors, other: Tensors) -> Tensors:
    """List a buffer, or a master copy that is a parameter's only value, as "weight" where the other format does."""
    found = dict(own)
    for name, state in own:
        if (
            state in ("buffer", "fp32")
            and (name, "weight") in other
            and not ((name, state) in other or (name, "weight") in found)
        ):
            found[name, "weight"] = found.pop((name, state))
    return found


def states_of(checkpoint: Checkpoint, skip: Collection[str]) -> Tensors:
    """Return the tensors under the names that a model would request, including the aliases that are not in `skip`."""
    found = dict(checkpoint.states)
    for alias, owner in checkpoint.aliases.items():
        if alias not in skip:
            found |= {(alias, state): tensor for (name, state), tensor in checkpoint.states.items() if name == owner}
    return found


def _compare(
    a: Reader, b: Reader, one: TensorState | None, other: TensorState | None, key: tuple[str, str]
) -> TensorDiff:
    if one is None or other is None:
        found = other if one is None else one
        assert found is not None
        return TensorDiff(*key, "only_b" if one is None else "only_a", found.elements)
    if one.shape != other.shape:
        note = f"{list(one.shape)} and {list(other.shape)}"
        return TensorDiff(*key, "shape", max(one.elements, other.elements), note=note)
    alike = one.dtype == other.dtype
    if not alike and not (one.dtype in NUMPY and other.dtype in NUMPY):
        return TensorDiff(*key, "differs", one.elements, one.elements, note=f"{one.dtype} and {other.dtype}")
    total = _Sums(one.dtype, other.dtype)
    for low, high in blocks(one, nbytes=COMPARE_BYTES):
        total.add(low, a.read(*one.key, (low, high)), b.read(*other.key, (low, high)))
    return total.result(key, one.elements)


class _Sums:
    """Accumulates comparison statistics over the blocks of one tensor."""

    def __init__(self, one: str, other: str) -> None:
        self._one, self._other = one, other
        self._alike = one == other
        self._values = one in NUMPY and other in NUMPY and one != "C64" and other != "C64"
        self._differing = self._unequal = 0
        self._first: int | None = None
        self._max_abs = 0.0
        self._max_ulp = 0
        self._dot = self._square_a = self._square_b = 0.0

    def add(self, low: int, a: Any, b: Any) -> None:
        """Compare one block, whose first element is `low`."""
        if self._alike:
            same = self._bits(a) == self._bits(b)
            if not self._values:
                self._note(low, ~same)
                self._unequal = self._differing
                return
        with np.errstate(invalid="ignore", over="ignore"):
            x, y = (np.asarray(convert(d, t, "F64")) for d, t in ((a, self._one), (b, self._other)))
            self._dot += float(x @ y)
            self._square_a += float(x @ x)
            self._square_b += float(y @ y)
        if not self._alike:
            same = (x == y) | (np.isnan(x) & np.isnan(y))
        if same.all():
            return
        self._note(low, ~same)
        self._distances(x[~same], y[~same], a, b, ~same)

    def _bits(self, data: Any) -> Array:
        return np.frombuffer(data, f"u{ITEM_BYTES[self._one]}")

    def _note(self, low: int, different: Array) -> None:
        count = int(np.count_nonzero(different))
        self._differing += count
        if self._first is None and count:
            self._first = low + int(np.argmax(different))

    def _distances(self, x: Array, y: Array, a: Any, b: Any, where: Array) -> None:
        with np.errstate(invalid="ignore", over="ignore"):
            apart = np.abs(x - y)
        apart[(x == y) | (np.isnan(x) & np.isnan(y))] = 0.0
        apart[np.isnan(apart)] = math.inf
        self._unequal += int(np.count_nonzero(apart)) + int(np.count_nonzero(np.isnan(x) & np.isnan(y)))
        if self._alike and self._one in ("I64", "U64"):  # float64 cannot distinguish large adjacent integers
            values = (np.frombuffer(data, NUMPY[self._one])[where] for data in (a, b))
            self._max_abs = max(self._max_abs, float(_apart(*values)))
            self._unequal = self._differing
        else:
            self._max_abs = max(self._max_abs, float(apart.max()))
        if self._alike and self._one in FLOATS:
            self._max_ulp = max(self._max_ulp, ulps(self._bits(a)[where], self._bits(b)[where]))

    def result(self, key: tuple[str, str], elements: int) -> TensorDiff:
        """Combine the statistics of all blocks."""
        kind = "same" if not self._differing else "close" if not self._unequal else "differs"
        if kind == "same" and not self._alike:
            kind = "close"
        length = math.sqrt(self._square_a) * math.sqrt(self._square_b)
        numbers = self._values and math.isfinite(length) and length > 0 and math.isfinite(self._dot)
        found = TensorDiff(*key, kind, elements, self._differing, self._max_abs, first=self._first)
        if self._alike and self._one in FLOATS:
            found = replace(found, max_ulp=self._max_ulp)
        if numbers:
            exact = 1.0 if not self._differing else max(-1.0, min(1.0, self._dot / length))
            found = replace(found, cosine=exact)
        return found if self._alike else replace(found, note=f"{self._one} and {self._other}")


def ulps(one: Array, other: Array) -> int:
    """Largest number of representable steps between the floats with these bits."""
    width = one.dtype.itemsize * 8

    def order(bits: Array) -> Array:
        # Negate the magnitude of negative floats, so that adjacent values are adjacent integers and -0 equals 0.
        magnitude = (bits & bits.dtype.type((1 << (width - 1)) - 1)).astype(np.int64)
        signed: Array = np.where(bits >> bits.dtype.type(width - 1), -magnitude, magnitude)
        return signed

    return _apart(order(one), order(other))


def _apart(x: Array, y: Array) -> int:
    """Return the largest distance between two arrays of 64-bit integers. Only an unsigned integer can hold it."""
    high, low = np.maximum(x, y).view(np.uint64), np.minimum(x, y).view(np.uint64)
    return int((high - low).max(initial=0))


def details(a: Checkpoint, b: Checkpoint, *, weights_only: bool = False) -> Iterator[str]:
    """Yield a line for each difference in ties and, unless `weights_only`, in steps, groups and metadata."""
    # DCP stores a tied weight under each name without recording the tie. compare() covers those values.
    ties = [] if any(c.format == "dcp" and not c.aliases for c in (a, b)) else [("tied", a.aliases, b.aliases)]
    for topic, one, other in [*ties, *([] if weights_only else [("step", a.steps, b.steps)])]:
        for name in sorted({*one, *other}):
            if one.get(name) != other.get(name):
                yield f"{topic} {name}: {one.get(name)} and {other.get(name)}"
    if weights_only:
        return
    yield from _groups(a, b)
    for topic in sorted({*a.metadata, *b.metadata} - {"source", SAVED_NAMES}):
        values = [canonical_config(checkpoint.metadata.get(topic)) for checkpoint in (a, b)]
        if values[0] != values[1] and any(value not in (None, {}, []) for value in values):
            yield f"metadata {topic}: {_where(values[0], values[1])}"


def same_file(a: Reader, b: Reader, name: str) -> bool:
    """Whether a copied file that both have has the same bytes."""
    if a.checkpoint.opaque[name].nbytes != b.checkpoint.opaque[name].nbytes:
        return False
    return all(one == other for one, other in zip(a.opaque_blocks(name), b.opaque_blocks(name), strict=True))


def file_differences(a: Reader, b: Reader, *, common: bool = False) -> Iterator[str]:
    """A line for each copied file whose bytes differ or, unless `common`, that only one of them has."""
    one, other = a.checkpoint.opaque, b.checkpoint.opaque
    for name in sorted({*one, *other}):
        if name in one and name in other:
            yield from () if same_file(a, b, name) else [f"file {name}: the bytes differ"]
        elif not common:
            yield f"file {name}: only in {'a' if name in one else 'b'}"


def _groups(a: Checkpoint, b: Checkpoint) -> Iterator[str]:
    """Compare hyperparameters per parameter, because the checkpoints may group the parameters differently."""
    one, other = ({name: g.hyper for g in c.groups for name in g.params} for c in (a, b))
    reported: set[str] = set()
    for name in sorted({*one, *other}):
        if one.get(name) != other.get(name):
            text = _where(one.get(name), other.get(name))
            if text not in reported:
                reported.add(text)
                yield f"hyper-parameters of {name}: {text}"


def _where(one: Any, other: Any, path: str = "") -> str:
    """Describe the first position at which two values differ."""
    if isinstance(one, Mapping) and isinstance(other, Mapping):
        for key in sorted({*one, *other}, key=str):
            if one.get(key) != other.get(key):
                return _where(one.get(key), other.get(key), f"{path}.{key}" if path else str(key))
    return f"{path}{': ' if path else ''}{str(one)[:60]} and {str(other)[:60]}"
