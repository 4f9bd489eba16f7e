"""Chooses the intervals between snapshots and between checkpoints that give the best expected goodput. No I/O.

The model is that of `holdfast advise` (launcher/goodput_model.py): snapshots slow the steps down, and a failure undoes
the steps since the last one. The same holds for checkpoints and a *loss*: a failure that memory does not survive.

Invariant: every interval between snapshots is a power of two. Ranks that briefly follow different intervals therefore
still have the snapshots of the longer one in common.
"""

import math
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, replace
from functools import partial
from numbers import Real
from typing import TYPE_CHECKING, Any, Final, Literal

from ..errors import ConfigError

if TYPE_CHECKING:
    from ..lease import StepCommit

AUTO: Final = "auto"
Every = int | Literal["auto"]
INTERVALS: Final = tuple(1 << power for power in range(21))
"""The failure rate limits the interval long before the last of these."""
CALM_STEPS: Final = 1024
MTBF_S: Final = 3 * 3600.0
"""The time between failures that a job expects until it has seen its own."""
ALL_REPLICAS_LOST: Final = 0.1
HOST_LOST: Final = 0.5
"""The assumed fractions of failures that leave no replica to save the state: usually, and if it has none on
another of several hosts.
"""
BEYOND_PARITY: Final = 0.1
"""The assumed fraction of the host losses that parity does not cover."""
ASSUMED_COST_S: Final = 2.0
"""The cost of a checkpoint until two have been measured."""
SHORTEST_S: Final = 60.0
PAUSE_WRITES: Final = 9
LONG_PAUSE_S: Final = 1800.0
"""Between checkpoints, the storage rests for a minute and for the time of nine writes, or else for half an hour."""


class _Default(int):
    """A value that the script has not chosen."""


DEFAULT_EVERY: Final = _Default(1)


def marks_default[Function: Callable[..., Any]](name: str) -> Callable[[Function], Function]:
    """Make a function get DEFAULT_EVERY if the keyword argument `name` is omitted. Its signature shows a plain 1."""

    def mark(function: Any) -> Any:
        import inspect  # The daemons have no use for it.

        function.__signature__ = inspect.signature(function)
        assert function.__kwdefaults__[name] == DEFAULT_EVERY
        function.__kwdefaults__[name] = DEFAULT_EVERY
        return function

    return mark


def chosen_every(script: Every, launcher: Every, *, is_implied: bool) -> Every:
    """The interval that applies. The `launcher`'s is 0 for none, and yields to a choice if it `is_implied`."""
    if launcher and (not is_implied or isinstance(script, _Default)):
        return launcher
    return script if script == AUTO else int(script)


def checked_every(value: Any) -> Every:
    """Return the argument `every` if it is a number of steps or "auto". Raises ConfigError."""
    if isinstance(value, _Default):
        return value
    if isinstance(value, str) and value == AUTO:
        return AUTO
    if not isinstance(value, Real) or not 1 <= float(value) < math.inf or value % 1:
        raise ConfigError(f'every must be an integer of at least 1 or "auto", got {value!r}')
    return math.floor(value)


def kept_fraction(failures: float) -> float:
    """Fraction of the work that is not redone, when `failures` failures are expected between two saves."""
    return failures * math.exp(-failures) / -math.expm1(-failures) if failures else 1.0


def failure_rate(mtbf_s: float, failures: int, age_s: float) -> float:
    """Failures per second of a job that has had `failures` in `age_s`. The expected `mtbf_s` counts as one more."""
    return (1 + failures) / (mtbf_s + age_s)


@dataclass(frozen=True, slots=True, kw_only=True)
class Tally:
    """The failures in some running time."""

    running_s: float = 0.0
    failures: int = 0
    """Those after which the launch has continued."""
    losses: int = 0

    def __add__(self, other: Tally) -> Tally:
        return Tally(
            running_s=self.running_s + other.running_s,
            failures=self.failures + other.failures,
            losses=self.losses + other.losses,
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class History:
    """The failures that an experiment's folder remembers: those of the newest launch, and of all earlier ones."""

    launch: str = ""
    since: float = 0.0
    """When that launch began to train, in seconds since the epoch; 0 before."""
    is_running: bool = False
    """Whether it had yet to save its last step when this was written."""
    current: Tally = Tally()
    earlier: Tally = Tally()

    def continued(self, launch: str) -> History:
        """The history as `launch` sees it. Another launch that was still running has ended in a loss."""
        if launch == self.launch:
            return self
        return History(launch=launch, earlier=self.earlier + self.current + Tally(losses=int(self.is_running)))

    def at(self, now: float, seen: Tally, *, has_ended: bool) -> History:
        """The history at a later time of the same launch. A new host may have `seen` fewer failures than there were."""
        since = self.since or now
        current = Tally(
            running_s=max(self.current.running_s, now - since),
            failures=max(self.current.failures, seen.failures),
            losses=max(self.current.losses, seen.losses),
        )
        return replace(self, since=since, is_running=not has_ended, current=current)


def loss_rate(mtbf_s: float, seen: Tally, *, has_parity: bool) -> float:
    """Losses per second. Until the experiment has had some, they are an assumed fraction of the expected failures."""
    fraction = HOST_LOST * BEYOND_PARITY if has_parity else HOST_LOST
    return failure_rate(mtbf_s / fraction, seen.losses, seen.running_s)


def time_taken_s(before: Sequence[StepCommit], last: StepCommit) -> float | None:
    """The time that the steps after `before` up to `last` have taken beyond the usual. None if they cannot show it."""
    usual = [commit for commit in before if (commit.generation, commit.trainer) == (last.generation, last.trainer)]
    if len(usual) < 3 or last.step <= usual[-1].step:
        return None
    # One pause, such as a compilation or an evaluation, must not hide the cost.
    seconds = sorted(commit.seconds for commit in usual[1:])[:-1]
    commits = (last.step - usual[-1].step) * (len(usual) - 1) / max(1, usual[-1].step - usual[0].step)
    return max(0.0, last.time - usual[-1].time - commits * sum(seconds) / len(seconds))


def recurring_cost_s(measured_s: Collection[float]) -> float:
    """The lower median of the checkpoints' costs and the assumed one, which no single high cost can raise."""
    return sorted((ASSUMED_COST_S, *measured_s))[len(measured_s) // 2]


def checkpoint_interval(cost_s: float, write_s: float, rate: float) -> float:
    """The seconds from the end of a write to the next checkpoint, if each takes `cost_s` from training.

    This is Young's interval for `rate` losses a second, unless the storage needs a longer rest.
    """
    rest_s = max(SHORTEST_S, write_s, min(PAUSE_WRITES * write_s, LONG_PAUSE_S))
    return max(rest_s, math.sqrt(2 * cost_s / rate) - write_s)


def fallback_fraction(*, replicated: bool, several_hosts: bool, updating: float) -> float:
    """Fraction of the failures after which the job returns to a periodic snapshot.

    `updating` is the fraction of a step between the start of the update and the commit, in which a surviving replica
    cannot save the state just in time.
    """
    if not replicated:
        return 1.0
    return updating + (1 - updating) * (HOST_LOST if several_hosts else ALL_REPLICAS_LOST)


def _steps_per_second(step_s: float, snapshot_s: float, rate: float, every: int) -> float:
    interval_s = every * step_s + snapshot_s
    return every / interval_s * kept_fraction(rate * interval_s)


def best_interval(step_s: float, snapshot_s: float, rate: float) -> int:
    """The steps between snapshots that cost `snapshot_s` each, if `rate` failures a second return to one."""
    return max(INTERVALS, key=partial(_steps_per_second, step_s, snapshot_s, rate)) if step_s > 0 else 1


def deferring_gains_time(
    *, step_s: float, record_s: float, snapshot_s: float, rate: float, returning: float, search_s: float = 0.0
) -> bool:
    """Whether to spend `record_s` in each step, so that only the fraction `returning` of failures repeat steps.

    Without records, each snapshot costs `search_s` more.
    """
    recorded = max(_steps_per_second(step_s + record_s, snapshot_s, returning * rate, every) for every in INTERVALS)
    return recorded >= max(_steps_per_second(step_s, snapshot_s + search_s, rate, every) for every in INTERVALS)


class Burst:
    """Recognizes failures that come sooner than the next snapshot, from the steps that recoveries resume from."""

    def __init__(self) -> None:
        self._resumed: tuple[int, int] | None = None
        self.is_on = False

    def resumed(self, trainer: int, step: int, *, after_failure: bool) -> None:
        """A burst begins when a failure undoes all progress, and ends once the job outlasts CALM_STEPS."""
        before = self._resumed
        self._resumed = (trainer, step)
        if before is None or before[0] != trainer or step - before[1] >= CALM_STEPS:
            self.is_on = False
        elif after_failure and step <= before[1]:
            self.is_on = True


def is_due_in_burst(previous: int, step: int, every: int) -> bool:
    """Whether a commit gets an early snapshot. It and the `previous` one are counted from the resume step.

    These are the steps 1, 2, 4 and so on up to the interval, so a failure undoes at most half of the progress.
    """
    return previous < max(every, 2) and step.bit_length() > previous.bit_length()
