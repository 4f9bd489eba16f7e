"""Batches of a loader that only its own code can read: a wrapper, a DataLoader's subclass, an iterable.

After a restart a loader with a state_dict() continues from that state, and a stream from its anchor (anchored.py). Any
other is read again from the start of the epoch, with the generator states that its reads had the first time
(rng_log.py). If its epochs continue one iterator, the earlier ones are read again too (earlier_epochs.py).
"""

import copy
import threading
import time
import weakref
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import replace
from functools import partial
from itertools import chain, count
from typing import Any, Final

import torch
from torch.utils.data import DataLoader

from holdfast.ckpt.memory import metadata as blob
from holdfast.proto.errors import ConfigError

from ...base import torch_compat
from ...base.data.anchors.cursor import prefers_cursor
from ...base.data.generators import Generators, States, of_process
from ...base.data.hugging_face import forget_loaded_state
from ...base.data.loaders import is_map_style, items_of, layers, length_of, name_of, nested, of_torch
from ...base.data.phases import cannot_continue
from ...base.data.rereading import RereadCost, why_state_rereads
from ...base.data.stream import END
from ...base.repeat import launch
from .anchored import anchored
from .dataset_state import DatasetState
from .earlier_epochs import EarlierEpochs, epoch_numbers, iterators_in
from .introspection import (
    DataDoubt,
    has_history,
    has_indices,
    is_endless,
    keeper_of,
    needs_stand_in,
    own_generators,
    unseen,
    unsure,
)
from .map_style import Around, StandIn
from .reread_check import RereadCheck
from .rng_log import OPENING, DrawLog
from .worker_seeds import seeded_by, signature

AHEAD_MAX: Final = 2
"""A wrapper that holds more batches than this may be a shuffle buffer, whose output depends on all earlier draws."""
RECENT: Final = 4
"""This many records of used batches are retained, because a wrapper may still hold values that it drew for them."""
NOT_KEPT: Final = DataDoubt("the loader's own state was not saved: it restarts, and is read up to the saved position")
ANCHORED: Final = DataDoubt(
    "the stream resumes from a position, which is exact only if it yields the same samples each time", verifiable=True
)


class OwnPosition:
    """A loader, and its own state before the last batch that was used.

    The state after a batch is not enough: after the last batch it may not show that the epoch is over.
    """

    def __init__(self, loader: Any, *, ahead: bool) -> None:
        """`ahead` is true for a framework's loop, which must not fail if the loader's state cannot be snapshotted."""
        self._loader, self._ahead = loader, ahead
        self.keeper = keeper_of(loader)
        self.own: Any = None
        self.opened = False
        self.check = RereadCheck()
        self._before: dict[int, Any] = {}  # The state before each batch that is read but not used.

    def open(self) -> Iterator[Any]:
        """Load the state, if there is one, and call iter()."""
        if self.keeper is not None and self.own is not None:
            self.keeper.load_state_dict(copy.deepcopy(self.own))
        self.opened = True
        given: Iterator[Any] = iter(self._loader)
        return given

    def batches(self, opened: Callable[[], Iterator[Any]], taken: int, around: Around) -> Iterator[Any]:
        """Iterate over the rest of the epoch. `opened` is called within the first read."""
        kept, given, self._before = self.keeper is not None and self.own is not None, None, {}
        # A sampler may shuffle on its first read, so the one batch that is read again counts as read 0.
        for number in chain(range(min(1, taken) if kept else taken), count(taken)):
            with around(number):
                given = opened() if given is None else given
                own = None if self.keeper is None else copy.deepcopy(self.keeper.state_dict())
                batch = next(given, END)
                if kept and not number:
                    forget_loaded_state(self._loader)
                if batch is END and kept and not number:  # The saved state was still at the end of the previous epoch.
                    batch = next(given := iter(self._loader), END)
            if batch is END:
                return
            if self.keeper is None:
                self.check.read(number, batch, taken)
            if number >= taken:
                self._before[number] = own = own if not self._ahead or _can_be_kept(own) else None
                if not number:  # A framework commits the last step of an epoch after the next epoch has begun.
                    self.own = own
                yield batch

    def use(self, taken: int) -> None:
        """Record that the loop has finished `taken` batches."""
        self.own = self._before.get(taken - 1, self.own)
        self.check.use(taken)
        self._before = {number: state for number, state in self._before.items() if number >= taken}


def _can_be_kept(state: Any) -> bool:
    try:
        blob.encode(state, is_tensor=torch.is_tensor)
    except ConfigError:
        return False
    return True


class Streamed:
    """A BatchSource for any loader."""

    def __init__(self, loader: Any, dataset_state: DatasetState, device: torch.device, *, ahead: bool) -> None:
        self._dataset_state = dataset_state
        self._thread = threading.current_thread()
        self._has_dataset_state = True  # Whether the loaded position has that of the dataset and the samplers.
        self._loader, self._stream = loader, OwnPosition(loader, ahead=ahead)
        self._draws = type(loader) not in (list, tuple, range)
        generators = Generators(of_process(device) | own_generators(loader))
        self._log = DrawLog(generators, name_of(loader))
        *self._wrappers, inner = layers(loader)
        self._inner: Any = inner if isinstance(inner, DataLoader) else None
        self._indexed = is_map_style(inner)
        # Persistent workers continue their random numbers over the epochs, so reading one epoch again is not enough.
        self._stand_in = StandIn(inner, dataset_state) if needs_stand_in(inner) else None
        self._workers: tuple[int | None, dict[int, States]] = (None, {})
        self._note_workers()
        self._epoch, self._number, self._early, self._lost = 0, OPENING, False, False
        self._length: int | None = None
        self._seeds: dict[str, int] = {}  # The base seeds of all DataLoaders that reads have started, by signature.
        self._started: list[str] = []  # The signatures of those started in this epoch.
        self._iterator: Callable[[], Any] = lambda: None
        self._keeper = self._stream.keeper
        self._anchors = anchored(loader, self._log, self._stream.check)
        self._choose_position(by_anchor=prefers_cursor(self._keeper))
        self._cost = RereadCost(loader)
        has_position = self._keeper is not None or self._anchors is not None or self._indexed
        continues = not has_position and not getattr(inner, "num_workers", 0) and iterators_in(loader)
        self._earlier = EarlierEpochs(loader, generators) if continues or self._has_endless_workers() else None
        self._generators = generators
        self._numbers: list[int | None] = []  # The epoch_numbers() with which this epoch is read.
        self._opened_at = time.perf_counter()

    def _has_endless_workers(self) -> bool:
        """Only reading the earlier epochs again restores their random numbers. The first read may start them."""
        return (
            self._keeper is None and self._stand_in is None and is_endless(self._inner) and self._inner.num_workers > 0
        )

    def _choose_position(self, *, by_anchor: bool) -> None:
        """Choose between anchors and the loader's own state, if it has both."""
        self._anchored = self._anchors if by_anchor or self._keeper is None else None
        self._stream.keeper = self._keeper if self._anchored is None else None

    @property
    def doubt(self) -> DataDoubt:
        """See BatchSource."""
        keeper = self._stream.keeper
        if self._anchored is not None and self._anchored.anchor is not None:
            return replace(ANCHORED, watch=self._anchored.watch) if self._anchored.checks_itself else ANCHORED
        if keeper is not None or not (self._indexed and self._started) or has_history(self._inner):
            doubt = unsure(self._loader, keeper) if self._draws else DataDoubt()
            is_checked = self._stream.check.used is not None and not self._indexed
            if doubt.verifiable and is_checked and launch.is_new():
                return replace(doubt, watch=self._stream.check.watch)
            return NOT_KEPT if self._lost and not doubt.reason else doubt
        if self._log.separated:
            return DataDoubt(
                f"a {name_of(self._loader)} is read again, with the random numbers of only some of its batches"
            )
        if self._inner.persistent_workers and self._stand_in is None:
            return DataDoubt(
                f"the random generators of the persistent workers of a {name_of(self._inner)} are not saved"
            )
        return DataDoubt(unseen(self._inner, self._wrappers, has_dataset_state=self._has_dataset_state))

    def _note_workers(self) -> None:
        if self._stand_in is not None:
            self._workers = self._stand_in.seed, self._stand_in.states

    def new_epoch(self) -> None:
        """See BatchSource."""
        if self._stand_in is not None:
            self._stand_in.finish()
        self._note_workers()
        if self._has_endless_workers():
            self._earlier = self._earlier or EarlierEpochs(self._loader, self._generators, is_open=self._stream.opened)
            self._earlier.note_read(time.perf_counter() - self._opened_at)  # They may have read all the time.
        if self._earlier is not None:
            self._earlier.epoch_ends(self._log.state_dict(), self._log.after, early=self._early, numbers=self._numbers)
        self._log.new_epoch()
        if self._anchored is not None:
            self._anchored.new_epoch()
        self._stream.own, self._started, self._early = None, [], False
        self._stream.check.restore(None)

    def batches(self, epoch: int, taken: int, *, early: bool = False) -> Iterator[Any]:
        """See BatchSource."""
        stream, self._epoch = self._stream, epoch
        if not self._draws:
            return stream.batches(stream.open, taken, lambda _: nullcontext())
        if not self._log.happened(OPENING):
            self._early = early
        elif self._stand_in is not None:
            self._stand_in.reset(*self._workers)
        self._length = length_of(self._loader)
        if stream.keeper is not None:
            self._log.separate()
        self._log.rewind()
        if self._dataset_state.has_record(OPENING):
            self._dataset_state.rewind()
        reader = self._anchored or stream
        if self._anchored is not None:
            self._anchored.check(taken)
        opened: Callable[[], Iterator[Any]] = reader.open
        if self._earlier is not None:
            self._earlier.catch_up()
            opened = partial(self._earlier.open, taken)
        self._numbers = epoch_numbers(self._loader) if self._indexed else []
        self._opened_at = time.perf_counter()
        if not self._early:
            return reader.batches(opened, taken, self._reading)
        with self._reading(OPENING):
            given = opened()
        return reader.batches(lambda: given, taken, self._reading)

    @contextmanager
    def _reading(self, number: int) -> Iterator[None]:
        log, self._number = self._log, number
        if log.is_full(number, self._length):
            if log.separated or not self._is_prefetcher(number):
                log.isolate()
            elif log.is_full(number, None):  # A prefetcher loses nothing by using all the room first.
                log.separate()
        if number <= 0:
            log.pin(number)
        opens = not self._dataset_state.has_record(OPENING) and not log.happened(number)
        with (
            self._dataset_state.reading(OPENING) if opens else nullcontext(),
            log.reading(number),
            seeded_by(self),
            self._standing_in(),
        ):
            began = time.perf_counter()
            yield
            if number >= 0:
                self._note_cost(time.perf_counter() - began)
        if not log.happened(number + 1):
            self._dataset_state.restore()

    def _note_cost(self, wait_s: float) -> None:
        if self._earlier is not None and not self._indexed:
            self._earlier.note_read(wait_s)
        bound = "at least" if getattr(self._inner, "num_workers", 0) else "about"  # Workers read during the step.
        if self._anchored is not None:
            if not self._anchored.is_followed:
                self._cost.add(wait_s, "it was started or given a state before the loop", bound=bound)
        elif self._stream.keeper is None:
            self._cost.add(wait_s, "it has no state_dict() with its exact position", bound=bound)
        elif reason := why_state_rereads(self._loader):
            self._cost.add(wait_s, reason, bound=bound)

    def _is_prefetcher(self, number: int) -> bool:
        """Whether the loader passes on the batches of a DataLoader one by one, so that old draws no longer matter."""
        iterator = self._iterator()
        if iterator is None or not self._indexed or not 0 <= iterator._num_yielded - number <= AHEAD_MAX:
            return False
        return all(map(of_torch, nested(items_of(self._inner))))

    def _standing_in(self) -> AbstractContextManager[None]:
        """Make `iter()` of the inner loader yield the stand-in's batches."""
        if self._stand_in is None:
            return nullcontext()
        return torch_compat.iterator_replaced(self._inner, self._start_stand_in)

    def _start_stand_in(self) -> Iterator[Any]:
        assert self._stand_in is not None
        self._stand_in.finish()
        batches = _Counted(self._stand_in.batches(self._stand_in.indices(), self._epoch, 0), self._stand_in.seed)
        self.started(self._inner, batches)
        return batches

    def seed_for(self, loader: DataLoader[Any]) -> int | None:
        """See SeedPolicy. A repeated read draws no seed for an iterator that was already running the first time."""
        name = signature(loader)
        return self._seeds.get(name) if self._log.happened(self._number) and name not in self._started else None

    def started(self, loader: DataLoader[Any], iterator: Any) -> None:
        """See SeedPolicy."""
        if loader is self._inner:
            self._iterator = weakref.ref(iterator)
            if self._indexed and self._keeper is None and not loader.num_workers:
                torch_compat.observe_fetches(iterator, self._fetch)
        if not self._log.happened(self._number):
            self._log.pin(self._number)
            self._seeds = self._seeds | {signature(loader): iterator._base_seed}
            self._started = sorted({*self._started, signature(loader)})

    def _fetch(self, fetch: Callable[[Any], Any], indices: Any) -> Any:
        if threading.current_thread() is not self._thread:  # A prefetcher reads while the loop takes snapshots.
            return fetch(indices)
        return self._dataset_state.observer.read(fetch, indices)

    def use(self, taken: int) -> None:
        """See BatchSource."""
        self._stream.use(taken)
        if self._anchored is not None:
            self._anchored.use(taken)
        elif self._stream.keeper is None or self._stream.own is not None:
            self._log.forget(taken, keep=0 if self._stream.keeper is not None else RECENT)

    def state_dict(self) -> dict[str, Any]:
        """See BatchSource."""
        seeds = {"seeds": self._seeds, "started": self._started, "workers": self._workers}
        anchor = {} if self._anchored is None else self._anchored.state_dict()
        state = {"own": self._stream.own, "reads": self._log.state_dict(), "early": self._early, **seeds, **anchor}
        if self._stream.check.used is not None:
            state["checked"] = self._stream.check.used
        if self._earlier is not None:
            state["earlier"] = self._earlier.state_dict()
        return state

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """See BatchSource."""
        self._choose_position(by_anchor="anchor" in state)
        self._has_dataset_state = "path" in state
        if self._stream.opened and self._stream.keeper is not None and state["own"] is None:
            raise ConfigError(f"a {name_of(self._stream.keeper)} that has been read cannot go back to its start")
        self._log.load_state_dict(state["reads"])
        if "earlier" in state and self._indexed and not has_indices(self._inner):
            self._earlier = self._earlier or EarlierEpochs(self._loader, self._generators)
        if self._earlier is not None:
            self._earlier.load_state_dict(state.get("earlier"), state["epoch"])
        if self._anchored is not None:
            self._anchored.load_state_dict(state)
        self._stream.own, self._early = state["own"], state["early"]
        self._stream.check.restore(state.get("checked"))
        self._seeds, self._started, self._workers = state["seeds"], state["started"], state["workers"]
        begun = self._log.happened(OPENING)
        self._lost = self._stream.keeper is not None and state["own"] is None and begun and state["epoch"] > 0
        if self._stand_in is not None:
            self._stand_in.reset(*self._workers)
        elif self._inner is not None and signature(self._inner) in self._started:
            torch_compat.drop_persistent_workers(self._inner)  # A framework may have started them before the restore.

    def continue_sources(self, state: dict[str, Any], remaining: frozenset[str]) -> None:
        """Begin the epoch with these sources where they are in `state`, of other data. Raises ConfigError."""
        if self._anchors is None:
            raise cannot_continue(f"the position of each source in a {name_of(self._loader)} cannot be set")
        self._choose_position(by_anchor=True)
        self._anchors.continue_sources(state, remaining)

    def close(self) -> None:
        """See BatchSource."""
        if self._stand_in is not None:
            self._stand_in.reset(None, {})


class _Counted:
    """An iterator over batches, with the attributes of torch's iterators that Streamed reads."""

    def __init__(self, batches: Iterator[Any], seed: int | None) -> None:
        self._batches, self._base_seed, self._num_yielded = batches, seed, 0

    def __iter__(self) -> _Counted:
        return self

    def __next__(self) -> Any:
        batch = next(self._batches)
        self._num_yielded += 1
        return batch
