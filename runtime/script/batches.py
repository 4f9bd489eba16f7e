"""The user's loader as one endless stream of batches over epochs, whose position can be kept and taken up again.

    torch's DataLoader over a map-style dataset   its sampler begins the epoch again and skips: nothing is loaded twice
    a loader, or an iterable dataset, with a      goes on by that state, and reads only the last batch again
    state_dict
    any other iterable                            is read again from the epoch's beginning

A process that comes back draws what it would have drawn. Which generator that is depends on who draws:

    the order of samples     the sampler's own, or new ones that are seeded as the epoch begins
    a worker process         new ones for each batch: torch's go on over the epoch, and nobody can skip in them
    a dataset that is read   the process' own, as in the user's loop: nothing is read ahead of the training loop, so
    without workers          their state after a step, which the job keeps, is where both go on

An epoch of torch's DataLoader takes from the process' generators what it takes in the user's loop. So a script with a
DistributedSampler or `shuffle=True`, and no random augmentation in workers, computes the same bits as without us. Not
here: the state of the process' generators, and when a position is kept.
"""

from __future__ import annotations

import copy
import random
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass, fields
from functools import cache, partial
from itertools import chain, count
from types import MethodType, ModuleType
from typing import Any, Final, NamedTuple

import numpy as np
import torch
from torch.utils.data import DataLoader, IterableDataset, get_worker_info

from holdfast.proto.errors import ConfigError

from .. import rng
from ..device import pinned_as
from ..order import Shuffler, epoch_of, items_of, nested, of_torch
from ..samples import SampleReader, loading
from ..steps import CPU

END: Final = object()
LOOKED_AT_MOST: Final = 5000
ITEMS_MOST: Final = 64
_GENERATORS: Final = (random.Random, np.random.Generator, np.random.RandomState, torch.Generator)


@dataclass(slots=True)
class _Position:
    """After a batch."""

    epoch: int = 0
    taken: int = 0
    """Batches of this epoch."""
    seeds: tuple[int, int, int] | None = None
    """For Python's, numpy's and torch's generators."""
    order: int | bytes | None = None
    """Where the generator that shuffles stood as the epoch began; None: it has not begun."""
    own: Any = None
    """The loader's state before the batch: one from after the last of an epoch need not tell that there is no more."""


class Batches:
    """See the module's docstring. `exact`: why what comes after `load_state_dict` may be other batches; or empty."""

    def __init__(self, loader: Any) -> None:
        """Raises ConfigError for a loader that gives nothing. Nothing is read or drawn yet."""
        _check(loader)
        self._source = _Indexed(loader) if _has_indices(loader) else _Read(loader)
        self.exact = self._source.exact
        self._at = _Position()
        self._given: Iterator[Any] | None = None

    @property
    def epoch(self) -> int:
        """Of the batch that was given last, from 0."""
        return self._at.epoch

    @property
    def taken(self) -> int:
        """Batches of this epoch so far."""
        return self._at.taken

    def may_read(self, dataset: Any) -> bool:
        """Whether a DataLoader over `dataset` may be what gives these batches."""
        return isinstance(dataset, _Samples) or isinstance(self._source, _Read)

    def __next__(self) -> Any:
        """The next batch, if need be of the next epoch. After an error the next call tries the same batch again."""
        while (batch := self.within()) is END:
            self.begin(self._at.epoch + 1)
        return batch

    def within(self) -> Any:
        """The next batch of this epoch, or END."""
        given, self._given = self._given, None
        if given is None:
            given = self._begin()
        at = self._at
        if (batch := next(given, END)) is not END:
            at.taken += 1
            self._given = given
        elif not at.taken:
            raise ConfigError(f"the loader has nothing for epoch {at.epoch}: every `iter(loader)` must begin a new one")
        return batch

    def begin(self, epoch: int) -> None:
        """The loop is in `epoch`: nothing happens if it was there already."""
        if epoch != self._at.epoch:
            self._at, self._given = _Position(epoch), None

    def _begin(self) -> Iterator[Any]:
        if self._at.order is None:
            self._source.new_epoch(self._at)
        return self._source.batches(self._at)

    def state_dict(self) -> dict[str, Any]:
        """The position after the last batch that was given."""
        return {field.name: getattr(self._at, field.name) for field in fields(_Position)}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """The next batch is the one that came after `state` was taken."""
        self._at, self._given = _Position(**state), None

    def close(self) -> None:
        """End worker processes. Nothing can be read any more."""
        del self._given, self._source


@cache
def seed_persistent_workers_apart() -> None:
    """Keep every DataLoader with persistent workers from advancing the process' generator for their seed.

    Torch draws that once in a process, so a validation after a restart would draw where the unbroken run did not.
    """
    base: Any = torch.utils.data.dataloader._BaseDataLoaderIter
    stock = base.__init__

    def begin(iterator: Any, loader: DataLoader[Any]) -> None:
        with rng.preserved(CPU) if loader.persistent_workers else nullcontext():
            stock(iterator, loader)

    base.__init__ = begin


def _check(loader: Any) -> None:
    if not hasattr(loader, "__iter__") and not hasattr(loader, "__getitem__"):
        raise ConfigError(f"batches come from a DataLoader or another iterable, not from {_name(loader)}")
    if isinstance(getattr(loader, "dataset", None), IterableDataset):
        return  # torch would compare its length, which is a guess, with what it gives
    with suppress(TypeError, NotImplementedError):
        if len(loader) == 0:
            raise ConfigError(
                f"the {_name(loader)} gives no batch: it is empty, or drops all it has as an incomplete one"
            )


def _name(value: Any) -> str:
    return type(value).__qualname__


def _is_torchs(loader: Any) -> bool:
    """Whether it gives batches as torch's DataLoader does, and not in a way that a subclass has made up."""
    names = ("__iter__", "_get_iterator", "_index_sampler", "_auto_collation")
    return isinstance(loader, DataLoader) and all(getattr(type(loader), n) is getattr(DataLoader, n) for n in names)


def _has_state(thing: Any) -> bool:
    return callable(getattr(thing, "state_dict", None)) and callable(getattr(thing, "load_state_dict", None))


def _has_indices(loader: Any) -> bool:
    return _is_torchs(loader) and not isinstance(loader.dataset, IterableDataset) and not _has_state(loader)


def _drawn() -> tuple[int, int]:
    """From Python's and numpy's generators: ranks may agree in one of the three only, and divide the data by that."""
    return random.getrandbits(63), int(np.random.randint(1 << 31))


def _set_epoch(thing: Any, epoch: int) -> None:
    if callable(set_epoch := getattr(thing, "set_epoch", None)):
        set_epoch(epoch)


# ---- a DataLoader whose samples have numbers --------------------------------------------------------------


class _Task(NamedTuple):
    """A batch to read."""

    epoch: int
    seed: int
    indices: Any


class _Samples(SampleReader):
    """The dataset that torch's DataLoader sees."""

    _epoch = -1

    def __getitem__(self, task: _Task) -> Any:  # type: ignore[override]
        """The batch, as the user's loader would give it."""
        if get_worker_info() is None:
            return self.read(task.indices)
        if task.epoch != self._epoch:  # a worker that stays has the dataset of the epoch in which it began
            self._epoch = task.epoch
            _set_epoch(self.dataset, task.epoch)
        with rng.seeded(CPU, task.seed):
            return self.read(task.indices)


class _Order:
    """The sampler that torch's DataLoader sees: what is left of an epoch."""

    def __init__(self, loader: DataLoader[Any]) -> None:
        self.items = items_of(loader)
        self.shuffler = Shuffler(self.items)
        samplers = nested(self.items)
        self.users = not all(map(of_torch, samplers))
        """Whether code of the user's draws the order."""
        self._goes_on = self.users and not any(hasattr(one, "set_epoch") for one in samplers)
        self._begun = 0
        self.at = _Position()

    def __iter__(self) -> Iterator[_Task]:
        at = self.at
        assert at.seeds is not None and at.order is not None
        # A sampler that is not told the epoch may count them itself, or draw from a generator that nobody else knows.
        for earlier in range(self._begun, at.epoch) if self._goes_on else ():
            deque(self._epoch(earlier, at, None), maxlen=0)
        self._begun = at.epoch + 1
        self.shuffler.put(at.order)
        for number, indices in enumerate(self._epoch(at.epoch, at, at.taken), at.taken):
            yield _Task(at.epoch, rng.key(at.seeds[2], number), indices)

    def _epoch(self, epoch: int, at: _Position, skip: int | None) -> Iterator[Any]:
        assert at.seeds is not None
        # One at a time: what a sampler gives next may depend on the training so far.
        return epoch_of(self.items, epoch, at.seeds, self.shuffler, skip=skip, at_once=1)


class _Indexed:
    """Which samples a batch has is known without loading it."""

    has_state = False

    def __init__(self, loader: DataLoader[Any]) -> None:
        self.exact = _unseen(loader)
        self._dataset = loader.dataset
        self._noise = loader.generator
        self._order = _Order(loader)
        reader = _Samples(loader.dataset, loader.collate_fn, 0, whole=loader.batch_sampler is None)
        self._loader = loading(
            reader, loader, self._order, persistent_workers=loader.persistent_workers, **pinned_as(loader)
        )

    def new_epoch(self, at: _Position) -> None:
        """Draw its seeds: from the process' generators what torch's DataLoader draws there, in the same sequence."""
        shuffler, users = self._order.shuffler, self._order.users
        if self._noise is None or self._noise is shuffler.given:
            noise = rng.number(None if self._noise is None else shuffler.own)
        else:
            noise = rng.key(self._noise.initial_seed(), at.epoch)
        at.seeds = (*_drawn(), noise) if users else (0, 0, noise)
        at.order = shuffler.new_epoch(rng.number)

    def batches(self, at: _Position) -> Iterator[Any]:
        """From the position on, to the end of its epoch."""
        assert at.seeds is not None
        _set_epoch(self._dataset, at.epoch)
        self._order.at = copy.copy(at)
        assert self._loader.generator is not None
        self._loader.generator.manual_seed(at.seeds[2])
        return iter(self._loader)


def _unseen(loader: DataLoader[Any]) -> str:
    """Names a random generator that only the dataset, its transforms or the collator know."""
    anew, collator = "is a random generator of its own, which begins anew with the process", loader.collate_fn
    if (named := dict(_parts(collator))).get(".seed") is not None and named.get(".generator", "") is None:
        return f"{_name(collator)}.generator {anew}"  # those of transformers make it at their first batch
    kept = [vars(random)["_inst"], np.random.mtrand._rand, torch.default_generator]
    kept += [getattr(one, "generator", None) for one in nested(loader)]
    seen, queue = set(map(id, kept)), deque[tuple[str, Any]]([("", loader.dataset), ("", collator)])
    while queue and len(seen) < LOOKED_AT_MOST:
        name, thing = queue.popleft()
        if id(thing) not in seen:
            seen.add(id(thing))
            if isinstance(thing, _GENERATORS):
                return f"{name} {anew}"
            owner = name if type(thing) in (list, tuple, dict) else _name(thing)
            queue += ((owner + key, value) for key, value in _parts(thing))
    return ""


def _parts(thing: Any) -> list[tuple[str, Any]]:
    """(".attribute" or "[key]", value) of what it holds. Its __getattr__ does not run; samples are left out."""
    if type(thing) in (list, tuple, dict):
        items = thing.items() if type(thing) is dict else enumerate(thing)
        return [(f"[{key!r}]", value) for key, value in items] if len(thing) <= ITEMS_MOST else []
    if isinstance(thing, MethodType):
        return [("", thing.__self__)]
    found = {"args": thing.args, "keywords": thing.keywords, "func": thing.func} if type(thing) is partial else {}
    with suppress(AttributeError):
        found |= {} if isinstance(thing, (type, ModuleType)) else object.__getattribute__(thing, "__dict__")
    return [(f".{name}", value) for name, value in found.items()]


# ---- anything else ----------------------------------------------------------------------------------------


class _Read:
    """A loader that only its own code can read."""

    def __init__(self, loader: Any) -> None:
        self._loader = loader
        self._draws = type(loader) not in (list, tuple, range)
        self._shuffler = Shuffler(loader)
        self._keeper = _keeper(loader)
        self.has_state = self._keeper is not None
        self.exact = _unsure(loader, self._keeper) if self._draws else ""

    def new_epoch(self, at: _Position) -> None:
        """Draw its seeds."""
        at.seeds = (*_drawn(), rng.number()) if self._draws else (0, 0, 0)
        at.order = self._shuffler.new_epoch(rng.number)

    def batches(self, at: _Position) -> Iterator[Any]:
        """From the position on, to the end of its epoch."""
        assert at.order is not None
        self._shuffler.put(at.order)
        kept = self._keeper is not None and at.own is not None
        with self._apart(at):
            for thing in (*nested(self._loader), getattr(self._loader, "dataset", None)):
                _set_epoch(thing, at.epoch)
            if kept:
                self._keeper.load_state_dict(copy.deepcopy(at.own))
            given = iter(self._loader)
        # A sampler may shuffle when it is first asked: after a state was loaded, for the batch that is read again.
        again = range(min(1, at.taken) if kept else at.taken)
        for number in chain(again, count(at.taken)):
            with self._apart(at, number):
                # A copy, as it may go on changing what it hands out.
                own = None if self._keeper is None else copy.deepcopy(self._keeper.state_dict())
                batch = next(given, END)
                if batch is END and kept and not number:  # before an epoch's first batch it told the end of the last
                    batch = next(given := iter(self._loader), END)
            if batch is END:
                return
            if number >= at.taken:
                at.own = own
                yield batch

    @contextmanager
    def _apart(self, at: _Position, *parts: int) -> Iterator[None]:
        """All that is drawn follows from the position, so that reading again is reading the same."""
        if not self._draws:
            yield
            return
        assert at.seeds is not None
        pythons, numpys, torchs = (rng.key(seed, *parts) for seed in at.seeds)
        with self._shuffler, rng.seeded(CPU, (pythons, numpys, torchs)):
            yield


def _keeper(loader: Any) -> Any:
    """Who knows the loader's position: itself, or the dataset that it reads as it goes; or None."""
    # Accelerate's loaders have both methods, which work if the loader that they wrap has them.
    if _has_state(getattr(loader, "base_dataloader", loader)):
        return loader
    streams = _is_torchs(loader) and loader.num_workers == 0 and _has_state(loader.dataset)
    return loader.dataset if streams else None


def _unsure(loader: Any, keeper: Any) -> str:
    """See Batches."""
    if keeper is None:
        return (
            f"a {_name(loader)} does not tell its position: its epoch is read again up to there, and goes on as before "
            "if it gives the same each time"
        )
    if getattr(loader, "num_workers", None):
        return f"the state of a {_name(loader)} does not hold the random generators of its worker processes"
    for sampler in nested(loader)[1:]:
        if not of_torch(sampler) and not _has_state(sampler):
            return f"a {_name(sampler)} has no state_dict: if it draws in the midst of an epoch, it gives another order"
    return ""
