"""Lets the ranks agree that the script has left its loop before the last step, as with `break`.

An exception closes a loop just as `break` does, and a stored iterator is not closed at all. A rank has therefore left
only when its script succeeds, starts another Trainer, or asks for the model after a closed loop. It reports that step
in every later Join, and the Form ends the loops of replacements there.

Invariant: no rank waits for another one until its script has ended or starts another Trainer.
"""

import logging
import os
from typing import Final

import torch

from ..base.rank.session import Session
from ..base.repeat import setup
from .comm.group import Group
from .comm.tags import LOOP_END

log = logging.getLogger(__name__)
_LEFT: Final = LOOP_END[0]
_MEET: Final = LOOP_END[1]


class EarlyEnd:
    """One rank's side of the agreement. Steps that are not known are 0."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._key = f"the last step of trainer {session.trainer}"
        self.left_step: int = setup.recalled(self._key) or 0
        """The step after which this rank has left the loop, in this process or an earlier one."""
        self.last_step = 0
        """The step after which any rank is known to have left it."""
        self.snapshot_step = 0
        """The step that was snapshotted only when the loop closed, with whatever its body had changed by then."""
        self.requested_step = 0
        self.passed_step = 0
        """The newest step after whose body this process has continued the loop."""
        self._neighbour_step = 0
        self._group: Group | None = None

    def requested(self, step: int) -> None:
        """Call when the script runs a step."""
        if step > self.requested_step:
            self.passed_step = self.requested_step
            self.requested_step = step
        self._interrupt_if_abandoned()

    def leave(self, step: int) -> None:
        """Record that the loop has ended after `step`. 0 withdraws that."""
        if step != self.left_step:
            setup.remember(self._key, step)
        self.left_step = self.last_step = step

    def enter(self, last_step: int, group: Group | None) -> None:
        """Begin a generation, before its first collective. Ends a process that has missed the end of the loop."""
        if 0 < last_step < self.requested_step:
            log.warning("the other ranks have left their loop after step %d, so this one starts again", last_step)
            os._exit(1)
        self.last_step = last_step or self.left_step
        self._neighbour_step = 0
        self._group = group if self._session.managed else None
        if self._group is not None:
            self._group.mailbox.listen(_LEFT, lambda source, data: self._neighbour_left(int(data.view("int64")[0])))

    def _neighbour_left(self, step: int) -> None:
        self._neighbour_step = step
        self._interrupt_if_abandoned()

    def _interrupt_if_abandoned(self) -> None:
        """End the generation if this rank needs one that has left. The coordinator then decides (any thread)."""
        if self._group is not None and 0 < self._neighbour_step < self.requested_step:
            self._group.mailbox.fail(f"another rank has left its loop after step {self._neighbour_step}")

    def meet(self) -> None:
        """Wait until all ranks have ended their loops, early or not. Collective. Raises Fenced or PeerLost."""
        if (group := self._group) is None or len(group.ranks) == 1:
            return
        ranks = group.ranks
        place = ranks.index(group.rank)
        if self.left_step:
            group.wait(group.isend(torch.tensor([self.left_step]), ranks[place - 1], _LEFT))
        for distance in (1 << power for power in range((len(ranks) - 1).bit_length())):
            coming = group.irecv(torch.empty(1), ranks[(place + distance) % len(ranks)], _MEET)
            group.wait(group.isend(torch.zeros(1), ranks[place - distance], _MEET))
            group.wait(coming, forever=bool(self.left_step))  # Another rank's script may have much left to do.
