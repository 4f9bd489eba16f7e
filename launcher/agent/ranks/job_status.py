"""Tracks whether the job has ended on this host, and with which error. The first error is the one that is reported."""

import threading
import time
from dataclasses import dataclass
from typing import Final

from holdfast.proto import exit_codes as exits
from holdfast.proto.errors import ConfigError, HoldfastError, JobFailed, TryAgain
from holdfast.proto.messages.agent import StopJob

from ..exit_code import JobInterrupted
from .watcher import Slot, SlotState, Watcher

UNKILLABLE_S: Final = 30.0
LAST_MESSAGES_S: Final = 5.0
"""How long to wait for the coordinator's last messages after all ranks have exited with 0."""


@dataclass(frozen=True, slots=True)
class JobView:
    """The state of the job, as the main thread needs it."""

    managed: bool
    ended: bool  # all local ranks have finished, or one is lost and will not be replaced
    stop: HoldfastError | None
    good: bool = False  # every rank of the job has finished, on whichever host it ran


class JobStatus:
    """Derives the job's end from the slots and from the coordinator's orders."""

    def __init__(self, watcher: Watcher) -> None:
        self._watcher = watcher
        self.error: HoldfastError | None = None
        self.changing = threading.Event()
        """Clear only while all ranks train normally."""
        self.refusal: ConfigError | None = None
        """Why this host cannot run the job. It is reported in place of the coordinator's reason for stopping."""
        self.done = False
        """The coordinator has reported that every rank finished."""
        self.decided_by_coordinator = False
        """torch's tables do not show when the job ends: it has several hosts, or a local rank was retired."""
        self._finished_at = 0.0
        self._given_up_at = 0.0

    def view(self, *, managed: bool) -> JobView:
        """The current state."""
        states = self._states()
        finished = not self.decided_by_coordinator and states == {SlotState.FINISHED}
        ended = SlotState.REFUSED in states or (finished and self._has_last_messages())
        return JobView(managed, ended, self.error, good=self.decided_by_coordinator and self.done)

    @property
    def finished(self) -> bool:
        """Whether every rank of the job has finished and exited with 0."""
        if self.decided_by_coordinator:
            return self.done
        return self.error is None and self._states() == {SlotState.FINISHED}

    def fail(self, error: HoldfastError) -> None:
        """End the job with `error`, unless it already has one. Often every rank reports the same mistake."""
        if self.error is None:
            self.error = error
            self.changing.set()

    def on_stop_order(self, order: StopJob) -> None:
        """End the job with the error that matches the coordinator's order."""
        kinds = {exits.USAGE: ConfigError, exits.AGAIN: TryAgain}
        kind = JobInterrupted if order.interrupted else kinds.get(order.exit_code, JobFailed)
        self.fail(self.refusal or kind(order.reason))

    def give_up(self, slot: Slot) -> None:
        """Record that a lost rank will not be replaced, which ends the job."""
        slot.state, self._given_up_at = SlotState.REFUSED, time.monotonic()

    def fail_if_unkillable(self) -> None:
        """torch waits for the rank that failed the job to exit, but a process stuck in the kernel never does."""
        for slot in self._watcher.slots.values():
            if slot.state is SlotState.REFUSED and time.monotonic() > self._given_up_at + UNKILLABLE_S:
                self.fail(JobFailed("a killed rank does not exit: it is stuck in the kernel", rank=slot.rank))

    def _states(self) -> set[SlotState]:
        return {slot.state for slot in self._watcher.slots.values()}

    def _has_last_messages(self) -> bool:
        """The coordinator's last messages may say that the run was not exact, which must be logged even under load."""
        self._finished_at = self._finished_at or time.monotonic()
        return self.done or time.monotonic() - self._finished_at > LAST_MESSAGES_S
