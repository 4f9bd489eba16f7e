"""The position of an iterable dataset in the process that reads it.

It consists of the dataset's own state_dict(), if it is the user's class, and of an exact position in each Hugging Face
stream that it is or holds. Those streams are modified only inside `Cursor.following()`.
"""

import copy
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from itertools import chain, islice
from typing import Any

from .... import registry
from ...compat.features import STREAMS
from ...compat.framework_tables import DATASETS
from ...state.value_bytes import to_bytes
from ..hugging_face import forget_loaded_state, generator_of, stages_in, streams_in
from ..loaders import has_set_epoch, has_state, name_of
from ..sources import Catalog
from ..workers import is_plain_collator
from .stages import Bypass, Input, Watch, stays_in_first_files, why_no_position
from .strands import Levels, Reached, start_after


class _Stream:
    """Follows the current pass over a `datasets.IterableDataset`."""

    def __init__(self, dataset: Any, watch: Watch, bypass: Bypass, continued: Reached) -> None:
        self.dataset = dataset
        self._catalog = Catalog(dataset._ex_iterable)
        self._bypass = bypass
        self.start: Any = continued or None
        """The position at which the next pass begins, or the strands that it continues."""
        self._reached: dict[str, Levels] = {}  # At the end of the last pass.
        self.rereads_files = False
        self._watch = watch
        self._last: Input | None = None

    def __reduce__(self) -> tuple[Any, ...]:
        """A copy that the user's class makes of its stream during a read gets the library's method back."""
        return partial, (type(self.dataset)._prepare_ex_iterable_for_iteration, self.dataset)

    def __call__(self, *given: Any, **named: Any) -> _LastStage:
        """Takes the place of the dataset's _prepare_ex_iterable_for_iteration()."""
        return _LastStage(type(self.dataset)._prepare_ex_iterable_for_iteration(self.dataset, *given, **named), self)

    def items(self, stage: Any, *, arrow: bool) -> Iterator[Any]:
        self.rereads_files = stays_in_first_files(stage)
        start = self.start
        if isinstance(start, dict):
            start = start_after(start, stage, self._catalog, arrow=arrow)
        last = self._last = Input(stage, start, self._watch, self._catalog)
        last.bypass = self._bypass
        self.start = None
        try:
            yield from last.items(arrow=arrow)
            self._reached = last.reached()
        finally:
            if self._last is last:
                self._last = None

    def position(self) -> Any:
        return self.start if self._last is None else self._last.position()

    def reached(self) -> dict[str, Levels]:
        return self._reached if self._last is None else self._last.reached()


class _LastStage:
    """A stage that remains the last while the library shards and reseeds the others for a worker."""

    def __init__(self, stage: Any, stream: _Stream) -> None:
        self.ex_iterable = stage
        self._stream = stream

    def __getattr__(self, name: str) -> Any:
        if name in ("ex_iterable", "ex_iterables", "shift_rngs"):  # By these, the library finds what to reseed.
            raise AttributeError(name)
        return getattr(self.ex_iterable, name)

    def shard_data_sources(self, *given: Any, **named: Any) -> _LastStage:
        return _LastStage(self.ex_iterable.shard_data_sources(*given, **named), self._stream)

    def __iter__(self) -> Iterator[Any]:
        return self._stream.items(self.ex_iterable, arrow=False)

    @property
    def iter_arrow(self) -> Any:
        return self.ex_iterable.iter_arrow and (lambda: self._stream.items(self.ex_iterable, arrow=True))


def _unsharded(dataset: Any) -> Any:
    kind = type(dataset)
    is_shard = (kind.__module__, kind.__name__) == ("accelerate.data_loader", "IterableDatasetShard")
    return dataset.dataset if is_shard else dataset


def why_no_cursor(dataset: Any) -> str:
    """Why a Cursor cannot follow the dataset; empty if it can."""
    dataset = _unsharded(dataset)
    if not has_state(dataset):
        return f"{name_of(dataset)} has no state_dict() and load_state_dict()"
    for stream in streams_in(dataset):
        if missing := DATASETS.missing(STREAMS):
            return missing
        if type(stream).__iter__.__module__ != "datasets.iterable_dataset":
            return f"{name_of(stream)} overrides __iter__()"
        if stream._starting_state_dict and stream._starting_state_dict["epoch"] == stream.epoch:
            return "the script has loaded a state into it"
        if reason := why_no_position(stream._ex_iterable):
            return reason
    return ""


def prefers_cursor(dataset: Any) -> bool:
    """Whether it is a stream that a Cursor can follow. Its own state omits random draws, and fits no other mixture."""
    return any(stream is dataset for stream in streams_in(dataset)) and not why_no_cursor(dataset)


class Cursor:
    """One epoch of a dataset for which why_no_cursor() is empty."""

    def __init__(self, dataset: Any, watch: Watch, bypass: Bypass, continued: Reached) -> None:
        """The epoch begins with the strands in `continued` at those positions."""
        self._encoded: dict[str, tuple[Levels, bytes]] = {}
        self._dataset = dataset
        self._inner = _unsharded(dataset)
        self._all_streams = streams_in(self._inner)
        # A stream that another one's generator reads must begin where that generator does.
        nested = {id(inner) for outer in self._all_streams for inner in streams_in(outer) if inner is not outer}
        outer = [stream for stream in self._all_streams if id(stream) not in nested]
        self._streams = [_Stream(stream, watch, bypass, continued) for stream in outer]
        self.is_users = all(stream.dataset is not self._inner for stream in self._streams)
        """Whether the user's own state_dict() is part of the position."""

    @property
    def rereads_files(self) -> bool:
        """Whether going to a position reads all that a source has yielded in this epoch. Known after a read."""
        return any(stream.rereads_files for stream in self._streams)

    @property
    def counts_own_epochs(self) -> bool:
        """Whether only the dataset's last pass can have prepared its next. Valid before a process's first read."""
        is_set = has_set_epoch(self._inner) or any(stream.dataset.epoch for stream in self._streams)
        return self.is_users and not is_set

    def function_state(self, collate: Any) -> list[Any]:
        """A summary of the state in the collator and in the functions of the Hugging Face streams."""
        found = [collate]
        for stage in (stage for stream in self._all_streams for stage in stages_in(stream._ex_iterable)):
            found += [generator_of(stage), getattr(stage, "function", None), getattr(stage, "fn_kwargs", None)]
        functions = [value for value in found if value is not None and not is_plain_collator(value)]
        return registry.function_state(functions, without=self._inner)

    @contextmanager
    def following(self) -> Iterator[None]:
        """The context for every read."""
        for stream in self._streams:
            stream.dataset._prepare_ex_iterable_for_iteration = stream
        try:
            yield
        finally:
            for stream in self._streams:
                del stream.dataset._prepare_ex_iterable_for_iteration

    def position(self) -> Any:
        """The position between two batches."""
        own = copy.deepcopy(self._inner.state_dict()) if self.is_users else None
        # The user's class may call set_epoch() for each of its passes, and load_state_dict() does not restore that.
        epochs = [stream.dataset.epoch for stream in self._streams] if self.is_users else []
        return own, [stream.position() for stream in self._streams], *epochs

    def reached(self) -> Reached:
        """The position of each strand between two batches."""
        for stream in self._streams:
            for name, levels in stream.reached().items():
                if name not in self._encoded or self._encoded[name][0] is not levels:
                    self._encoded[name] = levels, to_bytes(levels)
        return {name: encoded for name, (_, encoded) in self._encoded.items()}

    def samples(self, position: Any, *, is_start: bool) -> Iterator[Any]:
        """Iterate from a position. `is_start` is true for that before the epoch's first batch."""
        if is_start or self._inner is self._dataset:
            self.load(position)
            samples: Iterator[Any] = iter(self._dataset)
            return samples
        # Accelerate's shard pads its last batch with the samples of the first, so it must see those again.
        shard = copy.copy(self._dataset)
        size = shard.batch_size * (1 if shard.split_batches else shard.num_processes)
        first = list(islice(self._inner, size))
        self.load(position)
        shard.dataset = chain(first, self._inner)
        return islice(shard, size // shard.num_processes, None)

    def load(self, position: Any) -> None:
        """Make the next pass begin at a position."""
        own, starts, *epochs = position
        if self.is_users:
            self._inner.load_state_dict(copy.deepcopy(own))
        forget_loaded_state(self._inner)
        for stream, epoch in zip(self._streams, epochs, strict=False):
            stream.dataset.set_epoch(epoch)
        for stream, start in zip(self._streams, starts, strict=True):
            stream.start = start
