"""Measure the cost of a protected step relative to an unprotected one, on a pretrained 135 M model.

    holdfast bench step_cost overhead [--publish]        about ten minutes; parity needs root and 18 GB of memory
    holdfast bench step_cost overhead --only ddp fsdp2
    holdfast bench step_cost overhead --preset tiny --seconds 10      a smoke test

A job with `--snapshot-every auto` and an unprotected one stay alive together and take single steps in turns. The job
takes hundreds of steps to reach its interval, which is too long to wait for. So steps without a snapshot and the extra
cost of a snapshot, including its parity, are measured separately. The mean step is computed by weighting them with the
interval that `auto` chooses for that cost and for the failure rate that the job expects.

The clock and the CPU time of all of a job's processes are measured during its own turns only. Their ratios vary with
the machine's speed, and come with a standard error. The third ratio is far more precise: it compares the CPU time
outside the training computation (daemons, background threads, and the commit and optimizer hooks of protect()), taken
as a share of the CPU time inside it in the same steps. It cannot see a slowdown of the computation itself, or what a
Trainer's main thread does for protection within a step. The checksums of the weights that protect() takes in its first
16 steps and in every 251st are not included.

Goals: at most 1.02, and 1.03 with parity. The exit code is 1 if a job fails or the losses differ.
"""

from __future__ import annotations

import argparse
import contextlib
import statistics
import sys
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from holdfast.benchmarks.harness.environments import model_folder, require
from holdfast.benchmarks.harness.hosts import LONG_LEASES, on_host, rendezvous
from holdfast.benchmarks.harness.launch import HOLDFAST_RUN, TORCHRUN, job_command
from holdfast.benchmarks.harness.lockstep import Job, Turn, outside_share
from holdfast.benchmarks.harness.publish import newest, reason, update_page
from holdfast.benchmarks.harness.rows import PUBLISH, Line, exec_row, option, row
from holdfast.benchmarks.testing.report import machine, markdown
from holdfast.benchmarks.throughput.real_size import RANKS, Settings
from holdfast.launcher.chaos.namespaces import EmulatedHosts, HostsError
from holdfast.proto.recovery.interval import best_interval

SCRIPT = "benchmarks.throughput.real_size_rank"
CONTESTS = {
    "ddp": "`protect()` + DDP, against torchrun",
    "fsdp2": "`protect()` + FSDP2, against torchrun",
    "trainer": "`Trainer`, 2 replicas, against snapshots off",
    "parity": "`Trainer`, one stage on each of {hosts} hosts with parity, against snapshots off",
}
COLUMNS = ["", "step, s", "interval, steps", "a snapshot, steps", "clock", "CPU time", "by the share outside training"]
NOTE = (
    "The last three columns are the protected step / the unprotected step, as a mean over an interval. It is computed "
    "from measured steps with and without a snapshot, weighted by the interval that `auto` chooses. ± is one standard "
    "error."
)
CALIBRATION_STEPS = 8
"""The snapshot of this step is the first with quiet steps around it."""
MIN_PAIRS = 3


MODEL_OPTIONS = (
    option("--model", default=Settings.model, help="name or folder of a Llama model; default %(default)s"),
    option("--preset", choices=("tiny", "demo", "small"), help="train a small stand-in instead"),
    option("--snapshot-every", default="auto", metavar="auto|K", help="default %(default)s"),
)
"""The options that `model_of` reads, and Holdfast's snapshot interval."""


def model_of(arguments: argparse.Namespace) -> str:
    require("transformers", "this benchmark")
    return arguments.preset or model_folder(arguments.model)


def calibrate(job: Job) -> dict[str, Any]:
    """Run a protected job until it has used both snapshot buffers and its interval has grown. Returns its report."""
    job.saves += [1, 2]
    while job.step < CALIBRATION_STEPS and (job.step < 3 or job.reports()[0]["every"] < 4):
        job.turn()
    report = job.reports()[0]
    job.turn()
    job.rest()  # The fork server imports the script's packages in the background, once.
    return report


@contextlib.contextmanager
def started(contest: str, protected: bool, arguments: argparse.Namespace, hosts: int) -> Iterator[Job]:
    """Start one side of a contest. There are no standbys, which would only take memory."""
    options = ["--snapshot-every", arguments.snapshot_every] if protected else ["--snapshots", "off"]
    launcher, system = (*HOLDFAST_RUN, "--standbys", "0", *options), "trainer"
    script = ["--model", arguments.trains, *(["--shard"] if contest == "fsdp2" else [])]
    if contest in ("ddp", "fsdp2"):
        launcher, system = (launcher, "protect") if protected else (TORCHRUN, "plain")
    with contextlib.ExitStack() as stack:
        if contest == "parity":
            machines = stack.enter_context(EmulatedHosts(hosts))
            options = [*rendezvous(machines), *LONG_LEASES, *(["--redundancy", arguments.redundancy] * protected)]
            script += ["--stages", hosts, "--microbatches", hosts]
            command = job_command(SCRIPT, system, *script, ranks=1, options=options, launcher=launcher)
            first, *others = ([*on_host(host), *command] for host in machines)
            job = Job(first, hosts, *others)
        else:
            job = Job(job_command(SCRIPT, system, *script, ranks=RANKS, options=["--standalone"], launcher=launcher), 2)
        yield stack.enter_context(job)


def measure(contest: str, arguments: argparse.Namespace, hosts: int) -> dict[str, Any]:
    """Run both sides of a contest until its time is used up."""
    deadline_s = time.monotonic() + arguments.seconds
    pairs, saving = list[tuple[Turn, Turn]](), list[Turn]()
    with started(contest, False, arguments, hosts) as bare, started(contest, True, arguments, hosts) as job:
        bare.advance(2)
        schedule = calibrate(job)
        if contest == "parity" and not schedule["parity"]:
            raise RuntimeError("the job has no parity")
        job.saves.append(requested := max(CALIBRATION_STEPS, job.step + 2))
        while True:
            early = bare.turn() if len(pairs) % 2 and not any(one["saving"] for one in job.reports()) else None
            if (turn := job.turn(settle=True)).quiet:
                pairs.append((turn, early or bare.turn()))
                print(f"  {contest}: {turn.clock_s:.3f} s, unprotected {pairs[-1][1].clock_s:.3f} s", file=sys.stderr)
                late = time.monotonic() + 2 * turn.clock_s > deadline_s
                if job.step > requested and len(pairs) >= MIN_PAIRS and (late or len(pairs) >= arguments.steps):
                    break
            elif saving or not turn.saving:  # Otherwise it belongs to a snapshot of the calibration.
                saving.append(turn)
            if job.step > requested + 10 * (len(pairs) + 1):
                raise RuntimeError(f"nearly every step overlaps a snapshot or its parity: {job.reports()}")
        if any(one["held"] < requested for one in job.reports()):
            raise RuntimeError(f"the snapshot of step {requested} was skipped")
        if any(a != b for a, b in zip(job.losses(), bare.losses(), strict=False)):
            raise RuntimeError("protection changed the losses")
        memory_gb = round((job.peak_bytes() + bare.peak_bytes()) / 1e9, 1)
    return {**summarize(pairs, saving, schedule), "memory_gb": memory_gb}


def summarize(pairs: Sequence[tuple[Turn, Turn]], saving: Sequence[Turn], schedule: dict[str, Any]) -> dict[str, Any]:
    """Weight pairs of protected and unprotected steps, and the steps that snapshots overlapped, by the interval."""
    quiet, bare = zip(*pairs, strict=True)
    shares = {"protected": outside_share(quiet), "unprotected": outside_share(bare)}
    snapshots = sum(turn.first for turn in saving)
    steps = len(saving) / snapshots
    extra = {"outside": steps * ((1 + outside_share(saving)) / (1 + shares["protected"]) - 1)}
    without, errors = {"outside": (1 + shares["protected"]) / (1 + shares["unprotected"])}, {}
    for name in ("clock", "cpu"):
        ours, theirs, slowed = ([getattr(one, f"{name}_s") for one in turns] for turns in (quiet, bare, saving))
        without[name] = sum(ours) / sum(theirs)
        errors[name] = statistics.stdev(a / b for a, b in zip(ours, theirs, strict=True)) / len(pairs) ** 0.5
        extra[name] = steps * (statistics.fmean(slowed) / statistics.fmean(ours) - 1)
    step_s, every = statistics.fmean(one.clock_s for one in bare), schedule["every"]
    if schedule["rate"]:
        every = best_interval(step_s, extra["outside"] * step_s, schedule["rate"])
    mean = {name: ratio * (1 + extra[name] / every) for name, ratio in without.items()}
    figures = {"mean": mean, "error": errors, "without_snapshot": without, "snapshot_steps": extra, "outside": shares}
    return {
        "step_s": round(step_s, 3),
        "every": every,
        "pairs": len(pairs),
        "snapshots": snapshots,
        **{key: {name: round(value, 5) for name, value in values.items()} for key, values in figures.items()},
    }


def cells(line: Line) -> list[object]:
    if "failed" in line:
        return [line["title"], line["failed"], *[""] * (len(COLUMNS) - 2)]
    noisy = [f"{line['mean'][name]:.3f} ± {line['error'][name]:.3f}" for name in ("clock", "cpu")]
    cost = f"{line['snapshot_steps']['clock']:.2f} by the clock, {line['snapshot_steps']['outside']:.2f} of CPU time"
    return [line["title"], f"{line['step_s']:.2f}", line["every"], cost, *noisy, f"{line['mean']['outside']:.3f}"]


@row(
    option("--only", nargs="+", choices=CONTESTS, help="run only these contests"),
    option("--seconds", type=float, default=130, help="for a contest, with its start; default %(default)s"),
    option("--steps", type=int, default=240, help="most pairs of steps in a contest; default %(default)s"),
    option("--hosts", type=int, nargs="+", help="run parity on that many hosts (3); 1 runs trainer"),
    option("--redundancy", default="xor", help="of the parity contest; default %(default)s"),
    *MODEL_OPTIONS,
    PUBLISH,
    publishes=lambda arguments: arguments.publish,
)
def main(arguments: argparse.Namespace) -> Iterator[Line]:
    arguments.trains = model_of(arguments)
    by_hosts = [("parity" if hosts > 1 else "trainer", hosts) for hosts in arguments.hosts or ()]
    contests = by_hosts or [(name, 3) for name in arguments.only or CONTESTS]
    for contest, hosts in contests:
        line = {"contest": contest, "title": CONTESTS[contest].format(hosts=hosts)}
        began_s = time.monotonic()
        try:
            line |= measure(contest, arguments, hosts)
        except (RuntimeError, HostsError) as error:
            line["failed"] = reason(error)
        model = arguments.preset or Path(arguments.model).name
        yield {**line, "model": model, "took_s": round(time.monotonic() - began_s)}
    table = f"{markdown(COLUMNS, map(cells, newest(arguments.results).values()))}\n\n{NOTE}"
    print(f"\n{table}", file=sys.stderr)
    if arguments.checkout:
        update_page(arguments.checkout, "bench overhead", f"{table} {machine()}; {time.strftime('%Y-%m-%d')}.")


if __name__ == "__main__":
    exec_row("overhead")
