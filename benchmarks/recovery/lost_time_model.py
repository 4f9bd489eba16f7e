"""From the costs that lost_time.py measures to goodput at any failure rate, and its tables. Nothing here measures.

A result gives saves and failures in the job's own undisturbed steps, and pairs those with the steps of an unbroken job.
Systems that train the same way share one time for that unbroken step, so the machine's speed does not favour any.
"""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import zip_longest
from statistics import fmean, median, quantiles
from typing import Any

from holdfast.benchmarks.testing.report import markdown
from holdfast.proto.recovery.interval import best_interval, kept_fraction

RATES = {"5 min": 300.0, "15 min": 900.0, "1 h": 3600.0, "3 h": 10800.0, "8 h": 28800.0, "1 day": 86400.0}
"""Times between failures for which goodput is computed."""
GROUPS = {True: "With replicas (DDP)", False: "Without replicas (FSDP2)"}
INTERVALS = sorted({round(1.05**power) for power in range(300)})
KINDS = {
    "measured": "measured: the job ran with failures at this rate",
    "replayed": "replayed: real kills of a job set up for this rate; undisturbed time between them counted, not run",
    "computed": "computed from the measured costs",
}
RESAMPLES = 200
Line = Mapping[str, Any]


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

    @classmethod
    def of(cls, line: Line) -> Costs:
        downtime, redone, intervals = means(line, "downtime", "redone", "intervals")
        growing = fmean(failure["intervals"] * failure["every"] for failure in line["failures"])
        step = max(1.0, step_ratio(line))
        return cls(step - 1, step * cost_of(line["saves"]), step * (downtime + max(0.0, redone - growing)), intervals)

    def goodput(self, every: float, mtbf: float) -> float:
        """The model of `holdfast advise`. `mtbf` is the time between failures, in steps."""
        step = 1 + self.steady + self.save / every
        return kept_fraction(2 * self.intervals * every * step / mtbf) * math.exp(-self.failure / mtbf) / step

    def best_interval(self, mtbf: float) -> int:
        return max(INTERVALS, key=lambda every: self.goodput(every, mtbf) if every <= max(1, mtbf) else 0.0)


def step_ratio(line: Line) -> float:
    """A step without a save, relative to the unbroken job's."""
    own_s, unbroken_s = map(sum, zip(*line["pairs"], strict=True))
    return own_s / unbroken_s


def cost_of(saves: Sequence[float]) -> float:
    """The mean cost. Noise earns no system a credit."""
    return max(0.0, fmean(saves or [0.0]))


def confidence(line: Line, figure: Callable[[Line], float]) -> tuple[float, float]:
    """The 95% bootstrap interval of a figure, over the steps, saves and kills of one run."""
    chance = random.Random(0)

    def resampled() -> Line:
        return {**line, **{key: chance.choices(line[key], k=len(line[key])) for key in ("pairs", "saves", "failures")}}

    cuts = quantiles((figure(resampled()) for _ in range(RESAMPLES)), n=40)
    return cuts[0], cuts[-1]


def means(line: Line, *names: str) -> list[float]:
    return [fmean(failure[name] for failure in line["failures"]) for name in names]


def computed(line: Line, step_s: float, mtbf_s: float) -> float:
    """Return the goodput at the system's best interval.

    A few kills cannot show how often Holdfast returns to a periodic snapshot although it has replicas. It is charged
    for the fraction of failures that `auto` expects to, and for the interval that `auto` chooses at this rate.
    """
    costs, mtbf = Costs.of(line), mtbf_s / step_s
    if not line["rate"]:
        return costs.goodput(costs.best_interval(mtbf) if costs.intervals else line["every"], mtbf)
    every = best_interval(step_s, costs.save * step_s, line["fallback"] / mtbf_s)
    return replace(costs, intervals=line["fallback"] / 2).goodput(every, mtbf)


def observed(line: Line, step_s: float) -> float:
    """Return the goodput at the rate that the job was set up for, from its own interval and its failures."""
    costs = Costs.of(line)
    training = 1 - sum(means(line, "downtime", "redone")) * (1 + costs.steady) * step_s / line["mtbf_s"]
    return max(0.0, training) / (1 + costs.steady + costs.save / line["every"])


def curves(found: Sequence[Line]) -> dict[str, dict[str, list[dict[str, Any]]]]:
    """Return the points of each system in each group. The observed point, if there is one, comes first."""
    groups: dict[str, dict[str, list[dict[str, Any]]]] = {}
    for replicas, title in GROUPS.items():
        group = [line for line in found if line["replicas"] == replicas]
        for line in group:
            step_s = median(one["step_s"] for one in group)
            points = [(line["kind"], line["mtbf_s"], partial(observed, step_s=step_s))] * (line["kind"] != "computed")
            points += [("computed", mtbf, partial(computed, step_s=step_s, mtbf_s=mtbf)) for mtbf in RATES.values()]
            groups.setdefault(title, {})[line["title"]] = [
                {"kind": kind, "mtbf_s": mtbf_s, "goodput": goodput(line), "interval": confidence(line, goodput)}
                for kind, mtbf_s, goodput in points
            ]
    return groups


def compare_losses(found: Sequence[Line]) -> tuple[list[str], bool]:
    """Compare the losses of the exact systems of each group bit for bit. Returns the findings, and if all agree."""
    findings, agree = [], True
    for replicas, title in GROUPS.items():
        losses = [line["losses"] for line in found if line["replicas"] == replicas and line["losses"]]
        if len(losses) > 1:
            # A step has no loss if a survivor completed it, and no process was left to report it.
            equal = all(len(set(step) - {None}) <= 1 for step in zip_longest(*losses))
            lengths = ", ".join(str(len(one)) for one in losses)
            findings.append(f"{title}: the losses {'are identical' if equal else 'DIFFER'} ({lengths} steps).")
            agree &= equal
    return findings, agree


def cost_table(found: Sequence[Line]) -> str:
    columns = ["", "unbroken step, s", "step ratio", "a save, steps", "interval, steps", "kills", "downtime, steps"]
    rows = []
    for line in found:
        new = [failure["new_step"] for failure in line["failures"]]
        saves = [f"{cost_of(line['saves']):.2f}", line["every"]] if line["saves"] else ["", ""]
        ratio = "{:.2f} ({:.2f}-{:.2f})".format(step_ratio(line), *confidence(line, step_ratio))
        failure = [f"{mean:.2f}" for mean in means(line, "downtime", "redone")]
        failure.append(f"{median(new):.2f} ({min(new):.2f}-{max(new):.2f})")
        rows.append([line["title"], f"{line['step_s']:.2f}", ratio, *saves, len(new), *failure])
    return markdown([*columns, "redone, steps", "SIGKILL to the next new step, steps"], rows)


def _lost_cell(point: Line) -> str:
    low, high = point["interval"]
    return "{:.1f} ({:.1f}-{:.1f}) %".format(*(100 * (1 - goodput) for goodput in (point["goodput"], high, low)))


def loss_table(title: str, systems: Mapping[str, Sequence[Line]]) -> str:
    """Tabulate a group's lost time, and Holdfast's ratio to the best baseline of each column."""
    lost = {name: {(p["kind"], p["mtbf_s"]): 1 - p["goodput"] for p in points} for name, points in systems.items()}
    keys = sorted({key for one in lost.values() for key in one}, key=lambda key: (key[0] == "computed", key[1]))
    cells = {name: {(p["kind"], p["mtbf_s"]): _lost_cell(p) for p in points} for name, points in systems.items()}
    rows = [[name, *(row.get(key, "") for key in keys)] for name, row in cells.items()]
    baselines = [one for name, one in lost.items() if not name.startswith("Holdfast")]
    best = {key: min(one[key] for one in baselines) for key in keys if all(key in one for one in baselines or [{}])}
    for name, one in lost.items():
        if name.startswith("Holdfast") and best:
            ratios = [f"{one[key] / best[key]:.2f}" if key in one and key in best else "" for key in keys]
            rows.append([f"{name} / best baseline", *ratios])
    names = {seconds: name for name, seconds in RATES.items()}
    heads = [f"{names.get(mtbf_s, f'{mtbf_s:g} s')}, {kind}" for kind, mtbf_s in keys]
    return markdown([f"{title}: time lost at one failure in", *heads], rows)


def summary(found: Sequence[Line]) -> str:
    """Return all tables, with the meaning of their labels."""
    kinds = {"computed", *(line["kind"] for line in found)}
    notes = [f"- {text}." for kind, text in KINDS.items() if kind in kinds]
    notes.append("- Lost time and step ratios have their 95% bootstrap intervals in parentheses.")
    tables = [cost_table(found), *(loss_table(*group) for group in curves(found).items())]
    return "\n\n".join([*tables, "\n".join(notes), *compare_losses(found)[0]])
