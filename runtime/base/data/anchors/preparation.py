"""Lets each rank of a Trainer tokenize and collate only its own microbatches of a Hugging Face stream.

    every rank     files ▸ filter() ▸ shuffle() ▸ rows of a microbatch
    its readers    the last map() calls ▸ the format ▸ the collator

Every rank still reads all rows, so a stream's position does not depend on the layout. Invariant: a reader skips the
preparation only if the script has declared the rows independent, and EAGER_BATCHES have drawn no random numbers.
"""

import copy
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Any, Final, TypedDict, TypeGuard

import numpy as np
import torch

from ...device import rng
from ...state.digest import digest
from ..hugging_face import stages_in, streams_in
from ..loaders import has_independent_rows, name_of
from ..workers import is_plain_collator, unchanged

EAGER_BATCHES: Final = 2
UNDECLARED: Final = "the stream does not have `independent_rows = True`"
NOT_LAST: Final = "it has a map() that is batched, takes indices or comes before another kind of stage"
_PLAIN: Final = (type(None), bool, int, float, str, bytes, np.generic, np.ndarray, torch.Tensor)


class Unprepared(TypedDict):
    """The rows of a microbatch. It is a dictionary so that it can be sent to another rank."""

    holdfast_rows: Any
    digest: int
    worker: int
    number: int
    """Its place among the batches of its worker in this epoch."""
    batch: Any
    """None unless a worker has prepared it."""


def is_unprepared(item: Any) -> TypeGuard[Unprepared]:
    """Whether an item of a stream still needs Preparation.batch()."""
    return type(item) is dict and "holdfast_rows" in item


def is_plain(rows: Any) -> bool:
    """Whether rows can be compared and sent between processes, unlike an open image or an audio decoder."""
    if isinstance(rows, dict):
        return all(map(is_plain, rows.values()))
    if isinstance(rows, (list, tuple)):
        return all(isinstance(row, _PLAIN) or is_plain(row) for row in rows)
    return isinstance(rows, _PLAIN)


def _works_by_row(stage: Any) -> bool:
    if name_of(stage) == "MappedExamplesIterable":
        return not (stage.batched or stage.with_indices or stage.iter_arrow)
    is_projection = name_of(stage) in ("FormattedExamplesIterable", "SelectColumnsIterable")
    return is_projection and not stage.ex_iterable.iter_arrow


def _last_maps(stage: Any) -> list[Any]:
    """The last stages that turn each row into one row, from the end back to the first map() among them."""
    found = []
    while _works_by_row(stage):
        found.append(stage)
        stage = stage.ex_iterable
    while found and name_of(found[-1]) != "MappedExamplesIterable":
        found.pop()
    return found


class _Rows:
    """Takes the place of a stage's input."""

    iter_arrow = None

    def __init__(self, replaced: Any, rows: list[Any]) -> None:
        self.is_typed = replaced.is_typed
        self._rows = rows

    def __iter__(self) -> Iterator[Any]:
        return enumerate(self._rows)


class Preparation:
    """The last steps from rows to a microbatch. A loader's workers have copies, which share the forecast."""

    def __init__(self, stream: Any, collate: Callable[[Any], Any], *, workers: int, microbatches: int) -> None:
        last = type(stream)._prepare_ex_iterable_for_iteration(copy.copy(stream))
        self._stages = _last_maps(last)
        self._collate = collate
        self.depth = len(self._stages)
        """The number of stages that a reader passes over."""
        self.is_partial = any(name_of(stage) == "MappedExamplesIterable" for stage in stages_in(last)[self.depth :])
        """Whether every rank still runs some map()."""
        self.saves_work = bool(self.depth) or not is_plain_collator(collate)
        self.is_declared = has_independent_rows(stream)
        self._wanted = torch.zeros(microbatches, dtype=torch.bool)
        # For each worker: the number of a batch, its index among all microbatches, and the distance to its next.
        self._forecast = torch.tensor([(0, worker, workers) for worker in range(workers)], dtype=torch.int64)
        if workers:
            self._wanted.share_memory_()
            self._forecast.share_memory_()

    @staticmethod
    def of(loader: Any, microbatches: int) -> Preparation | None:
        """None unless it is a Hugging Face stream, or a loader over one whose functions can run in any process."""
        stream = getattr(loader, "dataset", loader)
        if not any(found is stream for found in streams_in(stream)) or getattr(loader, "worker_init_fn", None):
            return None
        collate = getattr(loader, "collate_fn", unchanged)
        return Preparation(stream, collate, workers=getattr(loader, "num_workers", 0), microbatches=microbatches)

    def item(self, rows: Any, worker: int, number: int) -> Unprepared:
        """Pack the rows of a microbatch. A worker prepares those that its rank will probably request."""
        item = Unprepared(holdfast_rows=rows, digest=digest(rows), worker=worker, number=number, batch=None)
        if len(self._forecast):
            known, index, distance = self._forecast[worker].tolist()
            if self._wanted[(index + (number - known) * distance) % len(self._wanted)]:
                item["batch"] = self.batch(item)
        return item

    def batch(self, item: Unprepared) -> Any:
        """The microbatch. A function that draws only for rare rows gets the same numbers on every rank."""
        if item["batch"] is not None:
            return item["batch"]
        with rng.seeded(torch.device("cpu"), rng.key(item["digest"], item["number"])):
            return self.prepared(copy.deepcopy(item["holdfast_rows"]))

    def prepared(self, rows: Any) -> Any:
        """Run the library's own stages and the collator on a list of rows, or on one row that is a microbatch."""
        samples = rows if isinstance(rows, list) else [rows]
        for stage in map(copy.copy, reversed(self._stages)):
            stage.ex_iterable = _Rows(stage.ex_iterable, samples)
            stage._state_dict = None
            samples = [sample for _, sample in stage]
        return self._collate(samples if isinstance(rows, list) else samples[0])

    def want(self, microbatches: Collection[int]) -> None:
        """Set the microbatches that this rank requests in each step."""
        self._wanted.copy_(torch.tensor([index in microbatches for index in range(len(self._wanted))]))

    def received(self, items: Mapping[int, Unprepared]) -> None:
        """Correct the forecast from a step's items, by their index among all microbatches."""
        for index, item in items.items() if len(self._forecast) else ():
            known, before, distance = self._forecast[item["worker"]].tolist()
            if item["number"] == known + 1:
                distance = index - before
            self._forecast[item["worker"]] = torch.tensor([item["number"], index, distance])
