"""Prefetches a rank's data, so that each step's data is read once and is consistent across ranks and recoveries.

After step s commits, the data of step s + 1 is read before the snapshot starts. The saved data position can therefore
identify the data that followed it. A rank that lost its data resumes from that position and compares what it reads:

- The data is the same: the rank continues to read it.
- It differs, and another rank still has the original: that rank forwards it in every later step. The recovery is exact.
- It differs, and no rank has the original: all ranks resume from the position. The recovery is reported as not exact.

Reading may modify the user's objects (Trainer's `state`), and is not repeated when a step is repeated. The objects
that it has changed are therefore cached with the data, while snapshots contain their state before reading.
parallel/step_barrier.py compares the data between ranks in every step.
"""

import copy
import logging
from collections import defaultdict
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any, Final

import torch

from holdfast.ckpt.memory import metadata as blob
from holdfast.ckpt.memory.history import Histories, expanded
from holdfast.proto.errors import ConfigError
from holdfast.proto.ids import NO_STEP
from holdfast.proto.planning.plan import Plan

from ..base.data.microbatch import Batch, copied
from ..base.data.phases import START_OVER, planned_change
from ..base.data.stream import Steps
from ..base.repeat import launch
from .comm.group import Group
from .comm.peer import receive_parcel, send_parcel
from .config import TrainerConfig
from .data_source import describe, in_microbatches, make_source, wanted
from .stream_source import StreamSource

log = logging.getLogger(__name__)

_BEGINNING: Final = {"samples": 0, "foreign": True}
"""The first position of any kind of data."""


def _is_same(first: Any, second: Any) -> bool:
    """Whether two copies of a state are known to be equal. Tensors on a device are not read, which would wait."""
    if type(first) is not type(second):
        return False
    if isinstance(first, Mapping):
        return list(first) == list(second) and all(map(_is_same, first.values(), second.values()))
    if isinstance(first, (list, tuple)):
        return len(first) == len(second) and all(map(_is_same, first, second))
    if isinstance(first, torch.Tensor):
        is_readable = all(tensor.device.type == "cpu" and tensor.layout is torch.strided for tensor in (first, second))
        return is_readable and first.dtype == second.dtype and first.equal(second)
    return first is second or (isinstance(first, (int, float, str, bytes)) and first == second)


class Prefetcher:
    """One rank's training data across steps and generations. Main thread only."""

    def __init__(self, config: TrainerConfig, plan: Plan | None, rank: int) -> None:
        """Create the data source and fork its worker processes, if any. `plan` is None until a model is traced."""
        self.every_hop = config.model is not None
        self.source = make_source(
            in_microbatches(config.data, config.microbatch_size),
            microbatch_size=config.microbatch_size,
            microbatches=config.step_microbatches,
            seed=config.seed,
            shuffle=config.shuffle,
            wanted=wanted(plan, rank) if plan is not None else {0: 1},
        )
        self.source.names = None if self.every_hop else ()
        self._sources = describe(config.data)
        self._stored_sources = self._sources.encoded()
        self.changes: tuple[str, ...] = ()
        """How this launch has changed the data on purpose, until that is reported."""
        self._objects = config.state
        self._histories: defaultdict[str, Histories] = defaultdict(Histories)
        self._begun = NO_STEP
        self._before: dict[str, Any] = {}
        """State of the user's objects before the most recently started step's data was read."""
        self._giver, self._takers = -1, frozenset[int]()
        self._given = 0

    def begin(self, step: int, group: Group | None) -> None:
        """Read the data of `step` unless it was already read. Raises Fenced or PeerLost while forwarding data."""
        before = self._before if step == self._begun else self._states()
        if group is not None and self._takers and self._given < step:
            self._hand_on(step, group)
        try:
            self.source.begin(step)
        except BaseException:
            self._put(before)  # undo the effects of a partial read
            raise
        if step != self._begun:
            self._begun_with(step, before)

    def _begun_with(self, step: int, before: dict[str, Any]) -> None:
        """Note what reading `step` has changed in the user's objects, or repeat that if its data was cached."""
        self._begun = step
        self._before = before
        if not isinstance(position := self.source.position, Steps):
            return
        if (effects := position.effects(step)) is not None:
            self._put(effects)
        else:
            changed = {name: state for name, state in self._states().items() if not _is_same(state, before[name])}
            position.note_effects(step, changed)
        position.trim(step)

    @contextmanager
    def samples(self, count: int) -> Iterator[Iterator[Batch]]:
        """Offer the job's first microbatches, and undo the changes that using them makes to the user's objects."""
        self.begin(1, None)
        states = self._states()
        try:
            yield (self.source.microbatch(1, microbatch) for microbatch in range(count))
        finally:
            self._put(states)

    def follow(self, plan: Plan, rank: int) -> None:
        """Load the microbatches that `rank` needs under a new plan."""
        self.source.want(wanted(plan, rank, every_hop=self.every_hop))

    def forget(self, step: int) -> None:
        """Drop the cached data up to and including `step`, which will not be repeated."""
        self.source.position.forget(step)

    def _states(self) -> dict[str, Any]:
        return {name: self._histories[name].copied(value.state_dict()) for name, value in self._objects.items()}

    def _put(self, states: Mapping[str, Any]) -> None:
        for name, state in states.items():
            self._objects[name].load_state_dict(expanded(copy.deepcopy(state)))

    def _hand_on(self, step: int, group: Group) -> None:
        assert isinstance(self.source, StreamSource)
        if group.rank == self._giver:
            given = copied(self.source.position.give(step))
            for taker in sorted(self._takers):
                send_parcel(group, taker, given, [])
        elif group.rank in self._takers:
            self.source.position.take(step, receive_parcel(group, self._giver).metadata)
        self._given = step

    # ---- snapshots ------------------------------------------------------------------------------------

    def metadata(self, step: int) -> dict[str, Any]:
        """Return the snapshot metadata for the state after `step`."""
        # Not copied here: the snapshot writer reports unsupported values with a better error message.
        present = {name: self._histories[name].condensed(value.state_dict()) for name, value in self._objects.items()}
        objects = self._before if self._begun == step + 1 else present
        # A rank whose layers are migrating has no current step, but still has to describe the rest of its state.
        data = {**self.source.position.state(step), "sources": self._stored_sources} if step != NO_STEP else None
        return {"data": data, "user": objects}

    def load(self, step: int, metadata: Mapping[str, Any]) -> None:
        """Resume after `step`. The user's objects must already be restored."""
        self._begun = NO_STEP
        position = self.source.position
        state = metadata["data"]
        saved = state or {}
        if step and (change := planned_change(saved.get("sources"), self._sources, is_foreign="foreign" in saved)):
            self.changes = change.phrases
            state = _BEGINNING
            if change.remaining:
                assert isinstance(position, Steps)
                state = position.after_change(saved, change.remaining)
        position.load_state(step, state)
        self._catch_up()

    def _catch_up(self) -> None:
        """The user's objects already include the effects of the reads that a stream repeats to reach its position."""
        if isinstance(self.source, StreamSource):
            states = self._states()
            if self.source.position.catch_up():
                self._put(states)

    # ---- recovery -------------------------------------------------------------------------------------

    def report(self, step: int) -> str:
        """Report on the data after `step`: "lost", "kept", or "gives" if this rank has it and can also send it."""
        self.source.resume()
        if self.changes:  # Only a read shows whether each source can continue.
            self.begin(step + 1, None)
        position, before = self.source.position, self._states()
        reads = isinstance(position, Steps) and position.unsure
        lost = position.differs(step)
        if reads:
            self._begun_with(step + 1, before)
        if lost:
            return "lost"
        if not isinstance(self.source, StreamSource):
            return "kept"
        try:
            known = copied(self.source.position.known(step + 1))
            blob.encode(known, is_tensor=lambda value: isinstance(value, torch.Tensor))
        except ConfigError:
            return "kept"  # the data contains types that cannot be sent
        return "gives"

    def agree(self, step: int, reports: Mapping[int, str]) -> str:
        """Act on every rank's result of report(). Returns a message if the data changes, otherwise an empty string."""
        self._takers = frozenset(rank for rank, one in reports.items() if one == "lost")
        self._giver, self._given, first = -1, step, step + 1
        if not self._takers:
            return ""
        if givers := [rank for rank, one in reports.items() if one == "gives"]:
            self._giver = givers[0]
            lost = ", ".join(map(str, sorted(self._takers)))
            log.info("starting at step %d, rank %s receives its data from rank %d", first, lost, self._giver)
            return ""
        if self._begun == first:
            self._put(self._before)  # it will be read again
        self._takers = frozenset()
        self._begun = NO_STEP
        self.source.position.reload(step)
        self._catch_up()
        log.warning("starting at step %d, the data differs from the data read before the failure", first)
        why = f"different data from step {first} on: the saved data position does not determine the later batches"
        return f"{why} (if the data is new, {START_OVER})" if launch.is_new() else why
