"""Time an entire job, from its launch to the saved model, under the README's command and under torchrun.

    holdfast bench lost_time job       about 90 minutes, 22 GB of memory and 40 GB in TMPDIR

An unmodified transformers script fine-tunes SmolLM2-135M on two ranks. Under torchrun it has transformers' own
checkpoints or asynchronous ones of DCP, each at its best interval for one failure in --mtbf, which a short job measures
first. Under Holdfast it saves none of its own. Only two jobs fit in memory, so each contest has Holdfast and one
baseline, which take turns of 0.25 s from their launches to their exits:

    dcp_kills            both jobs lose a rank at the same steps, about once in --mtbf
    transformers_kills   the same against transformers' checkpoints
    dcp                  no failure
    folders              no failure; Holdfast writes checkpoints as often as transformers does, and they are exported

The kills' places between two checkpoints mirror each other, so that a few of them repeat the mean number of steps.
Lost time compares with the baseline's own steps away from saves and restarts. On CPUs, DCP's first save leaves a heap
that takes fewer page faults, so its later steps are faster than plain torchrun's. That counts in its ratios, but
Holdfast's lost time comes only from the contests with transformers. For other failure rates, lost time is computed
from the measured costs, for a job so long that its start does not count. The intervals are 95% bootstrap intervals
within this run, without the variation between launches. A wait for the disk continues in the other job's turn.

Goals: without failures at most 1.0 of the time with transformers' checkpoints, and 1.02 of that with DCP's; with kills
at most a third of the better baseline's lost time. The exit code is 1 if a job fails or ends with other weights.
"""

from __future__ import annotations

import argparse
import contextlib
import hashlib
import math
import os
import random
import signal
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from statistics import fmean

from holdfast.benchmarks.harness.environments import model_folder, require
from holdfast.benchmarks.harness.launch import (
    HOLDFAST,
    HOLDFAST_RUN,
    RECOMMENDED,
    TORCHRUN,
    TORCHRUN_ENVIRONMENT,
    job_command,
)
from holdfast.benchmarks.harness.logged import DEADLINE_S
from holdfast.benchmarks.harness.rows import Line, exec_row, option, row
from holdfast.benchmarks.harness.time_slices import SlicedJob
from holdfast.benchmarks.recovery import job_times
from holdfast.benchmarks.recovery.job_times import Contest, Samples, Step, Timeline
from holdfast.benchmarks.recovery.lost_time import RESTARTS, phases
from holdfast.benchmarks.recovery.lost_time_model import cost_of
from holdfast.benchmarks.testing.report import lines
from holdfast.benchmarks.throughput.step_cost import MODEL, RANKS
from holdfast.proto.inputs.values import parse_duration

SCRIPT = "benchmarks.baselines.finetune"
BASELINES = ("transformers", "dcp")
CONTESTS = {"dcp_kills": "dcp", "transformers_kills": "transformers", "dcp": "dcp", "folders": "transformers"}
"""The baseline of each contest."""
TRIAL_EVERY = job_times.SAVE_STEPS + 2
TRIAL_STEPS = 2 * TRIAL_EVERY + job_times.SAVE_STEPS


@dataclass(frozen=True, kw_only=True)
class Setup:
    system: str
    model: str
    steps: int
    every: int = 0
    kills: Sequence[float] = ()
    """The moment of each kill, in steps."""

    def command(self) -> list[str]:
        script = [SCRIPT, self.model, "--steps", self.steps]
        if self.system in BASELINES:
            saves = ["--saves", self.system, "--save-steps", self.every]
            return job_command(*script, *saves, ranks=RANKS, launcher=(*TORCHRUN, *RESTARTS))
        frequent = ["--checkpoint-every", self.every, "--checkpoint-keep", self.steps] if self.every else []
        return job_command(*script, ranks=RANKS, options=frequent, launcher=(*HOLDFAST_RUN, *RECOMMENDED))


class Run(SlicedJob):
    """One side of a contest."""

    def __init__(self, setup: Setup) -> None:
        super().__init__(setup.command(), TORCHRUN_ENVIRONMENT if setup.system in BASELINES else None)
        self.setup = setup
        self._kills_s: list[float] = []

    def take_turn(self) -> None:
        """Run a slice, and kill a rank if that is due. Raises RuntimeError if the job stalls."""
        self.run_slice()
        entries = self.steps()
        since_step_s = self.clock_s() - self.clock_s(entries[-1]["ns"] if entries else 0)
        if since_step_s > DEADLINE_S:
            raise RuntimeError(f"{self.output()}\nthe job has stalled")
        number = len(self._kills_s)
        if len(entries) < 2 or number == len(self.setup.kills) or entries[-1]["step"] + 1 <= self.setup.kills[number]:
            return
        step_s = self.clock_s(entries[-1]["ns"]) - self.clock_s(entries[-2]["ns"])
        if entries[-1]["step"] + since_step_s / step_s >= self.setup.kills[number]:
            self._kills_s.append(round(self.clock_s(), 3))
            os.kill(self.steps((number + 1) % RANKS)[-1]["pid"], signal.SIGKILL)

    def timeline(self) -> Timeline:
        entries = self.steps()
        pids = list(dict.fromkeys(entry["pid"] for entry in entries))
        steps = []
        for entry in entries:
            end_s = self.clock_s(entry["ns"])
            update_s = end_s - self.clock_s(entry["update_ns"])
            process = pids.index(entry["pid"])
            steps.append(Step(entry["step"], round(end_s, 3), process, round(update_s, 3), entry["writing"]))
        total_s = self.clock_s()
        ending_s = total_s - self.clock_s(int((self.folder / "saving_ns").read_text()))
        times = {"total_s": round(total_s, 3), "ending_s": round(ending_s, 3), "kills_s": self._kills_s}
        return Timeline(steps=steps, every=self.setup.every, **times)

    def snapshot_every(self) -> int:
        """The last interval that Holdfast has chosen."""
        events = [event for path in self.folder.glob("holdfast-runs/*/events.jsonl") for event in lines(path)]
        return [1, *(event["every"] for event in events if event["event"] == "snapshot_interval")][-1]


@contextlib.contextmanager
def finished(*setups: Setup) -> Iterator[list[Run]]:
    """Run jobs in turns until all have ended. Their folders last as long as the context."""
    os.sync()
    with contextlib.ExitStack() as stack:
        runs = [stack.enter_context(Run(setup)) for setup in setups]
        while running := [run for run in runs if run.is_running()]:
            for run in running:
                run.take_turn()
        yield runs


def weights_of(folder: Path) -> str:
    """A digest of the tensors in a model's folder."""
    from safetensors.numpy import load_file

    digest = hashlib.sha256()
    for name, values in sorted(load_file(folder / "model.safetensors").items()):
        digest.update(name.encode())
        digest.update(values.data)
    return digest.hexdigest()[:16]


def export_folders(own: Run, baseline: Run) -> Line:
    """Export each of Holdfast's checkpoints, and compare it with transformers' checkpoint of that step."""
    checkpoints = sorted(own.folder.glob("runs/*/step-*"))
    folders = [f"output/checkpoint-{int(checkpoint.name.removeprefix('step-'))}" for checkpoint in checkpoints]
    began_s = time.monotonic()
    for checkpoint, folder in zip(checkpoints, folders, strict=True):
        subprocess.run([*HOLDFAST, "ckpt", "export", checkpoint, own.folder / folder], check=True, capture_output=True)
    export_s = time.monotonic() - began_s
    common = [folder for folder in folders if (baseline.folder / folder).exists()]
    return {
        "export_s": round(export_s, 1),
        "folders": [len(folders), len(list(baseline.folder.glob("output/checkpoint-*")))],
        "folders_of_the_same_step": len(common),
        "failed": any(weights_of(own.folder / folder) != weights_of(baseline.folder / folder) for folder in common),
    }


def calibrate(model: str, arguments: argparse.Namespace) -> tuple[dict[str, Setup], dict[str, float]]:
    """Return each baseline's job at its best interval, and the steps until one of its checkpoints is complete."""
    trials = [Setup(system=system, model=model, steps=TRIAL_STEPS, every=TRIAL_EVERY) for system in BASELINES]
    with finished(*trials) as runs:
        timelines = {run.setup.system: run.timeline() for run in runs}
    step_s = fmean(seconds for _, seconds in timelines["transformers"].undisturbed())
    setups = {}
    for system, timeline in timelines.items():
        every = job_times.best_interval(cost_of(timeline.save_costs()), arguments.mtbf / step_s)
        steps = round(arguments.training / step_s)
        setups[system] = Setup(system=system, model=model, steps=steps, every=max(TRIAL_EVERY, every))
    return setups, {system: timeline.save_lag() for system, timeline in timelines.items()}


def play(name: str, baseline: Setup) -> Line:
    """Run one contest."""
    own = replace(baseline, system="holdfast", every=baseline.every if name == "folders" else 0)
    with finished(own, baseline) as runs:
        line = {"contest": name, "weights": [weights_of(run.folder / "model") for run in runs]}
        line["snapshot_every"] = runs[0].snapshot_every()
        line["kills"] = baseline.kills
        if name == "folders":
            line |= export_folders(*runs)
        return line | {"raw": [vars(run.timeline()) for run in runs]}


def contest_row(name: str, contest: Contest) -> Line:
    own, baseline = contest
    ratio = own.total_s / baseline.total_s
    line = {
        "against": name,
        "steps": own.steps[-1].number,
        "every": baseline.every,
        "seconds": [round(side.total_s) for side in contest],
        "ratio": "{:.2f} ({:.2f}-{:.2f})".format(ratio, *job_times.with_step_noise(ratio, contest.step_ratios())),
        "baseline_lost": f"{contest.lost(baseline):.1%}",
    }
    if CONTESTS[name] == "transformers":
        line["holdfast_lost"] = f"{contest.lost(own):.1%}"
        line["start_cost_s"] = round(contest.start_cost_s(), 1)
    return line


def samples_of(contests: Mapping[str, Contest], snapshot_every: int) -> dict[str, Samples]:
    """Collect each system's costs from all its jobs."""
    samples = {
        "holdfast": Samples(
            saves=contests["folders"].holdfast.save_costs(),
            downtimes=[steps for contest in contests.values() for steps in contest.holdfast.downtimes()],
            step_ratios=contests["folders"].step_ratios() or [1.0],
            repeated=job_times.repeated_from_memory(contests["dcp"].holdfast, snapshot_every),
            in_memory=True,
        )
    }
    for system in BASELINES:
        jobs = [contest.baseline for name, contest in contests.items() if CONTESTS[name] == system]
        samples[system] = Samples(
            saves=[cost for job in jobs for cost in job.save_costs()],
            downtimes=[steps for job in jobs for steps in job.downtimes()],
            repeated=jobs[0].save_lag(),
        )
    return samples


def computed_row(system: str, samples: Samples, step_s: float) -> Line:
    line = {"system": system, "step_s": round(step_s, 2), "step_ratio": round(fmean(samples.step_ratios), 3)}
    line["save_s"] = round(cost_of(samples.saves) * step_s, 1)
    line["downtime_s"] = round(fmean(samples.downtimes) * step_s, 1)
    for name, mtbf_s in job_times.FAILURES.items():
        bounds = job_times.interval(lambda chance, mtbf_s=mtbf_s: samples.resampled(chance).lost(step_s, mtbf_s))
        line[name] = "{:.1%} ({:.1%}-{:.1%})".format(samples.lost(step_s, mtbf_s), *bounds)
    return line


def summary(recorded: Mapping[str, Line]) -> Iterator[Line]:
    """The figures of the recorded contests. Those for other failure rates need all of them."""
    contests = {name: Contest(*map(Timeline.of, line["raw"])) for name, line in recorded.items()}
    for name, contest in contests.items():
        yield contest_row(name, contest)
    if contests.keys() == CONTESTS.keys():
        step_s = fmean(seconds for contest in contests.values() for _, seconds in contest.baseline.undisturbed())
        for system, samples in samples_of(contests, recorded["dcp"]["snapshot_every"]).items():
            yield computed_row(system, samples, step_s)
    equal = len({digest for line in recorded.values() for digest in line["weights"]}) == 1
    yield {"equal_weights": equal, "failed": not equal}


@row(
    option("--only", nargs="+", choices=CONTESTS, default=list(CONTESTS)),
    option("--training", type=parse_duration, default=480.0, metavar="DURATION", help="of the unbroken job (8m)"),
    option("--mtbf", type=parse_duration, default=300.0, metavar="DURATION", help="default 5m"),
    option("--model", default=MODEL, help="a name or a folder (default %(default)s)"),
    option("--seed", type=int, default=0),
)
def main(arguments: argparse.Namespace) -> Iterator[Line]:
    require("transformers", "this benchmark")
    setups, lags = calibrate(model_folder(arguments.model), arguments)
    planned = phases(math.ceil(arguments.training / arguments.mtbf), random.Random(arguments.seed))
    recorded = {}
    for name in arguments.only:
        baseline = setups[CONTESTS[name]]
        if name.endswith("_kills"):
            moments = job_times.kill_moments(baseline.steps, planned, baseline.every, lags[baseline.system])
            baseline = replace(baseline, kills=[round(moment, 2) for moment in moments])
        print(f"{name}: {baseline}", file=sys.stderr, flush=True)
        recorded[name] = play(name, baseline)
        yield recorded[name]
    yield from summary(recorded)


if __name__ == "__main__":
    exec_row("job")
