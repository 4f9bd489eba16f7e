"""Measure what protection, saves and failures cost a fine-tune, and compute the time that a long job loses.

    holdfast bench lost_time job       about 13 minutes on an idle machine, 14 GB of memory and 10 GB in TMPDIR

An unmodified transformers script fine-tunes SmolLM2-135M on two ranks, with DDP and with FSDP2. The jobs run one after
another, and each cost is what some steps take beyond the quiet ones beside them:

    dcp            torchrun with asynchronous DCP: a save that does not happen, as a control; saves; a killed rank
    transformers   torchrun with transformers' blocking saves, for DDP: saves; a killed rank
    holdfast       snapshots and checkpoints at short, fixed intervals; then the loss of all processes, and the README's
                   command: the CPU time (harness/own_cpu.py) of steps that a replica could save; a killed rank; the
                   CPU time of steps that are only counted

Each process's first save counts once for each failure, and only the later ones count for each interval. The run shows
whether a replica saves the last step. job_times.py computes the lost time for a job so long that its start does not
count. The wait for a new host, which all sides share, is left out, and checkpoints are read from the page cache. By
default glibc returns no memory to the kernel, like a GPU's caching allocator.

Goals, with killed ranks: at most 0.5 of the best baseline's lost time with DDP, and 0.6 with FSDP2. The exit code is 1
if a job fails, or if Holdfast's weights differ from torchrun's.
"""

import argparse
import contextlib
import itertools
import os
import signal
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from statistics import fmean

import psutil

from holdfast.benchmarks.harness import own_cpu
from holdfast.benchmarks.harness.environments import model_folder, require
from holdfast.benchmarks.harness.launch import (
    ALLOCATORS,
    HOLDFAST_RUN,
    RECOMMENDED,
    TORCHRUN,
    TORCHRUN_ENVIRONMENT,
    job_command,
)
from holdfast.benchmarks.harness.logged import Entry, LoggedJob
from holdfast.benchmarks.harness.rows import Line, exec_row, option, row
from holdfast.benchmarks.recovery.job_times import (
    RATES,
    RESTART_STEPS,
    Baseline,
    Protected,
    Saves,
    Step,
    durations,
    recurring_s,
    restart_s,
    typical_s,
)
from holdfast.benchmarks.testing.report import lines
from holdfast.benchmarks.throughput.step_cost import MODEL, RANKS, has_standby

SCRIPT = "benchmarks.baselines.finetune"
BASELINES = {"ddp": ("dcp", "transformers"), "fsdp2": ("dcp",)}
WINDOWS = {"dcp": 5, "transformers": 2, "checkpoint": 5, "snapshot": 2}
"""The steps that a save may slow down, including the kernel's writing."""
QUIET_STEPS = 2
CHECKED_STEPS = 14
"""Holdfast's start-up checks are over after this many steps of a process."""
TRIAL_STEPS = 64
"""A process defers this many steps, so that a replica can save them. With rare failures, it then only counts steps."""
PREPARED_S = 60.0
"""That decision also needs a measured snapshot, whose memory is prepared within this time."""
DEFERRED_STEPS = 6
COUNTED_STEPS = 8
SHORTEST_AUTO = 16
"""The automatic interval is taken to be a multiple of this, so that the steps in between have no snapshot."""


@dataclass(frozen=True, kw_only=True)
class Setup:
    model: str
    layout: str = "ddp"
    allocator: str = "retained"
    saves: int = 2
    """The recurring ones of each kind."""
    is_short: bool = False

    def command(self, launcher: Sequence[object], *arguments: object) -> list[str]:
        sharded = ["--fsdp2"] if self.layout == "fsdp2" else []
        return job_command(SCRIPT, self.model, *sharded, *arguments, ranks=RANKS, launcher=list(map(str, launcher)))


class Run(LoggedJob):
    """The launches of one side."""

    poll_s = 0.1

    def __init__(self, setup: Setup) -> None:
        super().__init__()
        self._setup = setup

    def launch(self, launcher: Sequence[object], *arguments: object, env: Mapping[str, str] | None = None) -> None:
        os.sync()
        self.launched_s = time.monotonic()
        self.launchers.clear()
        self.start(self._setup.command(launcher, *arguments), ALLOCATORS[self._setup.allocator] | dict(env or {}))

    def reach(self, step: int) -> None:
        self.await_step(lambda entry: entry["step"] >= step)

    def logs(self) -> list[list[Step]]:
        """The steps of each process of rank 0."""
        return [list(map(_step, entries)) for _, entries in itertools.groupby(self.steps(), lambda entry: entry["pid"])]

    def kill_rank(self) -> float:
        """Kill rank 1 early in a step, and wait for the next process's start. Returns the time of the kill."""
        count = len(self.logs())
        self.train(1)
        time.sleep(typical_s(self.logs()[-1]) / 4)
        killed_s = time.monotonic()
        os.kill(self.steps(1)[-1]["pid"], signal.SIGKILL)
        self.wait(lambda: len(logs := self.logs()) > count and len(logs[-1]) >= RESTART_STEPS)
        return killed_s

    def lose_host(self) -> None:
        """Kill all processes, so that none can react to the end of another."""
        tree = self.processes()
        for number, process in itertools.product((signal.SIGSTOP, signal.SIGKILL), tree):
            with contextlib.suppress(psutil.NoSuchProcess):
                process.send_signal(number)
        self.launchers[0].wait()
        psutil.wait_procs(tree[1:], timeout=5)

    def events(self, kind: str) -> list[Entry]:
        events = [event for path in self.folder.glob("runs/*/*/events*.jsonl") for event in lines(path)]
        return [event for event in events if event["event"] == kind]

    def writes(self) -> dict[int, float]:
        """The seconds that Holdfast has needed for the checkpoint of each step."""
        return {event["step"]: event["seconds"] for event in self.events("checkpoint_written")}

    def weights(self) -> set[tuple[int, float]]:
        return {(entry["step"], entry["weights"]) for entry in self.steps()}


def _step(entry: Entry) -> Step:
    return Step(entry["step"], entry["ns"] / 1e9, (entry["ns"] - entry["update_ns"]) / 1e9, entry["writing"])


def _rounded(values: Sequence[float]) -> list[float]:
    return [round(value, 3) for value in values]


def measure_baseline(setup: Setup, system: str) -> tuple[Baseline, Line, set[tuple[int, float]]]:
    """Returns the costs, the controls and the weights."""
    window = WINDOWS[system]
    every = window + QUIET_STEPS
    control = RESTART_STEPS + 1
    saved = [control + every * number for number in range(1, setup.saves + 2)]
    arguments = ["--saves", system, "--first-save", saved[0], "--save-steps", every]
    with Run(setup) as run:
        own_cpu.request(run.folder, control, saved[0] - 1)
        run.launch((*TORCHRUN, "--standalone", "--max-restarts", 1), *arguments, env=TORCHRUN_ENVIRONMENT)
        run.reach(saved[-1] + window)
        cpu = own_cpu.read(run.folder, RANKS)
        killed_s = run.kill_rank()
        steps, restarted = run.logs()
        saves = Saves(durations(steps), dict.fromkeys((control, *saved), window))
        step_s = fmean(saves.quiet().values())
        writing = sum(step.writing for step in steps if saved[1] < step.number <= saved[-1] + window)
        costs = Baseline(
            step_s=round(step_s, 3),
            saves_s=_rounded([saves.cost_s(step) for step in saved]),
            write_s=round(writing * step_s / setup.saves, 3),
            restart_s=round(restart_s(restarted[:RESTART_STEPS], killed_s, step_s), 3),
        )
        controls = {"control_s": round(saves.cost_s(control), 3), "cpu": cpu}
        return costs, controls, {(step, weights) for step, weights in run.weights() if step <= saved[0]}


def _measure_saves(run: Run, count: int) -> tuple[Line, int]:
    """Snapshots and checkpoints alternate. Returns their costs and the newest checkpoint, after the host is lost."""
    half = WINDOWS["checkpoint"]
    checkpoints = [2 * half * number for number in range(1, count + 2)]
    snapshots = [step - half for step in checkpoints]
    run.launch((*HOLDFAST_RUN, *RECOMMENDED, "--snapshot-every", half, "--checkpoint-every", 2 * half))
    run.reach(checkpoints[-1] + half)
    run.wait(lambda: max(run.writes(), default=0) >= checkpoints[-1])
    run.lose_host()
    (steps,) = run.logs()
    windows = dict.fromkeys(checkpoints, WINDOWS["checkpoint"]) | dict.fromkeys(snapshots, WINDOWS["snapshot"])
    saves = Saves(durations(steps[: checkpoints[-1] + half]), windows)
    writes = run.writes()
    costs = {
        "step_s": round(fmean(saves.quiet().values()), 3),
        "snapshots_s": _rounded([saves.cost_s(step) for step in snapshots]),
        "saves_s": _rounded([saves.cost_s(step) for step in checkpoints]),
        "write_s": round(recurring_s(list(writes.values())), 3),
    }
    return costs, max(writes)


def _measure_steps(run: Run, count: int) -> tuple[int, Line]:
    """Measure the next steps that no snapshot is near, nor a kill after them. Returns the step before them too."""
    first = run.steps()[-1]["step"] + 2 + own_cpu.LEAD_STEPS
    while not 2 <= first % SHORTEST_AUTO <= SHORTEST_AUTO - count - 4:
        first += 1
    own_cpu.request(run.folder, first, first + count)
    return first, run.wait(lambda: own_cpu.read(run.folder, RANKS))


def measure_holdfast(setup: Setup, agent_ms: float) -> tuple[Protected, Line, set[tuple[int, float]]]:
    """Like measure_baseline(). `agent_ms` is the CPU time that torchrun takes from a step."""
    with Run(setup) as run:
        saves, resumed = _measure_saves(run, setup.saves)
        run.launch((*HOLDFAST_RUN, *RECOMMENDED, "--mtbf", max(RATES.values())))
        run.reach(resumed + CHECKED_STEPS)
        run.wait(lambda: run.events("snapshot_interval") and has_standby(run))  # Both may be postponed.
        first, cpu = _measure_steps(run, DEFERRED_STEPS)
        killed_s = run.kill_rank()
        _, steps, restarted = run.logs()
        counted = cpu
        if not setup.is_short:
            run.wait(lambda: time.monotonic() > killed_s + PREPARED_S)
            run.reach(max(restarted[0].number + TRIAL_STEPS + 2, run.steps()[-1]["step"] + RESTART_STEPS))
            _, counted = _measure_steps(run, COUNTED_STEPS)
        step_s = typical_s(steps)
        seconds = durations(steps)
        profiled_s = sum(seconds[first - earlier] - step_s for earlier in range(own_cpu.LEAD_STEPS))
        checks_s = restart_s(steps[RESTART_STEPS:CHECKED_STEPS], steps[RESTART_STEPS - 1].end_s, step_s)
        repeated = steps[-1].number + 1 - restarted[0].number
        costs = Protected(
            **saves,
            cpu_s=round(max(0.0, cpu["total_ms"] - agent_ms) / 1e3, 6),
            counted_cpu_s=round(max(0.0, counted["total_ms"] - agent_ms) / 1e3, 6),
            restart_s=round(restart_s(restarted[:RESTART_STEPS], killed_s, step_s) + max(0.0, checks_s), 3),
            relaunch_s=round(restart_s(steps, run.launched_s, step_s) - profiled_s, 3),
            is_saved_by_replica=repeated <= 1,
            repeated=repeated if repeated <= 1 else 0,
            updating=round(fmean(step.update_s for step in steps[RESTART_STEPS:]) / step_s, 3),
        )
        every = [event["every"] for event in run.events("snapshot_interval")]
        return costs, {"cpu": cpu, "counted": counted, "every": every}, run.weights()


def lost_time(layout: str, own: Protected, baselines: Mapping[str, Baseline]) -> Iterator[Line]:
    """The table's rows: the best baseline's lost time, and Holdfast's with its ratio to that."""
    best = {name: min(baseline.lost(mtbf_s) for baseline in baselines.values()) for name, mtbf_s in RATES.items()}
    yield {"layout": layout, "side": "torchrun", **{name: _percent(lost) for name, lost in best.items()}}
    for side, loses_host in (("killed ranks", False), ("lost host", True)):
        lost = {name: own.lost(mtbf_s, loses_host=loses_host) for name, mtbf_s in RATES.items()}
        cells = {name: f"{_percent(lost[name])} ({lost[name] / best[name]:.2f})" for name in RATES}
        yield {"layout": layout, "side": side, **cells}


def _percent(share: float) -> str:
    return f"{share:.1%}" if share >= 0.01 else f"{share:.2%}"


def _cost_line(layout: str, system: str, costs: Baseline | Protected, raw: Line) -> Line:
    line = {"layout": layout, "system": system, "checkpoint": f"{costs.save_s:.1f} s"}
    line |= {"first": f"{costs.saves_s[0]:.1f} s", "restart": f"{costs.restart_s:.1f} s"}
    if isinstance(costs, Protected):
        line |= {
            "snapshot": f"{recurring_s(costs.snapshots_s):.2f} s",
            "step": f"{costs.counted_cpu_s * 1e3:.1f}; {costs.cpu_s * 1e3:.1f} ms",
        }
    else:
        line["control"] = f"{raw['control_s']:.2f} s"
    return line | {"costs": vars(costs), "raw": raw}


@row(
    option("--only", nargs="+", choices=BASELINES, default=list(BASELINES)),
    option("--saves", type=int, choices=range(1, 100), metavar="N", default=2, help="after the first (default 2)"),
    option("--short", action="store_true", help="save three minutes, and charge every step as a deferred one"),
    option("--allocator", choices=ALLOCATORS, default="retained", help="on all sides (default %(default)s)"),
    option("--model", default=MODEL, help="a name or a folder (default %(default)s)"),
)
def main(arguments: argparse.Namespace) -> Iterator[Line]:
    require("transformers", "this benchmark")
    options = {"allocator": arguments.allocator, "saves": arguments.saves, "is_short": arguments.short}
    for layout in arguments.only:
        setup = Setup(model=model_folder(arguments.model), layout=layout, **options)
        measured = {system: measure_baseline(setup, system) for system in BASELINES[layout]}
        for system, (costs, controls, _) in measured.items():
            yield _cost_line(layout, system, costs, controls)
        _, controls, plain = measured["dcp"]
        own, raw, weights = measure_holdfast(setup, controls["cpu"]["daemons_ms"])
        yield _cost_line(layout, "holdfast", own, raw)
        yield from lost_time(layout, own, {system: costs for system, (costs, _, _) in measured.items()})
        is_equal = plain <= weights and len(weights) == len(dict(weights))
        yield {"layout": layout, "equal_weights": is_equal, "failed": not is_equal}


if __name__ == "__main__":
    exec_row("job")
