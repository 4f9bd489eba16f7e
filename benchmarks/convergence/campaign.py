"""The list of simulated runs, and their execution. Each finished run is appended to a JSON-lines file.

Runs with the same seed and stage order are identical until their first failure. The uninterrupted run's state is
therefore saved every 50 steps, and other runs start from the newest state before their first failure, which does not
change their results. Runs that are already in the file are skipped. Lines from other settings or another corpus are
ignored.
"""

import hashlib
import json
import sys
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass, replace
from functools import cache
from pathlib import Path
from typing import Any, Final

import torch

from holdfast.benchmarks.convergence.measure import target_of
from holdfast.benchmarks.convergence.methods import ABLATIONS, METHODS, Method
from holdfast.benchmarks.convergence.settings import STAGES, Settings, corpus_digest
from holdfast.benchmarks.convergence.simulator import LANDING, STEADY_WINDOWS, Checkpoint, Curve, Run, Simulator
from holdfast.benchmarks.convergence.trace import RATES, Failure, Trace, draw
from holdfast.benchmarks.testing.report import lines as read_lines

HIGHEST: Final = "16 %"
KEEP_EVERY: Final = 50
IMPULSE_AT: Final = 500
IMPULSE_AFTER: Final = (0, 10, 40)
IMPULSE_METHODS: Final = ("random", "copy", "checkfree", "checkfree+", "stale-50")
LOSSY: Final = ("stale-50", "checkfree", "checkfree+", "best", "random", "copy", "uniform", "stale-10")
EXECUTED: Final = ("rollback-100", "rollback-50", "rollback-10")
FINE_TUNED: Final = ("checkfree", "best", "stale-50")
"""The methods that run with a pretrained model. Its rollbacks are derived from the uninterrupted run."""
MODES: Final = (("all", "stale-50"), ("interior", "best"), ("all", "best+"), ("all", "best-100"))
"""The suite and method of each inexact `--recovery` mode. Without checkpoints, `neighbours` needs the paper's
assumption that the first and last stage never fail."""


@dataclass(frozen=True, slots=True)
class Job:
    """One run, or with the suite "impulse" all impulse responses of a seed."""

    suite: str
    label: str
    method: str
    seed: int


def jobs(seeds: Sequence[int]) -> list[Job]:
    """Return all jobs, the most important first."""
    each: list[Job] = []
    for seed in seeds:
        each += [Job("all", "0", "none", seed)]
        each += [Job("all", HIGHEST, method, seed) for method in LOSSY[:4]]
    each += [Job("all", "0", "swap-only", seed) for seed in seeds]
    each += [Job("all", HIGHEST, LOSSY[4], seed) for seed in seeds]
    each += [Job("impulse", "", "", seeds[0])]
    each += [Job("all", HIGHEST, method, seed) for method in LOSSY[5:] for seed in seeds]
    each += [Job("impulse", "", "", seed) for seed in seeds[1:]]
    each += [Job("all", HIGHEST, method, seeds[0]) for method in EXECUTED]
    each += [Job("all", label, method, seed) for label in ("10 %", "5 %") for method in LOSSY[:4] for seed in seeds]
    each += [Job("interior", HIGHEST, method, seed) for method in ("checkfree", "copy", "random") for seed in seeds]
    each += [Job("all", HIGHEST, method, seed) for method in EXECUTED for seed in seeds[1:]]
    each += [Job("interior", HIGHEST, method, seed) for method in ("uniform", "stale-50") for seed in seeds]
    each += [Job("all", HIGHEST, method, seed) for method in ABLATIONS for seed in seeds]
    return each


def fine_tuning_jobs(seeds: Sequence[int]) -> list[Job]:
    """Return the jobs for a pretrained model."""
    failing = [(label, method) for label in reversed(RATES) for method in FINE_TUNED]
    return [Job("all", label, method, seed) for seed in seeds for label, method in (("0", "none"), *failing)]


def target_jobs(seeds: Sequence[int]) -> list[Job]:
    """Return the jobs for the time to a target loss, the paper's comparison first. Exact methods need no runs."""
    each: list[Job] = []
    for seed in seeds:
        each += [Job("all", "0", "none", seed), Job("all", "0", "swap-only", seed)]
        each += [Job(suite, label, method, seed) for suite, method in MODES[:-1] for label in RATES]
    suite, method = MODES[-1]
    return each + [Job(suite, label, method, seed) for seed in seeds for label in RATES]


def trace_of(job: Job, settings: Settings) -> Trace:
    """Return the failures of a job."""
    if job.label not in RATES:
        return ()
    iterations = settings.limit or settings.iterations
    return draw(job.seed, RATES[job.label], STAGES, iterations, interior=job.suite == "interior")


@cache
def fingerprint(settings: Settings) -> str:
    """Hash the settings and the corpus, to identify the lines that belong to one campaign."""
    given = {name: value for name, value in asdict(settings).items() if value not in ("", None)}
    sizes = {name: value for name, value in given.items() if name not in ("final_windows", "text")}
    text = json.dumps([sizes, corpus_digest(settings)], sort_keys=True)
    return hashlib.sha256(text.encode()).hexdigest()[:12]


def read(path: Path, settings: Settings | None = None) -> list[dict[str, Any]]:
    """Read the file's complete lines. With `settings`, return only the lines produced with them."""
    return [line for line in read_lines(path) if settings is None or line["fingerprint"] == fingerprint(settings)]


class Campaign:
    """Executes the jobs that a result file does not contain yet."""

    def __init__(self, path: Path, settings: Settings) -> None:
        self.path, self.settings = path, settings
        self._unbroken: dict[tuple[int, bool], tuple[Curve, dict[int, Checkpoint]]] = {}

    def run(self, wanted: Sequence[Job]) -> None:
        """Run every job that the file does not have, in order."""
        self.path.parent.mkdir(parents=True, exist_ok=True)
        done = {
            Job(line["suite"], line["label"], line["method"], line["seed"]) for line in read(self.path, self.settings)
        }
        for number, job in enumerate(wanted):
            if job in done:
                continue
            lines = list(self.impulses(job)) if job.suite == "impulse" else [self.single(job)]
            with self.path.open("a") as file:
                for line in lines:
                    file.write(json.dumps({"fingerprint": fingerprint(self.settings), **asdict(job), **line}) + "\n")
            summary = f"final {lines[0]['final']:.4f}, {lines[0]['cpu_s']:.0f} CPU-s" if "final" in lines[0] else ""
            print(f"{number + 1}/{len(wanted)} {job.suite} {job.label} {job.method} {job.seed} {summary}", flush=True)

    def single(self, job: Job) -> dict[str, Any]:
        """Execute one run, and return its result line."""
        method, trace = METHODS[job.method], trace_of(job, self.settings)
        if method.kind == "none":
            curve, trace = self.unbroken(job.seed, method)[0], ()
        else:
            start, prefix = self._start(job.seed, method, trace)
            run = Run(self.settings, job.seed, method, trace, start=start, prefix=prefix)
            curve = run.all(target=self._target(job.seed))
        return {"kind": "run", **asdict(curve), "failures": [[f.iteration, f.stage] for f in trace]}

    def _target(self, seed: int) -> float | None:
        return target_of(self.unbroken(seed, METHODS["none"])[0].validation) if self.settings.limit else None

    def unbroken(self, seed: int, method: Method) -> tuple[Curve, dict[int, Checkpoint]]:
        """Return the uninterrupted run for this stage order, and its saved states. Both are cached in memory and on
        disk.
        """
        key = (seed, method.swapped)
        if key not in self._unbroken:
            plain, aside = METHODS["swap-only" if method.swapped else "none"], self._aside(seed, method)
            if not aside.exists():
                states: dict[int, Checkpoint] = {}

                def keep(simulator: Simulator, iteration: int) -> None:
                    if iteration % KEEP_EVERY == 0:
                        states[iteration] = simulator.capture()

                curve = Run(self.settings, seed, plain, ()).all(keep, self._target(seed) if plain.swapped else None)
                torch.save([asdict(curve), {step: asdict(state) for step, state in states.items()}], aside)
            values, kept = torch.load(aside, weights_only=True)
            self._unbroken[key] = Curve(**values), {step: Checkpoint(**state) for step, state in kept.items()}
        return self._unbroken[key]

    def _aside(self, seed: int, method: Method) -> Path:
        name = "swap-only" if method.swapped else "none"
        return self.path.with_name(f"states-{fingerprint(self.settings)}-{name}-{seed}.pt")

    def _start(self, seed: int, method: Method, trace: Trace) -> tuple[Checkpoint | None, Curve | None]:
        """Choose the newest saved state from which a run still has the replica or checkpoint for its first failure."""
        if (seed, method.swapped) not in self._unbroken and not self._aside(seed, method).exists():
            return None, None
        curve, states = self.unbroken(seed, method)
        latest = min((failure.iteration for failure in trace), default=self.settings.iterations) - 1 - LANDING
        step = max((at for at in states if at <= latest and at % max(method.every, 1) == 0), default=0)
        return states.get(step), curve if step else None

    def impulses(self, job: Job) -> Iterator[dict[str, Any]]:
        """Lose each stage once at a fixed step under each method, and record how the loss jumps and recovers."""
        for name in IMPULSE_METHODS:
            method = METHODS[name]
            _, states = self.unbroken(job.seed, method)
            begin = states[IMPULSE_AT]
            for stage in (-1, *range(STAGES)):
                # Stage -1 is the baseline: no failure, evaluated on the same windows.
                trace = (Failure(IMPULSE_AT + 1, stage),) if stage >= 0 else ()
                if stage < 0 and name not in ("checkfree", "checkfree+"):
                    continue
                values = self._impulse(job.seed, method, trace, begin, states)
                yield {"kind": "impulse", "of": name, "stage": stage, "at": IMPULSE_AT, "values": values}

    def _impulse(
        self, seed: int, method: Method, trace: Trace, begin: Checkpoint, states: dict[int, Checkpoint]
    ) -> list[float]:
        settings = replace(self.settings, iterations=begin.step + IMPULSE_AFTER[-1])
        run = Run(settings, seed, method, trace, start=begin, prefix=Curve())
        if method.kind == "stale":
            run.kept = {begin.step - method.every: states[begin.step - method.every]}
        run.fail(begin.step + 1)
        values = [run.simulator.validate(STEADY_WINDOWS)]
        for iteration in range(begin.step + 1, settings.iterations + 1):
            run.simulator.train_step()
            if iteration - begin.step in IMPULSE_AFTER:
                values.append(run.simulator.validate(STEADY_WINDOWS))
        return values


def main(path: Path, settings: Settings, seeds: Sequence[int]) -> None:
    """Run the remaining jobs of the campaign."""
    print(
        f"corpus {corpus_digest(settings)}, campaign fingerprint {fingerprint(settings)}", file=sys.stderr, flush=True
    )
    if settings.limit:
        Campaign(path, settings).run(target_jobs(seeds))
    else:
        Campaign(path, settings).run((fine_tuning_jobs if settings.pretrained else jobs)(seeds))
