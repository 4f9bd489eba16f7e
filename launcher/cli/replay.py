"""`holdfast replay`: runs one step of a Trainer job again, in this process, and compares it with the run's record.

    run folder ──▶ command, checkpoint, recorded values ──▶ request in a temporary folder ──▶ the user's script

The script runs in this process, so that a debugger sees it. Its Trainer finds the request through HOLDFAST_REPLAY and
ends the process after the step (runtime/trainer/replay/). The run's folder and its checkpoints are only read.
"""

import argparse
import os
import shlex
import tempfile
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final

from holdfast.ckpt.saver.step_selection import committed_steps, folder_of, still_exists
from holdfast.ckpt.universal.disk import place_of
from holdfast.ckpt.universal.errors import CheckpointError
from holdfast.ckpt.universal.open import open_checkpoint
from holdfast.proto import env
from holdfast.proto.errors import ConfigError
from holdfast.proto.log import job_log
from holdfast.proto.recovery.fallback import MODES
from holdfast.proto.replay import Expected, ReplayRequest, TrainerRecord

from ..agent.forkserver.program_path import source_of
from ..agent.forkserver.run_script import Assignment, become
from ..records.experiment import launches_of
from ..records.files import RUN_HELP, RunRecords, open_run
from ..records.model import RunModel
from ..records.replay_record import (
    HIDDEN,
    OF_SCRIPT,
    RECOVERY,
    RecordedCommand,
    digest_of_script,
    read_command,
    read_numerics,
    read_values,
)
from ..records.summary import counted
from .values import OneLineParser, at_least

NONE: Final = "none"
SCRIPT_HINT: Final = "pass the script and its arguments, as in: holdfast replay RUN --step N -- train.py --lr 3e-4"
EXAMPLES: Final = """examples:
  holdfast replay holdfast-runs/job-1f2e --step 1207
  holdfast replay holdfast-runs/job-1f2e --step 1207 --break-on-nonfinite
  holdfast replay holdfast-runs/job-1f2e --step 1207 -- train.py --config llama.toml
  python -m pdb -m holdfast replay holdfast-runs/job-1f2e --step 1207

A script (or -m MODULE) and its arguments after -- replace the recorded command, and run in the current folder.

exit codes:
  0   no step differs from the run's record
  1   a step differs, or the script failed
  2   not replayed: invalid arguments, or the run cannot be replayed
"""
Steps = dict[int, Expected]


def _parser() -> argparse.ArgumentParser:
    about = "Run one step of a Trainer job again in a single process, and compare it with the run's record."
    parser = OneLineParser("holdfast replay", about, EXAMPLES, abbreviations=False)
    add = parser.add_argument
    add("run", nargs="?", metavar="RUN", help=RUN_HELP)
    add("--step", type=at_least(1), required=True, metavar="N", help="the step to run again; the first step is 1")
    add("--trainer", type=at_least(1), metavar="K", help="which of the script's Trainers (required if it had several)")
    add(
        "--checkpoint",
        metavar="PATH",
        help="a checkpoint to start from, a folder of checkpoints, or 'none' for the initial state (default: the "
        "run's newest checkpoint before the step)",
    )
    add("--break-on-nonfinite", action="store_true", help="call breakpoint() at the first NaN or infinity of the step")
    return parser


# ---- what the run recorded --------------------------------------------------------------------------------


def _recorded_steps(records: RunRecords) -> dict[int, Steps]:
    """Return each trainer's steps. The last computation of a step counts, because a recovery discarded the others."""
    found: dict[int, Steps] = {}
    for commits in records.commits({}):
        for trainer, step, loss in commits[["trainer", "step", "loss"]].tolist():
            found.setdefault(trainer, {})[step] = Expected(loss)
    for one in read_values(records):
        found.setdefault(one.trainer, {})[one.step] = Expected(one.loss, one.grad_norm, one.ledger)
    return found


def _launch_of_step(newest: RunRecords, trainer: int, step: int) -> RunRecords:
    """Of an experiment's launches, return the last that began before the step."""
    before = [records for records in launches_of(newest) if records.model.began_after.get(trainer, step) < step]
    return before[-1] if before else newest


def _check_uses_trainer(model: RunModel) -> None:
    if not model.generation and not model.steps.count:
        raise ConfigError("the run never began to train with holdfast.Trainer, so there is no step to replay")
    ranks = [rank for state in model.states.values() for rank in state.ranks]
    if any(rank.step >= 0 for rank in ranks) and not any(rank.layers for rank in ranks):
        raise ConfigError(
            "this job used protect(), whose results depend on the number of ranks: only a job that uses "
            "holdfast.Trainer can be replayed in one process; use holdfast run --resume instead"
        )


def check_step(step: int, *, first: int, last: int, until: int) -> None:
    """Raise ConfigError unless `step` is one that the run computed, or the one at which it stopped.

    `first` to `last` are the committed steps, and `until` is the script's last step, or 0 if that is unknown.
    """
    most = min(last + 1, until) if until else last + 1
    if not first <= step <= most:
        stopped = f" (step {most} was not completed)" if most > last else ""
        raise ConfigError(f"--step {step} is not a step of this run: choose from {first} to {most}{stopped}")


def _command(recorded: RecordedCommand | None, given: Sequence[str], model: RunModel) -> RecordedCommand:
    """Return the command to run. Raises ConfigError."""
    if given:
        is_module = given[0] == "-m"
        if not (argv := given[is_module:]):
            raise ConfigError("-m needs the name of a module")
        if recorded is None:
            job_log.warning(
                "the run has no record of its command, numerics or gradient norms, so only losses can be compared"
            )
            recorded = RecordedCommand((), False, "", variables={"WORLD_SIZE": str(len(model.ranks) or 1)})
        return replace(recorded, argv=argv, is_module=is_module, cwd=os.getcwd())
    if recorded is None:
        cause = "an older release wrote it, or rank 0 ran on another host or under --no-python"
        raise ConfigError(f"the run has no record of its command ({cause}): {SCRIPT_HINT}")
    if any(HIDDEN in word for word in recorded.argv):
        raise ConfigError(f"secrets were left out of the recorded command, {shlex.join(recorded.argv)}: {SCRIPT_HINT}")
    if not os.path.isdir(recorded.cwd):
        raise ConfigError(f"the job's working directory {recorded.cwd} does not exist here: {SCRIPT_HINT}")
    return recorded


def _check_script(command: RecordedCommand) -> list[str]:
    """Return a doubt if the script has changed. Raises ConfigError if it is missing from the current folder."""
    name = command.argv[0]
    script = source_of(name, is_module=command.is_module)
    if script is None or not script.exists():
        raise ConfigError(f"cannot find {name} from {command.cwd}: {SCRIPT_HINT}")
    if command.script_digest in ("", digest_of_script(script)):
        return []
    job_log.warning(f"warning: {name} has changed since the run; replaying the current version")
    return [f"{name} has changed since the run"]


# ---- where to start ---------------------------------------------------------------------------------------


def _checkpoints(records: RunRecords, variables: Mapping[str, str], trainer: int) -> dict[int, str]:
    """Return the run's checkpoints of one trainer that still exist, by step."""
    folders = {str(events.parent) for events in records.events} | records.model.checkpoint_folders
    folders = (folders | {variables.get(env.CHECKPOINTS, "")}) - {""}
    found = {
        step: str(path)
        for folder in sorted(folders)
        for step, path in committed_steps(folder_of(folder, trainer)).items()
    }
    step, _, path = variables.get(env.RESUME, "").partition(":")
    if trainer == 1 and step.isdecimal() and still_exists(place_of(path), int(step)):
        found[int(step)] = path
    return found


def _given_checkpoints(path: str, step: int, trainer: int) -> dict[int, str]:
    """Return the checkpoints before `step` that --checkpoint names. Raises ConfigError if there is none."""
    if path == NONE:
        return {0: ""}
    found = {number: str(one) for number, one in committed_steps(folder_of(path, trainer)).items()}
    if not found:
        try:
            found = {int(open_checkpoint(path).metadata["trainer"]["step"]): path}
        except CheckpointError as error:
            raise ConfigError(f"--checkpoint {path}: {error}") from None
        except KeyError, TypeError, ValueError:
            raise ConfigError(f"--checkpoint {path} was not written by a training run") from None
    if min(found) >= step:
        raise ConfigError(f"--checkpoint {path} has the state after step {min(found)}: pass one before step {step}")
    return found


def choose_start(checkpoints: Mapping[int, str], step: int, began: int) -> tuple[int, str]:
    """Return the step and path of the newest state before `step`, in a run that began after step `began`.

    Raises ConfigError if there is none. An earlier state may belong to another run, and no record leads on from it.
    """
    usable = {0: "", **checkpoints}
    start = max(number for number in usable if number < step)
    if start < began:
        raise ConfigError(
            f"the run resumed from step {began}, and no checkpoint from there to step {step - 1} is left (pruned or "
            "moved): pass another one with --checkpoint PATH, or --checkpoint none to start from the initial state"
        )
    return start, usable[start]


def _trainers(records: RunRecords, arguments: argparse.Namespace, variables: Mapping[str, str]) -> list[TrainerRecord]:
    """Describe the trainers up to the one to replay. Raises ConfigError."""
    model, recorded, found = records.model, _recorded_steps(records), []
    count = max([*recorded, *model.began_after])
    if (target := arguments.trainer or 1) > count or (count > 1 and not arguments.trainer):
        raise ConfigError(f"the run had {counted(count, 'Trainer')}: pass --trainer with a number up to {count}")
    for trainer in range(1, target + 1):
        steps = recorded.get(trainer, {})
        began = model.began_after.get(trainer, min(steps, default=1) - 1)
        last = max(steps, default=began)
        step = arguments.step if trainer == target else last + 1
        if trainer == target:
            until = max((rank.until for state in model.states.values() for rank in state.ranks), default=0)
            ended = trainer < count or model.outcome(model.end) == "finished"
            check_step(step, first=began + 1, last=last, until=last if ended else until)
        if trainer == target and arguments.checkpoint is not None:
            start, path = choose_start(_given_checkpoints(arguments.checkpoint, step, trainer), step, 0)
        else:
            start, path = choose_start(_checkpoints(records, variables, trainer), step, began)
            if count == 1 and (gone := [one for one in model.checkpoint_steps if start < one < step]):
                job_log.warning(
                    f"the checkpoint of step {max(gone)} was pruned or moved, so the replay starts at step {start + 1}"
                )
        wanted = {number: values for number, values in steps.items() if start < number <= step}
        inexact = model.inexact.get(trainer, 0)
        path = path and str(place_of(path).absolute())
        found.append(TrainerRecord(start, path, read_numerics(records, trainer), inexact, wanted))
    return found


# ---- running the script -----------------------------------------------------------------------------------


def _run(command: RecordedCommand, request: ReplayRequest) -> None:
    """Run the script as rank 0 would have. Returns only if it ends before the requested step."""
    (file := Path(request.scratch, "request.json")).write_text(request.encode())
    os.environ.update({name: value for name, value in command.variables.items() if name in OF_SCRIPT})
    os.environ.update({"RANK": "0", "LOCAL_RANK": "0", env.REPLAY: str(file), env.RUN_DIR: request.scratch})
    try:
        become(Assignment(dict(os.environ), list(command.argv), command.is_module, command.cwd))()
    except SystemExit as ended:
        if ended.code:
            raise


def main(argv: Sequence[str]) -> int:
    """Entry point of `holdfast replay`. The script's Trainer ends the process. Raises ConfigError."""
    words = list(argv)
    at = words.index("--") if "--" in words else len(words)
    arguments = _parser().parse_args(words[:at])
    records = _launch_of_step(open_run(arguments.run), arguments.trainer or 1, arguments.step)
    _check_uses_trainer(records.model)
    command = _command(read_command(records), words[at + 1 :], records.model)
    try:
        trainers = _trainers(records, arguments, command.variables)
    except CheckpointError as error:
        raise ConfigError(f"cannot look for the run's checkpoints: {error}") from None
    os.chdir(command.cwd)
    doubts = _check_script(command)
    job_log.info(f"replaying step {arguments.step} of {records.model.job}: {shlex.join(command.argv)}")
    with tempfile.TemporaryDirectory(prefix="holdfast-replay-") as scratch:
        request = ReplayRequest(
            step=arguments.step,
            trainers=trainers,
            world_size=int(command.variables["WORLD_SIZE"]),
            recovery=next((mode for mode in MODES if mode == command.variables.get(RECOVERY)), "exact"),
            debug=arguments.break_on_nonfinite,
            scratch=scratch,
            doubts=doubts,
        )
        _run(command, request)
    raise ConfigError(f"the script ended before a holdfast.Trainer ran step {arguments.step}")
