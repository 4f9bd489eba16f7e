"""Decides how long a host waits for its last checkpoint. No I/O: callers pass the time and what they have observed.

Invariant: only an explicit --checkpoint-grace or a second signal ends a write that makes progress. A notice of
the stop does not count as a signal.
"""

import math
import signal
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Final

from holdfast.proto.rank_options import GRACE_S

ECHO_S: Final = 2.0
"""Signals within this time count as one, because a scheduler and a batch script may both pass one on."""
FLUSHED_BYTES: Final = 16 << 20
"""A write that the kernel has flushed this much of counts as making progress."""


class StopSignals:
    """The stop signals so far, without the notices: the agent's signals to itself, and Slurm's SIGUSR1."""

    def __init__(self) -> None:
        self.times_s: list[float] = []
        self._own = 0
        self.is_held = False
        self._interruption: BaseException | None = None

    def expect_own(self) -> None:
        """The agent is about to send itself SIGTERM for a notice."""
        self._own += 1

    def record(self, number: int, now_s: float) -> None:
        """A stop signal has arrived."""
        if number == signal.SIGTERM and self._own:
            self._own -= 1
        elif number != signal.SIGUSR1:
            self.times_s.append(now_s)

    def interrupt(self, error: BaseException) -> None:
        """Raise `error` in the main thread: now, or at the end of held(). A second one does not wait."""
        if not self.is_held or self._interruption is not None:
            self._interruption = None
            raise error
        self._interruption = error

    @contextmanager
    def held(self) -> Iterator[None]:
        """Postpone an interruption until the end of the block."""
        self.is_held = True
        try:
            yield
        finally:
            self.is_held = False
            if self._interruption is not None:
                self.interrupt(self._interruption)


@dataclass(frozen=True, slots=True)
class WriteProgress:
    """One observation of a write."""

    mark: int = 0
    """Changes with each block that any host writes."""
    dirty_bytes: int = 0
    """What the kernel has yet to write. Only this changes during the final fsync."""


class WriteLimit:
    """The time left for a write that has until `deadline_s`, or until it has stalled for `stall_s` if that is later."""

    def __init__(self, deadline_s: float, stall_s: float) -> None:
        self._deadline_s = deadline_s
        self._stall_s = stall_s
        self._seen: WriteProgress | None = None

    def left_s(self, now_s: float, progress: WriteProgress, signals_s: Sequence[float] = ()) -> float:
        """`signals_s` has the times of the stop signals so far."""
        seen = self._seen
        if seen is None or progress.mark != seen.mark or progress.dirty_bytes <= seen.dirty_bytes - FLUSHED_BYTES:
            self._seen = progress
            self._deadline_s = max(self._deadline_s, now_s + self._stall_s)
        return min(self._deadline_s, signalled_end_s(signals_s)) - now_s


def signalled_end_s(signals_s: Sequence[float]) -> float:
    """When a second signal ends a write. Schedulers signal repeatedly, so the write still gets the default grace."""
    if not signals_s or signals_s[-1] - signals_s[0] <= ECHO_S:
        return math.inf
    return signals_s[0] + GRACE_S
