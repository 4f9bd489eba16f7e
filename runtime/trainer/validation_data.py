"""A Trainer's validation data: one pass that never wraps around, read in rounds of at most one step's microbatches.

    round 1        round 2        round 3
    | 0 1 2 3 |    | 4 5 6 7 |    | 8 9. |         the last round and its last microbatch may be smaller

A round takes the place of a step in the executor, so plans, message tags and activations do not grow with the
data. Invariant: the rounds and their random numbers are the same in every layout and in every validation.
"""

import copy
from collections.abc import Iterator, Mapping
from itertools import accumulate, chain, count, islice
from typing import Any, Final, NamedTuple

from torch.utils.data import DataLoader

from holdfast.proto.errors import ConfigError
from holdfast.proto.log import terminal

from ..base.data.dataset import DatasetSource
from ..base.data.generators import CPU
from ..base.data.hugging_face import forget_loaded_state
from ..base.data.loaders import has_state, length_of
from ..base.data.microbatch import Batch, copied, pair
from ..base.data.single_pass import ENDLESS_FROM, endless, single_pass
from ..base.data.stream import Stream
from ..base.device import rng
from ..base.state.digest import digest
from .config import TrainerConfig
from .data_source import in_microbatches, needs_anchors, reader_of, stream_of

NOTICE_FROM: Final = 1000
"""The job says why it has not begun if it has read so many microbatches in search of a stream's end."""
_ROUND: Final = 0x7A11D
_EMPTY: Final = "the validation stream yields no items"


class Round(NamedTuple):
    """The microbatches that the executor runs together. A pass ends with a round that has none."""

    number: int
    microbatches: int
    digest: int
    """Equal on ranks that have the same data."""


class ValidationDataset:
    """Validation data with random access. Each rank reads only its own microbatches."""

    def __init__(self, config: TrainerConfig, wanted: Mapping[int, int]) -> None:
        data = config.validation
        self.limit = config.validation_limit
        self._order = single_pass(
            data,
            size=config.microbatch_size,
            count=config.validation_round,
            limit=config.validation_limit,
            seed=config.seed,
        )
        self.is_partial = self._order.is_partial
        loader = data if isinstance(data, DataLoader) else None
        self._source = DatasetSource(reader_of(data, config.seed), self._order, wanted=wanted, loader=loader)

    def follow(self, wanted: Mapping[int, int], names: tuple[str, ...] | None) -> None:
        """Read for another plan. See DataSource for the arguments."""
        self._source.want(wanted)
        self._source.names = names

    def rounds(self) -> Iterator[Round]:
        """Make one pass. microbatch() reads from the round that was yielded last."""
        self._source.resume()
        for number in count(1):
            if microbatches := self._order.microbatches(number):
                self._source.begin(number)
            yield Round(number, microbatches, self._order.digest)

    def microbatch(self, step: int, microbatch: int) -> Batch:
        """See Microbatches."""
        return self._source.microbatch(step, microbatch)

    def close(self) -> None:
        """Stop the workers."""
        self._source.close()


class ValidationStream:
    """Validation data that can only be read forward. Every rank reads all of it."""

    def __init__(self, config: TrainerConfig, *, is_first_process: bool, notifies: bool) -> None:
        """Read and retain a limited number of microbatches. Without a limit, each pass rewinds the stream instead."""
        self._stream = _rewindable(in_microbatches(config.validation, config.microbatch_size))
        self.limit = config.validation_limit
        self._seed = config.seed
        self._items_max = ENDLESS_FROM + (length_of(config.validation) or 0)
        self._width = config.validation_round
        self._names: tuple[str, ...] | None = ()
        self._retained: list[Any] | None = None
        self._items: list[Any] = []  # of the current round
        self._start: Any = None
        self._first_digest: int | None = None
        self.is_partial = False
        if not config.validate_every:
            return
        if (limit := config.validation_limit) is not None:
            with rng.seeded(CPU, rng.key(self._seed, _ROUND)):
                items = [*islice(self._stream, limit + 1)]
            if not items:
                raise ConfigError(_EMPTY)
            self._retained = items[:limit]
            self.is_partial = len(items) > limit
        elif config.validation is config.data:
            raise ConfigError(
                "validation rewinds its stream, which must not be the same object as data: create another, or pass a "
                "number as validation_microbatches"
            )
        elif is_first_process and length_of(config.validation) is None:
            self._check_end(notifies=notifies)

    def _check_end(self, *, notifies: bool) -> None:
        """Refuse an endless stream before the first step."""
        for read in accumulate(map(len, self._read())):
            if notifies and read - self._width < NOTICE_FROM <= read:
                terminal.warning(
                    "still reading the validation stream to find its end: define __len__() to skip this, or pass a "
                    "number as validation_microbatches if it is endless"
                )

    def _read(self) -> Iterator[list[Any]]:
        """Yield the items of each round, from the position at which the script has passed the stream."""
        with rng.seeded(CPU, rng.key(self._seed, _ROUND)):
            if self._first_digest is None:
                self._start = copy.deepcopy(self._stream.state_dict())
            else:
                self._stream.load_state_dict(copy.deepcopy(self._start))
            iterator = iter(self._stream)
            items = [*islice(iterator, self._width)]
        forget_loaded_state(self._stream)
        if self._first_digest not in (None, first_digest := digest(items)):
            raise ConfigError(
                "each validation reads its stream again, but the stream does not start with the same microbatches: "
                "make it repeatable, or pass a map-style dataset, or a number as validation_microbatches"
            )
        if not items:
            raise ConfigError(_EMPTY)
        self._first_digest = first_digest
        for number in count(2):
            yield items
            if (number - 1) * self._width > self._items_max:
                raise endless(self._items_max)
            with rng.seeded(CPU, rng.key(self._seed, _ROUND, number)):
                if not (items := [*islice(iterator, self._width)]):
                    return

    def follow(self, wanted: Mapping[int, int], names: tuple[str, ...] | None) -> None:
        """See ValidationDataset."""
        self._names = names

    def rounds(self) -> Iterator[Round]:
        """See ValidationDataset."""
        retained = iter(self._retained or ())
        parts = iter(lambda: [*islice(retained, self._width)], []) if self._retained else self._read()
        for number, items in enumerate(chain(parts, [[]]), 1):
            self._items = items
            yield Round(number, len(items), digest(items))

    def microbatch(self, step: int, microbatch: int) -> Batch:
        """Return a copy, because a layer may change its input in place."""
        return pair(copied(self._items[microbatch]), "a microbatch of the validation stream", self._names)

    def close(self) -> None:
        """Nothing to do, because the user owns the stream."""


class _Restarting:
    """A loader without a position, each of whose passes starts at the beginning."""

    def __init__(self, loader: DataLoader[Any]) -> None:
        self._loader = loader

    def __iter__(self) -> Iterator[Any]:
        return iter(self._loader)

    def state_dict(self) -> None:
        """See stream.Stream."""

    def load_state_dict(self, state: None) -> None:
        """See stream.Stream."""


def _rewindable(data: Any) -> Stream:
    """Return a stream that can return to its start, and that drops no last batch. Raises ConfigError."""
    if isinstance(data, DataLoader) and data.drop_last:
        data = copy.copy(data)
        vars(data)["drop_last"] = False  # torch refuses an assignment.
    if has_state(data) and hasattr(data, "__iter__"):  # Even a state that omits buffered samples describes the start.
        stream: Stream = data
        return stream
    return _Restarting(data) if isinstance(data, DataLoader) and not needs_anchors(data) else stream_of(data)
