"""Finds out whether a replica could save this rank's last step, and reports each answer once."""

import logging
from collections import deque
from collections.abc import Callable, Collection
from typing import Final

from holdfast.ckpt.memory.records import Label
from holdfast.proto.log import terminal

CHECK_STEPS: Final = 64
"""The records are compared at this interval. One that is missing is awaited for as long."""
_WITHOUT: Final = "a failure repeats the steps since the last snapshot, because {}"


class ReplicaStatus:
    """One rank's view. One thread at a time."""

    def __init__(self, *, announces: bool, is_restart: bool) -> None:
        self.is_protected = False
        self.covers_hosts = False
        self._announces = announces
        self._is_restart = is_restart
        self._announced: set[str] = set()
        self._own: deque[Label] = deque(maxlen=CHECK_STEPS)
        self._countdown = 2

    @property
    def is_current(self) -> bool:
        """Whether the last comparison is recent, and all of this rank's records since then were stored."""
        return self._countdown > 0

    def protected(self, *, covers_hosts: bool) -> None:
        """Note that a replica can supply this rank's state."""
        self.is_protected = True
        self.covers_hosts = covers_hosts
        lost = "a rank or a host" if covers_hosts else "a rank"
        self._announce(f"replicas save the last step just in time if {lost} is lost", is_expected=True)

    def unprotected(self, reason: str) -> None:
        """Note why none can."""
        self.is_protected = False
        self._announce(_WITHOUT.format(reason))

    def unreplicated(self) -> None:
        """Note that the job's layout has no replicas."""
        self.is_protected = False
        self._announce(_WITHOUT.format("no other rank has the same weights and optimizer state"), is_expected=True)

    def recorded(self, own: Label, replicas: Collection[int], labels: Callable[[], list[Label]]) -> None:
        """Note this rank's newest record, and at intervals compare it with the `labels` that its host has."""
        self._own.append(own)
        self._countdown -= 1
        if self._countdown > 0:
            return
        digests = {label.step: label.replicated for label in self._own if label.generation == own.generation}
        others = [label for label in labels() if label.rank in replicas and label.rank != own.rank]
        others = [label for label in others if label.step in digests]
        if any(label.replicated != digests[label.step] for label in others):
            self.unprotected("the replicas have different weights, averages or optimizer state")
        elif any(label.host != own.host or own.second_host < 0 for label in others):
            self.protected(covers_hosts=own.second_host >= 0)
        elif self._countdown < -CHECK_STEPS:
            self.unprotected("the records of other replicas do not arrive")
        else:
            return
        self._countdown = CHECK_STEPS

    def not_recorded(self, error: Exception) -> None:
        """Note a step without a record. A daemon's restart is too brief to be reported."""
        self._countdown = min(self._countdown, 0) - 1
        if self._countdown == -CHECK_STEPS:
            self.unprotected(f"its records cannot be stored: {error}")

    def _announce(self, line: str, *, is_expected: bool = False) -> None:
        """A first answer that follows from the job's layout is no news."""
        level = logging.DEBUG if is_expected and not self._announced else logging.INFO
        is_known = line in self._announced or (self._is_restart and not self._announced)
        self._announced.add(line)
        if self._announces and not is_known:
            terminal.log(level, line)
