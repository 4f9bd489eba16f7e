"""Derives the costs of protection and of failures from the records of a job's runs. No I/O.

torchrun ── healthy ──▶ Healthy: the step and the memory
healthy ── with a fault ──▶ Failure: the time lost, and whether the result has changed
both ──▶ Forecast: the share of time lost at a rate of failures, beside that of plain checkpoints
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from statistics import fmean, stdev
from typing import Any, Final

from ..comparison import compare
from ..invariants import broken_in_record
from ..record import Run, position_of

STEPS_MIN: Final = 10
BLOCKS: Final = 5
"""A run's steps are divided into this many parts. The first only warms up."""
AFTERMATH_S: Final = 30.0
AFTERMATH_STEPS: Final = 10
"""A failure is charged with any delay for at least this long, because new standbys and caches slow the next steps."""
SMOOTHED_STEPS: Final = 5
CAUGHT_UP: Final = 0.02
"""A run has caught up once its smoothed loss stays below the unbroken run's plus this fraction."""
UNREPEATABLE: Final = "the runs differ before the fault: seed the script and its loader, and use deterministic kernels"


def _losses(run: Run) -> dict[int, float]:
    """The first training's losses, by step."""
    by_position = sorted((position_of(key), loss) for key, loss in run.history.losses.items())
    return {step: loss for (trainer, step), loss in by_position if trainer == 1}


@dataclass(frozen=True, slots=True, kw_only=True)
class Healthy:
    """A run without faults."""

    name: str
    """A recovery mode, or the name of the baseline."""
    step_s: float
    """The mean time from one update to the next."""
    step_error_s: float
    """Two standard errors of that mean."""
    start_s: float
    wall_s: float
    memory_bytes: int
    save_s: float | None
    """How long the last checkpoint took to write."""
    losses: dict[int, float]
    trainings: int

    @staticmethod
    def of(name: str, run: Run) -> Healthy:
        """Measure a run of at least STEPS_MIN updates."""
        times = [record.time_s for record in run.steps if record.updated]
        edges = [round(block * (len(times) - 1) / BLOCKS) for block in range(1, BLOCKS + 1)]
        means = [(times[end] - times[start]) / (end - start) for start, end in pairwise(edges)]
        saves = [event["seconds"] for event in run.events_named("checkpoint_written")]
        return Healthy(
            name=name,
            step_s=(times[-1] - times[edges[0]]) / (edges[-1] - edges[0]),
            step_error_s=2 * stdev(means) / math.sqrt(len(means)),
            start_s=times[0] - run.began_s,
            wall_s=run.ended_s - run.began_s,
            memory_bytes=run.memory_bytes,
            save_s=saves[-1] if saves else None,
            losses=_losses(run),
            trainings=max(record.trainer for record in run.trace),
        )


def checkpoint_step(fault_step: int) -> int:
    """The interval between checkpoints in a run that loses a rank's state in `fault_step`."""
    return fault_step // 2 + 1


def has_same_weights(plain: Run, protected: Run) -> bool:
    """Whether each final tensor of the run under torchrun has the bits of one of the protected run's."""
    ours = {checksum for checksums in protected.history.final.values() for checksum in checksums}
    theirs = {checksum for checksums in plain.history.final.values() for checksum in checksums}
    return bool(theirs) and theirs <= ours


@dataclass(frozen=True, slots=True, kw_only=True)
class Failure:
    """A run with one fault. The times are None if the job did not get past it."""

    recovery: str
    kind: str
    step: int
    wall_s: float
    pause_s: float | None = None
    """From the last step before the fault to the first one after it, less a healthy step."""
    repeated_steps: int | None = None
    lost_s: float | None = None
    is_identical: bool = False
    """Whether every loss and the final state have the unbroken run's bits."""
    loss_rise: float | None = None
    """The largest excess over the unbroken run's loss, after a recovery that is inexact by design."""
    catch_up_steps: int | None = None
    violations: list[str] = field(default_factory=list)
    losses: dict[int, float] = field(default_factory=dict)

    @staticmethod
    def of(run: Run, unbroken: Run, *, recovery: str, kind: str, step: int) -> Failure:
        """Compare a run that had a fault in `step` with the unbroken one."""
        known: dict[str, Any] = {"recovery": recovery, "kind": kind, "step": step, "losses": _losses(run)}
        known["wall_s"] = run.ended_s - run.began_s
        if reason := _why_unfinished(run, unbroken):
            return Failure(**known, violations=[reason])
        until = run.inexact_from
        comparison = compare(run, unbroken.history)
        violations = [*broken_in_record(run.events), *comparison.differences]
        if until is None and not comparison.covers(step):
            violations.append("nothing could be compared with the unbroken run")
        if _differs_before(run, unbroken, step):
            violations = [UNREPEATABLE]
        if until is not None:
            known |= _convergence(_losses(run), _losses(unbroken), until[1])
        is_identical = until is None and not violations
        return Failure(**known, **_times(run, unbroken), is_identical=is_identical, violations=violations)


def _why_unfinished(run: Run, unbroken: Run) -> str:
    if run.exit_code is None:
        return "the job made no progress in time"
    if run.exit_code:
        return f"the job ended with exit code {run.exit_code}"
    if not run.events_named("recovery", "step_redone"):
        return "the fault did not fire, or went unnoticed"
    if run.restores_nothing:
        return "the job started again from step 0, so no state was restored: raise --steps"
    ends = [one.steps[-1].step if one.steps else 0 for one in (run, unbroken)]
    return "" if ends[0] == ends[1] else f"the job ended after step {ends[0]}, instead of {ends[1]}"


def _differs_before(run: Run, unbroken: Run, step: int) -> bool:
    """Whether a loss differs that no recovery can have changed."""
    resumed = [event["resume_step"] for event in run.events_named("recovery")]
    last = min([step - 1, *resumed])
    expected = _losses(unbroken)
    return any(loss != expected.get(number, loss) for number, loss in _losses(run).items() if number <= last)


def _times(run: Run, unbroken: Run) -> dict[str, Any]:
    """The clocks are compared from the last step before the fault, so the spread of the start does not count."""
    steps = run.steps
    healthy = {record.step: record.time_s for record in unbroken.steps}
    step_s = (max(healthy.values()) - min(healthy.values())) / (len(healthy) - 1)
    # A Trainer redoes a step with a NaN in the same generation.
    index = next(
        (index for index, (one, later) in enumerate(pairwise(steps)) if one.generation != later.generation),
        max(range(len(steps) - 1), key=lambda index: steps[index + 1].time_s - steps[index].time_s),
    )
    last, first = steps[index : index + 2]
    since = last.step if last.step in healthy else min(healthy)
    end = min(max(healthy), last.step + max(AFTERMATH_STEPS, math.ceil(AFTERMATH_S / step_s)))
    reached_s = max(record.time_s for record in steps if record.step <= end)
    return {
        "pause_s": max(0.0, first.time_s - last.time_s - step_s),
        "repeated_steps": max(0, last.step + 1 - first.step),
        "lost_s": reached_s - last.time_s - (healthy[end] - healthy[since]),
    }


def _convergence(losses: dict[int, float], unbroken: dict[int, float], since: int) -> dict[str, Any]:
    steps = [step for step in losses if step >= since and step in unbroken]
    if not steps:
        return {}
    windows = [steps[start : start + SMOOTHED_STEPS] for start in range(max(1, len(steps) - SMOOTHED_STEPS + 1))]
    behind = [window for window in windows if _is_behind(window, losses, unbroken)]
    catch_up: int | None = behind[-1][0] + 1 - since if behind else 0
    if behind and behind[-1] is windows[-1]:
        catch_up = None
    return {"loss_rise": max(losses[step] - unbroken[step] for step in steps), "catch_up_steps": catch_up}


def _is_behind(steps: Sequence[int], losses: dict[int, float], unbroken: dict[int, float]) -> bool:
    expected = fmean(unbroken[step] for step in steps)
    return fmean(losses[step] for step in steps) > expected + CAUGHT_UP * abs(expected)


@dataclass(frozen=True, slots=True, kw_only=True)
class Forecast:
    """The expected shares of time that are lost, with one failure every `mtbf_s`."""

    recovery: str
    mtbf_s: float
    lost: float | None
    """None if the job did not catch up, or did not survive."""
    lost_error: float
    plain_lost: float
    plain_interval_s: float

    @property
    def verdict(self) -> str:
        """Either "holdfast", "plain checkpoints", or "undecided" if the spread of the steps hides the difference."""
        if self.lost is None or self.lost - self.lost_error > self.plain_lost:
            return "plain checkpoints"
        return "holdfast" if self.lost + self.lost_error < self.plain_lost else "undecided"


def forecast(
    plain: Healthy, healthy: Healthy, failures: Sequence[Failure], *, mtbf_s: float, save_s: float
) -> Forecast:
    """Compare a recovery mode with blocking checkpoints at Young's interval, after which torchrun restarts the job.

    A save and a load each take `save_s`. The kinds of failure count alike,
    but the loss of a rank's snapshots only if it is the only one.
    """
    interval_s = max(plain.step_s, math.sqrt(2 * save_s * mtbf_s))
    plain_lost = save_s / interval_s + (interval_s / 2 + plain.start_s + save_s) / mtbf_s
    usual = [failure for failure in failures if failure.kind != "lose"] or failures
    costs = [_cost_s(failure, healthy) for failure in usual]
    known = [cost for cost in costs if cost is not None]
    lost = None
    lost_error = 0.0
    if known == costs:
        extra = max(0.0, healthy.step_s / plain.step_s - 1) + max(0.0, fmean(known)) / mtbf_s
        lost = _share(extra)
        lost_error = (1 - lost) * math.hypot(*(run.step_error_s / run.step_s for run in (healthy, plain)))
    return Forecast(
        recovery=healthy.name,
        mtbf_s=mtbf_s,
        lost=lost,
        lost_error=lost_error,
        plain_lost=_share(plain_lost),
        plain_interval_s=interval_s,
    )


def _cost_s(failure: Failure, healthy: Healthy) -> float | None:
    if failure.is_identical:
        return failure.lost_s
    if failure.violations or failure.lost_s is None or failure.catch_up_steps is None:
        return None
    return failure.lost_s + failure.catch_up_steps * healthy.step_s


def _share(extra: float) -> float:
    """The share of all time that is lost, if each second of training takes `extra` seconds more."""
    return extra / (1 + extra)
