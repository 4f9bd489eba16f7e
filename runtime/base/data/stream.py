"""Reads a forward-only stream step by step, so that steps can be recomputed with the same items.

    stream ──▶ | step 5 | step 6 | step 7 |        each with the stream's position before it
                 retained until no rank        └── read one step ahead: its digests are part of the state after step 6
                 can roll back to them

Each step is read with generators seeded from the job's seed and the step number, and each epoch starts with generators
seeded from the epoch number, whatever the script has seeded. A surviving rank recomputes a step from the items that it
retained. A restarted rank resumes from the snapshotted position, and uses the digests to check that it reads the same
items, because a stream's state may be incomplete (a shuffle buffer, a generator in a worker process). trainer/engine.py
handles a mismatch. So that memory does not depend on the interval between snapshots, the retained steps have a bounded
size, and a rank that returns further resumes from the position too.
"""

import copy
import sys
import time
from collections import UserDict, deque
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field, is_dataclass
from itertools import islice, takewhile
from typing import Any, Final, Protocol

import numpy as np
import torch

from holdfast.proto.errors import ConfigError
from holdfast.proto.inputs.limits import NESTING

from ..device import rng
from ..state.digest import digest
from ..state.inspection import all_items, attributes_of
from .anchors.preparation import is_unprepared
from .anchors.stream_state import is_anchored
from .anchors.trainer_stream import AnchoredStream
from .generators import CPU
from .hugging_face import forget_loaded_state
from .loaders import END as END
from .phases import cannot_continue
from .rereading import RereadCost, why_state_rereads

KEPT_BYTES_MAX: Final = 256 << 20
"""Older steps are dropped beyond this size. Rolling back to those steps rewinds the stream itself."""
STATE_BYTES_MAX: Final = 16 << 20
"""The limit for their positions and effects alone, which are copies of state that each snapshot has too."""
RECENT_STEPS: Final = 8
"""The last few steps, to which a job returns if its parity lags, are exempt from that second limit."""
_TENSOR_BYTES: Final = 512
_EPOCH, _STEP = 0xE90C, 0x57E9


class Stream(Protocol):
    """A user's stream, or a sampler's order (sampler.py)."""

    def __iter__(self) -> Iterator[Any]: ...
    def state_dict(self) -> Any: ...
    def load_state_dict(self, state: Any) -> None: ...


class Position(Protocol):
    """The part of the job's state that determines which data comes next."""

    def state(self, step: int) -> Any:
        """The position after `step`, as values that a snapshot can store."""

    def load_state(self, step: int, state: Any) -> None:
        """Resume after `step`."""

    def forget(self, step: int) -> None:
        """Release the steps up to `step`, which will not be recomputed."""

    def differs(self, step: int) -> bool:
        """Whether the data after `step` is known to differ from what it was before the position was loaded."""

    def reload(self, step: int) -> None:
        """Resume after `step` from the position alone, as a restarted process does."""


@dataclass(slots=True)
class _Read:
    """One step's items."""

    before: Any
    items: list[Any]
    digests: list[int] = field(default_factory=list)
    size_bytes: int = 0
    state_bytes: int = 0
    """The part of `size_bytes` that is not the items'."""
    effects: Mapping[str, Any] | None = None
    """See Steps.effects()."""


def _size_of(value: Any, depth: int = NESTING) -> int:
    """Estimate the bytes that a batch or a position occupies."""
    if isinstance(value, (torch.Tensor, np.ndarray)):
        is_dense = isinstance(value, np.ndarray) or value.layout is torch.strided
        return _TENSOR_BYTES + (value.nbytes if is_dense else 0)
    size = sys.getsizeof(value)
    if not depth:
        return size
    if isinstance(value, (list, tuple)) and value and {type(value[0]), type(value[-1])} <= {int, float}:
        return size + len(value) * sys.getsizeof(value[0])
    is_record = isinstance(value, UserDict) or is_dataclass(type(value))
    parts = attributes_of(value).items() if is_record else all_items(value)
    return size + sum(_size_of(part, depth - 1) for _, part in parts)


class Steps:
    """A stream divided into steps of `count` items. `what` names the stream in error messages."""

    def __init__(
        self, stream: Stream, *, count: int, seed: int, what: str, skip: Callable[[int], None] | None = None
    ) -> None:
        """`skip` advances the stream by a number of samples, if that is possible without reading them."""
        self._skip = skip
        self._first: Any = None  # The position at which the script has passed the stream.
        self._stream = stream
        self._why_reread = why_state_rereads(stream)
        self._cost = RereadCost(stream)
        self._count = count
        self._seed = seed
        self._what = what
        self._iterator: Iterator[Any] | None = None
        self._epoch = 0
        self._newest = 0
        self._begun = False
        self._given: Any = None
        self._read: dict[int, _Read] = {}
        self._kept_bytes = 0
        self._state_bytes = 0
        self._expected: list[int] = []
        self._lost = False
        self._resuming = False  # Whether a position was loaded, and nothing was read since.

    def read(self, step: int) -> list[Any]:
        """The items of `step`. Reads the stream up to that step."""
        while self._newest < step:
            self._read_next()
        return self._read[step].items

    def prepared(self, item: Any) -> Any:
        """The batch of an item, which may still be the rows of a Hugging Face stream."""
        if not is_unprepared(item):
            return item
        assert isinstance(self._stream, AnchoredStream) and self._stream.preparation is not None
        return self._stream.preparation.batch(item)

    def digests(self, step: int) -> list[int]:
        """The digest of each item of a step that was read."""
        read = self._read[step]
        if not read.digests:
            read.digests = [item["digest"] if is_unprepared(item) else digest(item) for item in read.items]
        return read.digests

    def _read_next(self) -> None:
        before, step = self._position(), self._newest + 1
        self._first = self._first if self._begun else before
        self._begun, self._given = True, None
        if self._iterator is None:
            self._begin_epoch()
        try:
            with rng.seeded(CPU, rng.key(self._seed, _STEP, step)):
                items = [self._next() for _ in range(self._count)]
        except Exception:
            self._load(self._newest, {**before, "next": []})  # Never stop in the middle of a step.
            raise
        self._newest = step
        self._retain(step, _Read(before, items))

    def _begin_epoch(self) -> None:
        with rng.seeded(CPU, rng.key(self._seed, _EPOCH, self._epoch)):
            self._iterator = iter(self._stream)
        if isinstance(self._stream, AnchoredStream) and self._stream.behind:
            steps, rest = divmod(self._stream.behind, self._count)
            for back in range(steps, -1, -1):
                with rng.seeded(CPU, rng.key(self._seed, _STEP, self._newest - back)):
                    deque(islice(self._iterator, rest if back == steps else self._count), maxlen=0)

    def _next(self) -> Any:
        assert self._iterator is not None
        began = time.perf_counter()
        item = next(self._iterator, END)
        if self._why_reread:
            self._cost.add(time.perf_counter() - began, self._why_reread, bound="at least")
        if self._resuming:
            self._resuming = False
            forget_loaded_state(self._stream)
        if item is END:
            self._epoch += 1
            self._begin_epoch()
            item = next(self._iterator, END)
        if item is END:
            raise ConfigError(f"{self._what} yields no items, even at the start of an epoch")
        return item

    def _retain(self, step: int, read: _Read) -> None:
        """Add or replace the newest step."""
        replaced = self._read.get(step)
        read.effects = replaced.effects if replaced is not None else None
        read.state_bytes = _size_of((read.before, read.effects))
        read.size_bytes = _size_of(read.items) + read.state_bytes
        if replaced is not None:
            self._account(replaced, -1)
        self._account(read, 1)
        self._read[step] = read

    def _account(self, read: _Read, sign: int) -> None:
        self._kept_bytes += sign * read.size_bytes
        self._state_bytes += sign * read.state_bytes

    def trim(self, step: int) -> None:
        """Drop the oldest steps that no longer fit. `step` is the one that is computed next."""
        while (old := next(iter(self._read))) < step - 1:
            state_fits = self._state_bytes <= STATE_BYTES_MAX or old > step - RECENT_STEPS
            if state_fits and self._kept_bytes <= KEPT_BYTES_MAX:
                return
            self.forget(old)

    def effects(self, step: int) -> Mapping[str, Any] | None:
        """What reading `step` has changed outside the stream. None if that has not been noted since it was read."""
        return self._read[step].effects

    def note_effects(self, step: int, effects: Mapping[str, Any]) -> None:
        """Retain the effects of reading `step` for as long as its items, because a repeated step is not read again."""
        read = self._read[step]
        self._account(read, -1)
        read.effects = effects
        size_bytes = _size_of(effects)
        read.size_bytes += size_bytes
        read.state_bytes += size_bytes
        self._account(read, 1)

    # ---- position -------------------------------------------------------------------------------------

    def _position(self) -> Any:
        if self._given is not None:
            return self._given  # After load_state_dict(), a stream may report the position only once it is read.
        # state_dict() may return objects that the stream keeps changing, and may start an epoch.
        with rng.seeded(CPU, rng.key(self._seed, _EPOCH, self._epoch)):
            return {"stream": copy.deepcopy(self._stream.state_dict()), "epoch": self._epoch}

    def state(self, step: int) -> Any:
        """See Position. Includes the digests of the next step's items if those were already read."""
        if step + 1 in self._read:
            return {**self._read[step + 1].before, "next": self.digests(step + 1)}
        assert step == self._newest, "the position is no longer retained"
        return {**self._position(), "next": []}

    def load_state(self, step: int, state: Any) -> None:
        """See Position. Items that this process has already read take precedence over the position."""
        if step + 1 in self._read or (self._begun and self._newest == step):
            return
        self._load(step, self._after(state["samples"]) if isinstance(state, dict) and "foreign" in state else state)

    def after_change(self, state: Any, remaining: frozenset[str]) -> Any:
        """The position at which these sources continue from `state`, that of other data. Raises ConfigError."""
        if not isinstance(self._stream, AnchoredStream):
            raise cannot_continue("the position of each source in this stream cannot be set")
        return {"stream": self._stream.after_change(state["stream"], remaining), "epoch": state["epoch"], "next": []}

    def _after(self, samples: int) -> Any:
        """The position for another framework's checkpoint. A stream that cannot skip starts at its beginning."""
        first = self._first = self._first or self._position()
        if self._skip is None:
            return {**first, "next": []}
        self._stream.load_state_dict(first["stream"])
        self._skip(samples)
        return {"stream": self._stream.state_dict(), "epoch": 0, "next": []}

    def _load(self, step: int, state: Any) -> None:
        if not isinstance(state, dict) or "stream" not in state:
            raise ConfigError(
                "the saved state has no data stream position: it was written with a different kind of data"
            )
        if is_anchored(state["stream"]) and not isinstance(self._stream, AnchoredStream):
            self._stream = AnchoredStream(self._stream)
        self._given = {"stream": state["stream"], "epoch": state["epoch"]}
        self._stream.load_state_dict(copy.deepcopy(state["stream"]))
        self._resuming = True
        self._iterator, self._epoch, self._newest, self._begun = None, state["epoch"], step, True
        self._read, self._expected, self._lost = {}, state["next"], False
        if isinstance(self._stream, AnchoredStream) and not self._stream.can_compare(state["stream"]):
            self._expected = []
        self._kept_bytes = 0
        self._state_bytes = 0

    def catch_up(self) -> bool:
        """After a position was loaded, repeat the reads that lead to it. Returns whether the stream needs any."""
        if needed := self._resuming and self._iterator is None and isinstance(self._stream, AnchoredStream):
            self._begin_epoch()
        return needed

    def forget(self, step: int) -> None:
        """See Position."""
        for old in list(takewhile(lambda old: old <= step, self._read)):
            self._account(self._read.pop(old), -1)

    @property
    def unsure(self) -> bool:
        """Whether a position was loaded with the digests of the next step, so that `differs` will read the stream."""
        return bool(self._expected)

    def differs(self, step: int) -> bool:
        """See Position."""
        expected, self._expected = self._expected, []
        if expected:
            self.read(step + 1)
            # A different number of microbatches per step changes the run, but not the stream.
            pairs = zip(expected, self.digests(step + 1), self.read(step + 1), strict=False)
            self._lost = any(old != new and old != digest(self.prepared(item)) for old, new, item in pairs)
            if self._lost:  # Later snapshots must record the expected items, not these.
                self._retain(step + 1, _Read(self._read[step + 1].before, [], expected))
        return self._lost

    def reload(self, step: int) -> None:
        """See Position."""
        self._load(step, {**self.state(step), "next": []})

    # ---- between ranks --------------------------------------------------------------------------------

    def known(self, step: int) -> list[Any]:
        """The items of `step` if they were read."""
        return self._read[step].items if step in self._read else []

    def give(self, step: int) -> dict[str, Any]:
        """Export a step for a rank whose stream cannot resume at the same position."""
        return {"items": self.read(step), "before": self._read[step].before}

    def take(self, step: int, given: dict[str, Any]) -> None:
        """Import a step from another rank's give(). This rank's own stream is no longer read."""
        self._newest, self._begun = step, True
        self._retain(step, _Read(given["before"], given["items"]))
