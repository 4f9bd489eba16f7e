"""The weighted average of several checkpoints, computed block by block as it is read.

    w1 * a ─┐
    w2 * b ─┼─▶ float64 sum, in an order determined by the contents ─▶ rounded once to the stored dtype
    w3 * c ─┘

The result does not depend on the order of the arguments, the block size or the layout of the sources. Weights are
averaged from their float32 master copies if all sources have them. Optimizer state is left out unless requested,
because an average of moments is not a valid moment. Low-rank factors are averaged like any other tensor (adapters.py).
merge_base.py handles everything that is not averaged. Invariants:

* memory use is a few blocks per job plus one per source, regardless of the model's size;
* tensors that cannot be averaged (integers, unknown dtypes) must be equal in all sources unless a policy is given.
"""

import math
import threading
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import reduce
from types import MappingProxyType
from typing import Any, Final, Literal

import numpy as np
import xxhash

from ...dtypes import ITEM_BYTES
from ..accounting import is_private, some
from ..dtype_conversion import FLOATS, NUMPY, common, convert
from ..errors import IncompleteError, LossyError, MappingError, UsageError
from ..export_dtypes import export_dtypes
from ..geometry import is_flat
from ..model import Checkpoint, Region, TensorState
from ..read import Reader
from ..view import View, blocks, is_optimizer
from .adapters import adapter_conflicts
from .merge_base import base_of, differing_files, loader_conflicts, unaveraged, unmerged_weights
from .merge_inputs import lone_tensors

IntPolicy = Literal["equal", "max", "min", "heaviest"]
INT_POLICIES: Final = ("equal", "max", "min", "heaviest")
SAMPLE_BYTES: Final = 64 << 10
MERGE_BYTES: Final = 1 << 20
"""The size of a summed block, small enough that the float64 sum stays in the CPU cache."""

_ALSO_CALLED: Final = {"weight": "buffer", "buffer": "weight"}
"""Only some formats distinguish buffers."""

Key = tuple[str, str]


class Merged(View):
    """The weighted sum of several checkpoints of one model. `weights` has one entry per source and sums to 1.

    `dtype` is the dtype in which the weights will be written. They are not rounded to a narrower one before that.
    """

    def __init__(
        self,
        sources: Sequence[Reader],
        weights: Sequence[float],
        *,
        moments: bool = False,
        masters: bool = False,
        dtype: str = "",
        int_policy: IntPolicy = "equal",
        about: Mapping[str, Any] = MappingProxyType({}),
    ) -> None:
        if not sources or len(weights) != len(sources):
            raise UsageError("a merge needs checkpoints and one weight for each", weights=len(weights))
        self._weights = tuple(weights)
        self._int_policy = int_policy
        self._from: dict[Key, dict[int, str]] = {}
        """For each output tensor, the sources that it is averaged from, each with its state."""
        self._order: dict[Key, list[int]] = {}
        self._order_lock = threading.Lock()
        every = [reader.checkpoint for reader in sources]
        conflicts = adapter_conflicts(every)  # first, because a LoRA rank mismatch is clearer than a shape mismatch
        self.lone: Final = lone_tensors(every)
        if self.lone.parts:
            conflicts.append(
                f"tensors that some checkpoints lack come from the others: {some(sorted(self.lone.parts))}"
            )
        states = self._states(every, moments=moments, masters=masters, dtype=dtype)
        self.base: Final = base_of(every, weights)
        """Index of the source of everything that is not averaged."""
        rest = unaveraged(every[self.base], every, moments=moments)
        self.differing_files: Final = differing_files(sources)
        conflicts += loader_conflicts(sources, self.differing_files)
        self.losses: Final = (*conflicts, *unmerged_weights(every, self.differing_files))
        names = {name for name, _ in states}
        merged = replace(
            rest,
            states={**states, **rest.states},
            aliases={alias: owner for one in every for alias, owner in one.aliases.items() if owner in names},
            metadata={**rest.metadata, "merge": dict(about)},
        )
        super().__init__(merged, sources)

    def opaque_blocks(self, name: str) -> Iterator[bytes]:
        """The base's copy of a file, if it has one."""
        base = self.sources[self.base]
        return base.opaque_blocks(name) if name in base.checkpoint.opaque else super().opaque_blocks(name)

    def _states(self, all_of: list[Checkpoint], *, moments: bool, masters: bool, dtype: str) -> dict[Key, TensorState]:
        first = all_of[0]
        dtype_of = export_dtypes(first, dtype)
        lone = self.lone.constants | self.lone.parts
        further = {key: t for one in all_of for key, t in one.states.items() if t.name in self.lone.parts}
        tensors = {**first.states, **further}
        states: dict[Key, TensorState] = {}
        for key, tensor in tensors.items():
            if is_private(tensor) or (is_optimizer(tensor) and not moments) or tensor.name in self.lone.constants:
                continue
            if tensor.state == "fp32" and not masters and (tensor.name, "weight") in tensors:
                continue
            found = {i: _same(one, tensor) for i, one in enumerate(all_of) if key in one.states or key not in further}
            self._from[key] = {index: its.state for index, its in found.items()}
            if tensor.state == "weight" and all(_master(all_of[index], tensor) for index in found):
                self._from[key] = dict.fromkeys(found, "fp32")
            else:
                tensor = replace(tensor, dtype=common({its.dtype for its in found.values()}))
            if tensor.state == "weight":
                tensor = replace(tensor, dtype=common({tensor.dtype, dtype_of(tensor)}))
            states[key] = replace(tensor, slabs=())
        known = {key for key in first.states if not _left_out(first.states[key], moments)}
        known |= {(name, _ALSO_CALLED[state]) for name, state in known if state in _ALSO_CALLED}
        for index, other in enumerate(all_of[1:], 1):
            more = {key for key, t in other.states.items() if not (_left_out(t, moments) or t.name in lone)} - known
            if more:
                name, state = min(more)
                raise MappingError(
                    "the first checkpoint lacks a tensor that another has", name=name, state=state, checkpoint=index
                )
        return states

    # ---- one region -----------------------------------------------------------------------------------------

    def fill(self, tensor: TensorState, region: Region, out: memoryview) -> None:
        """Compute the sum for one region. A flat range is processed in blocks."""
        item = ITEM_BYTES[tensor.dtype]
        if tensor.key not in self._from:
            self.sources[self.base].read(*tensor.key, region, out)
        elif is_flat(region):
            low, high = region
            for start, stop in blocks(tensor, low, high, nbytes=MERGE_BYTES):
                self._fill(tensor, (start, stop), out[(start - low) * item : (stop - low) * item])
        else:
            self._fill(tensor, region, out)

    def _fill(self, tensor: TensorState, region: Region, out: memoryview) -> None:
        states = self._from[tensor.key]
        weights = self._weights_among(states)
        if tensor.dtype not in FLOATS:
            out[:] = self._unaveraged(tensor, region)
            return
        total: np.ndarray[Any, Any] | None = None
        with np.errstate(invalid="ignore", over="ignore"):
            for index in self._ordered(tensor):
                weight = weights[index]
                state = states[index]
                if weight == 0.0:  # skip it, because 0 * inf would be NaN
                    continue
                reader = self.sources[index]
                stored = reader.checkpoint.tensor(tensor.name, state).dtype
                term = convert(reader.read(tensor.name, state, region), stored, "F64")
                if total is None:
                    total = np.multiply(term, weight)
                else:
                    total += term * weight
            assert total is not None  # weights sum to 1
            out[:] = convert(np.ascontiguousarray(total).data, "F64", tensor.dtype).data.cast("B")

    def _weights_among(self, sources: Collection[int]) -> dict[int, float]:
        """Return the weights of the sources that have a tensor, which sum to 1."""
        total = 1.0 if len(sources) == len(self._weights) else math.fsum(self._weights[index] for index in sources)
        return {index: self._weights[index] / total if total else 1 / len(sources) for index in sources}

    def _ordered(self, tensor: TensorState) -> list[int]:
        """Order the sources by weight and contents only, so that the sum does not depend on the argument order.

        Tensors are ordered by the digest of a sample, and ties are broken by the digest of all bytes. Tensors that
        still tie are identical, so their order does not matter.
        """
        with self._order_lock:
            known = self._order.get(tensor.key)
        if known is not None:
            return known
        states = self._from[tensor.key]
        keys = {i: (self._weights[i], self._digest(i, tensor.name, state, full=False)) for i, state in states.items()}
        order = sorted(keys, key=lambda i: keys[i])
        if same := {key for key, count in Counter(keys.values()).items() if count > 1}:
            full_digests = {i: self._digest(i, tensor.name, states[i], full=True) for i in order if keys[i] in same}
            order.sort(key=lambda i: (keys[i], full_digests.get(i, "")))
        with self._order_lock:
            return self._order.setdefault(tensor.key, order)

    def _digest(self, index: int, name: str, state: str, *, full: bool) -> str:
        reader = self.sources[index]
        tensor = reader.checkpoint.tensor(name, state)
        found = xxhash.xxh3_128(tensor.dtype.encode())
        size = tensor.elements
        part = SAMPLE_BYTES // ITEM_BYTES[tensor.dtype] // 4
        starts = [size * at // 4 for at in range(4)]
        for low, high in blocks(tensor) if full else [(low, min(low + part, size)) for low in starts]:
            found.update(reader.read(name, state, (low, high)))
        return found.hexdigest()

    def _unaveraged(self, tensor: TensorState, region: Region) -> memoryview:
        """Return a region that cannot be averaged. It must be equal in all sources, or the policy chooses the value."""
        data = [self.sources[index].read(tensor.name, state, region) for index, state in self._from[tensor.key].items()]
        if all(one == data[0] for one in data[1:]):
            return memoryview(data[0])
        if self._int_policy == "equal":
            raise LossyError(
                "cannot average integer tensors that differ",
                name=tensor.name,
                state=tensor.state,
                dtype=tensor.dtype,
                next="--int-policy max, min or heaviest",
            )
        if self._int_policy == "heaviest":
            weights = [self._weights[index] for index in self._from[tensor.key]]
            best = max(weights)
            if weights.count(best) > 1:
                raise UsageError("no single checkpoint has the largest weight", name=tensor.name, policy="heaviest")
            return memoryview(data[weights.index(best)])
        if tensor.dtype not in NUMPY or tensor.dtype == "C64":
            raise UsageError(
                "values of this dtype cannot be ordered", name=tensor.name, dtype=tensor.dtype, policy=self._int_policy
            )
        values = [np.frombuffer(one, NUMPY[tensor.dtype]) for one in data]
        choose = np.maximum if self._int_policy == "max" else np.minimum
        return memoryview(np.ascontiguousarray(reduce(choose, values)).data.cast("B"))


def _left_out(tensor: TensorState, moments: bool) -> bool:
    return tensor.role == "opaque" or tensor.state in ("rng", "fp32") or (is_optimizer(tensor) and not moments)


def _master(checkpoint: Checkpoint, tensor: TensorState) -> bool:
    found = checkpoint.states.get((checkpoint.aliases.get(tensor.name, tensor.name), "fp32"))
    return found is not None and found.shape == tensor.shape


def _same(other: Checkpoint, tensor: TensorState) -> TensorState:
    """Return the corresponding tensor of another checkpoint. It must exist and have the same shape."""
    owner = other.aliases.get(tensor.name, tensor.name)
    found = other.states.get((owner, tensor.state)) or other.states.get((owner, _ALSO_CALLED.get(tensor.state, "")))
    where = {"name": tensor.name, "state": tensor.state, "checkpoint": str(other.home or other.root)}
    if found is None:
        advice = "merge checkpoints of one model; `holdfast ckpt diff --weights-only` lists what each of two lacks"
        raise IncompleteError("a tensor is missing from one of the merged checkpoints", **where, next=advice)
    if found.shape != tensor.shape:
        raise MappingError(
            "a tensor's shape differs between the checkpoints", **where, expected=tensor.shape, found=found.shape
        )
    if found.dtype != tensor.dtype and not (found.dtype in FLOATS and tensor.dtype in FLOATS):
        raise MappingError(
            "a tensor's dtype differs between the checkpoints", **where, expected=tensor.dtype, found=found.dtype
        )
    return found


def same_identity(sources: Sequence[Reader]) -> bool:
    """Whether any two sources are the same checkpoint."""
    return len(set(map(_identity, sources))) < len(sources)


def _identity(reader: Reader) -> object:
    """Return the checkpoint's id or else its files, because one folder may hold several checkpoints."""
    while isinstance(reader, View):  # a view changes names and shapes, but reads the same files
        reader = reader.sources[0]
    checkpoint = reader.checkpoint
    return checkpoint.id or ((checkpoint.home or checkpoint.root).resolve(), frozenset(checkpoint.by_file()))
