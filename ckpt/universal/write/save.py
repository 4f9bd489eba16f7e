"""Assembles the parts of a sealed snapshot, held by many ranks, into a checkpoint in one pass.

    stage 0, replica 0:  w [0, 500)  exp_avg [0, 500)      ┐
    stage 0, replica 1:  w [500, 900) ...                  ├──▶ save_universal() ──▶ runs/step-00000100
    stage 1:             ...                               ┘

Each part describes itself, so its origin does not matter. Elements that several parts hold are taken from the first
one. Apart from the parts, memory use is a few blocks. A part's data may be a function, which is called from any writer
thread when the bytes are needed. This runs in one process, so parts on other hosts must be fetched to it.
"""

from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Final

from ...dtypes import ITEM_BYTES
from ...selection import Selection, tiles_of
from ..chunks import Buffer
from ..disk import Disk
from ..errors import CorruptError, IncompleteError, UsageError
from ..geometry import Tile, copies, flat_of, flat_tiles, full_box, pieces_of, volume
from ..model import Checkpoint, Role, TensorState
from ..strided import copy
from .staging import WriteOptions
from .writer import Details, Writer

GATHERED_BYTES: Final = 16 << 20
"""Shards that are not flat ranges are rearranged in blocks of this size."""


@dataclass(frozen=True, slots=True)
class Part:
    """Elements [start, stop) of one state of one parameter."""

    name: str
    state: str
    dtype: str
    shape: tuple[int, ...]
    start: int
    stop: int
    data: Buffer | Callable[[], Buffer]
    role: Role = "param"
    selection: Selection | None = None
    """See Piece. Either all non-empty parts of a tensor have a selection, or none."""

    @property
    def tensor(self) -> TensorState:
        """The full tensor that this part belongs to."""
        return TensorState(self.name, self.state, self.dtype, self.shape, role=self.role)


Chosen = list[tuple[Part, int, int]]
"""(part, start, stop) for each range of elements and the part that supplies it."""
Source = tuple[Sequence[Tile], Callable[[], Buffer]]
"""The tiles of a dense buffer, and a function that returns the buffer."""


def save_universal(
    root: Path | str,
    parts: Sequence[Part],
    details: Details | None = None,
    options: WriteOptions | None = None,
    disk: Disk | None = None,
) -> Checkpoint:
    """Write the parts as one checkpoint at `root`. If they leave a gap, raise IncompleteError before writing."""
    with Writer(root, options, disk) as writer:
        put_parts(writer, parts)
        return writer.commit(details)


def choose_parts(parts: Sequence[Part]) -> dict[TensorState, Chosen]:
    """Choose sorted, disjoint ranges of the parts that cover each tensor. Raises IncompleteError for a gap."""
    return {
        plan: _disjoint(plan, members if members[0].selection is None else _in_rows(plan, members))
        for plan, members in by_tensor(parts).items()
    }


def by_tensor(parts: Sequence[Part]) -> dict[TensorState, list[Part]]:
    """Group the parts by their tensor, the empty ones last. Raises CorruptError if they describe it differently."""
    plans: dict[tuple[str, str], TensorState] = {}
    held: dict[tuple[str, str], list[Part]] = {}
    for part in parts:
        key, plan = (part.name, part.state), part.tensor
        if plans.setdefault(key, plan) != plan:
            raise CorruptError(
                "two parts of one tensor disagree on its dtype, shape or role", name=part.name, state=part.state
            )
        held.setdefault(key, []).append(part)
    return {plans[key]: sorted(members, key=lambda part: part.start == part.stop) for key, members in held.items()}


def distinct_shards(plan: TensorState, parts: Sequence[Part]) -> list[Part]:
    """Return the first part with each selection. Raises IncompleteError unless they cover the tensor.

    The shards of one layout are either equal or disjoint.
    """
    first: dict[Selection | None, Part] = {}
    for part in parts:
        first.setdefault(part.selection, part)
    if missing := plan.elements - sum(part.stop for part in first.values()):
        raise IncompleteError("elements are missing", name=plan.name, state=plan.state, missing=missing)
    return [part for part in first.values() if part.selection is not None]


def _in_rows(plan: TensorState, parts: Sequence[Part]) -> list[Part]:
    """Replace parts that have selections with flat parts, whose bytes are gathered when they are needed."""
    shards, item = distinct_shards(plan, parts), ITEM_BYTES[plan.dtype]
    sources = [(tiles_of(one.selection or ()), partial(bytes_of, one, 0, one.stop)) for one in shards]
    blocks = (flat_of(box, plan.shape) for box in pieces_of(full_box(plan.shape), GATHERED_BYTES // item))
    found = []
    for start, stop in filter(None, blocks):
        data = partial(gathered, sources, flat_tiles((start, stop), plan.shape), item)
        found.append(replace(parts[0], start=start, stop=stop, data=data, selection=None))
    return found


def put_parts(writer: Writer, parts: Sequence[Part], on_block: Callable[[], None] = lambda: None) -> None:
    """Begin a write, and put several tensors at once. An error, also from `on_block`, aborts the rest."""

    def put(ranges: Chosen) -> None:
        for part, start, stop in ranges:
            if any(low < stop and start < high for low, high in writer.missing(part.name, part.state)):
                data = bytes_of(part, start, stop)
                item = ITEM_BYTES[part.dtype]
                for low in range(start, stop, GATHERED_BYTES // item):
                    on_block()
                    block = data[(low - start) * item :][:GATHERED_BYTES]
                    writer.put(part.name, part.state, block, (low, low + len(block) // item))

    chosen = choose_parts(parts)
    writer.begin(chosen)
    # A file takes one write at a time, so all files advance together.
    placed = writer.stage.layout.states
    order = sorted(chosen, key=lambda plan: placed[plan.key].slabs[0].span.offset)
    with ThreadPoolExecutor(writer.options.jobs, thread_name_prefix="checkpoint-save") as pool:
        list(pool.map(put, [chosen[plan] for plan in order]))


def _disjoint(plan: TensorState, parts: list[Part]) -> Chosen:
    """Choose sorted, disjoint ranges of the parts that cover one tensor."""
    elements, reached = plan.elements, 0
    found: Chosen = []
    for part in sorted(parts, key=lambda part: (part.start, -part.stop)):
        if not 0 <= part.start <= part.stop <= elements:
            raise UsageError(
                "a part is outside its tensor", name=plan.name, state=plan.state, range=(part.start, part.stop)
            )
        if part.start > reached:
            break
        if part.stop > reached:
            found.append((part, reached, part.stop))
            reached = part.stop
    if reached < elements:
        later = min((part.start for part in parts if part.start > reached), default=elements)
        raise IncompleteError("elements are missing", name=plan.name, state=plan.state, missing=[(reached, later)])
    return found


def bytes_of(part: Part, start: int, stop: int) -> memoryview:
    """Return the bytes of elements [start, stop) of the part's tensor."""
    data = memoryview(part.data() if callable(part.data) else part.data)
    item = ITEM_BYTES[part.dtype]
    if data.nbytes != (part.stop - part.start) * item:
        raise UsageError("a part's size does not match its range", name=part.name, state=part.state, bytes=data.nbytes)
    return data.cast("B")[(start - part.start) * item : (stop - part.start) * item] if data.nbytes else memoryview(b"")


def gathered(sources: Sequence[Source], targets: Sequence[Tile], item: int) -> memoryview:
    """Return a dense buffer with the tiles `targets`, filled from `sources`. `item` is the size of an element."""
    made = memoryview(bytearray(item * sum(volume(tile.box) for tile in targets)))
    for tiles, data in sources:
        for one in copies(tiles, targets):
            copy(data(), one.source, made, one.target, one.dims, item)
    return made
