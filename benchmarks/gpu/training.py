"""Trains a model under Holdfast and under torchrun, and measures steps, saves and a kill on each side.

    both jobs start and warm up ──▶ they take turns ──▶ torchrun's ends ──▶ Holdfast's takes snapshots, and is killed

The two jobs share the GPU, but only one computes at a time. DCP has a job of its own. Every kill comes five steps after
a save, which has been given the time to complete, so all sides repeat the same work.
"""

from collections.abc import Generator, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from statistics import fmean, median
from typing import Final

from holdfast.benchmarks.baselines import dcp
from holdfast.benchmarks.harness.launch import HOLDFAST_RUN, RECOMMENDED, TORCHRUN, TORCHRUN_ENVIRONMENT
from holdfast.benchmarks.harness.rows import Line
from holdfast.benchmarks.harness.timing import alternating_turns
from holdfast.benchmarks.testing.report import spread
from holdfast.proto.lease import STEADY_COMMITS

from . import figures
from .figures import WINDOW, Durations, window_of
from .job import GpuJob
from .setup import DETERMINISTIC, SAVE, SIZES

APIS: Final = ("protect", "transformers", "trainer")
PLAIN_LAUNCHER: Final = (*TORCHRUN, "--standalone", "--max-restarts", "1")
MTBF: Final = "10m"
"""Holdfast then chooses an interval that gives several snapshots in a short run."""
WARM_STEPS: Final = 4
TURN_STEPS: Final = 9
EXACT_STEPS: Final = 12
"""The length of the jobs whose weights are compared."""


@dataclass(frozen=True, kw_only=True)
class Setup:
    """What all jobs of a run have in common."""

    size: str
    rows: int
    rounds: int
    snapshots: int
    snapshot_every: int | None
    """None leaves the interval to Holdfast."""
    writer: str

    def under_torchrun(self, loop: str, *arguments: object) -> GpuJob:
        return GpuJob(PLAIN_LAUNCHER, loop, *self._model, "--writer", self.writer, *arguments, env=TORCHRUN_ENVIRONMENT)

    def under_holdfast(self, loop: str, *arguments: object, every: int | None = None) -> GpuJob:
        every = every or self.snapshot_every
        interval = ("--snapshot-every", str(every)) if every else ("--mtbf", MTBF)
        launcher = (*HOLDFAST_RUN, *RECOMMENDED, "--checkpoint-every", "1h", *interval)
        return GpuJob(launcher, loop, *self._model, *arguments, env={})

    @property
    def _model(self) -> tuple[object, ...]:
        return "--size", self.size, "--rows", self.rows

    def per_gb_ms(self, seconds: float) -> float:
        return seconds * 1e3 / (SIZES[self.size].state_bytes / 1e9)


def compare(setup: Setup, api: str) -> Iterator[Line]:
    """The figures of one API. The cost of determinism comes with those of Trainer."""
    with setup.under_holdfast(api) as protected:
        with setup.under_torchrun("transformers" if api == "transformers" else "plain") as plain:
            plain.run(WARM_STEPS)
            _warm_up(protected, setup)
            step_s = yield from _compare_steps(api, plain, protected, setup.rounds)
        yield _snapshots(api, protected, setup)
        yield _recovery(api, protected, step_s)


def checkpoints(setup: Setup) -> Iterator[Line]:
    """The figures of the plain loop under torchrun, with asynchronous DCP."""
    with setup.under_torchrun("plain") as job:
        job.run(WARM_STEPS)
        _save_and_rest(job)  # The first checkpoint also page-locks its memory.
        step_s = fmean(job.turn(TURN_STEPS).values())
        yield _checkpoint(job, setup, step_s)
        _save_and_rest(job)
        yield _recovery("dcp", job, step_s)


def _warm_up(job: GpuJob, setup: Setup) -> None:
    """Train until both buffers have been used, and Holdfast has had the steps in which it measures its own costs."""
    steps = 0 if setup.snapshot_every else STEADY_COMMITS + 2 * WINDOW
    job.train_until(lambda: len(job.snapshots) >= 2 and job.history[-1]["step"] >= steps)


def _compare_steps(api: str, plain: GpuJob, protected: GpuJob, rounds: int) -> Generator[Line, None, float]:
    """Returns the duration of torchrun's step with the default kernels."""

    def turn(side: str) -> Durations:
        if side == "holdfast":
            return protected.turn(TURN_STEPS)
        if side == "deterministic":
            (plain.folder / DETERMINISTIC).touch()
        seconds = plain.turn(TURN_STEPS)
        (plain.folder / DETERMINISTIC).unlink(missing_ok=True)
        return seconds

    same_kernels = "deterministic" if api == "trainer" else "torchrun"
    if api == "trainer":
        turn(same_kernels)
    turns = alternating_turns(dict.fromkeys(("torchrun", same_kernels, "holdfast")), rounds, turn)
    protected.advance(WINDOW)  # A snapshot of the last turn is complete by then.
    steps = {side: [list(seconds.values()) for seconds in turns[side]] for side in turns}
    windows = list(map(window_of, protected.snapshots))
    steps["holdfast"] = [figures.quiet(seconds, windows) for seconds in turns["holdfast"]]
    step_s = {side: fmean(took_s for each in steps[side] for took_s in each) for side in steps}
    baseline = steps[same_kernels]
    yield {
        "figure": "step",
        "system": api,
        "torchrun_ms": round(step_s[same_kernels] * 1e3, 1),
        "ratio": spread(figures.ratios(steps["holdfast"], baseline), 4),
        "control": spread(figures.ratios(baseline[1:], baseline[:-1]), 4),
        "torchrun_peak_gb": round(plain.peak_bytes / 1e9, 2),
    }
    if api == "trainer":
        yield {"figure": "determinism", "ratio": spread(figures.ratios(baseline, steps["torchrun"]), 4)}
    return step_s["torchrun"]


def _snapshots(api: str, job: GpuJob, setup: Setup) -> Line:
    """Measure whole steps around the next snapshots. The job then stands at the end of the last one's window."""
    began = job.step + 1

    def measured() -> list[int]:
        return [step for step in job.snapshots if step > began][: setup.snapshots]

    def is_over() -> bool:
        return len(measured()) == setup.snapshots and job.step >= measured()[-1] + WINDOW

    seconds = job.train_until(is_over)
    step_s = fmean(figures.quiet(seconds, list(map(window_of, job.snapshots))))
    stalls = [figures.stall_s(seconds, window_of(step), step_s) for step in measured()]
    return _stall_line(api, stalls, setup) | {"raw": {"snapshots": job.snapshots, "seconds": _rounded(seconds)}}


def _save_and_rest(job: GpuJob) -> None:
    """Save the step at whose end the plain loop waits, run a window's steps, and wait until the checkpoint is there."""
    step = job.step
    (job.folder / SAVE).touch()
    job.run(WINDOW)
    job.wait(lambda: dcp.latest_step(job.folder) == step)
    job.rest()


def _checkpoint(job: GpuJob, setup: Setup, step_s: float) -> Line:
    """Measure whole steps until a checkpoint has been written."""
    before = dcp.latest_step(job.folder)
    is_requested = False

    def is_written() -> bool:
        nonlocal is_requested
        if not is_requested:  # Only after a step, so that the steps around the save have no pause between them.
            (job.folder / SAVE).touch()
            is_requested = True
        return dcp.latest_step(job.folder) > before

    seconds = job.train_until(is_written)
    saved = dcp.latest_step(job.folder)
    stall_s = figures.stall_s(seconds, range(saved + 1, job.step + 1), step_s)
    raw = {"saved": saved, "seconds": _rounded(seconds)}
    return _stall_line("dcp", [stall_s], setup) | {"writer": setup.writer, "raw": raw}


def _stall_line(system: str, stalls_s: Sequence[float], setup: Setup) -> Line:
    return {
        "figure": "stall",
        "system": system,
        "ms": round(median(stalls_s) * 1e3, 1),
        "ms_per_gb": spread(map(setup.per_gb_ms, stalls_s), 2),
    }


def _rounded(seconds: Durations) -> dict[int, float]:
    return {step: round(took_s, 4) for step, took_s in seconds.items()}


def _recovery(system: str, job: GpuJob, step_s: float) -> Line:
    before_bytes = job.peak_bytes
    parts, reports = job.recover(step_s / 4)
    return {
        "figure": "recovery",
        "system": system,
        "s": round(sum(parts.values()), 2),
        "parts_s": {part: round(seconds, 2) for part, seconds in parts.items()},
        "steps": len(reports),
        "peak_gb": {"before": round(before_bytes / 1e9, 2), "after": round(job.peak_bytes / 1e9, 2)},
        "raw": {"seconds": _rounded(figures.durations(reports))},
    }


def exactness(setup: Setup) -> Iterator[Line]:
    """Compare the weights of a killed job with those under torchrun, with deterministic kernels."""
    arguments = ("--deterministic", "--digest-at", EXACT_STEPS)
    protect = partial(setup.under_holdfast, every=EXACT_STEPS // 3)
    with setup.under_torchrun("plain", *arguments) as plain, protect("protect", *arguments) as protected:
        plain.begin(EXACT_STEPS - plain.step)
        protected.run(EXACT_STEPS - 2 - protected.step)
        _, reports = protected.recover(0.0)
        protected.run(EXACT_STEPS - protected.step)
        weights = {"torchrun": plain.reports()[0]["weights"], "holdfast": protected.reports()[0]["weights"]}
    resumed = reports[0]["step"] - 1
    is_exact = resumed > 0 and weights["holdfast"] == weights["torchrun"]
    yield {"figure": "exactness", "resumed_from": resumed, "weights": weights, "failed": not is_exact}
