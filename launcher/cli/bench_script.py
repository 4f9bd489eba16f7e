"""`holdfast bench script`: measures what protection and each kind of failure cost the user's own job.

for each recovery mode: a run without faults ──▶ a run for each kind of fault          a run under torchrun
"""

import argparse
import json
import os
import shlex
import sys
import tempfile
import time
from collections.abc import Collection, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final

from holdfast.proto import env
from holdfast.proto import exit_codes as exits
from holdfast.proto.errors import ConfigError
from holdfast.proto.faults import CORRUPTIONS, FaultKind, ScriptedFault
from holdfast.proto.inputs.terminal import printable
from holdfast.proto.inputs.values import duration_argument, path_argument
from holdfast.proto.log import job_log, without_secrets
from holdfast.proto.recovery.fallback import MODES
from holdfast.proto.trace import TraceRequest

from ..trial.bench.figures import STEPS_MIN, Failure, Healthy, checkpoint_step, forecast, has_same_weights
from ..trial.bench.result import Result
from ..trial.first_steps import CHECKPOINTS, FirstSteps, quoted
from ..trial.leftovers import Leftovers
from ..trial.record import Run
from ..trial.runner import Deadlines, interruptible
from .check import INTERRUPTED, new_folder, split_command
from .values import OneLineParser, at_least, refuse_overwriting

KINDS: Final = ("kill", "lose", "hang", "stop", "exit", "raise", "segv", "loop", "oom", "nan")
RUNS: Final = Path("holdfast-runs")
RESTARTS: Final = 3
"""Also without a fault, because a job that cannot restart prepares no replacements."""
TORCHRUN: Final = (sys.executable, "-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1")
PLAIN_SCRIPT: Final = "holdfast.launcher.trial.bench.plain_script"
EXAMPLES: Final = """examples:
  holdfast bench script --steps 100 --kinds kill,hang -- --experiment runs/a --nproc-per-node 2 finetune.py
  holdfast bench script --steps 200 --recovery exact,neighbours --mtbf 6h -- --nproc-per-node 4 stages.py

Holdfast's checkpoints go to a scratch folder, and what the script's steps save is undone after each run.
What its setup changes is not, so give it an output folder of its own.

exit codes:
  0   the job survived each fault, and no exact recovery changed its result
  1   it did not, or the script has no repeatable run to compare with
  2   not measured: invalid arguments, or the script fails, protects nothing or is too short
"""


def _parser() -> argparse.ArgumentParser:
    about = "Run a job's first steps under torchrun, under Holdfast, and with faults, and print what each costs."
    parser = OneLineParser("holdfast bench script", about, EXAMPLES, abbreviations=False)
    add = parser.add_argument
    add("--steps", type=at_least(STEPS_MIN), required=True, metavar="N", help="stop each run after N steps")
    add(
        "--kinds",
        help=f"'all', or a comma-separated list of: {', '.join(KINDS)}. lose kills a rank and drops its snapshots "
        "(default: kill, and lose too if a mode can rebuild a stage)",
    )
    add("--recovery", metavar="MODES", help=f"a comma-separated list of: {', '.join(MODES)} (default: the job's)")
    add("--rank", type=at_least(0), metavar="N", help="the rank that gets the faults (default: one in the middle)")
    add("--mtbf", type=duration_argument, metavar="TIME", help="your mean time between failures (default: the job's)")
    add("--json", nargs="?", const="-", metavar="FILE", help="print the result as JSON, or also write it to FILE")
    add(
        "--out",
        type=path_argument,
        metavar="DIR",
        help="a new folder for the page, the logs and the scratch checkpoints; choose one on the storage of your "
        f"checkpoints (default: in {RUNS})",
    )
    add("--deadline", type=duration_argument, default=600.0, metavar="TIME", help="limit for a step (default: 10m)")
    add("command", nargs=argparse.REMAINDER, metavar="-- [arguments of holdfast run] SCRIPT ...", help="the job")
    return parser


def _chosen(option: str, text: str, choices: Collection[str]) -> list[str]:
    chosen = list(dict.fromkeys(word.strip().lower() for word in text.split(",")))
    if unknown := [word for word in chosen if word not in choices]:
        others = "; `holdfast chaos` injects the faults of hosts and disks" if option == "--kinds" else ""
        raise ConfigError(f"{option}: unknown value {unknown[0]!r}; choose from {', '.join(choices)}{others}")
    return chosen


def _protected(job: FirstSteps, name: str, mode: str) -> list[str]:
    return [f"--recovery={mode}", f"--checkpoint-dir={job.folder / name / CHECKPOINTS}", f"--max-restarts={RESTARTS}"]


def _run_healthy(job: FirstSteps, mode: str) -> Run:
    job_log.info(f"running {job.request.steps} steps under --recovery {mode}, without a fault")
    run = job.run_unbroken(mode, *_protected(job, mode, mode), deadline_option="--deadline")
    if run.events_named("recovery"):
        raise ConfigError(f"the job needs a recovery without any fault{quoted(run)}")
    if (updates := _updates(run)) < STEPS_MIN:
        advice = "raise --steps" if run.step_count == job.request.steps else "let the script train longer"
        raise ConfigError(f"the job made {updates} updates, and a measurement needs {STEPS_MIN}: {advice}")
    return run


def _updates(run: Run) -> int:
    return sum(record.updated for record in run.steps)


def _run_fault(job: FirstSteps, mode: str, kind: str, rank: int, unbroken: Run) -> Failure:
    step = unbroken.steps[-1].step // 3 + 2
    job_log.info(f"running them under --recovery {mode}, with the fault {kind} in step {step}")
    injected = FaultKind[kind.upper()]
    fault = ScriptedFault(rank=rank, kind=injected, at="backward" if injected in CORRUPTIONS else "commit", step=step)
    name = f"{mode}-{kind}"
    options = _protected(job, name, mode)
    if injected is FaultKind.LOSE:  # An exact recovery has no other source then.
        options.append(f"--checkpoint-every={checkpoint_step(step)}")
    run = job.run(name, job.holdfast_command(name, *options, faults=[fault]))
    if run.exit_code != 0:
        job_log.warning(f"that run has failed{quoted(run)}")
    return Failure.of(run, unbroken, recovery=mode, kind=kind, step=step)


def _run_baseline(job: FirstSteps, given: argparse.Namespace, protected: Run) -> tuple[str, Run | None]:
    """Run the job without protection. A Trainer needs `holdfast run` even then, for its ranks to meet."""
    options = [f"--nproc-per-node={given.nproc_per_node}", *(["--no-python"] if given.no_python else [])]
    module = ["-m"] if given.module else []
    if protected.steps[0].world_size:
        name = "torchrun"
        job_log.info("running them under torchrun")
        if protected.steps[0].is_unmodified:
            options += ["-m", PLAIN_SCRIPT]
            job = replace(job, request=replace(job.request, steps=_updates(protected)))
        command = [*TORCHRUN, *options, *module, *job.program]
    else:
        name = "unprotected"
        job_log.info("running them without protection")
        options += [f"--transport={given.transport}", *([f"--zero={given.zero}"] if given.zero else []), *module]
        command = replace(job, options=options).holdfast_command(name, "--snapshots=off", "--standbys=0")
    run = job.run(name, command, {env.HEURISTICS: "off"})
    if run.exit_code == 0 and _updates(run) >= STEPS_MIN:
        return name, run
    job_log.warning(f"that run has failed, which leaves no baseline{quoted(run)}")
    return "", None


def measure(
    job: FirstSteps,
    given: argparse.Namespace,
    *,
    modes: Sequence[str],
    kinds: Sequence[str],
    rank: int | None,
    mtbf_s: float,
) -> Result:
    """Execute all runs of a job with the `given` options. Raises ConfigError if it cannot be measured."""
    unbroken = {mode: _run_healthy(job, mode) for mode in modes}
    first = unbroken[modes[0]]
    ranks = first.ranks
    rank = ranks // 2 if rank is None else rank
    if rank >= ranks:
        raise ConfigError(f"--rank {rank} does not exist: the job has {ranks} ranks")
    name, plain = _run_baseline(job, given, first)
    failures = {mode: [_run_fault(job, mode, kind, rank, unbroken[mode]) for kind in kinds] for mode in modes}
    baseline = Healthy.of(name, plain) if plain else None
    healthy = [Healthy.of(mode, run) for mode, run in unbroken.items()]
    forecasts = []
    if baseline and (saves := [one.save_s for one in healthy if one.save_s]):  # Holdfast's own writes of that state.
        forecasts = [forecast(baseline, one, failures[one.name], mtbf_s=mtbf_s, save_s=min(saves)) for one in healthy]
    return Result(
        command=shlex.join([*job.options, *job.program]),
        steps=first.steps[-1].step,
        rank=rank,
        is_automatic=given.snapshot_every == "auto",
        baseline=baseline,
        healthy=healthy,
        has_baseline_bits={mode: has_same_weights(plain, run) for mode, run in unbroken.items()} if plain else {},
        failures=[failure for mode in modes for failure in failures[mode]],
        forecasts=forecasts,
    )


def _default_folder() -> Path:
    try:
        RUNS.mkdir(exist_ok=True)
        return Path(tempfile.mkdtemp(prefix=time.strftime("bench-%Y%m%d-%H%M-"), dir=RUNS))
    except OSError as error:
        raise ConfigError(f"{RUNS} cannot be written: {error.strerror}; pass --out") from None


def main(argv: Sequence[str]) -> int:
    """Entry point of `holdfast bench script`; returns the exit code. Raises ConfigError."""
    arguments = _parser().parse_args(argv)
    options, program, given = split_command(arguments.command, "bench script")
    modes = _chosen("--recovery", arguments.recovery or given.recovery, MODES)
    text = arguments.kinds or ("kill,lose" if {"auto", "neighbours"} & {*modes} else "kill")
    kinds = KINDS if text.strip().lower() == "all" else _chosen("--kinds", text, KINDS)
    json_file = Path(arguments.json) if arguments.json not in (None, "-") else None
    if json_file and (json_file.is_dir() or not os.access(json_file.parent, os.W_OK)):
        raise ConfigError(f"--json {json_file}: expected a file in a writable folder")
    refuse_overwriting({"--json": json_file}, [Path(word) for word in program if os.path.isfile(word)])
    folder = new_folder("--out", arguments.out or _default_folder())
    job = FirstSteps(
        options=options,
        program=program,
        request=TraceRequest(steps=arguments.steps, holds=True),
        deadlines=Deadlines(first_step_s=arguments.deadline, next_step_s=arguments.deadline),
        folder=folder,
        leftovers=Leftovers(program, folder),
    )
    mtbf_s = arguments.mtbf or given.mtbf
    try:
        with interruptible():
            result = measure(job, given, modes=modes, kinds=kinds, rank=arguments.rank, mtbf_s=mtbf_s)
    except KeyboardInterrupt:
        job_log.warning("interrupted: no result")
        return INTERRUPTED
    finally:
        job.leftovers.report()
    text = json.dumps(without_secrets(result.as_json()), indent=1)
    print(text if arguments.json == "-" else "\n".join(map(printable, result.lines())), flush=True)
    for path in filter(None, (folder / "bench.json", json_file)):
        path.write_text(text + "\n")
    result.write_page(folder / "bench.html")
    job_log.info(f"page: {os.path.relpath(folder / 'bench.html')}")
    return exits.DONE if result.passed else exits.FAILED
