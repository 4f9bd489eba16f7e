"""Checkpoints of a job as `holdfast run` is asked for them: where they go, how many stay, what the job starts from.

    plan_saving(arguments) ──▶ Saving        one clear line, before anything starts, for what cannot be done

Not here: what is saved when (ckpt/saver); the saver's process (services.py). Invariants: a folder holds the
checkpoints of one history, so "newest" is never of another; of several hosts the first one decides what the job starts
from.
"""

from __future__ import annotations

import argparse
import hmac
import os
import threading
import time
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from holdfast.ckpt.saver.step_selection import EVERY, KEEP, committed_steps
from holdfast.ckpt.universal.errors import CheckpointError
from holdfast.ckpt.universal.open import open_checkpoint
from holdfast.ckpt.universal.retention import committed
from holdfast.proto.errors import ConfigError
from holdfast.proto.ids import NO_STEP
from holdfast.proto.inputs.limits import DURATION_S
from holdfast.proto.inputs.values import argument_type, parse_duration

from ...processes import tell
from ..rendezvous.bootstrap import Bootstrap

LATEST: Final = "latest"
NONE: Final = "none"
OWN: Final = "memory"
"""Below the folder: checkpoints that scripts have written to HOLDFAST_MEMORY themselves."""
NEVER: Final = 1 << 40
END_S: Final = 600.0
"""A job that ended well waits so long for its last checkpoint; one that was stopped has its scheduler's grace only."""
PROOFS: Final = ".savers"
SEEN_S: Final = 5.0
"""A network file system may show another host's new file as late as this."""
_POLL_S: Final = 0.1


@dataclass(frozen=True, slots=True, kw_only=True)
class Saving:
    """What was asked for. `folder` None: no checkpoints are written while the job runs."""

    folder: Path | None = None
    every: int = EVERY
    keep: int = KEEP
    keep_best: int = 0
    grace_s: float = 20.0
    resume: Path | None = None
    start: int = NO_STEP
    """Step of `resume`."""
    asked: str = ""
    """The user's word for it."""
    rescue: bool = True
    """Without a folder: whether the newest state of a job that was stopped, or failed, is saved in the run's folder."""
    by_script: bool = False
    """The script has named the folder, and goes on from it by itself."""

    @property
    def by_option(self) -> bool:
        """Whether --checkpoint-dir was given: a host that joins learns of the script's folder only from its ranks."""
        return self.folder is not None and not self.by_script

    def told(self) -> str:
        """What the first host decided, for the others: the step and the path; empty: from the start."""
        return f"{self.start}:{self.resume}" if self.resume is not None else ""

    def into(self, run: Path) -> Saving:
        """For the newest state alone, in the run's folder; or below it, where another run left its history there."""
        folder, number = run, 1
        while max(committed_steps(folder), default=0) > max(self.start, 0):
            folder, number = run / f"again-{number}", number + 1
        return replace(self, folder=folder, every=NEVER)

    def refreshed(self) -> Saving:
        """With what `latest` is now: the job before may have saved while this host waited. Raises ConfigError."""
        there = committed_steps(self.folder) if self.folder is not None and self.asked == LATEST else {}
        if max(there, default=NO_STEP) <= self.start:
            return self
        resume, start = _start(LATEST, there)
        return replace(self, resume=resume, start=start)

    def as_told(self, told: str | None) -> Saving:
        """What the first host decided instead of what this one found later; None: it cannot be asked."""
        if told is None:
            return replace(self, resume=None, start=NO_STEP) if self.asked == LATEST else self
        step, _, path = told.partition(":")
        return replace(self, resume=Path(path) if path else None, start=int(step or NO_STEP))


DEFAULT: Final = Saving()


def add_options(parser: argparse.ArgumentParser) -> None:
    """The options of `holdfast run` that are about checkpoints."""
    add = parser.add_argument_group("holdfast, checkpoints").add_argument
    add(
        "--checkpoint-dir",
        default="",
        metavar="DIR",
        help="write checkpoints to DIR/step-NNNNNNNN, in the background; several hosts: a folder that all share. "
        "Without it the newest state of a run that is stopped, or fails, goes to the run's folder; 'none': nowhere",
    )
    add(
        "--checkpoint-every",
        type=int,
        default=DEFAULT.every,
        metavar="N",
        help="steps between two of them (default %(default)s)",
    )
    add(
        "--checkpoint-keep",
        type=int,
        default=DEFAULT.keep,
        metavar="N",
        help="the newest that are kept (default %(default)s)",
    )
    add(
        "--checkpoint-keep-best",
        type=int,
        default=DEFAULT.keep_best,
        metavar="N",
        help="those with the lowest validation loss (without validation: loss) that are kept too (default %(default)s)",
    )
    add(
        "--checkpoint-grace",
        type=argument_type(_grace),
        default=DEFAULT.grace_s,
        metavar="TIME",
        help="when the run is stopped by a signal, longest wait for its last checkpoint (default %(default)gs)",
    )
    add(
        "--resume",
        default="",
        metavar="latest|PATH",
        help="go on from the newest checkpoint in --checkpoint-dir (from the start if there is none), or from PATH; "
        "the layout may be another one",
    )


def _grace(text: str) -> float:
    """A duration, or "inf" to wait as long as it takes."""
    return DURATION_S if text.lower() in ("inf", "infinity") else parse_duration(text, zero=True)


def plan_saving(arguments: argparse.Namespace, hosts: int) -> Saving:
    """The checked wish. Raises ConfigError with one line; makes the folder, and nothing else."""
    for name in ("checkpoint_every", "checkpoint_keep"):
        if getattr(arguments, name) < 1:
            raise ConfigError(f"--{name.replace('_', '-')} must be at least 1, got {getattr(arguments, name)}")
    if arguments.checkpoint_keep_best < 0:
        raise ConfigError(f"--checkpoint-keep-best must be 0 or more, got {arguments.checkpoint_keep_best}")
    if not arguments.checkpoint_grace > 0:
        raise ConfigError(f"--checkpoint-grace must be above 0 seconds, got {arguments.checkpoint_grace}")
    rescue = arguments.checkpoint_dir != NONE
    folder = Path(arguments.checkpoint_dir).absolute() if arguments.checkpoint_dir and rescue else None
    if arguments.resume == LATEST and folder is None:
        raise ConfigError("--resume latest needs --checkpoint-dir; or give --resume the path of a checkpoint")
    if folder is not None and arguments.snapshots == "off":
        raise ConfigError(
            "--checkpoint-dir needs snapshots, which checkpoints are written from: leave out --snapshots off"
        )
    there = committed_steps(folder) if folder is not None else {}
    own = arguments.resume == LATEST and not there and folder is not None and (folder / OWN).is_dir()
    resume, start = _start("" if own else arguments.resume, there)
    if folder is not None:
        if hosts == 1:
            check_history(folder, start, asked=bool(arguments.resume))
        _check_folder(folder)
    return Saving(
        folder=folder,
        every=arguments.checkpoint_every,
        keep=arguments.checkpoint_keep,
        keep_best=arguments.checkpoint_keep_best,
        grace_s=arguments.checkpoint_grace,
        resume=resume,
        start=start,
        asked=arguments.resume,
        rescue=rescue,
    )


def _start(asked: str, there: dict[int, Path]) -> tuple[Path | None, int]:
    """The checkpoint to start from and its step."""
    if not asked:
        return None, NO_STEP
    if asked == LATEST:
        if not there:
            tell("--resume latest: no checkpoint there yet, the run starts from step 0")
            return None, NO_STEP
        step = max(there)
        path = there[step]
    else:
        path = Path(asked).absolute()
        if not path.is_dir():
            raise ConfigError(f"--resume: no such folder: {asked}")
        if not committed(path):
            inside = committed_steps(path)
            hint = f"; its newest one is {inside[max(inside)]}" if inside else ""
            raise ConfigError(f"--resume: {asked} is not a committed checkpoint: it has no COMMIT{hint}")
    try:
        trainer = open_checkpoint(path).metadata.get("trainer")
    except CheckpointError as error:
        raise ConfigError(f"--resume {path}: {error}") from None
    if not isinstance(trainer, dict) or type(trainer.get("step")) is not int:
        raise ConfigError(f"--resume {path}: it was not written by training: it has no trainer section to go on from")
    tell(f"resuming from step {trainer['step']}: {path}")
    return path, int(trainer["step"])


def check_history(folder: Path, start: int, *, asked: bool) -> None:
    """Raise ConfigError if a job that starts there would write a second history into the folder."""
    there = committed_steps(folder)
    newest = max(there, default=NO_STEP)
    if newest > max(start, 0) or (there and not asked):
        what = f"the run starts from step {max(start, 0)}"
        raise ConfigError(
            f"{folder} has checkpoints up to step {newest}, {what}: give --resume latest to go on from there, or "
            "another --checkpoint-dir"
        )
    later = [path.name for path in sorted(folder.glob("trainer-*")) if committed_steps(path)]
    if later and not there:
        raise ConfigError(f"{folder} has checkpoints of an earlier run in {later[0]}: give another --checkpoint-dir")


def _check_folder(folder: Path) -> None:
    try:
        folder.mkdir(parents=True, exist_ok=True)
        probe = folder / f".probe-{os.getpid()}"
        probe.write_bytes(b"")
        probe.unlink()
    except OSError as error:
        raise ConfigError(f"--checkpoint-dir {folder} cannot be written: {error.strerror}") from None


# ---- whether all hosts see the same folder -----------------------------------------------------------------


def mark(folder: Path, job: str, token: str) -> None:
    """The first host leaves a proof there that takes the job's token to make. Raises ConfigError if it cannot.

    Hosts that each wrote into a folder of their own would never have a checkpoint, and would say so at the first due
    step only, hours later.
    """
    path = _proof_path(folder, job)
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        for old in path.parent.glob("*.job"):
            old.unlink(missing_ok=True)
        path.write_text(_proof(job, token))
    except OSError as error:
        raise ConfigError(f"--checkpoint-dir {folder} cannot be written: {error.strerror}") from None


def refusal(folder: Path | None, job: str, token: str, bootstrap: Bootstrap | None) -> str:
    """Why this host cannot take part in the job's checkpoints; empty: it can. `bootstrap` None: it is the first."""
    if bootstrap is None or bootstrap.checkpoints is None:
        return ""
    if bootstrap.checkpoints != (folder is not None):
        there, here = ("with", "without") if bootstrap.checkpoints else ("without", "with")
        return (
            f"{bootstrap.host} was started {there} --checkpoint-dir, this host {here}: give it on all hosts, or on none"
        )
    if folder is None or _sees(folder, job, token):
        return ""
    return (
        f"--checkpoint-dir {folder} is not the folder that {bootstrap.host} has there: hosts write a checkpoint "
        "together, so it must be on a file system that all of them share"
    )


def _sees(folder: Path, job: str, token: str) -> bool:
    deadline, turn = time.monotonic() + SEEN_S, threading.Event()
    while True:
        try:
            if hmac.compare_digest(_proof_path(folder, job).read_text(), _proof(job, token)):
                return True
        except (OSError, UnicodeDecodeError):
            pass
        if time.monotonic() > deadline:
            return False
        turn.wait(_POLL_S)


def _proof_path(folder: Path, job: str) -> Path:
    return folder / PROOFS / f"{job}.job"


def _proof(job: str, token: str) -> str:
    return hmac.new(token.encode(), f"checkpoint folder of {job}".encode(), "sha256").hexdigest()
