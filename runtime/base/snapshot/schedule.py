"""Measures what snapshots and deferred steps cost, and chooses the interval. No I/O: callers pass the time.

    commits ──▶ step time, cost of a snapshot ──▶ proposal ──▶ all ranks' Holdings ──▶ the longest ──▶ agree()

A fixed interval is only measured, so that an expensive one can be reported. With "auto", the first copy gives the first
interval, of at most TRIAL_STEPS. After so many steps, each measurement at most doubles it, until it is the best one
(proto/recovery/interval.py).
"""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum, auto
from statistics import fmean, median, median_low
from typing import Final

from holdfast.proto import env
from holdfast.proto.ids import NO_STEP
from holdfast.proto.recovery.durability import Durability
from holdfast.proto.recovery.interval import (
    AUTO,
    Every,
    best_interval,
    deferring_gains_time,
    failure_rate,
    fallback_fraction,
    is_due_in_burst,
)

STEP_SAMPLES: Final = 32
PACE_STEPS: Final = 1024
COST_SAMPLES: Final = 7
TRIAL_STEPS: Final = 64
"""Each generation defers this many steps, to measure what that costs once the start-up checks have ended."""
AGREEMENT_COMMITS: Final = 4
"""The first snapshot is taken, reported and measured in three commits, and the ranks' interval arrives by the next."""
LOOK_STEPS: Final = (8, 16, 32, 64)
LOOK_S: Final = 2.0
"""Steps that are only counted look for news from the daemons at the longest of those intervals within this time."""
WARM_COMMITS: Final = 8
"""These may compile, which says nothing about later steps."""
DEFERRAL_FACTOR: Final = 2
"""A deferred step also has its data noted, is searched, and wakes a daemon. That about doubles the measured cost."""
EXPENSIVE: Final = 0.05
WORTH_SAYING_S: Final = 10.0
"""A fixed interval is reported as expensive only once its snapshots have cost this much in total."""
LAGGING_SNAPSHOTS: Final = 4
LAGGING_S: Final = 2.0
"""Parity lags if it needs this many intervals and this long for a step. The ranks' agreement alone can take three."""


class Readiness(Enum):
    """The state of the work that the snapshots' memory needs once: allocating, mapping and page-locking it."""

    IMMEDIATE = auto()
    """The memory is so small that this does not count."""
    PREPARING = auto()
    READY = auto()


@dataclass(frozen=True, slots=True)
class Exposure:
    """What is known about a job's failures, and about what they would cost."""

    mtbf_s: float
    failures: int
    age_s: float
    replicated: bool
    several_hosts: bool
    has_parity: bool = False
    saving_s: float = 0.0
    """When a checkpoint was last being written."""


@dataclass(slots=True)
class _Window:
    """The steps that one snapshot slows down: from its start until it is protected on all ranks."""

    first: int
    every: int
    """The interval at its start, or 0. Another rank may measure the same snapshot first, and double that."""
    began_s: float
    has_one_time_costs: bool
    steps: int = 0
    seconds: float = 0.0
    search_s: float = 0.0


@dataclass(slots=True)
class _Block:
    """Consecutive measurements of the elapsed time."""

    steps: int = 0
    seconds: float = 0.0
    longest_s: tuple[float, ...] = ()
    """The two longest, in ascending order."""


class _Pace:
    """The elapsed time per step. A median would miss that a host waits for its device or loader only in some steps.

    It covers the last two blocks of steps. They double up to PACE_STEPS, so a slow start is soon forgotten. The longest
    wait counts only as long as the next, or a single pause would make short steps look long enough to be deferred.
    """

    def __init__(self) -> None:
        self._current = _Block()
        self._previous = _Block()

    def add(self, steps: int, seconds: float) -> None:
        block = self._current
        block.steps += steps
        block.seconds += seconds
        if len(block.longest_s) < 2 or seconds > block.longest_s[0]:
            block.longest_s = tuple(sorted((*block.longest_s, seconds))[-2:])
        if block.steps >= min(PACE_STEPS, 2 * self._previous.steps):
            self._previous = block
            self._current = _Block()

    def step_s(self) -> float:
        longest = sorted(self._previous.longest_s + self._current.longest_s)[-2:]
        pause_s = longest[-1] - longest[0] if longest else 0.0
        seconds = self._previous.seconds + self._current.seconds - pause_s
        return seconds / max(1, self._previous.steps + self._current.steps)


class _ParityPace:
    """Measures how often the protected step advances. The network's work is not in the time that a rank is charged."""

    def __init__(self) -> None:
        self._protected = NO_STEP
        self._since_s = 0.0
        self._snapshots = 0
        self._rounds: deque[tuple[int, float]] = deque(maxlen=COST_SAMPLES)  # snapshots and seconds for each advance

    def snapshot(self, protected: int, now_s: float) -> None:
        self._snapshots += 1
        if protected == self._protected:
            return
        if NO_STEP != self._protected < protected:
            self._rounds.append((self._snapshots, now_s - self._since_s))
        self._protected = protected
        self._since_s = now_s
        self._snapshots = 0

    def lag(self) -> str:
        if len(self._rounds) < COST_SAMPLES:
            return ""
        snapshots, seconds = sorted(self._rounds)[COST_SAMPLES // 2]
        if snapshots < LAGGING_SNAPSHOTS or seconds < LAGGING_S:
            return ""
        return (
            f"parity takes {seconds:.0f} s and covers only one snapshot in {snapshots} "
            f"({env.PARITY_IFNAME} can select a faster network)"
        )


def _forecast(every: int, step_s: float, *, is_saved_by_replica: bool, has_replica: bool) -> str:
    most = f"up to {every * step_s:,.1f} s ({every} steps between snapshots)"
    if is_saved_by_replica:
        return f"a failure will usually repeat only the interrupted step ({step_s:.2g} s), and otherwise {most}"
    why = "; replicas no longer save the last step, because recording each step cost more" if has_replica else ""
    return f"a failure will repeat {most}{why}"


class Schedule:
    """One rank's snapshot schedule. Main thread only, unless noted."""

    def __init__(self, every: Every, *, has_checkpoints: bool = False) -> None:
        self.auto = every == AUTO
        self.keeps_last_step = self.auto or (has_checkpoints and every != 1)
        """Whether a step between two snapshots can get one just in time. With a fixed interval, only for a stop."""
        self.every = every if isinstance(every, int) else 0
        """The interval that all ranks follow. 0 until a new process has learned it."""
        self.is_deferring = True
        """Whether the steps without a snapshot are deferred."""
        self.no_records = False
        """Whether that is only for a planned end. See RetentionDecision."""
        self.is_provisional = False
        """Whether the interval only times the first snapshot that can be measured."""
        self.in_burst = False
        """See Form."""
        self.typical_step_s = 0.0
        self.longest_wait_s = 0.0
        """From a commit to the next update, as with an evaluation at the top of the loop."""
        self._pace = _Pace()
        self._deferring_gains_time = True
        self._decided_at = 0  # the step at which that last changed
        self._forecast = ""
        self._deferrals: deque[float] = deque(maxlen=STEP_SAMPLES)  # what each deferred step has cost
        self._searches: deque[float] = deque(maxlen=COST_SAMPLES)
        self._proposal = 0
        self._readiness = Readiness.IMMEDIATE
        self._resumed = 0
        self._trials = 0  # periods of TRIAL_STEPS since then
        self._commits = (0, 0)  # the two newest steps that could have been snapshotted
        self._commit_count = 0  # of those in this generation
        self._committed_s: float | None = None
        self._updating_s: float | None = None
        self._window: _Window | None = None
        self._charged_s = self._total_s = 0.0
        self._quiet: deque[float] = deque(maxlen=STEP_SAMPLES)  # step times outside any window
        self._updates: deque[float] = deque(maxlen=STEP_SAMPLES)  # fractions of a step
        self._costs: deque[float] = deque(maxlen=COST_SAMPLES)
        self._shares: deque[float] = deque(maxlen=COST_SAMPLES)  # of a window's time
        self._parity = _ParityPace()

    @property
    def proposal(self) -> int:
        """The interval that this rank would choose; 0 if it is unknown, or if the steps between need no reports."""
        return (self._proposal or self.every) if self.keeps_last_step else 0

    @property
    def step_s(self) -> float:
        """The time of the last step that no snapshot has slowed down, or 0."""
        return self._quiet[-1] if self._quiet else 0.0

    @property
    def is_recording(self) -> bool:
        """Whether replicas can save a step without a snapshot after a failure."""
        return self.is_deferring and not self.no_records

    @property
    def is_measured(self) -> bool:
        """Whether this generation has run for long enough to judge its costs."""
        return self._commits[1] >= self._resumed + TRIAL_STEPS

    @property
    def deferring_loses_time(self) -> bool:
        """Whether deferring each step costs more than the repeated steps that it saves."""
        return not self._deferring_gains_time and self.is_measured

    def agree(self, every: int) -> None:
        """Follow the longest proposal of all ranks (any thread)."""
        if self.auto:
            self.every = every or self.every

    def follow_memory(self, readiness: Readiness, *, has_snapshot: bool) -> None:
        """Call before is_due(). The first snapshot of a large state waits for the memory of all ranks, if it may."""
        self._readiness = readiness
        self.is_provisional |= self.auto and readiness is not Readiness.IMMEDIATE and not (has_snapshot or self._costs)
        if self.is_provisional:
            self._proposal = TRIAL_STEPS if readiness is Readiness.PREPARING else AGREEMENT_COMMITS

    def resumed(self, step: int) -> None:
        """Continue after `step`. The time of the recovery is not measured."""
        self._resumed = step
        self._trials = 0
        self._decided_at = step
        self._parity = _ParityPace()
        self._commits = (step, step)
        self._commit_count = 0
        self._committed_s = self._updating_s = self._window = None

    def is_due(self, step: int, durability: Durability, *, has_snapshot: bool) -> bool:
        """Whether the interval has passed at the step that is being committed, or a checkpoint is due."""
        # Steps that only accumulate gradients cannot be snapshotted, so the next one takes their place.
        earlier, previous = self._commits
        if not self.auto:
            return step // self.every > previous // self.every
        if self.every:
            periodic = step // self.every > previous // self.every
        elif self.is_provisional:
            periodic = step // TRIAL_STEPS > previous // TRIAL_STEPS
        else:  # If the interval does not arrive, no rank has measured a snapshot yet.
            periodic = not has_snapshot or self._commit_count >= AGREEMENT_COMMITS
        periodic |= self.in_burst and is_due_in_burst(previous - self._resumed, step - self._resumed, self.every)
        # Ranks learn at different times of a checkpoint that is already overdue, so each repeats its snapshot until
        # all have one in common.
        overdue = max(durability.sealed, 0) < durability.due <= earlier
        return periodic or overdue or previous < durability.due <= step

    def needs_cost(self, step: int) -> bool:
        """Whether a new process should measure a snapshot now, so that it need not defer for an entire interval."""
        is_unknown = self.auto and not self._costs and self._readiness is not Readiness.PREPARING
        return is_unknown and step // TRIAL_STEPS > self._commits[1] // TRIAL_STEPS

    def next_look(self, step: int, stride: int, durability: Durability) -> int:
        """The next commit that must look for news or prepare a snapshot, or 0. Updates are `stride` steps apart."""
        fitting = [steps for steps in LOOK_STEPS if steps * self.typical_step_s <= LOOK_S] or LOOK_STEPS[:1]
        ends = [step - step % steps + steps - early for steps in reversed(fitting) for early in (0, stride)]
        return next((end for end in ends if self.is_idle_until(end + stride - 1, durability)), 0)

    def is_idle_until(self, step: int, durability: Durability) -> bool:
        """Whether no snapshot is being measured, and none is due up to and including `step`."""
        is_due = self.is_due(step, durability, has_snapshot=True)
        return self._window is None and not (is_due or max(durability.sealed, 0) < durability.due <= step)

    # ---- measuring ----------------------------------------------------------------------------------

    def charge(self, seconds: float) -> None:
        """Add time that the current snapshot has certainly taken from training (any thread)."""
        self._charged_s += seconds

    def charge_deferral(self, seconds: float) -> None:
        """Note what a step without a snapshot has spent on being deferred."""
        self._deferrals.append(DEFERRAL_FACTOR * seconds)

    def charge_search(self, seconds: float) -> None:
        """Note the search for unprotected state that precedes the current snapshot, because its step was not deferred.

        The snapshots of the trial have none, so the median of the costs would hide it.
        """
        self._searches.append(seconds)
        if self._window is not None:
            self._window.search_s = seconds

    def updating(self, now_s: float) -> None:
        """Note that the state starts to change."""
        if self._updating_s is None:
            self._updating_s = now_s
            if self._commit_count >= WARM_COMMITS and now_s - (self._committed_s or now_s) > self.longest_wait_s:
                self.longest_wait_s = now_s - (self._committed_s or now_s)

    def passed(self, step: int, now_s: float) -> None:
        """Note a commit, and only its time. is_idle_until() must cover the step."""
        if self._committed_s is not None:
            self._pace.add(step - self._commits[1], now_s - self._committed_s)
        self._advance(step, now_s)

    def _advance(self, step: int, now_s: float) -> None:
        self._commits = (self._commits[1], step)
        self._commit_count += 1
        self._committed_s = now_s
        self._updating_s = None

    def committed(
        self, step: int, now_s: float, reached: int, exposure: Callable[[], Exposure], *, snapshot: bool
    ) -> None:
        """Note a commit, and whether it starts a `snapshot`. `reached` is the newest step that is protected."""
        steps = step - self._commits[1]
        window = self._window
        if self._committed_s is not None and steps > 0 and (seconds := now_s - self._committed_s) > 0:
            self._updates.append((now_s - (self._updating_s or now_s)) / seconds)
            if window is None:
                self._quiet.append(seconds / steps)
                self._pace.add(steps, seconds)
            else:
                window.steps += steps
                window.seconds += seconds
        if window is not None and (snapshot or (self.auto and reached >= window.first)):
            known = exposure()
            self._measure(window, known, is_protected=reached >= window.first)
            if known.has_parity and not self.auto:
                self._parity.snapshot(reached, now_s)
            self._window = None
        if snapshot:
            self._window = _Window(step, max(self.every, self._proposal), now_s, self._readiness is Readiness.PREPARING)
            self._charged_s = 0.0
        self._advance(step, now_s)
        trials = (step - self._resumed) // TRIAL_STEPS
        if self._costs and not self._forecast and trials > self._trials:
            self._choose(exposure())  # The next snapshot may be far away.
        self._trials = trials

    def _measure(self, window: _Window, exposure: Exposure, *, is_protected: bool) -> None:
        if not window.steps or window.has_one_time_costs:
            return
        if not self.auto:
            self._total_s += self._charged_s
            self._shares.append(self._charged_s / window.seconds)
            return
        # The daemons' work, and the competition for memory and network bandwidth, show only in the step time.
        step_s = median(self._quiet) if self._quiet else window.seconds / window.steps
        slowed_s = window.seconds - window.search_s - window.steps * step_s
        self._costs.append(max(self._charged_s, slowed_s if exposure.saving_s <= window.began_s else 0.0))
        self.typical_step_s = step_s
        if is_protected and (window.first < self._resumed + TRIAL_STEPS or self.is_provisional):
            longest = max(TRIAL_STEPS, self.every)
        else:  # A snapshot that has failed is tried again soon, and one slow window cannot stretch the interval far.
            longest = 2 * max(1, min(self.every, window.every or self.every))
        self._proposal = min(self._choose(exposure), longest)
        self.is_provisional = False

    def _choose(self, exposure: Exposure) -> int:
        """Decide whether deferring gains time, and return the best interval."""
        snapshot_s = median(self._costs)
        search_s = median_low(self._searches or [0.0])
        step_s = self.typical_step_s = self._pace.step_s() or self.typical_step_s
        rate = failure_rate(exposure.mtbf_s, exposure.failures, exposure.age_s)
        returning = fallback_fraction(
            replicated=exposure.replicated, several_hosts=exposure.several_hosts, updating=fmean(self._updates)
        )
        gains_time = not self._deferrals or deferring_gains_time(
            step_s=step_s,
            record_s=median(self._deferrals),
            snapshot_s=snapshot_s,
            rate=rate,
            returning=returning,
            search_s=search_s,
        )
        if gains_time != self._deferring_gains_time:
            self._deferring_gains_time = gains_time
            self._decided_at = self._commits[1]
        is_saved_by_replica = exposure.replicated and self.is_recording
        if not self.is_deferring:
            snapshot_s += search_s
        best = best_interval(step_s, snapshot_s, rate * returning if is_saved_by_replica else rate)
        proposed_at = max(self._decided_at, self._resumed + TRIAL_STEPS)
        if self._commits[1] >= proposed_at + TRIAL_STEPS:  # The ranks have agreed on deferring by now.
            self._forecast = _forecast(
                max(best, self.every), step_s, is_saved_by_replica=is_saved_by_replica, has_replica=exposure.replicated
            )
        return best

    def forecast(self) -> str:
        """With "auto", a line for the user about what a failure will repeat. Empty until that is known."""
        return self._forecast

    def advice(self) -> str:
        """A line for the user if a fixed interval is expensive, or too short for parity; otherwise empty."""
        if not (problem := self._expense() or self._parity.lag()):
            return ""
        return f"{problem}; `holdfast run --snapshot-every auto` chooses the interval with the best expected goodput"

    def _expense(self) -> str:
        if self._total_s < WORTH_SAYING_S or len(self._shares) < COST_SAMPLES:
            return ""
        share = min(1.0, median(self._shares))
        return f"snapshots take {share:.0%} of the training time" if share > EXPENSIVE else ""
