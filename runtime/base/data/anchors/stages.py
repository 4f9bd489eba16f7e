"""Exact positions in the stages of a Hugging Face stream, without any samples in them.

A stage's own state_dict() omits what it has read but not yet yielded. A position here is instead an earlier point from
which the stage can restart, with the number of outputs since. Rows that the stage held at that point are replaced by
placeholders, so a point is used only after all of those rows have left the stage.

Invariant: the library's code computes every sample. A pass runs on a shallow copy of its stage, whose inputs are
observed, and which shares the state that the dataset's state_dict() reports.
"""

import copy
import inspect
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import cached_property
from itertools import islice, repeat
from typing import Any, Final, NamedTuple

import numpy as np

from ..hugging_face import inputs_of, is_batching, stages_in
from ..loaders import END, name_of
from ..sources import Catalog
from .strands import Levels, has_mixture, has_own_position, keeps_order, running, stage_key, strand_name

Watch = Callable[[Iterator[Any]], Iterator[Any]]
"""Wraps the outputs of the last stages that repeat work when they resume."""
FINISHED: Final = "finished"
"""The position after a stage's last output. None is the position before its first."""
_SOURCE: Final = ("shard_idx", "shard_example_idx")
_COUNTERS: Final[dict[str, tuple[str, ...]]] = {
    "ExamplesIterable": _SOURCE,
    "ArrowExamplesIterable": _SOURCE,
    "RebatchedArrowExamplesIterable": (),
    "SelectColumnsIterable": (),
    "FormattedExamplesIterable": (),
    "BufferShuffledExamplesIterable": (),
    "InterleavedShardsExamplesIterable": (),
    "HorizontallyConcatenatedMultiSourcesExamplesIterable": (),
    "VerticallyConcatenatedMultiSourcesExamplesIterable": ("ex_iterable_idx",),
    "CyclingMultiSourcesExamplesIterable": ("ex_iterable_idx", "is_exhausted"),
    "RandomlyCyclingMultiSourcesExamplesIterable": (
        "bit_generator_state",
        "bit_generator_index_offset",
        "is_exhausted",
    ),
    "MappedExamplesIterable": ("previous_state_example_idx",),
    "FilteredExamplesIterable": ("previous_state_example_idx",),
    "StepExamplesIterable": ("stepped",),
    "SkipExamplesIterable": ("skipped",),
    "TakeExamplesIterable": ("taken",),
    "RepeatExamplesIterable": ("repeat_index",),
}
"""The known stages, each with the keys of its state that do not describe its inputs."""


def why_no_position(last: Any) -> str:
    """Why the stream that ends with this stage has no exact position; empty if it has one."""
    stages = stages_in(last)
    for stage in stages:
        if name_of(stage) not in _COUNTERS:
            return f"its stage {name_of(stage)} has no known position"
        if inspect.iscoroutinefunction(getattr(stage, "function", None)):
            return "it has an asynchronous map(), filter() or decode()"
        reads_all = getattr(stage, "batched", True) and (getattr(stage, "batch_size", 1) or 0) < 1
        if reads_all or getattr(stage, "is_batch_accumulate_arrow_table_function", False):
            return "it has a map() or batch() without a fixed batch size"
    return "it reads one source twice" if len(set(map(id, stages))) < len(stages) else ""


def makes_batches(last: Any) -> bool:
    """Whether the stream that ends with this stage has called batch()."""
    return any(map(is_batching, stages_in(last)))


def stays_in_first_files(stage: Any) -> bool:
    """Whether a source of this sharded stage never moves on to another file, so that a resume can skip none."""
    match name_of(stage):
        case "InterleavedShardsExamplesIterable":
            return stays_in_first_files(stage._interleaved)
        case "VerticallyConcatenatedMultiSourcesExamplesIterable" if stage.num_shards > 1:
            return False
    sources = inputs_of(stage)
    return any(map(stays_in_first_files, sources)) if sources else bool(stage.num_shards == 1)


@dataclass(slots=True)
class Bypass:
    """While it is on, the last stages of a stream yield their input rows unchanged."""

    depth: int = 0
    is_on: bool = False


class Input:
    """Takes the place of a stage for the code that reads it, and follows the latest pass over it."""

    def __init__(self, stage: Any, start: Any, watch: Watch | None, catalog: Catalog) -> None:
        """The first pass begins at the position `start`."""
        self.catalog = catalog
        self.is_mixed = has_mixture(stage)
        self._arrow: bool | None = None  # Whether the latest pass is over tables.
        self.bypass = Bypass()
        self.depth = 0
        """The number of stages after this one."""
        self._stage = stage
        self._start = start
        self._watch = watch
        self._pass: _Pass | None = None
        self._finished = False
        self.observe: Watch = iter
        """Wraps the items of each pass."""

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stage, name)

    def __iter__(self) -> Iterator[Any]:
        return self.observe(self.items(arrow=False))

    def _iter_arrow(self) -> Iterator[Any]:
        return self.observe(self.items(arrow=True))

    @property
    def iter_arrow(self) -> Callable[[], Iterator[Any]] | None:
        """The function that iterates over tables, if the stage has one."""
        return self._iter_arrow if self._stage.iter_arrow else None

    def items(self, *, arrow: bool) -> Iterator[Any]:
        """One pass, over tables or over rows."""
        start = self._start
        self._start = None
        self._finished = False
        self._arrow = arrow
        if start != FINISHED:
            stage = running(self._stage)
            self._pass = _kind_of(stage, arrow=arrow)(stage, start, self._watch, self.catalog, arrow=arrow)
            self._pass.is_mixed = self.is_mixed
            is_bypassed = self.depth < self.bypass.depth
            yield from self._pass.bypassed(self.bypass, self.depth) if is_bypassed else self._pass.outputs()
        self._finished = True

    def position(self) -> Any:
        """The position after the last item, as plain values that never change."""
        if self._finished:
            return FINISHED
        return self._start if self._pass is None else self._pass.position()

    def reached(self) -> dict[str, Levels]:
        """The position of each strand (strands.py) that this process has read, after the last item."""
        if self.is_mixed:
            return {} if self._pass is None else self._pass.reached()
        return {} if self._arrow is None else {self._name: self._levels()}

    def _levels(self) -> Levels:
        stage = self._stage
        arrow = bool(self._arrow)
        levels = {}
        if self._pass is None or has_own_position(stage, arrow=arrow):
            levels[self._key] = self.position(), vars(stage).get("batch_size") or 0
        if self._pass is not None and keeps_order(stage, arrow=arrow):
            levels |= self._pass.inputs[0]._levels()
        return levels

    @cached_property
    def _name(self) -> str:
        return strand_name(self._stage, self.catalog)

    @cached_property
    def _key(self) -> str:
        return stage_key(self._stage, self.catalog, arrow=bool(self._arrow))


class _Pass:
    """A pass over a stage that holds nothing between two outputs. A position begins with (counters, inputs)."""

    repeats_work = False
    is_mixed = False
    """Whether the user has combined sources in this stage or before it."""

    def __init__(self, stage: Any, start: Any, watch: Watch | None, catalog: Catalog, *, arrow: bool) -> None:
        self._stage = copy.copy(stage)
        self._arrow = arrow
        self._start = start
        self._keys = _COUNTERS[name_of(stage)]
        sources = inputs_of(stage)
        counters, starts = ({}, [None] * len(sources)) if start is None else start[:2]
        self._stage._state_dict.update(copy.deepcopy(counters))
        self._watch = watch if self.repeats_work or not sources else None
        inner = None if self.repeats_work else watch
        self.inputs = [Input(source, at, inner, catalog) for source, at in zip(sources, starts, strict=True)]
        if hasattr(stage, "ex_iterable"):
            self._stage.ex_iterable = self.inputs[0]
        elif sources:
            self._stage.ex_iterables = self.inputs

    def outputs(self) -> Iterator[Any]:
        return self._outputs() if self._watch is None else self._watch(self._outputs())

    def bypassed(self, bypass: Bypass, depth: int) -> Iterator[Any]:
        """Like outputs(), for a stage that turns each row into one row."""
        source = self.inputs[0]
        source.bypass = bypass
        source.depth = depth + 1
        rows = iter(source)
        source.observe = lambda _: rows
        outputs = self.outputs()
        while (item := next(rows if bypass.is_on else outputs, END)) is not END:
            yield item

    def _outputs(self) -> Iterator[Any]:
        outputs: Iterator[Any] = iter(self._stage._iter_arrow() if self._arrow else self._stage)
        return outputs

    def _counters(self) -> dict[str, Any]:
        return {key: copy.copy(self._stage._state_dict[key]) for key in self._keys}

    def position(self) -> tuple[Any, ...]:
        return self._counters(), [source.position() for source in self.inputs]

    def reached(self) -> dict[str, Levels]:
        return {name: levels for source in self.inputs for name, levels in source.reached().items()}


class _Interleaving(_Pass):
    """Threads read ahead in each input, so the position after an item is queued until that item is yielded."""

    repeats_work = True

    def _outputs(self) -> Iterator[Any]:
        self._positions = [source.position() for source in self.inputs]
        self._reached: dict[str, Levels] = {}
        repeats = self._stage.stopping_strategy == "all_exhausted"
        queues = [self._queue_of(source) for source in self.inputs]
        choices = self._stage._get_indices_iterator()
        self._stage._get_indices_iterator = lambda: map(self._choose, choices)
        for item in super()._outputs():
            position, reached = queues[self._chosen].popleft()
            restarted = self._stage._state_dict["previous_states"][self._chosen] is None
            self._positions[self._chosen] = None if restarted else position
            self._reached |= {name: {} for name in reached} if restarted and repeats else reached
            yield item

    def _choose(self, index: int) -> int:
        self._chosen = index
        return index

    def _queue_of(self, source: Input) -> deque[Any]:
        queue: deque[Any] = deque()

        def observe(items: Iterator[Any]) -> Iterator[Any]:
            for item in items:
                queue.append((source.position(), source.reached() if self.is_mixed else {}))
                yield item

        source.observe = observe
        return queue

    def position(self) -> tuple[Any, ...]:
        return self._counters(), list(self._positions)

    def reached(self) -> dict[str, Levels]:
        return dict(self._reached)


class _Point(NamedTuple):
    """A moment at which a stage asked for input."""

    position: tuple[Any, ...]
    outputs: int
    held: int
    """The number of rows that the stage had read but not yielded."""
    generator: Any


class _Blocks(_Pass):
    """The stage reads a block of items, and yields all outputs for it before it reads the next."""

    repeats_work = True
    _held: int

    def _outputs(self) -> Iterator[Any]:
        skip, self._held = (0, 0) if self._start is None else self._start[2:4]
        self._count = 0
        self.inputs[0].observe = self._observed
        return islice(map(self._counted, super()._outputs()), skip, None)

    def _counted(self, item: Any) -> Any:
        self._count += 1
        return item

    def _observed(self, items: Iterator[Any]) -> Iterator[Any]:
        stage = self._stage
        size = stage.batch_size if getattr(stage, "batched", False) and not stage.iter_arrow else 1
        self._point = self._here()
        for number, item in enumerate(items, 1):
            yield item
            if number % size == 0:
                self._point = self._here()

    def _here(self, generator: Any = None) -> _Point:
        return _Point(super().position(), self._count, self._held, generator)

    def position(self) -> tuple[Any, ...]:
        point = self._point
        return *point.position, self._count - point.outputs, point.held, point.generator


class _Rebatching(_Blocks):
    """The stage carries rows over from one input to the next. They all leave with its next output."""

    def _observed(self, items: Iterator[Any]) -> Iterator[Any]:
        missing = self._held
        point = self._candidate()
        for key, value in items:
            rows = len(value) if self._arrow and self.inputs[0].iter_arrow else 1
            if rows and point is not None:
                self._accept(point)
            if rows and missing:
                yield from self._placeholders(key, value, missing)
                missing = 0
            self._held += rows
            yield key, value
            point = self._candidate()

    def _placeholders(self, key: Any, value: Any, rows: int) -> Iterator[Any]:
        if self._arrow and self.inputs[0].iter_arrow:
            return iter([(key, value.take(np.arange(rows) % len(value)))])
        return repeat((key, value), rows)

    def _candidate(self) -> _Point | None:
        self._held %= self._stage.batch_size
        return self._here()

    def _accept(self, point: _Point) -> None:
        """The stage can restart at `point`, because an input follows from which placeholders can be made."""
        self._point = point


class _Shuffling(_Rebatching):
    """In each round, the stage fills its buffer, permutes it, and keeps half of it. This object is its generator.

    It restarts at the round in which the oldest row in the buffer was read, about log2(buffer_size) rounds ago.
    """

    def _outputs(self) -> Iterator[Any]:
        self._generator = copy.deepcopy(self._stage.generator)
        if self._start is not None and self._start[4] is not None:
            self._generator.bit_generator.state = self._start[4]
        self._stage.generator = self
        outputs = super()._outputs()
        self._points: list[_Point] = []
        self._origins = np.zeros(0, dtype=np.int64)  # For each row that was kept, the index of its round's point.
        self._round_begins = True
        return outputs

    def __deepcopy__(self, memo: Any) -> _Shuffling:
        return self

    def permutation(self, rows: int) -> Any:
        order = self._generator.permutation(rows)
        origins = np.concatenate([self._origins, np.full(rows - len(self._origins), len(self._points) - 1)])
        oldest = int(origins.min())
        del self._points[:oldest]
        self._point = self._points[0]
        self._held = min(rows, self._stage.buffer_size // 2)
        self._origins = origins[order[rows - self._held :]] - oldest
        self._round_begins = True
        return order

    def _candidate(self) -> _Point | None:
        return self._here(self._generator.bit_generator.state) if self._round_begins else None

    def _accept(self, point: _Point) -> None:
        self._points.append(point)
        self._round_begins = False


def _kind_of(stage: Any, *, arrow: bool) -> type[_Pass]:
    match name_of(stage):
        case "BufferShuffledExamplesIterable":
            return _Shuffling
        case "CyclingMultiSourcesExamplesIterable" | "RandomlyCyclingMultiSourcesExamplesIterable":
            return _Interleaving
        case "RebatchedArrowExamplesIterable" if arrow:
            return _Rebatching
        case "FormattedExamplesIterable" if not arrow and stage.ex_iterable.iter_arrow:
            return _Blocks
        case "MappedExamplesIterable" | "FilteredExamplesIterable" if not arrow and (stage.batched or stage.iter_arrow):
            return _Blocks
    return _Pass
