"""The anchor of a loader over a stream: for each worker, the number of batches received and its latest mark.

The user's loader creates its own iterator and workers. Only their dataset is replaced, by a MarkingReader, whose notes
are removed before a batch leaves the iterator. An anchor's keys are stored. Invariant: an anchor is never modified, and
a mark stays the same `bytes` object until its worker sends the next.
"""

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from torch.utils.data import DataLoader, IterableDataset, IterDataPipe

from ... import torch_compat
from ..generators import States
from ..hugging_face import streams_in
from ..loaders import END, is_plain_loader, is_torchdatas
from ..phases import cannot_continue
from ..rereading import FEW_FILES, RereadCost
from ..workers import WorkerInit, unchanged
from .cursor import why_no_cursor
from .preparation import Preparation
from .reader import BEGINNING, Batching, MarkingReader, Note
from .strands import Reached, of_sources


def can_anchor(loader: Any) -> bool:
    """Whether it is a stream, or a loader that passes on the batches of one in a fixed order."""
    if not isinstance(loader, DataLoader):
        streams = streams_in(loader)
        return bool(streams) and (isinstance(loader, IterableDataset) or streams[0] is loader)
    is_known = is_plain_loader(loader) or is_torchdatas(loader)
    is_stream = isinstance(loader.dataset, IterableDataset) and not isinstance(loader.dataset, IterDataPipe)
    return is_known and is_stream and getattr(loader, "in_order", True)


class Tally:
    """Makes anchors from notes. The iterator refers to it, so a reference to the loader would keep workers alive."""

    def __init__(self, loader: Any) -> None:
        self.shape: list[Any] = [loader.num_workers, loader.batch_size] if isinstance(loader, DataLoader) else [0, None]
        self.latest: Any = None
        """The anchor after the last batch that was read; None before an epoch's first."""
        self.reached: list[Reached] | None = []
        """For each reader, the position of its sources after that batch. None if they cannot be followed."""
        self.final_states: dict[int, States] = {}
        self.repeats = False
        """Whether the next batch is already counted."""
        self.differs = False
        """Whether a reader could not reproduce the batch of the mark from which it resumed."""
        self.why_prepared = ""
        """See Note."""
        self._cost = RereadCost(loader)

    def next_batch(self, next_item: Callable[[], Any]) -> Any:
        """Receive items until one has a batch."""
        while True:
            batch, note = next_item()
            if self.receive(note):
                return batch

    def receive(self, note: Note) -> bool:
        """Update the anchor, and return whether the note comes with a batch."""
        if note.refusal:
            raise cannot_continue(note.refusal)
        self.differs |= note.differs
        self.why_prepared = self.why_prepared or note.why_prepared
        if not note.has_batch:
            if note.final_states:
                self.final_states[note.worker] = note.final_states
            return False
        readers = max(self.shape[0], 1)
        counts = list(self.latest["counts"]) if self.latest else [0] * readers
        marks = list(self.latest["marks"]) if self.latest else [None] * readers
        counts[note.worker] += not self.repeats
        self.repeats = False
        if note.mark or note.reason:
            marks[note.worker] = note.mark
        self.latest = {"shape": self.shape, "counts": counts, "marks": marks, "last": note.worker}
        if note.reached is None:
            self.reached = None
        elif self.reached is not None:  # A restarted reader reports only the strands that it has read since.
            self.reached = list(self.reached) or [{}] * readers
            self.reached[note.worker] = self.reached[note.worker] | note.reached
        if note.reason:
            self._cost.add(note.read_s / readers, note.reason)
        elif note.rereads_files:
            self._cost.add(note.read_s / readers, FEW_FILES, bound="at most")
        return True


class Anchors:
    """Follows the passes over a loader for which can_anchor() is true."""

    def __init__(self, loader: Any, preparation: Preparation | None = None) -> None:
        self._loader = loader
        self._preparation = preparation
        self._is_loader = isinstance(loader, DataLoader)
        self._workers = loader.num_workers if self._is_loader else 0
        self.tally = Tally(loader)
        self.carried: dict[int, States] = {}
        """The final states of the previous epoch, for each reader that outlives an epoch."""
        self.continued: list[Reached] = []
        """For each reader, where its sources were when this epoch began with a change of data."""
        self._is_restored = False

    def state_dict(self, reached: list[Reached] | None) -> dict[str, Any]:
        """What a position stores beside an anchor. `reached` is the tally's after the same batch."""
        return {"carried": self.carried, "continued": self.continued, "reached": reached}

    def restore(self, state: Mapping[str, Any]) -> None:
        """Take over another process's state_dict(). Raises ConfigError."""
        self.continued = state.get("continued", [])
        if any(self.continued) and len(self.continued) != max(self._workers, 1):
            raise cannot_continue("the loader has another number of workers")
        self.carried = state.get("carried", {})
        self.tally.reached = state.get("reached", [])
        self._is_restored = True

    def after_change(self, state: Any, remaining: frozenset[str]) -> dict[str, Any]:
        """The state_dict() with which these sources continue from the position `state`. Raises ConfigError."""
        if reason := why_no_cursor(self._loader.dataset if self._is_loader else self._loader):
            raise cannot_continue(reason)
        if not isinstance(state, Mapping) or state.get("reached") is None:
            raise cannot_continue("the earlier loader has not recorded the position of each source")
        continued = [of_sources(reached, remaining) for reached in state["reached"]]
        return {"carried": {}, "continued": continued, "reached": continued}

    def fits(self, anchor: Any) -> bool:
        """Whether the anchor is from a loader with the same workers and batch size."""
        return bool(anchor["shape"] == self.tally.shape)

    def new_epoch(self) -> None:
        """Finish the current epoch."""
        if not self._workers or self._loader.persistent_workers:
            for worker, states in self.tally.final_states.items():
                earliest = {key: state for key, state in self.carried.get(worker, {}).items() if key == BEGINNING}
                self.carried = self.carried | {worker: states | earliest}
        self.tally.final_states = {}
        self.tally.latest = None
        self.tally.reached = self.continued = []

    def open(self, anchor: Any = None, wrapper: Any = None) -> Iterator[Any]:
        """Start a pass, through `wrapper` if given. With an `anchor`, it begins with the batch before that anchor."""
        loader = self._loader
        self.tally.latest = anchor
        self.tally.repeats = anchor is not None
        continued = self.continued if any(self.continued) else []
        if anchor is None:
            self.tally.reached = continued
        carried = self.carried if self._workers or self._is_restored else {}  # Otherwise the dataset still has it.
        self._is_restored = False
        if not self._is_loader:
            batching = Batching(None, False, unchanged, self._preparation)
            items = iter(MarkingReader(loader, batching, anchor, carried, continued))
            return (batch for batch, note in items if self.tally.receive(note))
        if anchor is not None:
            self.drop_workers()
        batching = Batching(loader.batch_size, loader.drop_last, loader.collate_fn, self._preparation)
        reader = MarkingReader(loader.dataset, batching, anchor, carried, continued)
        with self._reading_from(reader):
            batches = iter(loader if wrapper is None else wrapper)
        return self._batches(batches, reader)

    def drop_workers(self) -> None:
        """Make the next pass start new workers, without a state that was loaded into the loader."""
        if self._is_loader:
            torch_compat.drop_persistent_workers(self._loader)
            if hasattr(self._loader, "next_iter_state"):
                self._loader.load_state_dict({})
                self._loader.next_iter_state = None

    def _batches(self, batches: Iterator[Any], reader: MarkingReader) -> Iterator[Any]:
        with self._reading_from(reader):  # A wrapper may call iter() only now.
            batch = next(batches, END)
        while batch is not END:
            yield batch
            batch = next(batches, END)

    @contextmanager
    def _reading_from(self, reader: MarkingReader) -> Iterator[None]:
        loader = self._loader
        if getattr(loader, "next_iter_state", None) is not None:  # The script has chosen where the loader begins.
            yield
            return
        users = loader.worker_init_fn
        loader.worker_init_fn = WorkerInit(users)
        untimed = 2 * self._workers if self.tally.repeats else 0
        try:
            with torch_compat.batches_replaced(loader, reader, unchanged, self.tally.next_batch, untimed=untimed):
                yield
        finally:
            loader.worker_init_fn = users
