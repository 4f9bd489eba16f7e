"""The checkpoint options of `holdfast run`: where checkpoints go, how many are retained, and which to resume from.

plan_saving() validates the options before anything starts. Invariants: a folder holds the checkpoints of a single
training history, so the newest one never belongs to another run; and in a multi-host job the first host decides which
checkpoint to resume from. proto/lineage.py has the rule for a command that is repeated.
"""

import argparse
import contextlib
import hmac
import os
import re
import time
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Final

from holdfast.ckpt.remote.location import Location, Place, locate
from holdfast.ckpt.saver import rollback
from holdfast.ckpt.saver.damaged import DAMAGE, damaged_newest, set_aside
from holdfast.ckpt.saver.experiment import newest_position, stored_in
from holdfast.ckpt.saver.interval import NEVER, CheckpointEvery, Interval, parse_interval
from holdfast.ckpt.saver.ownership import await_free
from holdfast.ckpt.saver.roster import shared_in
from holdfast.ckpt.saver.step_selection import EVERY, committed_steps, trainer_folders
from holdfast.ckpt.saver.store import store_at
from holdfast.ckpt.universal.disk import explained
from holdfast.ckpt.universal.errors import CheckpointError
from holdfast.ckpt.universal.own_files import head_of
from holdfast.ckpt.universal.retention import committed, write_latest
from holdfast.proto import env
from holdfast.proto.errors import ConfigError, refusal_for
from holdfast.proto.ids import NO_STEP
from holdfast.proto.lineage import Course, Lineage, Start
from holdfast.proto.log import job_log
from holdfast.proto.rank_options import GRACE_S
from holdfast.proto.recovery.interval import AUTO

from ..rendezvous.bootstrap import Bootstrap

LATEST: Final = "latest"
NONE: Final = "none"
END_S: Final = 600.0
"""How long a finished job waits for its final checkpoint. A stopped job has only the scheduler's grace period."""
EXIT_S: Final = 10.0
"""The least time allowed for noticing a time limit and ending the ranks, before the final write can start."""
SEEN_S: Final = 5.0
"""How long a network file system may take to show a file that another host created."""
_POLL_S: Final = 0.1


@dataclass(frozen=True, slots=True, kw_only=True)
class Saving:
    """The validated checkpoint options. If `folder` is None, no checkpoints are written while the job runs."""

    folder: Place | None = None
    every: CheckpointEvery = EVERY
    mtbf_s: float = 0.0
    """The value of --mtbf, or 0 if neither interval is automatic."""
    keep: int | None = None
    keep_best: int | None = None
    keep_every: Interval | None = None
    """None leaves each of the three as the folder remembers it."""
    hash_seed: int = 0
    """The seed in the folder's record, if any."""
    compression: str = "none"
    exports: Path | None = None
    """The folder of --export-dir."""
    export_every: Interval = 0
    export_dtype: str = ""
    grace_s: float = GRACE_S
    is_grace_given: bool = False
    """Whether the user has set the grace period, which then also ends a write that makes progress."""
    resume: Place | None = None
    start: int = NO_STEP
    """Step of `resume`."""
    asked: str = ""
    """The value of --resume, or LATEST once the folder has a descendant of the checkpoint that it names."""
    given_step: str = ""
    """The value of --resume-step."""
    origin: Start | None = None
    """Where the launch begins. None on a host that cannot know."""
    course: Course = field(default_factory=Course)
    is_branching: bool = False
    """Whether the launch is the first to start from a checkpoint outside its folder."""
    implied: tuple[str, ...] = ()
    """The options that only --experiment has set."""
    rescue: bool = True
    """Without a folder: whether to save the newest state of a stopped or failed job in the run's folder."""
    by_script: bool = False
    """Whether the script chose the folder, in which case it also resumes from it by itself."""
    is_checked: bool = False
    """Whether intact() has examined `resume`."""

    @property
    def by_option(self) -> bool:
        """Whether --checkpoint-dir was given. A joining host learns a script's folder only from its ranks."""
        return self.folder is not None and not self.by_script

    def lineage_events(self) -> list[dict[str, object]]:
        """The events that say where the launch's state comes from, unless it just continues the last launch."""
        where = {"parent": self.course.named, "checkpoint": str(self.resume), "step": self.start}
        return [*self.course.news, *([{"event": "branched", **where}] if self.is_branching else [])]

    def stop_s(self, write_s: float) -> float:
        """How long a stop may take: the ranks exit, a periodic write ends, and the final one follows."""
        if not write_s:
            return self.grace_s
        return max(self.grace_s, max(EXIT_S, self.grace_s / 2) + 2 * write_s)

    def encoded_resume(self) -> str:
        """Encode the first host's decision for the other hosts: "step:path", or empty to start from step 0."""
        return f"{self.start}:{self.resume}" if self.resume is not None else ""

    def for_script(
        self, folder: str, interval: str, compression: str, resume: str, course: Course | None = None
    ) -> Saving:
        """Apply the arguments of protect(), which yield only to typed options. `resume` is as in encoded_resume()."""
        every = parse_interval(interval) if interval else self.every
        if self.folder is None:
            compression = self.compression if compression == "none" else compression
            saving = replace(self, origin=self.with_resume(resume).origin, course=course or self.course)
            return replace(saving, folder=locate(folder), every=every, compression=compression, by_script=True)
        saving = self
        if "checkpoint_dir" in self.implied and folder != str(self.folder):
            saving = replace(self.with_resume(resume, course), folder=locate(folder))
        if "checkpoint_every" in self.implied:
            saving = replace(saving, every=every)
        if "checkpoint_compression" in self.implied:
            saving = replace(saving, compression=compression)
        return saving

    def into(self, run: Path) -> Saving:
        """Return options that save only the final state, in `run` or in a subfolder if `run` has newer checkpoints."""
        folder, number = run, 1
        while max(committed_steps(folder), default=0) > max(self.start, 0):
            folder, number = run / f"again-{number}", number + 1
        return replace(self, folder=folder, every=NEVER, mtbf_s=0.0, origin=None)

    def refreshed(self) -> Saving:
        """Resolve --resume again, since the folder may have changed while this host waited. Raises ConfigError."""
        with _reaching("--resume"):
            there = committed_steps(self.folder) if self.folder is not None else {}
        return self.resolved(there, is_first=False)

    def resolved(self, there: dict[int, Place], *, is_first: bool) -> Saving:
        """Choose the checkpoint and the course, given the checkpoints in the folder. Raises ConfigError."""
        with _reaching("--resume"):
            experiment = stored_in(self.folder) if self.folder is not None and self.folder.is_dir() else None
            newest = newest_position(self.folder) if self.folder is not None and experiment else (1, NO_STEP)
        lineage = experiment.lineage if experiment is not None and newest[1] != NO_STEP else Lineage()
        origin = self.origin or Start()
        asked = self.asked
        if ancestor := lineage.ancestor_of(origin, newest):
            # Without a step of its own, the script's first trainer had ended in the parent.
            asked = LATEST if there else ancestor.checkpoint
        saving = replace(self, asked=asked, hash_seed=experiment.hash_seed if experiment is not None else 0)
        if is_first or asked != self.asked or (asked == LATEST and max(there, default=self.start) != self.start):
            resume, start = _start(asked, there, self.given_step)
            saving = replace(saving, resume=resume, start=start, is_checked=False)
        trainer, step = max(newest, (1, saving.start)) if ancestor or not origin.given else (1, saving.start)
        origin = replace(origin, checkpoint=str(saving.resume or ""), trainer=trainer, step=step)
        course = lineage.course_of(origin)
        if not origin.given and asked not in ("", LATEST):
            course = replace(course, named=str(self.folder))
        is_outside = (
            bool(course.named) and saving.resume is not None and not _is_same(saving.resume.parent, self.folder)
        )
        is_recorded = experiment is not None and origin in experiment.lineage.starts
        return replace(saving, origin=origin, course=course, is_branching=is_outside and not is_recorded)

    def once_free(self, launch: str) -> Saving:
        """Wait for a previous job in the folder to end. Raises ConfigError if another job is still training there."""
        if self.folder is None:
            return self
        with _reaching("--checkpoint-dir"):
            await_free(self.folder, launch, "--checkpoint-dir")
            rollback.finish(self.folder)
        return self.refreshed()

    def intact(self) -> Saving:
        """Make `latest` pass over damaged checkpoints. The job must own the folder. Raises ConfigError."""
        if self.folder is None or self.asked != LATEST or self.resume is None or self.is_checked:
            return self
        with _reaching("--resume"):
            there = committed_steps(self.folder)
            damaged = damaged_newest(there)
            if not damaged:
                return replace(self, is_checked=True)
            if len(damaged) == len(there):
                raise ConfigError(
                    f"--resume latest: no checkpoint in {self.folder} is intact ({there[max(there)].name}: "
                    f"{damaged[max(there)]}); try `holdfast ckpt repair`, or move them away to start from step 0"
                )
            for step, damage in damaged.items():
                kept = set_aside(there.pop(step))
                job_log.warning(f"warning: the checkpoint of step {step} is damaged ({damage}), and is kept as {kept}")
            write_latest(self.folder, there[max(there)].name)
        return replace(self.resolved(there, is_first=False), is_checked=True)

    def with_resume(self, encoded: str | None, course: Course | None = None) -> Saving:
        """Adopt the first host's decision instead of this host's later finding. None means that it is unreachable."""
        if encoded is None:
            return replace(self, resume=None, start=NO_STEP, origin=None) if self.asked == LATEST else self
        step, _, path = encoded.partition(":")
        start = int(step or NO_STEP)
        origin = self.origin
        if origin is not None and start != self.start:
            origin = replace(origin, checkpoint=path, trainer=1, step=start)
        resume = locate(path) if path else None
        return replace(self, resume=resume, start=start, origin=origin, course=course or self.course)

    def check_history(self) -> None:
        """Raise ConfigError if the job would write a second history into the folder."""
        if self.folder is not None and not self.course.has_parent:
            check_history(self.folder, self.start, asked=bool(self.asked))


def _is_same(one: Place, other: Place | None) -> bool:
    return other is not None and one.resolve() == other.resolve()


@contextlib.contextmanager
def _reaching(option: str) -> Iterator[None]:
    """Report a failed request to an object store as a ConfigError, which is transient after an outage."""
    try:
        yield
    except CheckpointError as error:
        raise refusal_for(error, f"{option}: {error}") from None


def plan_saving(arguments: argparse.Namespace, hosts: int) -> Saving:
    """Validate the options. The only side effect is preparing the folder. Raises a one-line ConfigError."""
    rescue = arguments.checkpoint_dir != NONE
    folder = (
        locate(arguments.checkpoint_dir, "--checkpoint-dir").absolute() if arguments.checkpoint_dir and rescue else None
    )
    origin = _asked_start(arguments, folder)
    if arguments.resume == LATEST and folder is None:
        raise ConfigError("--resume latest needs --checkpoint-dir; or give --resume the path of a checkpoint")
    if folder is not None and arguments.snapshots == "off":
        raise ConfigError(
            "--checkpoint-dir needs snapshots, because checkpoints are written from them: remove --snapshots off"
        )
    exports = None
    if arguments.export_dir:
        from .exports import export_folder

        exports = export_folder(arguments.export_dir, folder)
    with _reaching("--checkpoint-dir"):
        if folder is not None and hosts == 1 and not (arguments.spare or arguments.join):
            await_free(folder, "", "--checkpoint-dir")
            rollback.finish(folder)
        if folder is not None:
            store_at(folder).prepare()
        there = committed_steps(folder) if folder is not None else {}
    saving = Saving(
        folder=folder,
        every=arguments.checkpoint_every,
        mtbf_s=arguments.mtbf if AUTO in (arguments.checkpoint_every, arguments.snapshot_every.strip()) else 0.0,
        keep=arguments.checkpoint_keep if "--checkpoint-keep" in arguments.given else None,
        keep_best=arguments.checkpoint_keep_best if "--checkpoint-keep-best" in arguments.given else None,
        compression=arguments.checkpoint_compression,
        keep_every=arguments.checkpoint_keep_every if "--checkpoint-keep-every" in arguments.given else None,
        exports=exports,
        export_every=arguments.export_every,
        export_dtype=arguments.export_dtype,
        grace_s=arguments.checkpoint_grace,
        is_grace_given="--checkpoint-grace" in arguments.given,
        asked=arguments.resume,
        given_step=arguments.resume_step,
        origin=origin,
        implied=tuple(arguments.implied),
        rescue=rescue,
    ).resolved(there, is_first=True)
    if hosts == 1:
        saving.check_history()
    if folder is not None:
        store_at(folder).create(check_as="--checkpoint-dir")
    if spent := [choice for choice in origin.choices if choice not in saving.course.resume_map.split(",")]:
        job_log.info(
            f"--resume-map {','.join(spent)} has been applied by an earlier launch; to apply it again, name the "
            "checkpoint in --resume"
        )
    return saving


def _asked_start(arguments: argparse.Namespace, folder: Place | None) -> Start:
    """Validate --resume-step and --resume-map, and return what the options ask for."""
    step = arguments.resume_step
    if (step or arguments.resume_map) and not arguments.resume:
        raise ConfigError(f"--resume-{'step' if step else 'map'} needs --resume PATH")
    if step and not re.fullmatch(r"[0-9]{1,12}", step):
        raise ConfigError(f"--resume-step must be a number of steps, 0 or more, got {step!r}")
    start = Start()
    if arguments.resume_map:
        from holdfast.ckpt.resume import parse_resume_map

        start = Start(choices=tuple(map("=".join, parse_resume_map(arguments.resume_map).items())))
    if arguments.resume in ("", LATEST):
        return start
    place = locate(arguments.resume, "--resume").absolute()
    return start if _is_same(place, folder) else replace(start, given=arguments.resume, place=str(place.resolve()))


@_reaching("--resume")
def _start(asked: str, there: dict[int, Place], given_step: str = "") -> tuple[Place | None, int]:
    """Return the checkpoint to resume from and its step."""
    if not asked:
        return None, NO_STEP
    if asked == LATEST:
        if not there:
            if env.HANDED_OVER not in os.environ:  # Otherwise the outer command has said so.
                job_log.info("no checkpoint found; starting from step 0")
            return None, NO_STEP
        path = there[max(there)]
    else:
        path = locate(asked, "--resume").absolute()
        with explained(path, "looking for a checkpoint"):
            if not path.exists():
                raise ConfigError(f"--resume: no such folder or file: {asked}")
            inside = committed_steps(path) if path.is_dir() and not committed(path) else {}
        path = inside[max(inside)] if inside else path
    # Imported here, because a job that does not resume has no use for the reader.
    from holdfast.ckpt.resume import open_start, start_step
    from holdfast.ckpt.universal.accounting import is_of_job

    try:
        saved = start_step(checkpoint := open_start(path), given_step)
    except CheckpointError as error:
        if asked == LATEST and isinstance(error, DAMAGE):
            return path, max(there)  # Saving.intact() deals with it, once this job owns the folder.
        raise refusal_for(error, f"--resume {path}: {error}") from None
    if given_step and int(given_step) != saved.step and asked != LATEST:
        raise ConfigError(f"--resume-step does not apply to {path}: a Holdfast job saved it after step {saved.step}")
    evidence = "" if is_of_job(checkpoint) else f" ({checkpoint.format}); the step comes from {saved.source}"
    job_log.info(f"resuming from step {saved.step}: {path}{evidence}")
    return path, saved.step


@_reaching("--checkpoint-dir")
def check_history(folder: Place, start: int, *, asked: bool) -> None:
    """Raise ConfigError if a job starting at step `start` would write a second history into the folder."""
    there = committed_steps(folder)
    newest = max(there, default=NO_STEP)
    if newest > max(start, 0) or (there and not asked):
        what = f"the run starts from step {max(start, 0)}"
        raise ConfigError(
            f"{folder} has checkpoints up to step {newest}, but {what}: pass --resume latest to continue from there, "
            "or use another --checkpoint-dir"
        )
    later = [path.name for path in trainer_folders(folder) if committed_steps(path)]
    if later and not there:
        raise ConfigError(f"{folder} has checkpoints from an earlier run in {later[0]}: use another --checkpoint-dir")


# ---- whether all hosts see the same folder -----------------------------------------------------------------


def mark(folder: Place, job: str, token: str) -> None:
    """On the first host, write a proof derived from the job token into the folder. Raises ConfigError on failure.

    The other hosts look for it. Hosts that wrote to separate folders would never complete a checkpoint, and without
    this check would find out only at the first due step, hours later.
    """
    try:
        path = _proof_path(folder, job)
        if isinstance(path, Path):
            path.parent.mkdir(parents=True, exist_ok=True)
        for old in path.parent.iterdir():
            if old.name.endswith(".job") and re.fullmatch(rb"[0-9a-f]{64}", head_of(old, 65) or b""):
                with contextlib.suppress(FileNotFoundError):
                    old.unlink()
        path.write_bytes(_proof(job, token))
    except OSError as error:
        raise refusal_for(error, f"--checkpoint-dir {folder} cannot be written: {error.strerror}") from None


def refusal(folder: Place | None, job: str, token: str, bootstrap: Bootstrap | None) -> str:
    """Return why this host cannot share the job's checkpoints, or "". `bootstrap` is None on the first host."""
    if bootstrap is None or bootstrap.checkpoints is None:
        return ""
    if bootstrap.checkpoints != (folder is not None):
        there, here = ("with", "without") if bootstrap.checkpoints else ("without", "with")
        return (
            f"{bootstrap.host} was started {there} --checkpoint-dir and this host {here}: pass it on all hosts or none"
        )
    if folder is None or _sees(folder, job, token):
        return ""
    if isinstance(folder, Location):
        return f"--checkpoint-dir {folder} is not the same place as on {bootstrap.host}: check the URL and the endpoint"
    return (
        f"--checkpoint-dir {folder} is not the same folder as on {bootstrap.host}: hosts write a checkpoint "
        "together, so it must be on a shared file system"
    )


def _sees(folder: Place, job: str, token: str) -> bool:
    deadline = time.monotonic() + SEEN_S
    while True:
        with contextlib.suppress(OSError):
            if hmac.compare_digest(_proof_path(folder, job).read_bytes(), _proof(job, token)):
                return True
        if time.monotonic() > deadline:
            return False
        time.sleep(_POLL_S)


def _proof_path(folder: Place, job: str) -> Place:
    return shared_in(folder) / f"{job}.job"


def _proof(job: str, token: str) -> bytes:
    return hmac.new(token.encode(), f"checkpoint folder of {job}".encode(), "sha256").hexdigest().encode()
