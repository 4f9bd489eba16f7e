"""Maps the flat partitions of DeepSpeed's ZeRO to slabs of parameters, without copying data.

    ZeRO-1, 2   group:  | a a a a a a a | b b b b b | pad |      one flat buffer of parameters, split dp ways
                rank:   |    0     |     1    |    2     |       param_slice_mappings locates each rank's slices
    ZeRO-3      rank 0: | a a . | b b . |  rank 1: | a a . | b . . |     each parameter split dp ways separately

Pitfalls:

- The last rank's fp32 partition is saved without the padding that its optimizer states have.
- Parameters may be padded individually (parameter_alignment) and reordered (round_robin_gradients). Offsets within a
  partition therefore come from the mappings, and the offset within a parameter is the sum of the earlier ranks' slices.
- Without mappings (before 0.6), the flat buffer is recomputed, aligned to 2 x dp.
- With round_robin_gradients it is recomputed too, because the mappings are wrong: DeepSpeed (seen in 0.19.8) computes
  them as if the parameters had not been reordered, while param_shapes has the stored order.

Invariants:

* a slab stays within the saved tensor, whatever a mapping claims;
* the ranks' slices add up to each parameter. Builder.checkpoint() rejects gaps, and `sliced` rejects any excess.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from ...dtypes import ITEM_BYTES
from ...universal.errors import CorruptError, MappingError
from ..builder import Builder
from ..ledger import explain_bytes
from ..pickles.inert import Instance
from ..torch_files.read import Stored, explain, is_counts, number
from .muon import MOMENTUM

FP32: Final = "fp32"
Rename = Callable[[str], str]


@dataclass(frozen=True, slots=True)
class ZeroPartition:
    """One rank's partition of one group: the master copy, the states of the same length, and the step."""

    file: str
    fp32: Stored
    states: Mapping[str, Stored]
    step: float | None
    odd: tuple[str, ...] = ()
    """States of another shape, which cannot be assigned to parameters."""
    momentum: Stored | None = None
    """Muon's momentum, if it consists of complete matrices (muon.py)."""
    matrices: list[int] = field(default_factory=list)
    """The sizes of those that add() has found so far."""

    def check_momentum(self, *, complete: bool) -> None:
        """Raise MappingError unless the momentum has room for the matrices, and none left once they are `complete`."""
        left = self.momentum.elements - sum(self.matrices) if self.momentum else 0
        if left < 0 or (left and complete):
            raise MappingError("Muon's momentum does not have the size of the rank's matrices", file=self.file)


def partition(
    root: Path, file: str, fp32: Any, state: Mapping[str, Any], step: Any, *, padding: int = 0, muon: bool = False
) -> ZeroPartition:
    """Sort a flat tensor's optimizer state into matching tensors, the step, and unrecognized entries."""
    if not isinstance(fp32, Stored):
        raise CorruptError("a partition has no fp32 tensor", file=file)
    found = {}
    odd = []
    momentum = None
    for name, value in state.items():
        if name == "step":
            step = value
        elif muon and name == MOMENTUM and isinstance(value, Stored):
            momentum = value
        elif isinstance(value, Stored) and value.shape in ((fp32.elements,), (fp32.elements + padding,)):
            found[str(name)] = value
        elif value is not None:
            odd.append(str(name))
            explain(value)
    return ZeroPartition(file, fp32, found, number(root, step), tuple(odd), momentum)


def explain_padding(tensor: Stored, start: int, stop: int) -> None:
    """Account for elements [start, stop) of a flat tensor as padding."""
    item = ITEM_BYTES[tensor.dtype]
    explain_bytes(tensor.file, tensor.offset + start * item, tensor.offset + min(stop, tensor.elements) * item)


def fragment(value: Any, file: str) -> tuple[int, int]:
    """Return (numel, start) of a fragment_address, which is pickled by name or by position."""
    found: tuple[Any, ...] = ()
    if isinstance(value, Instance):
        found = (value.get("numel"), value.get("start")) if isinstance(value.state, dict) else value.args
    if len(found) != 2 or not is_counts(found):
        raise CorruptError("a slice mapping is malformed", file=file)
    return found[0], found[1]


def sliced(
    builder: Builder,
    shapes: Mapping[str, tuple[int, ...]],
    ranks: Sequence[tuple[ZeroPartition, Mapping[str, Any]]],
    rename: Rename,
) -> None:
    """Add a ZeRO-1 or 2 group from its partitions in rank order, each with its param_slice_mappings."""
    reached = dict.fromkeys(shapes, 0)
    for part, mapping in ranks:
        for name, address in mapping.items():
            count, at = fragment(address, part.file)
            if name not in shapes:
                raise CorruptError(
                    "a slice belongs to a parameter that the model does not list", file=part.file, name=name
                )
            start = reached[name]
            reached[name] = start + count
            if reached[name] > math.prod(shapes[name]):
                raise CorruptError("the ranks' slices add up to more than the parameter", file=part.file, name=name)
            add(builder, part, rename(name), shapes[name], start, count, at)


def original_order(names: Sequence[str], ranks: int) -> list[str]:
    """Undo round_robin_gradients, which orders parameters as 0, n, 2n, ..., then 1, n + 1, and so on."""
    places = [place for first in range(ranks) for place in range(first, len(names), ranks)]
    return [name for _, name in sorted(zip(places, names, strict=True))]


def recomputed(
    builder: Builder, shapes: Mapping[str, tuple[int, ...]], ranks: Sequence[ZeroPartition], rename: Rename
) -> None:
    """Add a ZeRO-1 or 2 group without usable mappings: its parameters are concatenated and split equally."""
    align = 2 * len(ranks)
    total = sum(math.prod(shape) for shape in shapes.values())
    size = -(-total // align) * align // len(ranks)
    at = 0
    for name, shape in shapes.items():
        elements, start = math.prod(shape), 0
        while start < elements:
            rank, inside = divmod(at + start, size)
            count = min(elements - start, size - inside)
            add(builder, ranks[rank], rename(name), shape, start, count, inside)
            start += count
        at += elements


def add(
    builder: Builder, part: ZeroPartition, name: str, shape: tuple[int, ...], start: int, count: int, at: int
) -> None:
    """Add elements [start, start + count) of a parameter, stored at `at` in the partition, for every state."""
    for state, tensor in [(FP32, part.fp32), *part.states.items()]:
        slab = tensor.flat_slab(start, start + count, at)
        builder.add(name, state, tensor.dtype, shape, slab, role="param" if state == FP32 else "optim")
    if part.momentum is not None:
        matrix = sum(part.matrices)
        part.matrices.append(math.prod(shape))
        part.check_momentum(complete=False)
        slab = part.momentum.flat_slab(start, start + count, matrix + start)
        builder.add(name, MOMENTUM, part.momentum.dtype, shape, slab, role="optim")
    if part.step is not None:
        builder.step(name, part.step)
        builder.has_plain_steps |= type(part.step) is int


def scattered(
    builder: Builder,
    group: Mapping[str, tuple[int, ...]],
    rank: int,
    world: int,
    parts: list[ZeroPartition],
    position: tuple[int, int],
) -> tuple[int, int]:
    """Add one rank's slices of a ZeRO-3 group. `position` and the result are (sub-group, offset within it).

    A parameter never spans two sub-groups. The next sub-group starts when the current one has no room for a slice.
    """
    index, at = position
    for name, shape in group.items():
        elements = math.prod(shape)
        share = -(-elements // world)
        while index < len(parts) and parts[index].fp32.elements < at + share:
            if at < parts[index].fp32.elements:
                raise CorruptError("a flat group ends inside a parameter", file=parts[index].file, name=name)
            index, at = index + 1, 0
        if index == len(parts):
            raise CorruptError(
                "the flat groups have fewer elements than the parameters",
                file=parts[-1].file if parts else "",
                name=name,
            )
        start = min(rank * share, elements)
        add(builder, parts[index], name, shape, start, min(share, elements - start), at)
        for tensor in (parts[index].fp32, *parts[index].states.values()) if elements - start < share else ():
            explain_padding(tensor, at + elements - start, at + share)
        at += share
    return index, at
