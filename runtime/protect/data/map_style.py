"""Batches of a DataLoader over a map-style dataset. After a restart the sampler skips, so nothing is loaded twice.

    sampler      its reads are logged (rng_log.py) and repeated from the start of the epoch
    no workers   the dataset draws from the process's generators; only reads ahead of the loop are logged
    workers      batch n is read by worker n mod W, as in torch; a worker returns its generators' states with a batch

Invariant: the sampler and the generators are used in the same sequence as by torch's own iterator.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, nullcontext
from itertools import chain, count, islice
from typing import Any, NamedTuple

import torch
from torch.utils.data import DataLoader, get_worker_info

from holdfast.proto.errors import ConfigError

from ...base.data.dataset import SampleReader, loading
from ...base.data.generators import Generators, States, changed, of_process
from ...base.data.loaders import items_of, length_of, name_of, nested, of_torch, set_epoch
from ...base.data.stream import CPU, END
from ...base.device import rng
from ...base.device.backend import pinned_as
from ..state import differences
from .introspection import (
    DataDoubt,
    has_history,
    keeps_reading_generators,
    own_generators,
    reading_generators,
    unseen,
    wrapped_samplers,
)
from .rng_log import OPENING, DrawLog
from .worker_seeds import seeded_by

Around = Callable[[int], AbstractContextManager[None]]
"""Gives the context in which the read with that number runs."""


class _Task(NamedTuple):
    """A batch to read."""

    number: int
    indices: Any
    epoch: int
    states: States
    """The generator states that the worker sets before reading."""


class TaskReader(SampleReader):
    """The dataset that torch's DataLoader sees. It returns (batch, states of the worker's generators that advanced)."""

    around: Around | None = None
    """The context for reads without workers."""
    epoch = -1
    """The epoch in which this copy of the dataset was made or last used."""
    sources: tuple[Any, Any] = (None, None)
    """The dataset and collator of persistent workers. Other workers copy their generators again in each epoch."""
    _own: dict[str, Any] | None = None
    _states: States | None = None

    def __getitem__(self, task: _Task | None) -> tuple[Any, States]:  # type: ignore[override]
        if task is None:
            return 0, {}
        if get_worker_info() is None:
            with nullcontext() if self.around is None else self.around(task.number):
                return self.read(task.indices), {}
        if self.epoch != task.epoch:  # A persistent worker has a copy of the dataset from its first epoch.
            set_epoch(self.dataset, task.epoch)
        if self._own is None:  # Not earlier, because worker_init_fn may replace them.
            self._own = reading_generators(*self.sources)
        generators = Generators(of_process(CPU) | self._own)
        generators.put(task.states)
        before = generators.get() if self._states is None or task.states else self._states
        batch = self.read(task.indices)
        self.epoch, self._states = task.epoch, generators.get()
        return batch, changed(before, self._states)


class StandIn:
    """A DataLoader with the settings of the user's, which can start in the middle of an epoch."""

    def __init__(self, loader: DataLoader[Any], around: Around | None = None) -> None:
        self._loader, self._around = loader, around
        self.seed: int | None = None
        """The base seed of the persistent workers, once they have been started."""
        self.states: dict[int, States] = {}
        """For each worker, the generators that it has advanced, as of the last batch that was received from it."""
        self._base_seed = 0
        self._to_send: dict[int, States] = {}
        self._tasks = _Tasks()
        self._copy: DataLoader[Any] | None = None
        self._pending: Iterator[Any] = iter(())
        self._peeked = getattr(loader, "_iterator", None)
        if self._peeked is not None:
            self.seed = self._peeked._base_seed
        if loader.persistent_workers and hasattr(loader.dataset, "set_epoch"):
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
        tasks = (_Task(n, one, epoch, self._to_send.pop(n % workers, {})) for n, one in enumerate(indices, first))
        self._tasks.left = chain([None] * (first % workers), tasks)  # Empty tasks align batches with their workers.
        if self._copy is None:
            reader = TaskReader(loader.dataset, loader.collate_fn, 0, batched=loader.batch_sampler is None)
            reader.epoch, reader.around = epoch, None if loader.num_workers else self._around
            if keeps_reading_generators(loader):
                reader.sources = (loader.dataset, loader.collate_fn)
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
                self.states = self.states | {number % workers: self.states.get(number % workers, {}) | advanced}
                if self._peeked is not None:
                    differences.note("the loader's persistent workers were running before the loop, and start again")
            yield batch

    def seed_for(self, loader: DataLoader[Any]) -> int:
        """See SeedPolicy."""
        return self._base_seed

    def started(self, loader: DataLoader[Any], iterator: Any) -> None:
        """See SeedPolicy."""


class _Tasks:
    """The sampler that torch's DataLoader sees. Replacing `left` also affects an epoch that is under way."""

    def __init__(self) -> None:
        self.left: Iterator[_Task | None] = iter(())

    def __iter__(self) -> _Tasks:
        return self

    def __next__(self) -> _Task | None:
        return next(self.left)


class Indexed:
    """A BatchSource for a loader whose batches are identified by their indices."""

    def __init__(self, loader: DataLoader[Any], *, ahead: bool) -> None:
        """`ahead`: batches may be read before the earlier ones are used."""
        self._loader = loader
        self.doubt = DataDoubt(unseen(loader))
        samplers = nested(items_of(loader))
        self._users = [one for one in (*samplers, *wrapped_samplers(samplers[-1])) if not of_torch(one)]
        self._initial_counters = self._counters()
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
        self._stand_in = StandIn(loader, self._samples.reading if ahead else None)
        self._seed = self._stand_in.seed
        self._states: dict[int, States] = {}  # The workers' generators after the last batch that was used.
        self._states_after: dict[int, dict[int, States]] = {}  # The same after each batch that is read but not used.
        self._changed_counters: list[dict[str, int]] = []

    def follow(self, earlier: object, epoch: int) -> None:
        """Begin in `epoch`, after another loader. A sampler that both have keeps its history."""
        self._first_epoch = self._next_epoch = epoch
        if isinstance(earlier, Indexed) and {*map(id, earlier._users)} & {*map(id, self._users)}:
            self._first_epoch = earlier._first_epoch
            self._initial_counters = [{} for _ in self._users]

    def new_epoch(self) -> None:
        """See BatchSource."""
        self._stand_in.finish()
        self._order.new_epoch()
        self._samples.new_epoch()
        self._seed, self._states = self._stand_in.seed, self._stand_in.states

    def batches(self, epoch: int, taken: int, *, early: bool = False) -> Iterator[Any]:
        """See BatchSource."""
        if again := self._order.happened(OPENING):
            self._stand_in.reset(self._seed, self._states)
        self._catch_up(epoch, again=again)
        self._order.rewind()
        with self._order.reading(OPENING):
            items = self._stand_in.indices()
        indices = self._logged(items)
        with self._order.replaying() if taken and again else nullcontext():
            deque(islice(indices, taken), maxlen=0)
        self._states_after = {}
        return self._noted(self._stand_in.batches(indices, epoch, taken), taken)

    def _counters(self) -> list[dict[str, int]]:
        attributes = [getattr(one, "__dict__", {}) for one in self._users]
        return [{name: value for name, value in one.items() if type(value) is int} for one in attributes]

    def _catch_up(self, epoch: int, *, again: bool) -> None:
        """Bring the user's samplers to the state that they had when the epoch first began."""
        if has_history(self._loader) and self._next_epoch < epoch:
            with self._generators.preserved():
                if self._next_epoch == self._first_epoch:  # A sampler may shuffle the last epoch's order again.
                    self._generators.put(self._initial_generators)
                earlier = StandIn(self._loader)
                for _ in range(self._next_epoch, epoch):
                    deque(earlier.indices(), maxlen=0)
        self._next_epoch = epoch + 1
        if again:
            for one, initial, later in zip(self._users, self._initial_counters, self._changed_counters, strict=False):
                getattr(one, "__dict__", {}).update(initial | later)
        else:
            pairs = zip(self._initial_counters, self._counters(), strict=True)
            self._changed_counters = [dict(sorted(now.items() - initial.items())) for initial, now in pairs]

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

    def use(self, taken: int) -> None:
        """See BatchSource."""
        self._states = self._states_after.get(taken - 1, self._states)
        self._states_after = {number: states for number, states in self._states_after.items() if number >= taken}
        self._samples.forget(taken)

    def state_dict(self) -> dict[str, Any]:
        """See BatchSource."""
        logs = {"sampler": self._order.state_dict(), "samples": self._samples.state_dict()}
        later = {"first_epoch": self._first_epoch} if self._first_epoch else {}
        return {**logs, **later, "counters": self._changed_counters, "seed": self._seed, "workers": self._states}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """See BatchSource."""
        self._order.load_state_dict(state["sampler"])
        unread = not state["epoch"] and not self._order.happened(OPENING)
        if self._next_epoch and unread and self._counters() != self._initial_counters:
            raise ConfigError("a sampler that counts its reads cannot go back to its start")
        self._first_epoch = state.get("first_epoch", 0)
        self._next_epoch = max(self._next_epoch, self._first_epoch)
        self._samples.load_state_dict(state["samples"])
        self._changed_counters, self._seed, self._states = state["counters"], state["seed"], state["workers"]
        self._stand_in.reset(self._seed, self._states)

    def close(self) -> None:
        """See BatchSource."""
        self._stand_in.reset(None, {})
