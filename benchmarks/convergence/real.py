"""Run a failure trace both on six real ranks with SIGKILLs and in the simulator. Every step's loss must agree.

The median step time, each recovery time and the job's wall time are also recorded. The six ranks share one machine and
communicate over loopback, so these times do not represent a cluster.
"""

import json
import statistics
import time
from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any, Final

from holdfast.benchmarks.convergence.methods import METHODS, Method
from holdfast.benchmarks.convergence.settings import STAGES, Settings
from holdfast.benchmarks.convergence.simulator import Run
from holdfast.benchmarks.convergence.trace import Trace, draw, scripted_faults
from holdfast.benchmarks.harness.launch import job_command
from holdfast.benchmarks.harness.logged import LoggedJob

ITERATIONS: Final = 120
CLEAN: Final = 20
RATE: Final = 0.015
"""Far above the paper's rates, to get many failures in a short run."""


@dataclass(frozen=True, slots=True)
class Case:
    """A method as options of `holdfast run` and as a method of the simulator.

    The stale case uses k = 11 because the trace has no failure right after a multiple of 11. Otherwise the result would
    depend on whether a copy that has just started completes in time, which the simulator assumes it never does.
    """

    name: str
    options: tuple[str, ...]
    method: Method
    failing: bool = True
    interior: bool = False


CASES: Final = (
    Case("no failure", (), METHODS["none"], failing=False),
    Case("exact", (), METHODS["none"]),
    Case("stale k=11", ("--recovery", "stale", "--stale-every", "11"), replace(METHODS["stale-10"], every=11)),
    Case("CheckFree", ("--recovery", "neighbours"), METHODS["checkfree"], interior=True),
    Case("best candidate", ("--recovery", "neighbours"), METHODS["best"], interior=True),
    Case("CheckFree+", ("--recovery", "neighbours+"), METHODS["checkfree+"]),
)


def trace_of(case: Case, seed: int) -> Trace:
    """Return the failures of a case."""
    if not case.failing:
        return ()
    return draw(seed, RATE, STAGES, ITERATIONS, interior=case.interior, clean=CLEAN)


def run_job(case: Case, settings: Settings, seed: int, trace: Trace) -> dict[str, Any]:
    """Run the six-rank job. Raises RuntimeError if it fails."""
    sizes = {name: value for name, value in asdict(settings).items() if value != getattr(Settings(), name)}
    faults = scripted_faults(trace, settings.iterations)
    options = ["--standbys", 2, "--events", "events.jsonl", *(["--faults", faults] if faults else [])]
    script = ["--settings", json.dumps(sizes), "--seed", seed, "--rebuild", case.method.rebuild]
    command = job_command("benchmarks.convergence.job", *script, ranks=STAGES, options=[*options, *case.options])
    started = time.monotonic()
    with LoggedJob() as job:
        job.start(command)
        job.finish()
        steps = {line["step"]: line for line in job.steps()}
        ordered = [steps[step] for step in sorted(steps)]
        return {"wall_s": time.monotonic() - started, "steps": ordered, "recoveries": job.events("recovery")}


def compare(case: Case, settings: Settings, seed: int) -> dict[str, Any]:
    """Run one case as a real job and in the simulator, and compare the losses."""
    trace = trace_of(case, seed)
    job = run_job(case, settings, seed, trace)
    simulated = Run(settings, seed, case.method, trace, validate_every=settings.iterations + 1).all().losses
    real = [line["loss"] for line in job["steps"]]
    recoveries = [event["total_ms"] for event in job["recoveries"]]
    failed = {failure.iteration for failure in trace}
    begin = job["steps"][0]["ns"]
    return {
        "kind": "real",
        "case": case.name,
        "seed": seed,
        "iterations": settings.iterations,
        "killed": [[failure.iteration, failure.stage] for failure in trace],
        "steps_missing": settings.iterations - len(real),
        "steps_equal": sum(a == b for a, b in zip(real, simulated, strict=False)),
        "largest_difference": max(abs(a - b) for a, b in zip(real, simulated, strict=False)),
        "wall_s": round(job["wall_s"], 2),
        "step_s": round(statistics.median(line["s"] for line in job["steps"] if line["step"] not in failed), 4),
        "recovery_ms": [round(value) for value in recoveries],
        "losses": real,
        "at_s": [round((line["ns"] - begin) / 1e9, 3) for line in job["steps"]],
    }


def main(path: Path, seed: int, names: Sequence[str]) -> int:
    """Run the named cases, or all of them. Returns 1 if any step's loss differs."""
    settings = replace(Settings(), iterations=ITERATIONS)
    bad = 0
    for case in CASES:
        if names and case.name not in names:
            continue
        line = compare(case, settings, seed)
        bad += line["steps_equal"] < settings.iterations
        with path.open("a") as file:
            file.write(json.dumps(line) + "\n")
        summary = {key: value for key, value in line.items() if key not in ("losses", "at_s")}
        print(json.dumps(summary), flush=True)
    return 1 if bad else 0
