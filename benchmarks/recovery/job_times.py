"""From the step logs that job.py records to the times and costs that it reports. Nothing here measures.

Every contest pairs Holdfast with a baseline. The baseline's steps away from saves and restarts give the time of the
*unbroken* job, which has no failure and no checkpoint, on the machine as it was in that contest.
"""

import itertools
import math
import random
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from statistics import fmean, quantiles
from typing import Any, NamedTuple

from holdfast.proto.recovery.interval import fallback_fraction, kept_fraction

SAVE_STEPS = 5
"""A save may slow this many steps down, including the kernel's writing."""
RESTART_STEPS = 4
"""So may a restart: Holdfast searches for unprotected state after each of a process's first four steps."""
START_STEPS = 20
"""Holdfast's start is over by then. It includes the checksums of the first steps and the first checkpoint."""
WINDOWS = 8
CHECKPOINT_EVERY_S = 1800.0
FAILURES = {"5 min": 300.0, "3 h": 3 * 3600.0, "12 days": 12 * 86400.0}
INTERVALS = sorted({round(1.05**power) for power in range(300)})


@dataclass(frozen=True)
class Costs:
    """What a system loses, in steps of the unbroken job."""

    steady: float
    """In every step, apart from saves."""
    save: float
    failure: float
    """In each failure, apart from what grows with the interval."""
    intervals: float
    """Intervals that a failure redoes: 0.5 for a return to the newest save, 0 if the state survives."""

    def goodput(self, every: float, mtbf: float) -> float:
        """The model of `holdfast advise`. `mtbf` is the time between failures, in steps."""
        step = 1 + self.steady + self.save / every
        return kept_fraction(2 * self.intervals * every * step / mtbf) * math.exp(-self.failure / mtbf) / step

    def best_interval(self, mtbf: float) -> int:
        return max(INTERVALS, key=lambda every: self.goodput(every, mtbf) if every <= max(1, mtbf) else 0.0)


def cost_of(saves: Sequence[float]) -> float:
    """The mean cost. Noise earns no system a credit."""
    return max(0.0, fmean(saves or [0.0]))


def phases(kills: int, chance: random.Random) -> list[float]:
    """Return seeded fractions of an interval. Their mean is one half, so that few kills estimate the mean loss."""
    early = [chance.uniform(0.05, 0.5) for _ in range(kills // 2)]
    return [phase for one in early for phase in (one, 1 - one)] + [0.5] * (kills % 2)


class Step(NamedTuple):
    """A step as rank 0 has logged it, on the job's own clock."""

    number: int
    end_s: float
    process: int
    """Counted from 0."""
    update_s: float = 0.0
    """The time from the start of the optimizer's update to the end."""
    writing: bool = False
    """Whether an asynchronous checkpoint of DCP was still being written."""


@dataclass(frozen=True, kw_only=True)
class Timeline:
    """One job, from its launch to its exit."""

    steps: Sequence[Step]
    total_s: float
    ending_s: float
    """From the start of the model's last save to the exit."""
    every: int
    """The steps between checkpoints, or 0 if only the last step has one."""
    kills_s: Sequence[float] = ()

    @classmethod
    def of(cls, recorded: Mapping[str, Any]) -> Timeline:
        return cls(**{**recorded, "steps": [Step(*step) for step in recorded["steps"]]})

    def durations(self) -> list[tuple[Step, float]]:
        """Each step with its seconds, except for the first ones of each process."""
        processes = [list(steps) for _, steps in itertools.groupby(self.steps, key=lambda step: step.process)]
        pairs = [pair for steps in processes for pair in itertools.pairwise(steps[RESTART_STEPS - 1 :])]
        return [(step, step.end_s - previous.end_s) for previous, step in pairs]

    def follows_save(self, step: Step) -> bool:
        return bool(self.every) and step.number > self.every and (step.number - 1) % self.every < SAVE_STEPS

    def undisturbed(self) -> list[tuple[Step, float]]:
        """Raises RuntimeError if there is no such step."""
        found = [(step, seconds) for step, seconds in self.durations() if not self.follows_save(step)]
        if not found:
            raise RuntimeError("every step follows a save or a restart")
        return found

    def step_s(self, near_s: float) -> float:
        """The mean of the undisturbed steps around that time."""
        nearest = sorted(self.undisturbed(), key=lambda pair: abs(pair[0].end_s - near_s))
        return fmean(seconds for _, seconds in nearest[:8])

    def save_costs(self) -> list[float]:
        """The undisturbed steps that each checkpoint has added."""
        following = [(step, seconds) for step, seconds in self.durations() if self.follows_save(step)]
        costs = []
        for _, group in itertools.groupby(following, lambda pair: (pair[0].process, pair[0].number // self.every)):
            steps, seconds = zip(*group, strict=True)
            if len(steps) == SAVE_STEPS:
                costs.append(sum(seconds) / self.step_s(steps[SAVE_STEPS // 2].end_s) - SAVE_STEPS)
        return costs

    def save_lag(self) -> float:
        """The steps that end before a checkpoint is complete."""
        saves = sum(step.number % self.every == 0 for step in self.steps[:-1])
        return sum(step.writing for step in self.steps) / max(1, saves)

    def downtimes(self) -> list[float]:
        """The undisturbed steps that each kill has cost, without those that were repeated."""
        found = []
        for process, killed_s in enumerate(self.kills_s, 1):
            steps = [step for step in self.steps if step.process == process][:RESTART_STEPS]
            found.append((steps[-1].end_s - killed_s) / self.step_s(killed_s) - len(steps))
        return found

    def unbroken_s(self, until_s: float) -> float:
        """Of a baseline: its time without kills and checkpoints, at its speed up to that time."""
        start = self.steps[RESTART_STEPS - 1]
        steps = self.undisturbed()
        seconds = [seconds for step, seconds in steps if step.end_s <= max(until_s, steps[0][0].end_s)]
        return start.end_s + (self.steps[-1].number - start.number) * fmean(seconds) + self.ending_s


class Contest(NamedTuple):
    """Two jobs that have taken turns."""

    holdfast: Timeline
    baseline: Timeline

    def lost(self, side: Timeline) -> float:
        """The fraction of a side's time that the unbroken job does not need."""
        return 1 - self.baseline.unbroken_s(side.total_s) / side.total_s

    def step_ratios(self) -> list[float]:
        """Holdfast's step after its start, with its snapshots, over a plain step, in equal windows of time."""
        own = [(step.end_s, seconds) for step, seconds in self.holdfast.undisturbed() if step.number > START_STEPS]
        plain = [(step.end_s, seconds) for step, seconds in self.baseline.undisturbed()]
        if not own:
            return []
        first_s = own[0][0]
        width_s = (own[-1][0] - first_s) / WINDOWS + 1e-6
        ratios = []
        for window in range(WINDOWS):
            sides = [[s for end_s, s in side if (end_s - first_s) // width_s == window] for side in (own, plain)]
            if all(sides):
                ratios.append(fmean(sides[0]) / fmean(sides[1]))
        return ratios

    def start_cost_s(self) -> float:
        """What Holdfast's start adds to a job."""
        steps = self.holdfast.steps[:START_STEPS]
        start = self.baseline.steps[RESTART_STEPS - 1]
        middle_s = (start.end_s + steps[-1].end_s) / 2
        return steps[-1].end_s - start.end_s - (len(steps) - start.number) * self.baseline.step_s(middle_s)


def kill_moments(steps: int, phases: Sequence[float], every: int, lag: float) -> list[float]:
    """Spread kills over a job. Each comes at its phase of the interval between two complete checkpoints, in steps."""
    moments = []
    for number, phase in enumerate(phases):
        offset = max(1.0, lag + phase * every)
        saved = every * round((steps * (number + 0.5) / len(phases) - offset) / every)
        moments.append(max(every, saved) + offset)
    return moments


def best_interval(save: float, mtbf: float) -> int:
    """The steps between checkpoints that cost `save` steps each, at one failure in `mtbf` steps."""
    return Costs(0.0, save, 0.0, 0.5).best_interval(mtbf)


@dataclass(frozen=True, kw_only=True)
class Samples:
    """A system's measured costs in steps, from which its lost time at any failure rate is computed."""

    saves: Sequence[float]
    downtimes: Sequence[float]
    step_ratios: Sequence[float] = (1.0,)
    repeated: float = 0.0
    """The steps that a failure repeats, apart from half an interval between checkpoints."""
    in_memory: bool = False

    def lost(self, step_s: float, mtbf_s: float) -> float:
        """A baseline has its best interval. Holdfast has the README's, and a failure does not return to it."""
        steady = max(0.0, fmean(self.step_ratios) - 1)
        failure = fmean(self.downtimes) + self.repeated
        costs = Costs(steady, cost_of(self.saves), failure, 0.0 if self.in_memory else 0.5)
        every = CHECKPOINT_EVERY_S / step_s if self.in_memory else costs.best_interval(mtbf_s / step_s)
        return 1 - costs.goodput(every, mtbf_s / step_s)

    def resampled(self, chance: random.Random) -> Samples:
        lists = {name: getattr(self, name) for name in ("saves", "downtimes", "step_ratios")}
        return Samples(**vars(self) | {name: chance.choices(values, k=len(values)) for name, values in lists.items()})


def repeated_from_memory(timeline: Timeline, snapshot_every: int) -> float:
    """The steps that Holdfast expects a failure to repeat. A few kills cannot show how often no replica saves them."""
    updating = fmean(step.update_s / seconds for step, seconds in timeline.undisturbed())
    return 0.5 + fallback_fraction(replicated=True, several_hosts=False, updating=updating) * snapshot_every / 2


def interval(draw: Callable[[random.Random], float]) -> tuple[float, float]:
    """The 95% bootstrap interval of a figure, given a function that computes it from one resample."""
    chance = random.Random(0)
    cuts = quantiles((draw(chance) for _ in range(400)), n=40)
    return cuts[0], cuts[-1]
