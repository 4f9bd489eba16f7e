"""The interval between checkpoints, in steps or in time. No I/O: callers pass the time.

Only the leading saver's clock counts. When the time is up, that saver makes a step due, so ranks and hosts agree on it
as they do on a multiple of steps.

A time counts from the end of the previous write.
"""

import re
from collections.abc import Mapping, Sequence
from datetime import timedelta
from typing import Final, Literal

from holdfast.proto.ids import NO_STEP
from holdfast.proto.inputs.limits import InputError
from holdfast.proto.inputs.values import parse_duration
from holdfast.proto.recovery.interval import AUTO

from .step_selection import next_due

Interval = int | timedelta
CheckpointEvery = Interval | Literal["auto"]
EXPORT_EVERY: Final = timedelta(minutes=30)
"""The default for model folders, which are never pruned, if the interval between checkpoints is automatic."""
NEVER: Final = 1 << 40
"""A step that no job reaches."""


def parse_interval(text: str) -> Interval:
    """Parse a number of steps, whose range the caller checks, or a time with a unit. Raises InputError."""
    try:
        return int(text)
    except ValueError:
        if not re.search(r"[a-zA-Z]\s*\Z|:", text):
            raise InputError("expected a whole number of steps, or a time with a unit, such as 30m") from None
    return max(timedelta(seconds=parse_duration(text)), timedelta.resolution)


def parse_checkpoint_every(text: str) -> CheckpointEvery:
    """Like parse_interval(), but accept "auto" too."""
    return AUTO if text.strip() == AUTO else parse_interval(text)


def interval_text(every: Interval | str) -> str:
    """Return the text that parse_interval() reads as `every`."""
    return f"{every.total_seconds():f}s" if isinstance(every, timedelta) else str(every)


def period_of(step: int, time_s: float, every: Interval) -> int:
    """The number of complete intervals before a checkpoint, counted from step 0 or from the epoch."""
    return step // every if isinstance(every, int) else int(time_s // every.total_seconds())


def milestones(times_s: Mapping[int, float | None], every: Interval) -> set[int]:
    """Of these steps with their times, the first in each interval, and those whose time is needed but unknown.

    Removing any other step does not change the result.
    """
    unknown = {step for step, time_s in times_s.items() if time_s is None and not isinstance(every, int)}
    newest_first = sorted(times_s.keys() - unknown, reverse=True)
    first = {period_of(step, times_s[step] or 0.0, every): step for step in newest_first}
    return unknown | {step for period, step in first.items() if period > 0}


class DueStep:
    """The first step at which the next checkpoint is due, given that `saved` is the newest one.

    The multiples of the numbers in `further` are due too.
    """

    def __init__(self, every: Interval, saved: int, further: Sequence[Interval] = ()) -> None:
        self.every = every
        self._further = further
        self._saved = max(saved, 0)
        self._first: tuple[int, float] | None = None  # the step and the time from which the clock runs
        counts = [count for count in (every, *further) if isinstance(count, int) and count]
        self.step = min((next_due(saved, count) for count in counts), default=NEVER)

    def after(self, saved: int) -> DueStep:
        """Start a new interval if `saved`, which another host may have committed, is a newer checkpoint."""
        return DueStep(self.every, saved, self._further) if saved > self._saved else self

    def observe(self, newest: int, now_s: float) -> None:
        """Note the step of the host's newest snapshot. Once the time is up, the step after it is due."""
        if isinstance(self.every, int) or newest == NO_STEP:
            return
        self._first = self._first or (newest, now_s)
        first, since_s = self._first
        unsaved_s = now_s - since_s
        if newest > first > self._saved:
            # Steps from before this saver's time count too, or frequent replacements would prevent every checkpoint.
            unsaved_s *= (newest - self._saved) / (newest - first)
        if unsaved_s >= self.every.total_seconds():
            self.bring_forward(newest)

    def bring_forward(self, newest: int) -> None:
        """Make the step after `newest` due, unless an earlier one is."""
        self.step = min(self.step, max(newest, self._saved) + 1)
