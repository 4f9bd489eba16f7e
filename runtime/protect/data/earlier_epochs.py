"""Repeats the earlier epochs of a loader that cuts them from one iterator, such as a slice of an endless stream.

Such a loader never starts again, so a restarted process must read exactly what the first one has read. That includes
the batches that a framework fetches before it opens the loader again: they are kept, and given out a second time.
"""

import time
from collections import deque
from collections.abc import Iterator
from typing import Any, Final

from holdfast.proto.log import terminal

from ...base.data.generators import Generators, States, changed
from ...base.data.loaders import iterables_in, name_of, offered
from ...base.data.stream import END
from .introspection import epoch_receivers, is_hidden_position
from .rng_log import OPENING, STATES_MAX

KEPT_BATCHES: Final = 4
REPEAT_MAX_S: Final = 300.0
"""A recovery that would read for longer starts the iterator again instead."""


def iterators_in(loader: object) -> list[object]:
    """The iterators that a loader holds."""
    return [part for part in iterables_in(loader)[1:] if is_hidden_position(part)]


def epoch_numbers(loader: object) -> list[int | None]:
    """What each of the loader's parts has stored of its last set_epoch()."""
    numbers = [offered(receiver, "epoch") for receiver in epoch_receivers(loader)]
    return [number if type(number) is int else None for number in numbers]


class EarlierEpochs:
    """The reads of a loader's finished epochs."""

    def __init__(self, loader: Any, generators: Generators, *, is_open: bool = False) -> None:
        """`is_open` means that this process has read the current epoch without this object."""
        self._loader = loader
        self._generators = generators
        self._iterators = iterators_in(loader)
        self._epochs: list[dict[str, Any]] | None = []  # None once they cannot be repeated.
        self._done = 0  # How many of them this process has read.
        self._after: States = {}  # The generators' states after the last read of those.
        self._read_s = 0.0
        self._is_open = is_open  # Whether this process has opened the current epoch since the last restore.
        self._batches: Iterator[Any] | None = None  # The loader's pass over epoch number `_done`.
        self._count = 0  # How many batches that has given.
        self._kept: deque[tuple[Any, States]] = deque(maxlen=KEPT_BATCHES)
        self._drawn: States = {}  # The generators that it has advanced, as it has left them.

    def open(self, taken: int = 0) -> Iterator[Any]:
        """Stands for `iter(loader)`. A pass that has begun is shown again. The caller skips `taken` batches."""
        if self._count - len(self._kept) > taken:
            self._close()
        self._is_open = True
        if self._batches is None:
            self._batches = iter(self._loader)
        return self._pass(self._batches)

    def _pass(self, batches: Iterator[Any]) -> Iterator[Any]:
        yield from [None] * (self._count - len(self._kept))  # The loop has used these, so they are only skipped.
        for batch, states in list(self._kept):
            self._generators.put(states)
            yield batch
        while True:
            before = self._generators.get()
            try:
                batch = next(batches)
            except StopIteration:
                return
            except BaseException:
                self._close()  # The next read tries again, and a generator that has raised would only end.
                raise
            self._drawn |= changed(before, self._generators.get())
            self._count += 1
            self._kept.append((batch, dict(self._drawn)))
            yield batch

    def _close(self) -> None:
        self._is_open = False
        self._batches = None
        self._count = 0
        self._kept.clear()
        self._drawn = {}

    def note_read(self, seconds: float) -> None:
        """Count the time of a read."""
        self._read_s += seconds

    def epoch_ends(self, log: dict[str, Any], after: States, *, early: bool, numbers: list[int | None]) -> None:
        """Add the epoch with this state of its DrawLog, which was read with these epoch_numbers().

        `after` are the generators as its reads have left them.
        """
        was_read = self._is_open
        if was_read or self._epochs is None:
            self._close()
        if self._epochs is None or log["newest"] < OPENING:
            return
        if not {*map(id, self._iterators)} & {*map(id, iterators_in(self._loader))}:
            self._epochs = None  # Each epoch has its own.
            return
        records = {}
        continued = dict(self._after)
        for number, record in log["records"].items():
            if new := changed(continued, record):
                records[number] = new
            continued = {name: state for name, state in continued.items() if name not in record}
        self._epochs = [
            *self._epochs,
            {"reads": log["newest"] + 1, "early": early, "records": records, "numbers": numbers},
        ]
        self._done += was_read
        self._after = self._after | after if was_read else {}
        states = sum(len(record) for epoch in self._epochs for record in epoch["records"].values())
        if log["isolated_from"] is not None or states > STATES_MAX or self._read_s > REPEAT_MAX_S:
            self._epochs = None
            terminal.warning(
                f"a {name_of(self._loader)} continues one iterator over its epochs, which a recovery can no longer "
                "repeat, so a failure will stop the job if the batches differ: give it state_dict() and "
                "load_state_dict()"
            )

    def catch_up(self) -> None:
        """Read the finished epochs that this process has not."""
        missed = (self._epochs or [])[self._done :]
        if not missed:
            return
        began = time.perf_counter()
        current = epoch_numbers(self._loader)
        with self._generators.preserved():
            for epoch in missed:
                self._set_epochs(epoch.get("numbers", []))
                self._repeat(epoch)
                self._done += 1
            drawn = {name for epoch in missed for record in epoch["records"].values() for name in record}
            self._after = {name: state for name, state in self._generators.get().items() if name in drawn}
            self._set_epochs(current)
        self._iterators = self._iterators or iterators_in(self._loader)  # The first read may have created them.
        self.note_read(time.perf_counter() - began)

    def _set_epochs(self, numbers: list[int | None]) -> None:
        for receiver, number in zip(epoch_receivers(self._loader), numbers, strict=False):
            if number is not None and number != offered(receiver, "epoch"):
                receiver.set_epoch(number)

    def _repeat(self, epoch: dict[str, Any]) -> None:
        self._generators.put(epoch["records"].get(OPENING, {}))
        batches = self.open() if epoch["early"] else None
        for number in range(epoch["reads"]):
            self._generators.put(epoch["records"].get(number, {}))
            batches = self.open() if batches is None else batches
            next(batches, END)
        self._close()

    def state_dict(self) -> dict[str, Any]:
        """The epochs, with the generator states that their reads did not continue from."""
        return {"epochs": self._epochs}

    def load_state_dict(self, state: dict[str, Any] | None, epoch: int) -> None:
        """`state` is None for a position of an earlier release."""
        self._is_open = False
        if state is None:
            self._epochs = None if epoch else []
        else:
            self._epochs = state["epochs"]
        if self._epochs is None:  # A pass that has begun belongs to the first epoch.
            self._close()
