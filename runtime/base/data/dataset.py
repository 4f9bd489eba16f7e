"""Microbatches of a map-style dataset, prefetched by worker processes if the user's DataLoader has any.

    order ─▶ Task(step, microbatch, indices) ─▶ SampleReader: seeded by (seed, step, microbatch); dataset[i], collate
                                                 └ in this process, or in the workers of torch's own DataLoader

A rank reads only the microbatches that it needs (source.wanted). A microbatch's content depends only on its Task, so it
is the same in every layout, with any number of workers, and when it is read again after a failure. Replicas share no
microbatches, so in the first step of a generation each also reads microbatch 0, which lets them compare their datasets.

Workers are forked when the source is created, before this process uses a GPU, whose driver does not survive a fork.
They live as long as the process, across all recoveries. rank/fork_hooks.py releases what they must not inherit.
"""

import operator
import warnings
from collections.abc import Callable, Iterator, Mapping
from itertools import count
from typing import Any, Final, NamedTuple, Self

import torch
from torch import multiprocessing
from torch.utils.data import DataLoader

from holdfast.proto.errors import ConfigError

from .. import torch_compat
from ..device import rng
from ..device.backend import uses_gpu
from ..state.digest import digest
from .generators import CPU
from .microbatch import Batch, pair
from .sampler import Counted
from .single_pass import SinglePass
from .stream import Steps
from .workers import WorkerInit, unchanged

_READ: Final = 0xA06


class Task(NamedTuple):
    """One microbatch to read. `indices` is a list, or the key for a dataset that returns complete batches."""

    step: int
    microbatch: int
    indices: Any


class Loaded(NamedTuple):
    """The result of a task."""

    step: int
    microbatch: int
    batch: Any
    digest: int
    refused: str = ""
    """The error message if there is no batch. An exception from a worker would carry its traceback as text."""


class SampleReader:
    """The dataset that torch's DataLoader sees. Its keys are tasks."""

    def __init__(
        self, dataset: Any, collate: Callable[[Any], Any], seed: int, *, batched: bool = False, drop_last: bool = False
    ) -> None:
        """With `batched`, the dataset returns complete batches, and is indexed once with all of a task's indices."""
        self.dataset = dataset
        self._batched = batched
        self._collate = collate
        self._seed = seed
        self._drop_last = drop_last
        self._fetch: Callable[[Any], Any] | None = None

    @classmethod
    def of(cls, loader: DataLoader[Any]) -> Self:
        """A reader that reads as the loader does."""
        return cls(
            loader.dataset, loader.collate_fn, 0, batched=loader.batch_sampler is None, drop_last=loader.drop_last
        )

    def __getitem__(self, task: Task) -> Loaded:
        """The microbatch, collated."""
        step, microbatch, indices = task
        with rng.seeded(CPU, rng.key(self._seed, _READ, step, microbatch)):
            try:
                batch = self.read(indices)
            except ConfigError as error:
                return Loaded(step, microbatch, None, 0, error.message)
        return Loaded(step, microbatch, batch, digest(batch))

    def read(self, indices: Any) -> Any:
        """The collated samples."""
        if self._fetch is None:  # Not earlier, because a library may replace it when a worker starts.
            self._fetch = torch_compat.fetcher_of(
                self.dataset, self._collate, batched=self._batched, drop_last=self._drop_last
            )
        return self._fetch(indices)


def loading(reader: SampleReader, loader: DataLoader[Any], tasks: Any, **changed: Any) -> DataLoader[Any]:
    """Create a DataLoader over `tasks` with the worker settings of the user's `loader`, overridden by `changed`."""
    settings: dict[str, Any] = {
        "num_workers": loader.num_workers,
        "prefetch_factor": loader.prefetch_factor,
        "timeout": loader.timeout,
        "multiprocessing_context": loader.multiprocessing_context,
    }
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "This DataLoader will create")  # The user's loader has already warned.
        return DataLoader(
            reader,  # type: ignore[arg-type]
            batch_size=None,
            sampler=tasks,
            collate_fn=unchanged,
            worker_init_fn=WorkerInit(loader.worker_init_fn),
            generator=torch.Generator(),  # Do not draw from the user's generator.
            **settings | changed,
        )


class _Ahead:
    """A DataLoader over the tasks from some step on. Its workers persist when it restarts at another step."""

    def __init__(self, reader: SampleReader, loader: DataLoader[Any], tasks: Callable[[], Iterator[Task]]) -> None:
        method = multiprocessing.get_start_method(allow_none=True) or "fork"
        context: Any = loader.multiprocessing_context or multiprocessing.get_context(method)
        if uses_gpu() and context.get_start_method() == "fork":
            raise ConfigError(
                "cannot fork the DataLoader's workers, because this process already uses the GPU: create the Trainer "
                "before moving anything to the GPU, or pass multiprocessing_context='forkserver' to the DataLoader"
            )
        self._tasks = tasks
        self._loader = loading(reader, loader, self, persistent_workers=True, multiprocessing_context=context)
        self._begun = False
        self._last = (0, 0)
        self._loaded = iter(self._loader)  # Forks the workers. There are no tasks yet.

    def __iter__(self) -> Iterator[Task]:
        return self._tasks() if self._begun else iter(())

    def restart(self) -> None:
        """Restart at the first of the current tasks, and discard the prefetched batches."""
        self._begun, self._last = True, (0, 0)
        self._loaded = iter(self._loader)

    def close(self) -> None:
        """Stop the workers by breaking the reference cycle with torch's objects, whose finalizers stop them."""
        del self._loaded, self._loader

    def until(self, at: tuple[int, int]) -> Iterator[Loaded]:
        """Yield the loaded microbatches up to (step, microbatch); none if that one was already loaded."""
        while self._last < at and (loaded := next(self._loaded, None)) is not None:
            self._last = loaded.step, loaded.microbatch
            yield loaded


class DatasetSource:
    """The DataSource for a map-style dataset."""

    def __init__(
        self,
        reader: SampleReader,
        order: Counted | Steps,
        *,
        wanted: Mapping[int, int],
        loader: DataLoader[Any] | None = None,
    ) -> None:
        """`wanted` maps each microbatch to this rank's requests for it per step."""
        self.position = order
        self.names: tuple[str, ...] | None = ()
        self._reader = reader
        self._step = self._shared = 0
        self._here: dict[tuple[int, int], tuple[Batch, int]] = {}
        self._digests: dict[int, int] = {}
        self._loader = loader
        self._ahead: _Ahead | None = None
        self.want(wanted)

    def resume(self) -> None:
        """Prepare for a request for any step."""
        self._step = 0

    def want(self, wanted: Mapping[int, int]) -> None:
        """Set the microbatches that this rank requests. The workers are forked the first time that there are any."""
        self._wanted = dict(sorted(wanted.items()))
        if self._loader is not None and self._loader.num_workers and wanted and self._ahead is None:
            self._ahead = _Ahead(self._reader, self._loader, self._tasks)
        self.resume()

    def begin(self, step: int) -> None:
        """Prepare for requests for the microbatches of `step`."""
        if step == self._step:
            return
        before, self._step = self._step, step
        self._here, self._digests = {}, {}
        if isinstance(self.position, Steps):
            self.position.read(step)  # Its position then includes the digests of the items that follow.
        if before == 0 and not isinstance(self.position, SinglePass):
            self._shared = step
        if self._ahead is not None and (before == 0 or before + 1 != step):
            self._ahead.restart()

    def microbatch(self, step: int, microbatch: int) -> Batch:
        """The collated (inputs, targets) of one microbatch, with a leading dimension of microbatch_size."""
        at = (step, microbatch)
        for loaded in self._ahead.until(at) if self._ahead is not None and at not in self._here else ():
            self._take(loaded)
        if at not in self._here:
            self._take(self._reader[self._task(*at)])
        batch, left = self._here.pop(at)
        if left > 1:
            self._here[at] = batch, left - 1
        return batch

    def digests(self, step: int) -> dict[int, int]:
        """The digest of each microbatch of `step` that was read."""
        if self._wanted and step == self._shared and 0 not in self._digests:
            self._take(self._reader[self._task(step, 0)])
        return self._digests

    def rewind(self, wanted: Mapping[int, int] | None = None) -> None:
        """Read the current step's microbatches again, in the workers if there are any."""
        self._wanted = self._wanted if wanted is None else dict(sorted(wanted.items()))
        self._here, self._digests = {}, {}
        if self._ahead is not None:
            self._ahead.restart()

    def samples(self, step: int, microbatch: int) -> tuple[int, ...]:
        """The dataset indices of a microbatch; empty if the sampler yields other keys than integers."""
        try:
            return tuple(map(operator.index, self._task(step, microbatch).indices))
        except TypeError:
            return ()

    def close(self) -> None:
        """Stop the workers."""
        if self._ahead is not None:
            self._ahead.close()
        self._ahead = None

    def _take(self, loaded: Loaded) -> None:
        if loaded.refused:
            raise ConfigError(loaded.refused)
        at = (loaded.step, loaded.microbatch)
        batch = pair(loaded.batch, "a sample of the dataset", self.names)
        self._here[at] = batch, self._wanted.get(loaded.microbatch, 2)
        if loaded.step == self._step:
            self._digests[loaded.microbatch] = loaded.digest

    def _task(self, step: int, microbatch: int) -> Task:
        order = self.position
        indices = order.indices(step, microbatch) if isinstance(order, Counted) else order.read(step)[microbatch]
        return Task(step, microbatch, indices)

    def _tasks(self) -> Iterator[Task]:
        """All tasks of this rank, from the current step on."""
        order = self.position
        for step in count(self._step):
            if isinstance(order, SinglePass) and not order.microbatches(step):
                return
            for microbatch in sorted({*self._wanted, *([0] if step == self._shared else [])}):
                if not isinstance(order, SinglePass) or microbatch < order.microbatches(step):
                    yield self._task(step, microbatch)
