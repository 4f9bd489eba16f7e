"""Batches of a DataLoader over a map-style dataset. After a restart the sampler skips, so nothing is loaded twice.

    sampler      its reads are logged (rng_log.py) and repeated from the start of the epoch
    no workers   the dataset draws from the process's generators; only reads ahead of the loop are logged
    workers      batch n is read by worker n mod W, as in torch; a worker returns what it has changed with a batch

Invariant: the sampler and the generators are used in the same sequence as by torch's own iterator.
"""

from collections import deque
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from itertools import chain, count, islice
from typing import Any, Final, NamedTuple

import torch
from torch.utils.data import DataLoader, get_worker_info

from ...base.data.dataset import SampleReader, loading
from ...base.data.generators import CPU, Generators, States, changed, of_process
from ...base.data.loaders import has_set_epoch, items_of, length_of, name_of, of_torch, offered, set_epoch
from ...base.data.stream import END
from ...base.device import rng
from ...base.device.backend import pinned_as
from ...base.state.digest import digest, hash_of
from ..state import differences
from .dataset_observer import DatasetObserver
from .dataset_state import DatasetState, observer_of
from .introspection import (
    DataDoubt,
    dataset_objects,
    has_history,
    own_generators,
    reading_generators,
    samplers_of,
    unseen,
)
from .rng_log import OPENING, DrawLog
from .substitutes import Spares, Substitutes, read_or_substitute
from .worker_seeds import seeded_by

Around = Callable[[int], AbstractContextManager[None]]
"""Gives the context in which the read with that number runs."""
_EPOCH: Final = "epoch"
"""The key, among a persistent worker's states, of the last epoch that it has told its dataset."""


class _Task(NamedTuple):
    """A batch to read."""

    number: int
    indices: Any
    epoch: int
    states: States
    """The states that the worker sets before reading."""
    spares: Spares | None = None


_NO_TASK: Final = _Task(-1, None, 0, {})
"""It aligns batches with their workers. A library's fetcher may look at the first item of any task."""


class TaskReader(SampleReader):
    """The dataset that torch's DataLoader sees. It returns (batch, the worker's states that the read has changed)."""

    around: Around | None = None
    """The context for reads without workers."""
    epoch = -1
    """The epoch in which this copy of the dataset was made or last used."""
    start: States | None = None
    """The attributes that the first worker's copy of the dataset had, where they differ from those of this copy."""
    observer: DatasetObserver | None = None
    """Follows the state of the dataset and the collator. A worker creates its own."""
    _states: States | None = None

    def __getitem__(self, task: _Task) -> tuple[Any, States]:  # type: ignore[override]
        if task.number == _NO_TASK.number:
            return 0, {}
        read = self.read if task.spares is None else partial(read_or_substitute, self.read, task.spares)
        if get_worker_info() is None:
            assert self.observer is not None
            if self.around is None:
                return self.observer.read(read, task.indices), {}
            with self.around(task.number):
                return self.observer.read(read, task.indices, has_looked=True), {}
        generators = Generators(of_process(CPU))
        if self.observer is None:  # Not earlier, because worker_init_fn may change the dataset.
            if self.start:  # These count as first values, to which a repeated read returns.
                self._new_observer().put(self.start)
            self.observer = self._new_observer()
        if task.states:
            Generators(generators.named | reading_generators(self.dataset, self._collate)).put(task.states)
            self.observer.put(task.states)
            self.epoch = int(task.states.get(_EPOCH, self.epoch))
        before = generators.get() if self._states is None or task.states else self._states
        told = {}
        if self.epoch != task.epoch and has_set_epoch(self.dataset):
            set_epoch(self.dataset, task.epoch)  # A persistent worker has a copy of the dataset from its first epoch.
            told[_EPOCH] = b"%d" % task.epoch
        batch = self.observer.read(read, task.indices)
        self.epoch = task.epoch
        self._states = generators.get() | self.observer.of_worker()
        return batch, changed(before, self._states) | told

    def _new_observer(self) -> DatasetObserver:
        return observer_of(dataset_objects(self.dataset, self._collate), self.read, in_worker=True)


class StandIn:
    """A DataLoader with the settings of the user's, which can start in the middle of an epoch."""

    def __init__(self, loader: DataLoader[Any], dataset_state: DatasetState, around: Around | None = None) -> None:
        self._loader = loader
        self._dataset_state = dataset_state
        self._around = around
        self.substitutes = Substitutes(loader.dataset)
        self.seed: int | None = None
        """The base seed of the persistent workers, once they have been started."""
        self.states: dict[int, States] = {}
        """For each worker, the states that it has changed, as of the last batch that was received from it."""
        self._base_seed = 0
        self._to_send: dict[int, States] = {}
        self._tasks = _Tasks()
        self._copy: DataLoader[Any] | None = None
        self._pending: Iterator[Any] = iter(())
        self._peeked = getattr(loader, "_iterator", None)
        if self._peeked is not None:
            self.seed = self._peeked._base_seed
        if loader.persistent_workers and has_set_epoch(loader.dataset):
            differences.note(f"set_epoch() of {name_of(loader.dataset)} is also called in the persistent workers")

    def reset(self, seed: int | None, states: dict[int, States]) -> None:
        """Stop the workers. The next ones resume from `seed` and `states`."""
        self.seed, self.states, self._to_send = seed, dict(states), dict(states)
        self._copy, self._pending = None, iter(())

    def finish(self) -> None:
        """End an epoch. Persistent workers still read what they were sent, which advances their generators."""
        self._tasks.left = iter(())
        deque(self._pending, maxlen=0)
        if not self._loader.persistent_workers:
            self.reset(None, {})

    def indices(self) -> Iterator[Any]:
        """Begin an epoch as torch does: ask the sampler for an iterator, and draw a base seed for new workers."""
        items: Iterator[Any] = iter(sampler := items_of(self._loader))
        if self.seed is not None:
            self._base_seed = self.seed
            return items
        self._base_seed = rng.number(self._loader.generator)
        self.seed = self._base_seed if self._loader.persistent_workers else None
        return iter(sampler) if self._loader.num_workers else items

    def batches(self, indices: Iterator[Any], epoch: int, first: int) -> Iterator[Any]:
        """Start to load; `first` is the number of the first batch in its epoch."""
        loader, workers = self._loader, max(self._loader.num_workers, 1)
        tasks = (
            _Task(number, one, epoch, self._to_send.pop(number % workers, {}), self.substitutes.spares_of(number))
            for number, one in enumerate(indices, first)
        )
        self._tasks.left = chain([_NO_TASK] * (first % workers), tasks)
        if self._copy is None:
            reader = TaskReader.of(loader)
            reader.epoch = epoch
            if loader.num_workers:
                reader.start = self._dataset_state.for_workers()
            else:
                reader.observer = self._dataset_state.observer
                reader.around = self._around
            if reader.start and loader.persistent_workers:
                reader.epoch = -1
            settings = {"persistent_workers": loader.persistent_workers, **pinned_as(loader)}
            self._copy = loading(reader, loader, self._tasks, **settings)
        with seeded_by(self):
            loaded = iter(self._copy)
        deque(islice(loaded, first % workers), maxlen=0)
        received = self._received(loaded, first, workers)
        self._pending = received if loader.persistent_workers else iter(())
        return received

    def _received(self, loaded: Iterator[Any], first: int, workers: int) -> Iterator[Any]:
        for number, (batch, advanced) in enumerate(loaded, first):
            if advanced:
                worker = number % workers
                states = self._dataset_state.observer.note_worker(self.states.get(worker, {}) | advanced)
                self.states = self.states | {worker: states}
                if self._peeked is not None:
                    differences.note("the loader's persistent workers were running before the loop, and start again")
            yield self.substitutes.received(number, batch)

    def seed_for(self, loader: DataLoader[Any]) -> int:
        """See SeedPolicy."""
        return self._base_seed

    def started(self, loader: DataLoader[Any], iterator: Any) -> None:
        """See SeedPolicy."""


class _Tasks:
    """The sampler that torch's DataLoader sees. Replacing `left` also affects an epoch that is under way."""

    def __init__(self) -> None:
        self.left: Iterator[_Task] = iter(())

    def __iter__(self) -> _Tasks:
        return self

    def __next__(self) -> _Task:
        return next(self.left)


class Indexed:
    """A BatchSource for a loader whose batches are identified by their indices."""

    def __init__(self, loader: DataLoader[Any], dataset_state: DatasetState, *, ahead: bool) -> None:
        """`ahead`: batches may be read before the earlier ones are used."""
        self._loader = loader
        self._dataset_state = dataset_state
        self.doubt = DataDoubt()
        self.on_other_order: Callable[[str], None] = lambda reason: None
        """Called if the samplers do not repeat the indices that they gave before the position was saved."""
        samplers = samplers_of(loader)
        self._users = [one for one in samplers if not of_torch(one)]
        self._sampler_name = name_of(samplers[-1])
        self._next_epoch = 0
        self._first_epoch = 0  # In which the user's samplers were first used.
        own = own_generators(loader)
        self._generators = Generators(of_process(CPU) | own)
        self._initial_generators = Generators(own).get()
        self._draws_once = not self._users and not own  # torch's samplers use the global generator only at the start.
        drawn_from = self._generators if self._users else Generators({"torch": torch.default_generator} | own)
        self._order = DrawLog(drawn_from, name_of(samplers[-1]))
        self._samples = DrawLog(self._generators, name_of(loader.dataset))
        self._samples.separate()
        self._stand_in = StandIn(loader, dataset_state, self._reading_ahead if ahead else None)
        self.substitutes = self._stand_in.substitutes
        self._seed = self._stand_in.seed
        self._states: dict[int, States] = {}  # The workers' generators after the last batch that was used.
        self._states_after: dict[int, dict[int, States]] = {}  # The same after each batch that is read but not used.
        self._drawn = 0  # How often the sampler has been asked for a batch in this epoch.
        self._drawn_digest = 0  # Of all its answers.
        self._digests: dict[int, int] = {}  # Of the indices of each batch that is not yet reported.
        self._counters: list[dict[str, int]] = []  # Earlier releases stored only the samplers' integers.

    def follow(self, earlier: object, epoch: int) -> None:
        """Begin in `epoch`, after another loader. A sampler that both have keeps its history."""
        self._first_epoch = self._next_epoch = epoch
        if isinstance(earlier, Indexed) and {*map(id, earlier._users)} & {*map(id, self._users)}:
            self._first_epoch = earlier._first_epoch

    def new_epoch(self) -> None:
        """See BatchSource."""
        self._stand_in.finish()
        self._order.new_epoch()
        self._samples.new_epoch()
        self._drawn = 0
        self._seed, self._states = self._stand_in.seed, self._stand_in.states

    def batches(self, epoch: int, taken: int, *, early: bool = False) -> Iterator[Any]:
        """See BatchSource."""
        if again := self._order.happened(OPENING):
            self._stand_in.reset(self._seed, self._states)
        self._catch_up(epoch)
        self._order.rewind()
        drawn = self._drawn
        expected = self._drawn_digest
        with self._dataset_state.reading(OPENING):
            with self._order.reading(OPENING):
                items = self._stand_in.indices()
            indices = self._counted(self.substitutes.noting(self._logged(items), epoch, taken), taken)
            with self._order.replaying() if (taken or drawn) and again else nullcontext():
                deque(islice(indices, taken), maxlen=0)
                ahead = list(islice(indices, max(drawn - taken, 0)))
        if drawn >= max(taken, 1) and (drawn, expected) != (self._drawn, self._drawn_digest):
            self.on_other_order(f"{self._sampler_name} did not repeat the indices that it had given in this epoch")
        self._states_after = {}
        return self._noted(self._stand_in.batches(chain(ahead, indices), epoch, taken), taken)

    @contextmanager
    def _reading_ahead(self, number: int) -> Iterator[None]:
        with self._dataset_state.reading(number), self._samples.reading(number):
            yield

    def _catch_up(self, epoch: int) -> None:
        """Repeat the earlier epochs of samplers whose attributes may not be all of their history."""
        if self._next_epoch < epoch and (self._dataset_state.loses_samplers or has_history(self._loader)):
            with self._dataset_state.reading_earlier_epochs(), self._generators.preserved():
                if self._next_epoch == self._first_epoch:  # A sampler may shuffle the last epoch's order again.
                    self._generators.put(self._initial_generators)
                self._repeat_epochs(range(self._next_epoch, epoch))
        self._next_epoch = epoch + 1
        for sampler, counters in zip(self._users, self._counters, strict=False):
            getattr(sampler, "__dict__", {}).update(counters)
        self._counters = []

    def _repeat_epochs(self, epochs: range) -> None:
        earlier = StandIn(self._loader, self._dataset_state)
        told = [offered(sampler, "epoch") for sampler in self._users]
        for epoch in epochs:
            for sampler in self._users:
                set_epoch(sampler, epoch)
            deque(earlier.indices(), maxlen=0)
        for sampler, number in zip(self._users, told, strict=True):
            set_epoch(sampler, number if type(number) is int else epochs.stop)

    def _counted(self, items: Iterator[Any], first: int) -> Iterator[Any]:
        """Note the digest of each batch's indices. The request that finds the end counts too."""
        self._drawn = 0
        self._drawn_digest = 0
        self._digests = {}
        for number in count():
            item = next(items, END)
            self._drawn += 1
            if item is END:
                return
            is_plain = type(item) is list and {int}.issuperset(map(type, item))
            found = hash_of([repr(item).encode()]) if is_plain else digest(item)
            self._drawn_digest = hash_of([b"%d %d" % (self._drawn_digest, found)]) >> 1
            if number >= first:
                self._digests[number] = found
            yield item

    def _logged(self, items: Iterator[Any]) -> Iterator[Any]:
        """Read one item at a time, because a sampler's next item may depend on the training so far."""
        log, length = self._order, length_of(items_of(self._loader))
        for number in range(1) if self._draws_once else count():
            if log.is_full(number, length):
                log.isolate()
            with log.reading(number):
                item = next(items, END)
            if item is END:
                return
            yield item
        yield from items

    def _noted(self, batches: Iterator[Any], first: int) -> Iterator[Any]:
        for number, batch in enumerate(batches, first):
            self._states_after[number] = self._stand_in.states
            yield batch

    def indices_of(self, number: int) -> dict[str, int]:
        """The digest of the indices of a batch that has just been read, by the sampler's name."""
        return {self._sampler_name: self._digests.pop(number)} if number in self._digests else {}

    def use(self, taken: int) -> None:
        """See BatchSource."""
        self._states = self._states_after.get(taken - 1, self._states)
        self._states_after = {number: states for number, states in self._states_after.items() if number >= taken}
        self.substitutes.use(taken)
        self._samples.forget(taken)
        self._dataset_state.forget(taken)

    def state_dict(self) -> dict[str, Any]:
        """See BatchSource."""
        logs = {"sampler": self._order.state_dict(), "samples": self._samples.state_dict()}
        later = {"first_epoch": self._first_epoch} if self._first_epoch else {}
        drawn = (self._drawn, self._drawn_digest if self._drawn else 0)
        return {
            **logs,
            **later,
            "drawn": drawn,
            "counters": self._counters,
            "seed": self._seed,
            "workers": self._states,
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """See BatchSource."""
        self._order.load_state_dict(state["sampler"])
        self._drawn, self._drawn_digest = state.get("drawn", (0, 0))
        self.doubt = DataDoubt("" if "path" in state else unseen(self._loader))
        self._first_epoch = state.get("first_epoch", 0)
        self._next_epoch = max(self._next_epoch, self._first_epoch)
        self._samples.load_state_dict(state["samples"])
        self._counters = state["counters"] if self._order.happened(OPENING) else []
        self._seed = state["seed"]
        self._states = state["workers"]
        self._stand_in.reset(self._seed, self._states)

    def close(self) -> None:
        """See BatchSource."""
        self._stand_in.reset(None, {})
