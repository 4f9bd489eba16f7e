"""`holdfast check`: uses a short job to test that a script is deterministic and that recovery reproduces it.

two uninterrupted runs ──▶ deterministic? ──▶ run with kills ──▶ equal at every step? ──▶ verdict
"""

import argparse
import contextlib
import io
import json
import os
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

from holdfast.proto import exit_codes as exits
from holdfast.proto.errors import ConfigError
from holdfast.proto.inputs.terminal import printable
from holdfast.proto.inputs.values import duration_argument, path_argument
from holdfast.proto.log import job_log, without_secrets
from holdfast.proto.trace import TraceRequest

from ..options import MANAGED_BUDGET
from ..trial.check.diagnosis import judge_determinism, judge_recovery
from ..trial.check.verdict import CheckVerdict
from ..trial.faults.scripted import KILLS_MAX, kills_after_events, plan_kills, steps_needed, unfired
from ..trial.first_steps import ISOLATED, FirstSteps, quoted
from ..trial.leftovers import Leftovers
from ..trial.record import Run
from ..trial.runner import Deadlines, interruptible
from . import run
from .arguments import heuristics_mode, parse_on_cluster
from .inner_command import check_conflicts
from .values import OneLineParser, at_least

INTERRUPTED: Final = 130
EXAMPLES: Final = """examples:
  holdfast check -- --nproc-per-node 2 train.py --config small.toml
  holdfast check --steps 120 --kills 8 --json -- --nproc-per-node 8 train.py

The script runs three times. What its steps save is undone each time, and the check ends with
a list of the files that remain. Holdfast's checkpoints are neither read nor written.

exit codes:
  0   recovery reproduces the script; with nondeterministic kernels, all that is repeatable
  1   it does not, or the script has no repeatable run to compare with
  2   not checked: invalid arguments, or the script fails, protects nothing or is too short
"""


def _parser() -> argparse.ArgumentParser:
    about = "Run a job's first steps twice uninterrupted and once with kills, and compare the state after each step."
    parser = OneLineParser("holdfast check", about, EXAMPLES, abbreviations=False)
    add = parser.add_argument
    add(
        "--steps",
        type=at_least(steps_needed()),
        default=24,
        metavar="N",
        help="stop each run after N steps (default: 24)",
    )
    add(
        "--kills",
        type=at_least(1),
        default=4,
        metavar="K",
        help="kill a rank at K steps, and after the first save and the first epoch (default: 4)",
    )
    add("--json", action="store_true", help="print the result as JSON")
    add("--keep", type=path_argument, metavar="DIR", help="keep the runs' logs and event records in this new folder")
    add(
        "--start-deadline",
        type=duration_argument,
        default=600.0,
        metavar="TIME",
        help="time limit for the first step (default: 10m)",
    )
    add(
        "command",
        nargs=argparse.REMAINDER,
        metavar="-- [arguments of holdfast run] SCRIPT ...",
        help="the job to check",
    )
    return parser


def split_command(words: Sequence[str], tool: str = "check") -> tuple[list[str], list[str], argparse.Namespace]:
    """Return the options of `holdfast run`, the script with its arguments, and both parsed. Raises ConfigError."""
    words = list(words)
    for prefix in (["--"], ["holdfast", "run"]):
        words = words[len(prefix) :] if words[: len(prefix)] == prefix else words
    if not words:
        raise ConfigError(f"no script given: holdfast {tool} -- --nproc-per-node 2 train.py")
    command = run.resolve_command(words)
    words = command.argv
    try:
        check_conflicts(run.build_parser(), command)
        arguments = parse_on_cluster(run.build_parser(), words, os.environ)
    except run.Stopped as stopped:
        raise ConfigError(stopped.message) from None
    if arguments.nnodes not in ("1", "1:1") or arguments.join or arguments.spare:
        raise ConfigError(f"holdfast {tool} runs on one host: use --nnodes 1, without --join or --spare")
    if arguments.faults:
        instead = "--kills" if tool == "check" else "--kinds"
        raise ConfigError(f"holdfast {tool} chooses the faults itself: remove --faults and use {instead}")
    if tool == "check" and heuristics_mode(arguments) != "on":
        raise ConfigError("holdfast check needs the heuristics to find what differs: pass --heuristics on")
    at = len(words) - len(arguments.training_script_args) - 1
    at -= words[at] == "--"  # torchrun's parser drops a "--" that follows the script
    at -= words[at - 1 : at] == ["--"]
    # a rendezvous file conflicts with --standalone
    options = [*words[:at], *(["--rdzv-file="] if arguments.rdzv_file else [])]
    with contextlib.redirect_stderr(io.StringIO()):  # warnings would be about the options that the check overrides
        run.parse([*options, *ISOLATED, *words[at:]])
    return options, words[at:], arguments


def check(job: FirstSteps, kill_count: int) -> CheckVerdict:
    """Execute the runs and compare them. Raises ConfigError if they are inconclusive."""
    job_log.info(f"run 1 of 3: uninterrupted, up to {job.request.steps} steps")
    reference = _run_uninterrupted(job, "unbroken-1")
    steps = max(record.step for record in reference.commits)
    every = reference.commits[0].snapshot_every
    if steps < (needed := steps_needed(every)):
        advice = f"pass --steps {needed} or more" if steps == job.request.steps else f"let it run at least {needed}"
        interval = f" with a snapshot every {every} steps" if every > 1 else ""
        raise ConfigError(f"the job ends after {steps} steps, too few to kill and recover it{interval}: {advice}")
    job_log.info("run 2 of 3: uninterrupted again")
    determinism = judge_determinism(reference, _run_uninterrupted(job, "unbroken-2"))
    if not (determinism.is_equal or determinism.is_noisy):
        return CheckVerdict(ranks=reference.ranks, determinism=determinism)
    events = kills_after_events(reference.commits)
    kills = plan_kills(steps, kill_count, reference.ranks, every, also=set(filter(None, events.values())))
    job_log.info(f"run 3 of 3: with kills in steps {', '.join(str(kill.step) for kill in kills)}")
    killed = job.run("killed", job.holdfast_command("killed", f"--max-restarts={MANAGED_BUDGET}", faults=kills))
    missing = unfired(kills, killed.events)
    reproduction = judge_recovery(reference, killed, determinism)
    if len(missing) == len(kills) and killed.exit_code != 0:
        raise ConfigError(f"the third run failed before its first kill{quoted(killed)}")
    verdict = CheckVerdict(
        ranks=reference.ranks,
        determinism=determinism,
        kills=[kill for kill in kills if kill not in missing],
        events=events,
        reproduction=reproduction,
        failure="" if killed.exit_code == 0 else killed.log_tail or f"exit code {killed.exit_code}",
    )
    if verdict.passed and missing:
        raise ConfigError(f"rank {missing[0].rank} was not killed in step {missing[0].step}{quoted(killed)}")
    if verdict.passed and not any(reproduction.resumed_from):
        raise ConfigError("every restart began at step 0, so no state was restored: increase --steps")
    return verdict


def _run_uninterrupted(job: FirstSteps, name: str) -> Run:
    """A run that recovers from the script's own failure would not be uninterrupted."""
    return job.run_unbroken(name, "--max-restarts=0", deadline_option="--start-deadline")


@contextlib.contextmanager
def _folder(keep: Path | None) -> Iterator[Path]:
    if keep is None:
        with tempfile.TemporaryDirectory(prefix="holdfast-check-", ignore_cleanup_errors=True) as name:
            yield Path(name)
        return
    yield new_folder("--keep", keep)


def new_folder(option: str, folder: Path) -> Path:
    """Create the folder that an option names, unless it exists and is empty. Raises ConfigError."""
    try:
        folder.mkdir(parents=True, exist_ok=True)
        if any(folder.iterdir()):
            raise ConfigError(f"{option} {folder} is not empty: choose a new folder")
        tempfile.TemporaryFile(dir=folder).close()
    except OSError as error:
        raise ConfigError(f"{option} {folder} cannot be written: {error.strerror}") from None
    return folder.absolute()


def main(argv: Sequence[str]) -> int:
    """Entry point of `holdfast check`; returns the exit code. Raises ConfigError."""
    arguments = _parser().parse_args(argv)
    if arguments.kills > KILLS_MAX:
        raise ConfigError(f"--kills must be at most {KILLS_MAX}, got {arguments.kills}")
    try:
        options, program, _ = split_command(arguments.command)
        with interruptible(), _folder(arguments.keep) as folder:
            job = FirstSteps(
                options=options,
                program=program,
                request=TraceRequest(steps=arguments.steps, has_digests=True),
                deadlines=Deadlines(first_step_s=arguments.start_deadline),
                folder=folder,
                leftovers=Leftovers(program, folder),
            )
            try:
                verdict = check(job, arguments.kills)
            finally:
                job.leftovers.report()
    except KeyboardInterrupt:
        job_log.warning("interrupted: no result")
        return INTERRUPTED
    if arguments.json:
        print(json.dumps(without_secrets(verdict.as_json()), indent=2))
    else:
        print("\n".join(map(printable, verdict.lines())))
    return exits.DONE if verdict.passed else exits.FAILED
