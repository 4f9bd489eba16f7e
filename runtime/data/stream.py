"""A stream that only goes forward, read step by step, so that steps can be done again with the very same items.

    stream ──▶ | step 5 | step 6 | step 7 |        each with the position before it
                 kept until nobody can         └── read ahead by one: its digests go with the state after step 6
                 go back before them

Whatever the script seeded, a step is read with generators that are seeded by the job's seed and the step's number, and
an epoch begins with those of its number. A survivor does a step again with what it read the first time. A process that
lost it goes on from the captured position, and sees from the digests whether it reads what was read before: a stream
need not say all that decides what comes next (a shuffle buffer, a generator in a worker process). Not here: what
follows from that (engine.py).
"""

from __future__ import annotations

import copy
from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any, Final, Protocol

import torch

from holdfast.proto.errors import ConfigError

from ..device import rng
from .digest import digest

CPU: Final = torch.device("cpu")
KEPT_BYTES_MAX: Final = 1 << 28
"""Items of older steps are dropped beyond that: to go back there, the stream itself has to."""
_EPOCH, _STEP = 0xE90C, 0x57E9


class Stream(Protocol):
    """What a user gives, or a sampler's order (order.py)."""

    def __iter__(self) -> Iterator[Any]: ...
    def state_dict(self) -> Any: ...
    def load_state_dict(self, state: Any) -> None: ...


class Position(Protocol):
    """What decides which data comes next, as the state of a job holds it."""

    def state(self, step: int) -> Any:
        """The position after `step`, as capturable values."""

    def load_state(self, step: int, state: Any) -> None:
        """Go on after `step`."""

    def forget(self, step: int) -> None:
        """No step up to this one will be done again."""

    def differs(self, step: int) -> bool:
        """Whether what comes after `step` is known to be other data than it was before the position was loaded."""

    def reload(self, step: int) -> None:
        """Go on after `step` as a process does that has only the position."""


@dataclass(slots=True)
class _Read:
    """One step's items."""

    before: Any
    items: list[Any]
    digests: list[int] = field(default_factory=list)


class Steps:
    """See the module's docstring. `count` items a step; `what` names the stream in errors."""

    def __init__(self, stream: Stream, *, count: int, seed: int, what: str) -> None:
        self._stream = stream
        self._count = count
        self._seed = seed
        self._what = what
        self._iterator: Iterator[Any] | None = None
        self._epoch = 0
        self._newest = 0
        self._begun = False
        self._given: Any = None
        self._read: dict[int, _Read] = {}
        self._expected: list[int] = []
        self._lost = False

    def read(self, step: int) -> list[Any]:
        """The items of `step`; reads as far as that."""
        while self._newest < step:
            self._read_next()
        return self._read[step].items

    def digests(self, step: int) -> list[int]:
        """Of each item of a step that was read."""
        read = self._read[step]
        if not read.digests:
            read.digests = [digest(item) for item in read.items]
        return read.digests

    def _read_next(self) -> None:
        before, step = self._position(), self._newest + 1
        self._begun, self._given = True, None
        if self._iterator is None:
            self._begin_epoch()
        try:
            with rng.seeded(CPU, rng.key(self._seed, _STEP, step)):
                items = [self._next() for _ in range(self._count)]
        except Exception:
            self._load(self._newest, {**before, "next": []})  # not in the midst of a step
            raise
        self._newest, self._read[step] = step, _Read(before, items)
        self._prune()

    def _begin_epoch(self) -> None:
        with rng.seeded(CPU, rng.key(self._seed, _EPOCH, self._epoch)):
            self._iterator = iter(self._stream)

    def _next(self) -> Any:
        assert self._iterator is not None
        try:
            return next(self._iterator)
        except StopIteration:
            self._epoch += 1
            self._begin_epoch()
        try:
            return next(self._iterator)
        except StopIteration:
            raise ConfigError(f"{self._what} gives nothing, not even at the start of an epoch") from None

    def _prune(self) -> None:
        room = KEPT_BYTES_MAX
        for step in sorted(self._read, reverse=True):
            room -= sum(map(_nbytes, self._read[step].items))
            if room < 0 and step < self._newest - 1:
                del self._read[step]

    # ---- position -------------------------------------------------------------------------------------

    def _position(self) -> Any:
        if self._given is not None:
            return self._given  # a stream that was put somewhere may say so only once it is read
        # A stream may hand out what it goes on changing, and may begin an epoch to know where it is.
        with rng.seeded(CPU, rng.key(self._seed, _EPOCH, self._epoch)):
            return {"stream": copy.deepcopy(self._stream.state_dict()), "epoch": self._epoch}

    def state(self, step: int) -> Any:
        """See Position. With the digests of the next step's items if that was read already."""
        if step + 1 in self._read:
            return {**self._read[step + 1].before, "next": self.digests(step + 1)}
        assert step == self._newest, "a position that is not kept any more"
        return {**self._position(), "next": []}

    def load_state(self, step: int, state: Any) -> None:
        """See Position. What this process has read itself is better than any position."""
        if step + 1 in self._read or (self._begun and self._newest == step):
            return
        self._load(step, state)

    def _load(self, step: int, state: Any) -> None:
        if not isinstance(state, dict) or "stream" not in state:
            raise ConfigError("the saved state has no position of a data stream: it was written with other data")
        self._given = {"stream": state["stream"], "epoch": state["epoch"]}
        self._stream.load_state_dict(copy.deepcopy(state["stream"]))
        self._iterator, self._epoch, self._newest, self._begun = None, state["epoch"], step, True
        self._read, self._expected, self._lost = {}, state["next"], False

    def forget(self, step: int) -> None:
        """See Position."""
        for old in [old for old in self._read if old <= step]:
            del self._read[old]

    @property
    def unsure(self) -> bool:
        """Whether the position was loaded, and what came after it is known: `differs` is going to read."""
        return bool(self._expected)

    def differs(self, step: int) -> bool:
        """See Position."""
        expected, self._expected = self._expected, []
        if expected:
            self.read(step + 1)
            # Another number of microbatches a step is another run, but the same stream.
            self._lost = any(old != new for old, new in zip(expected, self.digests(step + 1), strict=False))
            if self._lost:  # what is captured now must tell what should have come, not this
                self._read[step + 1] = _Read(self._read[step + 1].before, [], expected)
        return self._lost

    def reload(self, step: int) -> None:
        """See Position."""
        self._load(step, {**self.state(step), "next": []})

    # ---- between ranks --------------------------------------------------------------------------------

    def known(self, step: int) -> list[Any]:
        """The items of `step` if they were read."""
        return self._read[step].items if step in self._read else []

    def give(self, step: int) -> dict[str, Any]:
        """A step for a rank whose stream cannot go on as this one does."""
        return {"items": self.read(step), "before": self._read[step].before}

    def take(self, step: int, given: dict[str, Any]) -> None:
        """What another rank gives; this one's own stream is not read any more."""
        self._read[step] = _Read(given["before"], given["items"])
        self._newest, self._begun = step, True
        self._prune()


def _nbytes(value: Any) -> int:
    """Of the tensors in a batch."""
    waiting, size = deque([value]), 0
    while waiting:
        value = waiting.pop()
        if isinstance(value, torch.Tensor):
            size += value.nbytes
        elif isinstance(value, dict):
            waiting.extend(value.values())
        elif isinstance(value, (tuple, list)):
            waiting.extend(value)
    return size
