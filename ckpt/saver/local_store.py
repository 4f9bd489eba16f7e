"""A folder of checkpoints on a local or shared file system, where a rename commits."""

import contextlib
import logging
import os
import shutil
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from holdfast.proto.errors import ConfigError, refusal_for

from ..memory.memfd import room
from ..remote.location import Place
from ..universal.disk import Disk, explained
from ..universal.errors import CheckpointError
from ..universal.folder_moves import is_unfinished, remove_unfinished
from ..universal.model import Checkpoint
from ..universal.open import open_checkpoint
from ..universal.own_files import is_taken
from ..universal.retention import NAME, committed, committed_steps, own_pointer, prune, remove_hidden, write_latest
from ..universal.write.direct import is_on_block_device
from ..universal.write.journal import Journal, is_staging
from ..universal.write.save import GATHERED_BYTES, Part, put_parts, save_universal
from ..universal.write.staging import WriteOptions
from ..universal.write.writer import Assembled, Details, Writer
from ..util.parallel import usable_cpus
from .attempt import LEFTOVER, Attempt
from .disk_space import is_disk_full, may_not_fit
from .local_share import Reading
from .parts import Work, merge, renamed
from .step_selection import name_of, target_of

log = logging.getLogger("holdfast.saver")

THREADS_MAX: Final = 8
_REMEDY: Final = (
    "use a file system that can write at any offset, sync and rename files, or for a mounted bucket its s3:// or "
    "gs:// URL"
)


def thread_count(cpus: int, available_bytes: int) -> int:
    """The number of threads that write. Each may hold two blocks that it rearranges or decodes."""
    return max(2, min(THREADS_MAX, cpus, available_bytes // (4 * GATHERED_BYTES)))


@dataclass(slots=True)
class LocalStore:
    """See CheckpointStore."""

    folder: Path
    disk: Disk
    archive: bool
    publish: Callable[[Iterable[int]], None]
    companions: Callable[[], Mapping[str, bytes]] = dict
    """Returns the files that a checkpoint carries beside its state, by name."""
    _latest: str | None = None

    def prepare(self) -> None:
        """Do nothing: an interrupted commit is removed instead."""

    def create(self, *, check_as: str = "") -> None:
        if check_as:
            try_commit(self.folder, check_as)
        else:
            self.folder.mkdir(parents=True, exist_ok=True)

    def steps(self) -> dict[int, Place]:
        found = committed_steps(self.folder)
        self.publish(found)
        return found

    def refresh(self) -> None:
        """The ranks use the published steps while the folder does not answer."""
        with contextlib.suppress(OSError):
            latest = own_pointer(self.folder)
            if latest is None or latest != self._latest:
                self.steps()
                self._latest = latest

    def needs_room(self, *, was_full: bool) -> bool:
        steps = self.steps()
        return bool(steps) and (was_full or may_not_fit(self.folder / steps[max(steps)].name))

    def save(self, step: int, parts: Sequence[Part], reading: Reading, details: Callable[[], Details]) -> Checkpoint:
        return self._write(target_of(self.folder, step, _is_users), parts, reading, details)

    def write_part(self, attempt: Attempt, step: int, parts: Sequence[Part], reading: Reading, writer: int) -> None:
        self._write(self.folder / attempt.folder.name / f"{attempt.host}.part", parts, reading, Details, attempt.id)

    def _write(
        self, target: Path, parts: Sequence[Part], reading: Reading, details: Callable[[], Details], part_id: str = ""
    ) -> Checkpoint:
        direct = not self.archive and is_on_block_device(self.folder)
        # A direct write mostly waits for the disk, so it needs no core of its own.
        jobs = thread_count(THREADS_MAX if direct else usable_cpus(), room().available_bytes)
        options = WriteOptions(id=part_id, archive=self.archive, jobs=jobs, direct=direct)
        with Writer(target, options, self.disk) as writer:
            put_parts(writer, parts, reading.advance)
            reading.finish()
            return writer.commit(details()) if part_id else self._commit(writer, details())

    def _commit(self, writer: Writer, details: Details) -> Checkpoint:
        for name, data in self.companions().items():
            writer.put_opaque(name, data)
        return writer.commit(details)

    def commit_parts(self, attempt: Attempt, step: int, work: Work, details: Details) -> Checkpoint:
        staging = self.folder / attempt.folder.name
        parts = {host: open_checkpoint(staging / f"{host}.part") for host in work}
        names = renamed(parts)
        layout = merge(work, parts, names)
        folder = staging / "checkpoint"
        with explained(folder, "merging the parts of a checkpoint"):
            self.disk.mkdir(folder)
            for (host, path), name in names.items():
                self.disk.mkdir((folder / name).parent)
                self.disk.rename(staging / f"{host}.part" / path, folder / name)
        facts = {name: parts[host].files[path] for (host, path), name in names.items()}
        target = target_of(self.folder, step, _is_users)
        with Writer(target, WriteOptions(archive=self.archive), self.disk) as writer:
            writer.take_over(Assembled(folder, attempt.id, layout, facts, self.disk))
            return self._commit(writer, details)

    def remove_attempt(self, name: str) -> None:
        if self._is_leftover(name):
            remove_hidden(self.folder / name, self.disk)

    def _is_leftover(self, name: str) -> bool:
        path = self.folder / name
        with contextlib.suppress(OSError):
            return path.is_dir() and not path.is_symlink() and bool(LEFTOVER.fullmatch(name) or is_staging(path))
        return False

    def remove_interrupted(self, attempts: Iterable[str] = ()) -> None:
        for name in filter(self._is_leftover, attempts):
            try:
                Journal(self.disk, self.folder / name).close()  # raises if another process has locked it
                self.remove_attempt(name)
                log.info("removed %s left by an interrupted write", self.folder / name)
            except (OSError, CheckpointError) as error:
                log.info("did not remove %s: %s", self.folder / name, error)
        # On a file system that cannot rename folders, a step's own commit or removal may have been interrupted.
        for path in self.folder.glob("step-*"):
            with contextlib.suppress(OSError):  # a write of that step reports it
                if NAME.match(path.name) and is_unfinished(path) and not committed(path):
                    remove_unfinished(path, self.disk)

    def remove_abandoned(self, step: int) -> None:
        """Do nothing: a failed attempt writes only to its own folder."""


def _is_users(path: Path) -> bool:
    return is_taken(path) and not committed(path) and not is_unfinished(path)


def try_commit(folder: Path, option: str) -> None:
    """Create the folder, and commit, open and remove a tiny checkpoint in it, so that no job trains without saving.

    A full disk only causes a warning, because the saver can make room and tries again at each checkpoint.

    Raises:
        ConfigError: The folder cannot hold checkpoints. The message names it as `option`.
    """
    trial, name = folder / f".probe-{os.urandom(8).hex()}", name_of(0)
    try:
        folder.mkdir(parents=True, exist_ok=True)
        trial.mkdir()
    except OSError as error:
        raise refusal_for(error, f"{option} {folder} cannot be written: {error.strerror}") from None
    try:
        save_universal(trial / name, [Part("probe", "weight", "U8", (8,), 0, 8, bytes(8))])
        open_checkpoint(trial / name)
        write_latest(trial, name)
        write_latest(trial, name)  # some file systems rename a file only to a new name
        prune(trial, [name])
    except CheckpointError as error:
        if not is_disk_full(error):
            raise ConfigError(f"{option} {folder} cannot hold checkpoints: {error.message}; {_REMEDY}") from None
        log.warning("%s %s is full: no checkpoint can be written until it has room", option, folder)
    finally:
        shutil.rmtree(trial, ignore_errors=True)
