"""The stored results of a campaign, indexed for the tables and plots."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from holdfast.benchmarks.convergence import measure
from holdfast.benchmarks.convergence.campaign import HIGHEST, Job, read, trace_of
from holdfast.benchmarks.convergence.methods import Method
from holdfast.benchmarks.convergence.settings import Settings


@dataclass(frozen=True, slots=True)
class Results:
    """Simulated runs by job, impulse responses, and multi-process runs."""

    settings: Settings
    runs: Mapping[Job, Mapping[str, Any]]
    impulses: Sequence[Mapping[str, Any]]
    real: Sequence[Mapping[str, Any]]
    costs: Mapping[str, Mapping[str, Any]]
    """The lines of costs.py, by side."""

    @staticmethod
    def of(folder: Path, settings: Settings) -> Results:
        """Read the results in `folder` that were produced with these settings."""
        lines = read(folder / "runs.jsonl", settings)
        runs = {
            Job(line["suite"], line["label"], line["method"], line["seed"]): line
            for line in lines
            if line["kind"] == "run"
        }
        impulses = [line for line in lines if line["kind"] == "impulse"]
        real = {line["case"]: line for line in read(folder / "real.jsonl")}
        costs = {line["side"]: line for line in read(folder / "costs.jsonl", settings)}
        return Results(settings, runs, impulses, list(real.values()), costs)

    @property
    def seeds(self) -> list[int]:
        """The seeds that have an uninterrupted run, which is the baseline for all others."""
        return sorted(key.seed for key in self.runs if key.method == "none")

    def unbroken(self, seed: int) -> Mapping[str, Any]:
        """Return the uninterrupted run."""
        return self.runs[Job("all", "0", "none", seed)]

    def line(self, suite: str, label: str, method: Method, seed: int) -> Mapping[str, Any] | None:
        """Return one run. A rollback that was not executed is derived from the uninterrupted run."""
        key = Job(suite, "0" if method.kind == "none" else label, method.name, seed)
        found = self.runs.get(key)
        if found is None and method.kind == "rollback":
            failures = [[f.iteration, f.stage] for f in trace_of(key, self.settings)]
            return measure.replayed(self.unbroken(seed), failures, method.every, self.settings.iterations)
        return found

    def failures(self, seed: int) -> list[list[int]]:
        """Return the failures at the highest rate when all stages may fail."""
        trace = trace_of(Job("all", HIGHEST, "checkfree", seed), self.settings)
        return [[failure.iteration, failure.stage] for failure in trace]

    def lines(self, suite: str, label: str, method: Method) -> list[Mapping[str, Any] | None]:
        """Return the run of each seed."""
        return [self.line(suite, label, method, seed) for seed in self.seeds]
