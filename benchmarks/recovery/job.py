"""Time an entire job, from its launch to the saved model, under the README's command and under torchrun.

    holdfast bench lost_time job       about two hours, 22 GB of memory and 40 GB in TMPDIR

An unmodified transformers script fine-tunes SmolLM2-135M on two ranks. Under torchrun it has transformers' own
checkpoints or asynchronous ones of DCP, each at its best interval for one failure in --mtbf, which a short job measures
first. Under Holdfast it saves none of its own. Only two jobs fit in memory, so each contest has Holdfast and one
baseline, which take turns of 0.25 s from their launches to their exits:

    dcp_kills            both jobs lose a rank at the same steps, about once in --mtbf
    transformers_kills   the same against transformers' checkpoints
    dcp                  no failure
    saves                no failure; Holdfast writes checkpoints as often as transformers
    folders              the same, each with a model folder
    slow_storage         the same with one rank, which leaves a core free, and all writes limited to --storage

The kills' places between two checkpoints mirror each other, so that a few of them repeat the mean number of steps.
Lost time compares with the baseline's own steps away from saves and restarts. By default glibc returns no memory to the
kernel, like a GPU's caching allocator. Otherwise DCP's first save leaves a heap that takes fewer page faults, and its
later steps are faster than plain torchrun's. For other failure rates, lost time is computed from the measured costs,
for a job so long that its start does not count, with 95% bootstrap intervals. A ratio of two jobs has the range of the
launches. A wait for the real disk continues in the other job's turn, but one for the slow storage does not.

Goals: at most 1.04 in `saves`, 0.95 in `slow_storage` and 1.02 in `dcp`; with kills at most a third of the better
baseline's lost time. The exit code is 1 if a job fails or ends with other weights, or a model folder is missing.
"""

import argparse
import contextlib
import functools
import hashlib
import math
import os
import random
import signal
import sys
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from statistics import fmean

from holdfast.benchmarks.harness.environments import model_folder, require
from holdfast.benchmarks.harness.launch import (
    ALLOCATORS,
    HOLDFAST_RUN,
    RECOMMENDED,
    TORCHRUN,
    TORCHRUN_ENVIRONMENT,
    job_command,
)
from holdfast.benchmarks.harness.logged import DEADLINE_S
from holdfast.benchmarks.harness.rows import Line, exec_row, option, row
from holdfast.benchmarks.harness.slow_storage import SlowStorage
from holdfast.benchmarks.harness.time_slices import SlicedJob
from holdfast.benchmarks.recovery import job_times
from holdfast.benchmarks.recovery.job_times import Contest, Samples, Step, Timeline, cost_of, phases
from holdfast.benchmarks.testing.report import lines
from holdfast.benchmarks.throughput.step_cost import MODEL, RANKS
from holdfast.proto.inputs.values import parse_duration

RESTARTS = ("--standalone", "--max-restarts", "100")
SCRIPT = "benchmarks.baselines.finetune"
BASELINES = ("transformers", "dcp")
SLOW_STORAGE = "slow_storage"
WITH_FOLDERS = ("folders", SLOW_STORAGE)
EQUAL_SAVES = ("saves", *WITH_FOLDERS)
CONTESTS = {
    "dcp_kills": "dcp",
    "transformers_kills": "transformers",
    "dcp": "dcp",
    **dict.fromkeys(EQUAL_SAVES, "transformers"),
}
"""The baseline of each contest."""
EXPORTS = "models"
TRIAL_EVERY = job_times.SAVE_STEPS + 2
TRIAL_STEPS = 2 * TRIAL_EVERY + job_times.SAVE_STEPS


@dataclass(frozen=True, kw_only=True)
class Setup:
    system: str
    model: str
    steps: int = TRIAL_STEPS
    every: int = TRIAL_EVERY
    """The steps between checkpoints. With 0, Holdfast has only the README's options."""
    exports: bool = False
    ranks: int = RANKS
    allocator: str = "retained"
    storage_bytes_per_s: int = 0
    """0 for the machine's own disk."""
    kills: Sequence[float] = ()
    """The moment of each kill, in steps."""

    def command(self) -> list[str]:
        script = [SCRIPT, self.model, "--steps", self.steps]
        if self.system in BASELINES:
            saves = ["--saves", self.system, "--save-steps", self.every]
            return job_command(*script, *saves, ranks=self.ranks, launcher=(*TORCHRUN, *RESTARTS))
        frequent = ["--checkpoint-every", self.every] if self.every else []
        frequent += ["--export-dir", EXPORTS] if self.exports else []
        return job_command(*script, ranks=self.ranks, options=frequent, launcher=(*HOLDFAST_RUN, *RECOMMENDED))


class Run(SlicedJob):
    """One side of a contest."""

    def __init__(self, setup: Setup) -> None:
        env = ALLOCATORS[setup.allocator] | (TORCHRUN_ENVIRONMENT if setup.system in BASELINES else {})
        storage = SlowStorage(setup.storage_bytes_per_s) if setup.storage_bytes_per_s else None
        super().__init__(setup.command(), env, storage)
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
        events = [event for path in self.folder.glob("runs/*/*/events.jsonl") for event in lines(path)]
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


def compare_folders(own: Run, baseline: Run) -> Line:
    """Compare each of Holdfast's model folders with transformers' checkpoint of that step."""
    exported = {int(path.name.removeprefix("step-")): path for path in own.folder.glob(f"{EXPORTS}/step-*")}
    saved = {int(path.name.removeprefix("checkpoint-")): path for path in baseline.folder.glob("output/checkpoint-*")}
    missing = saved.keys() - exported.keys()
    return {
        "folders": [len(exported), len(saved)],
        "missing": sorted(missing),
        "failed": bool(missing) or any(weights_of(exported[step]) != weights_of(saved[step]) for step in saved),
    }


def calibrate(trial: Setup, arguments: argparse.Namespace) -> tuple[Setup, float]:
    """Return a baseline's job at its best interval, and the steps until one of its checkpoints is complete."""
    with finished(trial) as (run,):
        timeline = run.timeline()
    step_s = fmean(seconds for _, seconds in timeline.undisturbed())
    every = job_times.best_interval(cost_of(timeline.save_costs()), arguments.mtbf / step_s)
    return replace(trial, steps=round(arguments.training / step_s), every=max(TRIAL_EVERY, every)), timeline.save_lag()


def play(name: str, baseline: Setup) -> Line:
    """Run one contest."""
    every = baseline.every if name in EQUAL_SAVES else 0
    own = replace(baseline, system="holdfast", every=every, exports=name in WITH_FOLDERS)
    with finished(own, baseline) as runs:
        line = {"contest": name, "weights": [weights_of(run.folder / "model") for run in runs]}
        line["snapshot_every"] = runs[0].snapshot_every()
        line["kills"] = baseline.kills
        if name in WITH_FOLDERS:
            line |= compare_folders(*runs)
        return line | {"raw": [vars(run.timeline()) for run in runs]}


def contest_row(name: str, launches: Sequence[Contest]) -> Line:
    """The means over the launches of a contest, and the ratio of each."""
    seconds = [fmean(side.total_s for side in sides) for sides in zip(*launches, strict=True)]
    ratios = [own.total_s / baseline.total_s for own, baseline in launches]
    baseline = launches[0].baseline
    line = {
        "against": name,
        "steps": baseline.steps[-1].number,
        "every": baseline.every,
        "seconds": [round(side_s) for side_s in seconds],
        "ratio": f"{seconds[0] / seconds[1]:.3f} ({min(ratios):.3f}-{max(ratios):.3f})",
        "baseline_lost": f"{fmean(contest.lost(contest.baseline) for contest in launches):.1%}",
    }
    if CONTESTS[name] == "transformers":
        line["holdfast_lost"] = f"{fmean(contest.lost(contest.holdfast) for contest in launches):.1%}"
        line["start_cost_s"] = round(fmean(contest.start_cost_s() for contest in launches), 1)
    return line


def samples_of(contests: Mapping[str, Sequence[Contest]], snapshot_every: int) -> dict[str, Samples]:
    """Collect the costs of Holdfast and of each baseline that has had kills, from all jobs without model folders."""
    contests = {name: launches for name, launches in contests.items() if name not in WITH_FOLDERS}
    healthy = contests["saves"]
    own = [contest.holdfast for launches in contests.values() for contest in launches]
    samples = {
        "holdfast": Samples(
            saves=[cost for contest in healthy for cost in contest.holdfast.save_costs()],
            downtimes=[steps for job in own for steps in job.downtimes()],
            step_ratios=[ratio for contest in healthy for ratio in contest.step_ratios()] or [1.0],
            repeated=job_times.repeated_from_memory(healthy[0].holdfast, snapshot_every),
            in_memory=True,
        )
    }
    for system in BASELINES:
        jobs = [contest.baseline for name in contests if CONTESTS[name] == system for contest in contests[name]]
        if f"{system}_kills" in contests:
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


def summary(recorded: Sequence[Line]) -> Iterator[Line]:
    """The figures of the recorded launches. Those for other failure rates need `saves` and a contest with kills."""
    contests = defaultdict(list)
    for line in recorded:
        contests[line["contest"]].append(Contest(*map(Timeline.of, line["raw"])))
    for name, launches in contests.items():
        yield contest_row(name, launches)
    if "saves" in contests and any(name.endswith("_kills") for name in contests):
        step_s = fmean(seconds for contest in contests["saves"] for _, seconds in contest.baseline.undisturbed())
        every = next(line["snapshot_every"] for line in recorded if line["contest"] == "saves")
        for system, samples in samples_of(contests, every).items():
            yield computed_row(system, samples, step_s)
    digests = defaultdict(set)  # A contest has the same steps and ranks as its counterpart with kills.
    for line in recorded:
        digests[CONTESTS[line["contest"]], line["contest"] == SLOW_STORAGE].update(line["weights"])
    equal = all(len(found) == 1 for found in digests.values())
    yield {"equal_weights": equal, "failed": not equal}


@row(
    option("--only", nargs="+", choices=CONTESTS, default=list(CONTESTS)),
    option("--training", type=parse_duration, default=240.0, metavar="DURATION", help="of the unbroken job (4m)"),
    option("--mtbf", type=parse_duration, default=300.0, metavar="DURATION", help="default 5m"),
    option("--launches", type=int, choices=range(1, 100), metavar="N", default=2, help="of each contest (default 2)"),
    option("--allocator", choices=ALLOCATORS, default="retained", help="on all sides (default %(default)s)"),
    option("--storage", type=int, choices=range(1, 10**5), metavar="MB/S", default=250, help="default %(default)s"),
    option("--model", default=MODEL, help="a name or a folder (default %(default)s)"),
    option("--seed", type=int, default=0),
)
def main(arguments: argparse.Namespace) -> Iterator[Line]:
    require("transformers", "this benchmark")
    model = model_folder(arguments.model)
    calibrated = functools.cache(functools.partial(calibrate, arguments=arguments))
    planned = phases(math.ceil(arguments.training / arguments.mtbf), random.Random(arguments.seed))
    recorded = []
    for name in arguments.only:
        trial = Setup(system=CONTESTS[name], model=model, allocator=arguments.allocator)
        if name == SLOW_STORAGE:
            trial = replace(trial, ranks=1, storage_bytes_per_s=arguments.storage * 10**6)
        baseline, lag = calibrated(trial)
        if name.endswith("_kills"):
            moments = job_times.kill_moments(baseline.steps, planned, baseline.every, lag)
            baseline = replace(baseline, kills=[round(moment, 2) for moment in moments])
        for _ in range(arguments.launches):
            print(f"{name}: {baseline}", file=sys.stderr, flush=True)
            recorded.append(play(name, baseline))
            yield recorded[-1]
    yield from summary(recorded)


if __name__ == "__main__":
    exec_row("job")
