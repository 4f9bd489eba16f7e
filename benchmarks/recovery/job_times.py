"""From step logs to costs, and from costs to the time that a long job loses. Nothing here measures.

The model is that of `holdfast advise` (docs/adr/0022-goodput-model.md). A baseline has its best interval. Holdfast has
those that its own functions choose after EXPERIENCE_S at the same failure rate, with the default --mtbf.
"""

import itertools
import math
from collections.abc import Sequence
from dataclasses import dataclass
from statistics import fmean, median
from typing import NamedTuple

from holdfast.proto.recovery import interval

RESTART_STEPS = 4
"""The first steps of a process, which belong to its start."""
EXPERIENCE_S = 30 * 86400.0
RATES = {"5 min": 300.0, "3 h": 3 * 3600.0, "1 day": 86400.0, "12 days": 12 * 86400.0}
INTERVALS = sorted({round(1.02**power) for power in range(700)})


class Step(NamedTuple):
    """A step as rank 0 has logged it."""

    number: int
    end_s: float
    update_s: float = 0.0
    """The time from the start of the optimizer's update to the end."""
    writing: bool = False
    """Whether an asynchronous checkpoint of DCP was still being written."""


def durations(steps: Sequence[Step]) -> dict[int, float]:
    """The seconds of each step of one process, after its start."""
    return {step.number: step.end_s - before.end_s for before, step in itertools.pairwise(steps[RESTART_STEPS - 1 :])}


@dataclass(frozen=True)
class Saves:
    """The steps of one process, in which a save after step k may slow down the next `windows[k]` steps."""

    seconds: dict[int, float]
    windows: dict[int, int]

    def quiet(self) -> dict[int, float]:
        slowed = {saved + later for saved, count in self.windows.items() for later in range(1, count + 1)}
        return {number: seconds for number, seconds in self.seconds.items() if number not in slowed}

    def cost_s(self, saved: int) -> float:
        """What the window has taken beyond the mean of the nearest quiet steps."""
        count = self.windows[saved]
        quiet = self.quiet()
        nearest = sorted(quiet, key=lambda number: abs(number - saved - (count + 1) / 2))[:6]
        window_s = sum(self.seconds[saved + later] for later in range(1, count + 1))
        return window_s - count * fmean(quiet[number] for number in nearest)


def restart_s(steps: Sequence[Step], since_s: float, step_s: float) -> float:
    """What the first steps of a process, and the wait for them since `since_s`, have taken beyond usual steps."""
    return steps[-1].end_s - since_s - len(steps) * step_s


def typical_s(steps: Sequence[Step]) -> float:
    return median(durations(steps).values())


def recurring_s(costs_s: Sequence[float]) -> float:
    """The mean cost without the process's first save. Noise earns no system a credit."""
    return max(0.0, fmean(costs_s[1:]))


def one_time_s(costs_s: Sequence[float]) -> float:
    """What the first save costs beyond a later one. Each failure brings a new process, which pays it again."""
    return max(0.0, costs_s[0] - recurring_s(costs_s))


def _kept(work_s: float, save_s: float, rate: float) -> float:
    """The goodput with a save after each `work_s`, to which `rate` failures a second return."""
    return work_s / (work_s + save_s) * interval.kept_fraction(min(500.0, rate * (work_s + save_s)))


@dataclass(frozen=True, kw_only=True)
class Baseline:
    """The costs under torchrun. A lost host is charged like a killed rank, without torchrun's own start."""

    step_s: float
    saves_s: Sequence[float]
    write_s: float
    """The training that passes before a checkpoint is complete."""
    restart_s: float

    @property
    def save_s(self) -> float:
        return recurring_s(self.saves_s)

    def lost(self, mtbf_s: float) -> float:
        """The share of the time, at the best interval that the write can sustain."""
        works_s = [every * self.step_s for every in INTERVALS if every * self.step_s >= self.write_s]
        kept = max(_kept(work_s, self.save_s, 1 / mtbf_s) for work_s in works_s)
        return 1 - kept * math.exp(-(self.restart_s + one_time_s(self.saves_s) + self.write_s) / mtbf_s)


@dataclass(frozen=True, kw_only=True)
class Protected:
    """The costs under Holdfast."""

    step_s: float
    cpu_s: float
    counted_cpu_s: float
    """Its share of a deferred step and of one that is only counted, beyond that of torchrun's agent."""
    snapshots_s: Sequence[float]
    saves_s: Sequence[float]
    """Of the checkpoints, each with its snapshot."""
    write_s: float
    restart_s: float
    relaunch_s: float
    """Like `restart_s`, for a new launch from a checkpoint."""
    is_saved_by_replica: bool
    repeated: int
    """The finished steps that ran again although a replica had saved them."""
    updating: float
    """See fallback_fraction()."""

    @property
    def save_s(self) -> float:
        """Whatever the noise, a checkpoint costs at least its snapshot."""
        return max(recurring_s(self.saves_s), recurring_s(self.snapshots_s))

    def choice(self, rate: float) -> tuple[float, float]:
        """The CPU time of a step, and the fraction of the failures that return to a snapshot."""
        replicated = self.is_saved_by_replica
        returning = interval.fallback_fraction(replicated=replicated, several_hosts=False, updating=self.updating)
        defers = interval.deferring_gains_time(
            step_s=self.step_s,
            record_s=self.cpu_s - self.counted_cpu_s,
            snapshot_s=recurring_s(self.snapshots_s),
            rate=rate,
            returning=returning,
        )
        return (self.cpu_s, returning) if defers and replicated else (self.counted_cpu_s, 1.0)

    def lost(self, mtbf_s: float, *, loses_host: bool) -> float:
        """The share of the time, if each failure kills a rank or if each takes the only host."""
        count = round(EXPERIENCE_S / mtbf_s)
        seen = interval.Tally(running_s=count * mtbf_s, **{"losses" if loses_host else "failures": count})
        rate = interval.failure_rate(interval.MTBF_S, seen.failures, seen.running_s)
        losses = interval.loss_rate(interval.MTBF_S, seen, has_parity=False)
        cpu_s, returning = self.choice(rate)
        snapshot_s = recurring_s(self.snapshots_s)
        snapshot_every_s = self.step_s * interval.best_interval(self.step_s, snapshot_s, rate * returning)
        checkpoint_every_s = self.write_s + interval.checkpoint_interval(self.save_s, self.write_s, losses)
        failure_s = one_time_s(self.snapshots_s)
        if loses_host:
            failure_s += self.relaunch_s + one_time_s(self.saves_s) + self.write_s
        else:
            failure_s += self.restart_s + (1 - returning) * (self.repeated + 0.5) * self.step_s
        kept = _kept(snapshot_every_s, snapshot_s, 0 if loses_host else returning / mtbf_s)
        kept *= _kept(checkpoint_every_s, self.save_s, 1 / mtbf_s if loses_host else 0)
        return 1 - kept * math.exp(-failure_s / mtbf_s) / (1 + cpu_s / self.step_s)
