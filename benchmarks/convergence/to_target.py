"""The time that each way of surviving failures needs to reach a target loss, relative to an uninterrupted run. No I/O.

Exact recovery and redundant computation repeat the uninterrupted run bit for bit, and a rollback repeats parts of it.
Their iterations are therefore derived from that run. Those of the inexact modes come from runs of their own.
"""

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from statistics import fmean
from typing import Final

from holdfast.benchmarks.convergence import measure, timing
from holdfast.benchmarks.convergence.campaign import Job
from holdfast.benchmarks.convergence.results import Results
from holdfast.benchmarks.convergence.settings import STAGES
from holdfast.benchmarks.convergence.timing import Costs
from holdfast.benchmarks.convergence.trace import RATES, draw
from holdfast.benchmarks.testing.report import format_spread, markdown

HORIZON: Final = 50
"""A derived run may take this many times the iterations of the uninterrupted one."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Contender:
    """A way of surviving failures."""

    title: str
    side: str
    """The real job whose costs apply on this machine (costs.py)."""
    method: str = ""
    """Its simulated runs. Without any, it is exact, and a failure returns it to a multiple of `every` steps."""
    suite: str = "all"
    every: int = 1
    paper_overhead: float = 0.0
    """The modelled overhead per iteration on the paper's cluster."""
    local_overhead: float = 0.0
    """A modelled overhead on this machine, for what Holdfast does not implement."""


CONTENDERS: Final = (
    Contender(title="exact recovery", side="exact", paper_overhead=timing.copy_overhead(1)),
    Contender(title="stale", side="stale", method="stale-50", paper_overhead=timing.copy_overhead(50)),
    Contender(title="neighbours, inner stages only", side="neighbours", method="best", suite="interior"),
    Contender(
        title="neighbours with checkpoints",
        side="checkpoints",
        method="best-100",
        paper_overhead=timing.copy_overhead(100),
    ),
    Contender(title="neighbours+", side="neighbours+", method="best+"),
    Contender(title="checkpoints, every 100", side="checkpoints", every=100, paper_overhead=timing.copy_overhead(100)),
    Contender(title="checkpoints, every 10", side="", every=10, paper_overhead=timing.copy_overhead(10)),
    Contender(
        title="redundant computation",
        side="neighbours",
        paper_overhead=timing.REDUNDANT_PAPER,
        local_overhead=timing.REDUNDANT_COMPUTE,
    ),
)


def _local_costs(results: Results, contender: Contender) -> Costs | None:
    line = results.costs.get(contender.side)
    if line is None:
        return None
    return Costs(line["step_ratio"] + contender.local_overhead, line["recovery_steps"]["median"])


CLOCKS: Final[Mapping[str, Callable[[Results, Contender], Costs | None]]] = {
    "iterations": lambda results, contender: Costs(1.0, 0.0),
    "time on this machine (measured costs)": _local_costs,
    "time on the paper's cluster (modelled)": lambda _, contender: timing.on_paper(contender.paper_overhead),
}


def unbroken_iterations(results: Results, seed: int) -> float:
    """Return the iterations that the uninterrupted run needs to reach its target."""
    curve = results.unbroken(seed)["validation"]
    return measure.crossing(curve, measure.target_of(curve))


def reached(results: Results, contender: Contender, label: str, seed: int) -> tuple[float, int] | None:
    """Return the iterations to the target, infinite if it was not reached, and the recoveries until then.

    Returns None if the run has not been executed.
    """
    if contender.method:
        line = results.runs.get(Job(contender.suite, label, contender.method, seed))
        if line is None:
            return None
        failing = {at for at, _ in line["failures"]}
        iterations = measure.crossing(line["validation"], measure.target_of(results.unbroken(seed)["validation"]))
    else:
        horizon, needed = HORIZON * results.settings.iterations, unbroken_iterations(results, seed)
        failing = {failure.iteration for failure in draw(seed, RATES[label], STAGES, horizon)}
        steps = enumerate(measure.rolled_back(failing, contender.every, horizon), 1)
        iterations = next((at - (step - needed) for at, step in steps if step >= needed), math.inf)
    return iterations, sum(at - 1 < iterations for at in failing)


def ratios(results: Results, contender: Contender, label: str, clock: str) -> list[float]:
    """Return the time of each seed that has run, divided by that of a run without failures or protection."""
    costs = CLOCKS[clock](results, contender)
    found = {seed: reached(results, contender, label, seed) for seed in results.seeds}
    if costs is None:
        return []
    return [costs.total(*run) / unbroken_iterations(results, seed) for seed, run in found.items() if run is not None]


def tables(results: Results) -> Iterator[str]:
    """Yield the lines of the report."""
    for seed in results.seeds:
        target = measure.target_of(results.unbroken(seed)["validation"])
        line = f"Seed {seed}: target {target:.3f} after {unbroken_iterations(results, seed):.0f} iterations"
        if swapped := results.runs.get(Job("all", "0", "swap-only", seed)):
            line += f", and after {measure.crossing(swapped['validation'], target):.0f} with swapped stages"
        failures = [reached(results, CONTENDERS[0], label, seed) for label in RATES]
        yield f"{line}; {' / '.join(str(run[1]) for run in failures if run)} recoveries of an exact run."
    for clock in CLOCKS:
        yield f"\n### To the target: {clock}, relative to no failure; mean (range) over seeds\n"
        rows = [[one.title, *(_cell(results, ratios(results, one, at, clock)) for at in RATES)] for one in CONTENDERS]
        yield markdown(["method", *RATES], rows)
    yield "\n### Measured costs, in steps of `neighbours`\n"
    rows = [
        [side, line["step_ratio"], format_spread(line["turn_ratios"]), format_spread(line["recovery_steps"])]
        for side, line in results.costs.items()
    ]
    yield markdown(["job", "step", "step, by turn", "recovery"], rows)


def _cell(results: Results, values: Sequence[float]) -> str:
    if not values:
        return "-"
    if unfinished := sum(map(math.isinf, values)):
        return f"{unfinished} of {len(values)} did not reach it"
    seeds = f", {len(values)} of {len(results.seeds)} seeds" if len(values) < len(results.seeds) else ""
    return f"{fmean(values):.2f} ({min(values):.2f}-{max(values):.2f}{seeds})"
