"""Reads the batches of an iterable dataset as torch does, in a worker or without one, and marks some of them.

A mark describes the moment before a batch. To resume, the reader goes to its latest mark, checks that batch's digest,
and drops the batches that were already used. If the digest differs, it reads from the start of the epoch instead.

Invariant: a mark is made only while the samples before it cannot affect those after it, except through the position.
The reader therefore stops marking when a function keeps state, or when work that a resume repeats draws random numbers.

A batch without a digest gets no mark either. That is so for a nested tensor, unless it has `layout=torch.jagged`.
"""

import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import nullcontext, suppress
from dataclasses import dataclass, field
from typing import Any, Final

import numpy as np
import torch
from torch.utils.data import IterableDataset, get_worker_info

from holdfast.proto.errors import ConfigError
from holdfast.proto.log import terminal

from ...state.value_bytes import from_bytes, to_bytes
from ..generators import Generators, States, changed, of_process
from ..hugging_face import forget_loaded_state
from ..loaders import END, has_independent_rows, has_state
from ..phases import START_OVER
from .attempt import Attributes, batch_digest
from .cursor import Cursor, why_no_cursor
from .preparation import EAGER_BATCHES, Preparation, is_plain, is_unprepared
from .stages import Bypass
from .strands import MisplacedError, Reached

MARK_ARRAY_BYTES: Final = 1 << 16
"""The largest array in the state of a stream."""
MARK_EVERY: Final = 16
"""The number of a worker's batches from one mark to the next."""
LAST_MARK: Final = "last mark"
"""The key under which an epoch's last mark is stored with the generators that a worker carries to the next."""
BEGINNING: Final = "beginning"
"""The key for the digest of the position before the job's first epoch."""
_DRAWS: Final = "it draws from a global random generator, other than for each sample in its last map() or filter()"
_KEEPS_STATE: Final = "one of its functions or the collator uses a variable that changes, or the heuristics are off"
_PREPARATION_DRAWS: Final = "its functions or the collator draw random numbers"
_HAS_OBJECTS: Final = "its rows hold objects such as decoded images"
_MISFITS: Final = (LookupError, TypeError, ValueError, AttributeError, NotImplementedError)
"""The errors of a position from other stages, or of a load_state_dict() that the script itself never calls."""
_READ_AGAIN: Final = "the data stream %s at its saved position, so it is read from the start of the epoch"


@dataclass(frozen=True, slots=True)
class Batching:
    """How samples become batches. Without a `size`, each sample is one."""

    size: int | None
    drop_last: bool
    collate: Callable[[Any], Any]
    preparation: Preparation | None = None
    """Lets the reader leave the last steps of a batch to the rank that needs it."""


@dataclass(frozen=True, slots=True)
class Note:
    """What a reader sends along with a batch."""

    worker: int
    has_batch: bool = True
    mark: bytes | None = None
    reason: str = ""
    """Why the reader makes no more marks in this epoch."""
    read_s: float = 0.0
    rereads_files: bool = False
    differs: bool = False
    """Whether a resume could not reproduce the batch of its mark."""
    why_prepared: str = ""
    """Why the reader prepares every batch, although it has a Preparation."""
    final_states: States = field(default_factory=dict)
    """After the last batch: the generators that this process has advanced, LAST_MARK and BEGINNING."""
    reached: Reached | None = None
    """The position of the sources after the batch; None if the reader cannot follow them."""
    refusal: str = ""
    """Why a source cannot continue after a change of data."""


class _Epoch:
    """One pass over the dataset."""

    def __init__(self, dataset: Any, batching: Batching, initial: States, continued: Reached) -> None:
        """`initial` has the states that the generators of a restarted worker have too."""
        info = get_worker_info()
        self.worker = 0 if info is None else info.id
        self._in_worker = info is not None
        self._dataset = dataset
        self._batching = batching
        self._initial = initial
        self._generators = Generators(of_process(torch.device("cpu")))
        self._reason = why_no_cursor(dataset)
        self._bypass = Bypass(batching.preparation.depth if batching.preparation else 0)
        self._why_prepared = ""
        self._cursor = None if self._reason else Cursor(dataset, self._watched, self._bypass, continued)
        self._following: Any = nullcontext if self._cursor is None else self._cursor.following
        self._function_state: list[Any] | None = None
        self._first = self._position()
        self._count = 0
        self._draws = False  # Whether the dataset has drawn from a global generator.
        self._watching = True
        self._samples: Iterator[Any] = iter(())
        self._last_mark: bytes | None = None
        self.differs = False
        self.problem = "yields another batch"
        """What the dataset does at a mark for which go_to() has returned None."""

    def begin(self) -> None:
        """Start at the first sample."""
        before = self._generators.get()
        with self._following():
            self._samples = iter(self._dataset)
        if before != self._generators.get():
            self._reason = self._reason or _DRAWS

    def _position(self) -> Any:
        if self._cursor is None or self._reason:
            return None
        try:
            return self._cursor.position()
        except Exception as error:  # The script itself may never call it, so it must not end the job.
            self._reason = f"its state_dict() raises {error!r}"
            return None

    def _watched(self, items: Iterator[Any]) -> Iterator[Any]:
        while self._watching:
            before = self._generators.get()
            item = next(items, END)
            if before != self._generators.get():
                self._reason = _DRAWS
            if item is END:
                return
            yield item
        yield from items

    def _fetch(self) -> Any:
        size = self._batching.size
        with self._following():
            if size is None:
                return next(self._samples, END)
            samples: list[Any] = []
            # Not islice(), whose call of iter() would reset a dataset that is its own iterator.
            while len(samples) < size and (sample := next(self._samples, END)) is not END:
                samples.append(sample)
        if len(samples) < size:
            self._samples = iter(())
        return END if len(samples) < (size if self._batching.drop_last else 1) else samples

    def read(self) -> tuple[Any, Note] | None:
        """The next batch, or None after the last."""
        began = time.perf_counter()
        # Without workers, training draws between two batches, so only a marked batch can repeat its random numbers.
        is_due = self._count % MARK_EVERY == 0 or (self._draws and not self._in_worker)
        position = self._position() if is_due and self._count else self._first
        before = {} if self._reason else self._generators.get()
        self._decide_bypass()
        if (samples := self._fetch()) is END:
            return None
        if self._cursor is not None and not self._reason and before != self._generators.get():
            self._draws = True
            if self._cursor.is_users or not self._watching:
                self._reason = _DRAWS
        self._watching = self._draws and not self._reason
        batch = self._batch_of(samples)
        if self._batching.preparation and self._count < EAGER_BATCHES and before != self._generators.get():
            self._why_prepared = self._why_prepared or _PREPARATION_DRAWS
        mark = self._mark(position, before, batch) if is_due and not self._reason else None
        self._last_mark = mark or self._last_mark
        self._count += 1
        read_s = time.perf_counter() - began
        rereads_files = self._cursor is not None and self._cursor.rereads_files
        return batch, Note(
            self.worker,
            mark=mark,
            reason=self._reason,
            read_s=read_s,
            rereads_files=rereads_files,
            differs=self.differs,
            why_prepared=self._why_prepared,
            reached=None if self._cursor is None else self._cursor.reached(),
        )

    def _decide_bypass(self) -> None:
        preparation = self._batching.preparation
        if preparation is None or self._cursor is None:
            return
        self._why_prepared = self._reason or self._why_prepared
        if self._why_prepared or self._count == EAGER_BATCHES:
            self._bypass.is_on = preparation.saves_work and preparation.is_declared and not self._why_prepared

    def _batch_of(self, samples: Any) -> Any:
        preparation = self._batching.preparation
        if preparation is None or not self._bypass.is_on:
            return self._batching.collate(samples)
        if not is_plain(samples):
            self._why_prepared = _HAS_OBJECTS
            return preparation.prepared(samples)
        return preparation.item(samples, self.worker, self._count)

    def _has_digest(self, batch: Any, expected: int) -> bool:
        """A mark has the digest of the rows if its reader has skipped their preparation, and else of the batch."""
        if not is_unprepared(batch):
            return batch_digest(batch) == expected
        assert self._batching.preparation is not None
        return batch["digest"] == expected or batch_digest(self._batching.preparation.batch(batch)) == expected

    def _mark(self, position: Any, before: States, batch: Any) -> bytes | None:
        assert self._cursor is not None
        function_state = self._cursor.function_state(self._batching.collate)
        if self._function_state is None:  # Not before the first batch, in which functions load what they need.
            self._function_state = function_state
        if function_state != self._function_state:
            self._reason = _KEEPS_STATE
            return None
        states = changed(self._initial if self._in_worker else self._generators.get(), before)
        try:
            expected = batch["digest"] if is_unprepared(batch) else batch_digest(batch)
        except Exception as error:  # A batch can be anything, such as a nested tensor or a list that contains itself.
            self._reason = f"its batches cannot be compared ({type(error).__name__})"
            return None
        try:
            bypassed = (True,) if self._bypass.is_on else ()
            return to_bytes((self._count, position, states, expected, *bypassed), _is_small_array)
        except ConfigError:
            self._reason = "its state has values other than numbers, strings, lists, dictionaries and small arrays"
            return None

    def go_to(self, mark: bytes) -> tuple[Any, Note] | None:
        """Start at a mark, and return its batch. If that differs, undo all changes to the dataset and return None."""
        if (cursor := self._cursor) is None:
            self.problem = f"cannot begin ({self._reason})"
            return None
        found = self._generators.get()
        attributes = Attributes(self._dataset if cursor.is_users else None)
        self._count, position, states, expected, *bypassed = from_bytes(mark)
        self._bypass.is_on = bool(bypassed) and self._batching.preparation is not None
        try:
            with cursor.following():
                self._samples = cursor.samples(position, is_start=not self._count)
            self._generators.put(states)
            if (marked := self.read()) is not None and self._has_digest(marked[0], expected):
                self._bypass.is_on &= has_independent_rows(self._dataset)  # The mark may be from an earlier launch.
                return marked
        except _MISFITS as error:
            self.problem = f"raises {error!r}"
        self.close()
        with suppress(*_MISFITS):  # The attributes are restored without the user's code.
            cursor.load(self._first)
        attributes.restore()
        self._generators.put(found)
        return None

    def finish_from(self, previous: States) -> None:
        """Repeat the end of the previous epoch, in which a dataset may count its passes or reshuffle.

        A state that the script has prepared for this epoch is kept. Persistent workers never receive such a state.
        """
        if self._cursor is None or not self._cursor.counts_own_epochs:
            return
        if self._in_worker or previous[BEGINNING] == self._beginning():
            with self._generators.preserved():
                if self.go_to(previous[LAST_MARK]) is not None:
                    deque(iter(self.read, None), maxlen=0)

    def _beginning(self) -> bytes:
        return str(batch_digest(self._first)).encode()

    def read_to(self, count: int, last: tuple[Any, Note] | None) -> tuple[Any, Note] | None:
        """Read until `count` batches have passed, and return the last of them, which may already be `last`."""
        while self._count < count and (last := self.read()) is not None:
            pass
        return last

    def check(self, mark: bytes) -> tuple[Any, Note] | None:
        """Read up to the batch of a mark and return it. Warn if it differs."""
        count, _, _, expected, *_ = from_bytes(mark)
        marked = self.read_to(count + 1, None)
        if marked is None or not self._has_digest(marked[0], expected):
            self.differs = True
            terminal.warning(
                "the data stream also yields other batches from the start of the epoch, so samples may be repeated "
                "or skipped: its files, its seed or its division among the ranks have changed. If that is intended, "
                + START_OVER
            )
        return marked

    @property
    def final_states(self) -> States:
        """What a new process needs in order to begin the next epoch."""
        states = changed(self._initial, self._generators.get()) if self._in_worker else {}
        if self._cursor is not None and self._cursor.is_users and self._last_mark and not self._reason:
            states[LAST_MARK] = self._last_mark
            states[BEGINNING] = self._beginning()
        return states

    def close(self) -> None:
        """Release the dataset's iterator, which may have threads and open files."""
        self._samples = iter(())


class MarkingReader(IterableDataset[Any]):
    """The dataset that torch's iterator sees. It yields (batch, Note)."""

    def __init__(
        self, dataset: Any, batching: Batching, anchor: Any, carried: dict[int, States], continued: list[Reached]
    ) -> None:
        """The first pass resumes from `anchor`. For `carried` and `continued`, see Anchors in loader.py."""
        self._continued = continued
        self._strands: Reached = {}  # Those with which this reader's current epoch has begun.
        self.dataset = dataset
        self._batching = batching
        self._anchor = anchor
        self._carried = carried
        self._initial: States = {}

    def __iter__(self) -> Iterator[Any]:
        anchor = self._anchor
        self._anchor = None
        info = get_worker_info()
        if not self._initial and info is not None:
            generators = Generators(of_process(torch.device("cpu")))
            self._initial = generators.get()
            generators.put(self._carried.get(info.id, {}))
        if anchor is not None and any(anchor["marks"]):
            forget_loaded_state(self.dataset)  # A restarted script may have loaded its own, older checkpoint.
        worker = 0 if info is None else info.id
        previous = self._carried.get(worker, {})
        self._strands = self._continued[worker] if self._continued else {}
        self._carried = {}
        self._continued = []
        return self._items(self._begin(previous) if anchor is None else self._epoch(), anchor, previous)

    def _epoch(self) -> _Epoch:
        return _Epoch(self.dataset, self._batching, self._initial, self._strands)

    def _begin(self, previous: States) -> _Epoch:
        """Start at the first sample. `previous` is the end of an epoch that this dataset has not been through."""
        if LAST_MARK in previous:
            self._epoch().finish_from(previous)
        epoch = self._epoch()
        epoch.begin()
        return epoch

    def _items(self, epoch: _Epoch, anchor: Any, previous: States) -> Iterator[Any]:
        worker = epoch.worker
        try:
            if anchor is not None:
                mark = anchor["marks"][worker]
                if mark is None:
                    epoch = self._begin(previous)
                    last = None
                elif (last := epoch.go_to(mark)) is None:
                    terminal.warning(_READ_AGAIN, epoch.problem)
                    epoch = self._begin(previous)
                    last = epoch.check(mark)
                last = epoch.read_to(anchor["counts"][worker], last)
                if worker < anchor["last"]:  # torch always begins with worker 0.
                    yield 0, Note(worker, has_batch=False)
                elif worker == anchor["last"] and last is not None:
                    yield last
            yield from iter(epoch.read, None)
            if (states := epoch.final_states) or epoch.differs:
                yield 0, Note(worker, has_batch=False, final_states=states, differs=epoch.differs)
        except MisplacedError as error:  # An exception from a worker would carry its traceback as text.
            yield 0, Note(worker, has_batch=False, refusal=str(error))
        finally:
            epoch.close()

    def state_dict(self) -> Any:
        """The dataset's state, which torchdata's loader reports as part of its own."""
        return self.dataset.state_dict() if has_state(self.dataset) else None

    def load_state_dict(self, state: Any) -> None:
        """See state_dict()."""
        self.dataset.load_state_dict(state)


def _is_small_array(value: object) -> bool:
    if type(value) is torch.Tensor:
        try:
            value = value.numpy()
        except TypeError, RuntimeError:  # numpy has no such dtype, layout or device.
            return False
    return type(value) is np.ndarray and value.dtype.kind in "biufc" and value.nbytes <= MARK_ARRAY_BYTES
