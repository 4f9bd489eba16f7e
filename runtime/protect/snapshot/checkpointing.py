"""Disk checkpoints for `protect(..., checkpoint_dir=...)`, under any launcher or none.

    under `holdfast run`   the rank sends the folder to its agent, which starts the host's saver
    otherwise              the host's first rank starts the saver, and all local ranks hold its stdin open

    a rank exits or gets SIGTERM ──▶ closes its end ──▶ the last rank waits until the newest complete step is written

Launchers wait only for their ranks, which is why one rank stays. If all ranks are killed, the saver still writes the
checkpoint. ckpt/saver writes checkpoints and recovery/disk.py reads them.
"""

import ctypes
import os
import threading
from collections.abc import Collection
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final

from holdfast.ckpt.ipc.launch import SAVER, module_command, saver_arguments, start_daemon
from holdfast.ckpt.ipc.sockets import readable
from holdfast.ckpt.memory.deadlines import allowance_s
from holdfast.ckpt.remote.location import Place, locate
from holdfast.ckpt.saver.experiment import newest_position, stored_in
from holdfast.ckpt.saver.interval import Interval, interval_text, parse_interval
from holdfast.ckpt.saver.shared_page import PAGE_BYTES, SaverPage, published_checkpoints
from holdfast.ckpt.saver.step_selection import COMPRESSIONS, EVERY, committed_steps, name_of, trainer_folders
from holdfast.ckpt.saver.store import store_at
from holdfast.ckpt.universal.errors import CheckpointError
from holdfast.proto import env, exit_codes
from holdfast.proto.errors import ConfigError, refusal_for
from holdfast.proto.ids import NO_STEP
from holdfast.proto.lineage import Start, course_in
from holdfast.proto.linux import ProcessHandle, memory_file
from holdfast.proto.log import terminal
from holdfast.proto.slow_storage import answers

from ...base.observer import is_cut_short
from ...base.rank.config import Identity
from ...base.repeat.launch import is_same_place, resumes_in_own_folder

END_S: Final = 600.0


@dataclass(frozen=True, slots=True)
class CheckpointRequest:
    """The checkpoint arguments of protect()."""

    folder: str | os.PathLike[str] | None = None
    every: Interval | str | None = None
    compression: str = "none"

    @staticmethod
    def taken_from(named: dict[str, Any]) -> CheckpointRequest:
        """Remove the `checkpoint_*` arguments from a function's keyword arguments, and return their request."""
        folder, every = named.pop("checkpoint_dir", None), named.pop("checkpoint_every", None)
        return CheckpointRequest(folder, every, named.pop("checkpoint_compression", "none"))

    @property
    def interval(self) -> str:
        """`every` as --checkpoint-every takes it, or empty if it is not given."""
        return "" if self.every is None else interval_text(self.every)

    def _check_interval(self, identity: Identity) -> None:
        try:
            every = parse_interval(self.interval)
        except ConfigError as error:
            raise ConfigError(f"checkpoint_every={self.every!r}: {error}") from None
        if isinstance(every, int) and every < 1:
            raise ConfigError(f"checkpoint_every={self.every!r} must be at least 1")
        if self.folder is None and not identity.checkpoints:
            raise ConfigError(f"checkpoint_every={self.every!r} needs checkpoint_dir")

    def applied_to(self, identity: Identity, launch: str = "") -> Identity:
        """Return an identity that saves to the folder and resumes from its newest checkpoint. Raises ConfigError."""
        if self.every is not None:
            self._check_interval(identity)
        has_folder = self.folder is not None or bool(identity.checkpoints)
        if self.compression not in COMPRESSIONS or (self.compression != "none" and not has_folder):
            raise ConfigError(
                f"checkpoint_compression={self.compression!r} must be 'none' or 'zstd', and needs checkpoint_dir"
            )
        is_overridden = identity.checkpoints and "checkpoint_dir" not in identity.implied
        if self.folder is None or is_overridden or is_cut_short():
            return identity
        if not identity.snapshots:
            raise ConfigError("checkpoint_dir needs snapshots, because checkpoints are written from them: turn them on")
        folder = locate(self.folder, "checkpoint_dir").absolute()
        if identity.checkpoints and is_same_place(str(folder), identity.checkpoints):
            return identity
        if env.EXPORT_DIR in os.environ and not isinstance(folder, Path):
            raise ConfigError(f"--export-dir cannot export from checkpoint_dir {folder}: pass a local --checkpoint-dir")
        if identity.incarnation and identity.agent and isinstance(folder, Path) and not answers(folder):
            steps = published_checkpoints(identity.saver, 1)
            if steps is not None:
                return _saving_to(folder, steps, identity)
        store = store_at(folder)
        try:
            if not identity.incarnation:
                from holdfast.ckpt.saver.ownership import await_free  # Most ranks never need it.

                await_free(folder, launch, "checkpoint_dir", announces=not identity.rank)
                store.prepare()
            store.create(check_as="" if identity.incarnation or identity.local_rank else "checkpoint_dir")
            # A rank that the agent has restarted recovers from memory, which an outage of the store must not prevent.
            there = store.steps() if identity.incarnation else committed_steps(folder, 1)
            identity = _on_course(folder, there, identity)
        except OSError as error:
            raise refusal_for(error, f"checkpoint_dir {folder} cannot be written: {error.strerror}") from None
        except CheckpointError as error:
            raise refusal_for(error, f"checkpoint_dir: {error}") from None
        return _saving_to(folder, there, identity)


def _start(identity: Identity) -> int:
    return int(identity.resume.partition(":")[0] or NO_STEP)


def _on_course(folder: Place, steps: Collection[int], identity: Identity) -> Identity:
    """Apply the past of the script's folder, which the launcher has not seen. Raises CheckpointError."""
    if identity.incarnation or not steps or (resumes_in_own_folder() and _start(identity) > max(steps)):
        return identity
    from holdfast.ckpt.saver.rollback import unfinished  # Most ranks never need it.

    if unfinished(folder):  # The ranks would get in each other's way.
        raise ConfigError(f"a rollback of checkpoint_dir {folder} was interrupted: run `holdfast ckpt rollback` again")
    if (experiment := stored_in(folder)) is None:
        return identity
    given = course_in(os.environ)
    trainer, step = newest_position(folder)
    choices = tuple(filter(None, given.resume_map.split(",")))
    asked = Start(given=given.named, place=given.named, choices=choices, trainer=trainer, step=step)
    course = experiment.lineage.course_of(asked)
    for name in given.environment():
        os.environ.pop(name, None)
    os.environ.update(course.environment())
    return replace(identity, resume_map=course.resume_map)


def _saving_to(folder: Place, steps: Collection[int], identity: Identity) -> Identity:
    """Resume from the newest of the folder's `steps`, unless the experiment's folder has a newer checkpoint."""
    newest = max(steps, default=NO_STEP)
    start = _start(identity)
    is_launch = bool(identity.checkpoints) and not identity.incarnation and env.TRAINING_SINCE not in os.environ
    advice = f"pass checkpoint_dir={identity.checkpoints!r} to save in the experiment's folder"
    if is_launch and env.RESUME_NAMED in os.environ and newest > start:
        raise ConfigError(f"--resume names step {start}, but checkpoint_dir {folder} has step {newest}: {advice}")
    if resumes_in_own_folder() and start > newest:
        if is_launch and any(map(committed_steps, trainer_folders(locate(identity.checkpoints)))):
            raise ConfigError(f"checkpoint_dir {folder} lacks the experiment's later trainings: {advice}")
        return replace(identity, checkpoints=str(folder))
    resume = f"{newest}:{folder / name_of(newest)}" if steps else identity.resume
    return replace(identity, checkpoints=str(folder), resume=resume)


class SharedSaver:
    """A rank's handle on its host's saver when there is no agent. Thread-safe."""

    def __init__(self, address: str) -> None:
        """`address` comes from the rank that started the saver, which must still hold its own handle."""
        pid, page = address.split()
        self.address: Final = address
        self.page: Final = f"/proc/{pid}/fd/{page}"
        self._process = ProcessHandle(int(pid))
        self._mapped = SaverPage(self.page)  # the path disappears when the saver exits
        self._holding = [os.open(f"/proc/{pid}/fd/0", os.O_WRONLY)]
        self._released = os.open(f"/proc/{pid}/fd/0", os.O_RDONLY)
        self._lock = threading.Lock()
        os.register_at_fork(after_in_child=self._let_go)

    @staticmethod
    def start(identity: Identity, request: CheckpointRequest, run: str) -> SharedSaver:
        """Start the host's saver. `run` is an ID shared by all hosts of the job, or empty for a single host."""
        page = memory_file("holdfast-saver-page", PAGE_BYTES)
        arguments = saver_arguments(
            manager_socket=identity.manager_socket,
            page=f"/proc/self/fd/{page}",
            folder=identity.checkpoints,
            every=request.interval or str(EVERY),
            world_size=identity.world_size,
            host=f"rank{identity.rank}" if run else "",
            run=run,
            launch=run or identity.job,
        )
        arguments += ["--compression", request.compression]
        process = start_daemon(
            module_command(SAVER), arguments, job=identity.job, token=identity.token, pass_fds=[page]
        )
        os.close(page)
        assert process.stdin is not None
        with process.stdin:
            return SharedSaver(f"{process.pid} {page}")

    def leave(self, host_bytes: int = 0) -> None:
        """Release the saver. The host's last rank waits for the final checkpoint, of about `host_bytes`.

        If that checkpoint fails, this process will exit with code 1.
        """
        with self._lock:
            self._let_go()
        if not readable(self._released):
            return
        if not self._process.exited(END_S + allowance_s(host_bytes)) or self._mapped.failed:
            fail_at_exit()
            terminal.error("error: the last checkpoint was not written")

    def _let_go(self) -> None:
        while self._holding:
            os.close(self._holding.pop())


def fail_at_exit() -> None:
    """Exit with 1 from a C exit handler. Python's cannot set the code, and os._exit() would skip the script's."""
    libc = ctypes.CDLL(None)
    libc["__cxa_atexit"](libc["_exit"], ctypes.c_void_p(exit_codes.FAILED), None)
