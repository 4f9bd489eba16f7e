"""A log of the random generator states that reads of data started from, so that a restarted process can repeat them.

A read runs with the process's own generators, exactly as in the script without Holdfast. The log stores the prior state
of each generator that the read advanced. A snapshot holds the generators as they are after all reads so far, so a read
that is repeated after a restart uses the logged states and leaves the process's generators unchanged.

Invariant: the handling of read n depends only on its own state and on the reads before n. Otherwise a restarted
process would start to isolate at a different read than an uninterrupted one.
"""

from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from typing import Any, Final

from ...base.data.generators import Generators, States, changed, draw_seed, set_seed
from ...base.device import rng
from ..state import differences

OPENING: Final = -1
"""Number of the read that calls `iter()`, where that is separate from reading item 0."""
STATES_MAX: Final = 64
"""The most states that a log holds. Each takes up to 5 kB and is part of every snapshot."""
PROJECT_FROM: Final = 8
"""From this many states on, a log predicts its size at the end of the epoch."""


class DrawLog:
    """The log of one epoch's reads, which are numbered in ascending order.

    A state is omitted if it continues from an earlier read, so the log grows only while other code draws from the same
    generator between the reads. Its owner has two ways to bound it:

    - `separate()`: each later record is complete, and `forget()` can drop the earlier ones.
    - `isolate()`: each later read gets freshly seeded generators and needs no record. This changes the random numbers.
    """

    def __init__(self, generators: Generators, reader: str) -> None:
        """`reader` names the code that reads, for messages."""
        self._generators, self._reader = generators, reader
        self._records: dict[int, States] = {}
        self._pinned: list[int] = []
        self._after: States = {}  # For each generator, its state after the last read that advanced it.
        self._newest = OPENING - 1
        self._separate_from: int | None = None
        self._isolated_from: int | None = None
        self._seeds: dict[str, int] = {}
        self._replaying = False

    def new_epoch(self) -> None:
        """Start again without records. A log that separated or isolated does so from the start."""
        self._records, self._pinned, self._after, self._seeds = {}, [], {}, {}
        self._newest = OPENING - 1
        self._separate_from = None if self._separate_from is None else OPENING
        self._isolated_from = None if self._isolated_from is None else OPENING

    @property
    def separated(self) -> bool:
        """Whether records may have been forgotten."""
        return self._separate_from is not None

    @property
    def after(self) -> States:
        """The state of each generator after the last read that has advanced it."""
        return self._after

    def happened(self, number: int) -> bool:
        """Whether that read was done before, by this process or by the one that it replaces."""
        return number <= self._newest

    def rewind(self) -> None:
        """Prepare to read the epoch again from its start."""
        self._after = {}
        for record in reversed(self._records.values()):
            self._after |= record

    @contextmanager
    def reading(self, number: int) -> Iterator[None]:
        """Context for one read: logs it, or replays it if it happened before."""
        if self._isolated_from is not None and number >= self._isolated_from:
            self._seeds = self._seeds or {name: draw_seed(one) for name, one in self._generators.named.items()}
            with nullcontext() if self._replaying else self._generators.preserved():
                for name, generator in self._generators.named.items():
                    set_seed(generator, rng.key(self._seeds.get(name, 0), number))
                yield
        elif self._replaying or self.happened(number):
            with self.replaying():
                self._generators.put(self._records.get(number, {}))
                yield
        else:
            before = self._generators.get()
            yield
            self._record(number, before, changed(before, self._generators.get()))
        self._newest = max(self._newest, number)

    def _record(self, number: int, before: States, advanced: States) -> None:
        record = {name: before[name] for name in advanced}
        if record := record if self.separated else changed(self._after, record):
            self._records[number] = record
        self._after |= advanced

    @contextmanager
    def replaying(self) -> Iterator[None]:
        """Context for consecutive replayed reads, which saves and restores the process's generators only once."""
        if self._replaying:
            yield
            return
        with self._generators.preserved():
            self._generators.put(self._after)
            self._replaying = True
            try:
                yield
            finally:
                now = self._generators.get()
                self._replaying, self._after = False, {name: now[name] for name in self._after if name in now}

    def is_full(self, number: int, length: int | None) -> bool:
        """Whether the log must stop growing before read `number`; `length` is the number of reads in the epoch."""
        if self.happened(number) or self._isolated_from is not None:
            return False
        first = OPENING if self._separate_from is None else self._separate_from
        states = sum(len(record) for read, record in self._records.items() if read >= first)
        if length is not None and not self.separated and states >= PROJECT_FROM:
            return states * max(length, number) > STATES_MAX * max(number, 1)
        return states >= STATES_MAX

    def isolate(self) -> None:
        """Give each later read its own generators."""
        self._isolated_from = self._newest + 1
        differences.note(
            f"{self._reader} and other code take turns drawing from one random generator, so its reads are seeded "
            "separately to be repeatable (give it a generator of its own)"
        )

    def separate(self) -> None:
        """Make each later record complete."""
        if self._separate_from is None:
            self._separate_from = self._newest + 1

    def pin(self, number: int) -> None:
        """Never forget that read."""
        is_isolated = self._isolated_from is not None and number >= self._isolated_from  # It has no record.
        if number not in self._pinned and not is_isolated:
            self._pinned.append(number)

    def forget(self, below: int, *, keep: int = 0) -> None:
        """Drop the records of reads below a number, except the last `keep` of them and those that are pinned."""
        if self._separate_from is None or not self._records:
            return
        old = [number for number in self._records if number < below and number not in self._pinned]
        old = old[: max(len(old) - keep, 0)]
        # Records from before separate() depend on each other, so they are dropped together.
        if not any(number < self._separate_from and number not in (*old, *self._pinned) for number in self._records):
            for number in old:
                del self._records[number]

    def state_dict(self) -> dict[str, Any]:
        """The state needed to replay the reads so far."""
        return {
            "records": dict(self._records),
            "pinned": list(self._pinned),
            "newest": self._newest,
            "separate_from": self._separate_from,
            "isolated_from": self._isolated_from,
            "seeds": self._seeds,
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the result of state_dict()."""
        self._records, self._pinned, self._newest = dict(state["records"]), list(state["pinned"]), state["newest"]
        self._separate_from, self._isolated_from = state["separate_from"], state["isolated_from"]
        self._seeds = state["seeds"]
