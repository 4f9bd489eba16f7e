"""A rank's data between steps and generations: read in time, read once, and the same on every rank.

    commit of s ▸ begin(s + 1): the captured position then tells what came after it ▸ snapshot
    recovery    ▸ a rank that lost its data goes on from the position, and compares what it reads with what was read
                  the same                          it reads on by itself
                  other, and some rank has it yet   that rank hands it on, each step from now on: exact
                  other, and nobody has it          all go on from the position: not exact, and said to be

Reading may change the user's objects (Trainer's `state`). It is the first thing of a step, and is not done again with
it: so what it made of them is remembered, and what is captured is from before it. Not here: where data comes from
(data.py), and the comparison between ranks in every step (barrier.py).
"""

from __future__ import annotations

import copy
import logging
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import torch

from holdfast.ckpt.memory import metadata as blob
from holdfast.proto.errors import ConfigError
from holdfast.proto.ids import NO_STEP
from holdfast.proto.plan import Plan

from ..comm.group import Group
from ..data.microbatch import Batch, copied
from ..data.source import StreamSource, make_source, wanted
from ..data.stream import Steps
from ..recovery.peer import receive_parcel, send_parcel
from .config import TrainerConfig

log = logging.getLogger(__name__)


class Feed:
    """See the module's docstring. Main thread only."""

    def __init__(self, config: TrainerConfig, plan: Plan | None, rank: int) -> None:
        """Forks the processes that load data, if there are to be any. A model has no `plan` until it is traced."""
        self.every_hop = config.model is not None
        self.source = make_source(
            config.data,
            microbatch_size=config.microbatch_size,
            microbatches=config.step_microbatches,
            seed=config.seed,
            shuffle=config.shuffle,
            wanted=wanted(plan, rank) if plan is not None else {0: 1},
        )
        self.source.names = None if self.every_hop else ()
        self._objects = config.state
        self._begun = NO_STEP
        self._before: dict[str, Any] = {}
        """The user's objects before the data of the step that was begun was read."""
        self._after: dict[int, dict[str, Any]] = {}
        """Step -> the same after it."""
        self._giver, self._takers = -1, frozenset[int]()
        self._given = 0

    def begin(self, step: int, group: Group | None) -> None:
        """Read the data of `step`, if that was not done. Raises Fenced or PeerLost while data is handed on."""
        before = self._before if step == self._begun else self._states()
        if group is not None and self._takers and self._given < step:
            self._hand_on(step, group)
        try:
            self.source.begin(step)
        except BaseException:
            self._put(before)  # what half of a step's reading made of them is of no step
            raise
        if step == self._begun:
            return
        self._put(self._after.get(step, {}))
        self._after[step] = self._states()
        self._begun, self._before = step, before

    @contextmanager
    def sample(self) -> Iterator[Batch]:
        """The job's first microbatch. What reading and using it does to the user's objects is undone."""
        self.begin(1, None)
        try:
            yield self.source.microbatch(1, 0)
        finally:
            self._put(self._after[1])

    def follow(self, plan: Plan, rank: int) -> None:
        """The job is divided in another way."""
        self.source.want(wanted(plan, rank, every_hop=self.every_hop))

    def forget(self, step: int) -> None:
        """No step up to this one will be done again."""
        self.source.position.forget(step)
        self._after = {later: made for later, made in self._after.items() if later > step}

    def _states(self) -> dict[str, Any]:
        return {name: copy.deepcopy(value.state_dict()) for name, value in self._objects.items()}

    def _put(self, states: Mapping[str, Any]) -> None:
        for name, state in states.items():
            self._objects[name].load_state_dict(copy.deepcopy(state))

    def _hand_on(self, step: int, group: Group) -> None:
        assert isinstance(self.source, StreamSource)
        if group.rank == self._giver:
            given = copied(self.source.position.give(step))
            for taker in sorted(self._takers):
                send_parcel(group, taker, given, [])
        elif group.rank in self._takers:
            self.source.position.take(step, receive_parcel(group, self._giver).metadata)
        self._given = step

    # ---- captured with the state ----------------------------------------------------------------------

    def metadata(self, step: int) -> dict[str, Any]:
        """What belongs to the state after `step`."""
        # Not copied: whoever captures it says better what cannot be captured.
        present = {name: value.state_dict() for name, value in self._objects.items()}
        objects = self._before if self._begun == step + 1 else present
        # A rank whose layers are moving has no step, and describes the rest of its state all the same.
        return {"data": self.source.position.state(step) if step != NO_STEP else None, "user": objects}

    def load(self, step: int, metadata: Mapping[str, Any]) -> None:
        """Go on after `step`; the user's objects are as they were captured."""
        self._begun = NO_STEP
        self._after = {old: made for old, made in self._after.items() if old <= step + 1}
        self.source.position.load_state(step, metadata["data"])

    # ---- a generation ---------------------------------------------------------------------------------

    def tell(self, step: int) -> str:
        """Whether this rank has the data that comes after `step`: "lost", "kept", or "gives" if others can get it."""
        self.source.resume()
        position, before = self.source.position, self._states()
        reads = isinstance(position, Steps) and position.unsure
        lost = position.differs(step)
        if reads:
            self._begun, self._before, self._after[step + 1] = step + 1, before, self._states()
        if lost:
            return "lost"
        if not isinstance(self.source, StreamSource):
            return "kept"
        try:
            known = copied(self.source.position.known(step + 1))
            blob.encode(known, is_tensor=lambda value: isinstance(value, torch.Tensor))
        except ConfigError:
            return "kept"  # of types that cannot be sent
        return "gives"

    def agree(self, step: int, told: Mapping[int, str]) -> str:
        """What follows from what all ranks tell; in words if data from here on is not what it was, else empty."""
        self._takers = frozenset(rank for rank, one in told.items() if one == "lost")
        self._giver, self._given, first = -1, step, step + 1
        if not self._takers:
            return ""
        if givers := [rank for rank, one in told.items() if one == "gives"]:
            self._giver = givers[0]
            lost = ", ".join(map(str, sorted(self._takers)))
            log.info("from step %d on rank %s gets its data from rank %d", first, lost, self._giver)
            return ""
        if self._begun == first:
            self._put(self._before)  # it will be read again
        self._takers, self._after, self._begun = frozenset(), {}, NO_STEP
        self.source.position.reload(step)
        log.warning("from step %d on the data is not what it was before", first)
        return f"other data from step {first} on: its saved position does not hold all that decides what comes"
