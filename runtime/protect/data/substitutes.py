"""Replaces a batch that fails with other samples, so that a loop can run a step whose update is omitted.

    sampler ─▶ indices and their spares ─▶ the read, perhaps in a worker ─▶ the batch, or a Substitute ─▶ the loop

A loader reads ahead, so an exception of the dataset would surface in an earlier step. It travels with a substitute
instead. Invariant: guard/omission.py sees every batch before it is used, and no substitute reaches an update.
"""

import operator
import os
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass, replace
from typing import Any, Final, NamedTuple

from holdfast.proto.lineage import course_in
from holdfast.proto.rank_options import options_in

from ...base.data.generators import CPU, Generators, of_process
from ...base.data.loaders import length_of
from ...base.guard.skips import may_be_data
from ...base.rank.excepthook import describe_error


class Spares(NamedTuple):
    """What to read in place of a batch that fails."""

    candidates: list[Any]
    """The indices of other batches, the most reliable first."""
    are_due: bool
    """Whether the batch is known to fail in its step."""


class Substitute(NamedTuple):
    """The result of a read that has used spares."""

    batch: Any
    error: dict[str, str]
    """describe_error() of the dataset's exception. Empty if it has raised none."""


@dataclass(frozen=True, slots=True)
class Origin:
    """Where a batch has come from."""

    epoch: int = -1
    number: int = -1
    samples: tuple[int, ...] = ()
    is_replaced: bool = False
    error: dict[str, str] | None = None


UNKNOWN: Final = Origin()


def read_or_substitute(read: Callable[[Any], Any], spares: Spares, indices: Any) -> Any:
    """Read a batch. One that will be replaced is read too, so that the dataset draws what it would otherwise."""
    error: dict[str, str] = {}
    try:
        batch = read(indices)
    except Exception as raised:
        if not may_be_data(raised):
            raise
        error = describe_error(raised)
    if not (error or spares.are_due):
        return batch
    with Generators(of_process(CPU)).preserved():
        for candidate in spares.candidates[:-1]:
            try:
                return Substitute(read(candidate), error)
            except Exception as raised:
                if not may_be_data(raised):
                    raise
        return Substitute(read(spares.candidates[-1]), error)


def dataset_error(origin: Origin) -> RuntimeError:
    """The exception for a failed read that cannot be skipped."""
    assert origin.error
    return RuntimeError(f"the dataset has failed for samples {list(origin.samples)}:\n{origin.error['trace']}")


class Substitutes:
    """The spares and the origins of one loader's batches. They are numbered as in map_style.py."""

    def __init__(self, dataset: Any) -> None:
        self.failed: Collection[tuple[int, int]] | None = None
        """The epoch and the number of each batch to replace. None unless the loop looks at every origin()."""
        self.first = 0
        """The number in its epoch of batch 0."""
        self._dataset = dataset
        options = options_in(os.environ)
        self._is_enabled = bool(options.skip_bad_steps or options.skip_steps or course_in(os.environ).skip_steps)
        self._spares: dict[int, Spares] = {}
        self._origins: dict[int, Origin] = {}

    def noting(self, items: Iterator[Any], epoch: int, taken: int) -> Iterator[Any]:
        """Pass on the indices of an epoch, and choose spares for the batches after the first `taken`."""
        self._spares = {}
        self._origins = {}
        return self._noted(items, epoch, taken) if self._is_enabled or self.failed else items

    def _noted(self, items: Iterator[Any], epoch: int, taken: int) -> Iterator[Any]:
        earlier: list[Any] = []
        for number, indices in enumerate(items):
            is_due = (epoch, self.first + number) in (self.failed or ())
            if number >= taken:
                origin = self._origins[number] = Origin(epoch, self.first + number, _samples(indices))
                if candidates := [*earlier, *self._distant(indices, origin.samples)]:
                    self._spares[number] = Spares(candidates, is_due)
            if not is_due:
                earlier = [indices[:] if isinstance(indices, list) else indices]
            yield indices

    def _distant(self, indices: Any, samples: tuple[int, ...]) -> list[Any]:
        """Batches from other parts of the dataset, because an epoch's first batch has no predecessor."""
        length = length_of(self._dataset) or 0
        shifts = [length // parts for parts in (2, 3) if samples and length >= parts]
        batches = [[(sample + shift) % length for sample in samples] for shift in shifts]
        return batches if hasattr(indices, "__len__") else [batch[0] for batch in batches]

    def spares_of(self, number: int) -> Spares | None:
        """The spares for a batch that is about to be read."""
        return self._spares.pop(number, None)

    def received(self, number: int, batch: Any) -> Any:
        """Return the batch for the loop, and note whether it is a substitute."""
        if type(batch) is not Substitute:
            return batch
        origin = self._origins[number] = replace(self._origins[number], is_replaced=True, error=batch.error)
        if self.failed is None:
            raise dataset_error(origin)
        return batch.batch

    def origin(self, number: int) -> Origin:
        """The origin of a batch that has been read and is about to be used."""
        return self._origins.get(number, UNKNOWN)

    def use(self, taken: int) -> None:
        """Forget the batches before the last one that the loop has taken."""
        if self._origins:
            self._origins = {number: origin for number, origin in self._origins.items() if number >= taken - 1}


def _samples(indices: Any) -> tuple[int, ...]:
    """Empty if the sampler yields other keys than integers."""
    try:
        return tuple(map(operator.index, indices if hasattr(indices, "__len__") else [indices]))
    except TypeError:
        return ()
