"""Gives a checkpoint folder to one job at a time, on any file system or object store, and without locks.

    a job's start   await_free(): refuses if another job's claim is alive, and removes the dead ones
    its savers      Claim: each rewrites a small file in the folder every few seconds, and removes it when it exits

On one machine, the kernel says whether a claim's process is alive. From another, a claim is alive if its file changes,
so no clocks are compared. Invariant: of two jobs that have both passed await_free(), only one keeps writing. The other
has a later claim, or finds that its own was removed while it was suspended.

A claim names its folder, because a copy of the folder has the claim too. Another name alone proves nothing: it may be
another mount of the same folder. A job whose folder was moved away never claims another experiment's at the old path.
"""

import contextlib
import json
import logging
import os
import re
import socket
import threading
import time
from collections.abc import Callable
from dataclasses import asdict, dataclass, replace
from enum import Enum, auto
from pathlib import Path
from typing import Final

from holdfast.proto.errors import ConfigError, TransientError
from holdfast.proto.inputs.limits import PATH_BYTES
from holdfast.proto.log import terminal

from ..remote.location import Place
from ..remote.retry import within
from ..universal.errors import CheckpointError, StorageError
from ..universal.own_files import head_of, parse_record
from .experiment import stored_in
from .mailbox import requests_among
from .save_requests import KIND as SAVE
from .step_selection import BRIEF_S, committed_steps

log = logging.getLogger("holdfast.saver")

PREFIX: Final = ".owner-"
RENEW_S: Final = 3.0
STALE_S: Final = 20.0
"""A claim that has not changed for this long is dead. Only the pauses between reads count, not slow reads."""
POLL_S: Final = 0.25
ENDING_S: Final = 600.0
"""The longest wait for a job that is writing its last checkpoint."""
CLAIMING_HOSTS: Final = 8
"""Of the hosts that a job starts with, only this many claim the folder. All replacements do."""
_FILE_BYTES: Final = 1024
_BYTES_MAX: Final = 2 * _FILE_BYTES + 12 * PATH_BYTES
"""JSON spells one byte of a path in up to six, and the padding is as long again."""
_NAME: Final = re.compile(rf"{re.escape(PREFIX)}.*-[0-9a-f]+")
_START: Final = b'{"job": '
_WAIT: Final = "wait for that job, or use another folder"
_COPY_LAG: Final = 3
"""A claim that is this many renewals behind the one in its own folder is a copy."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Claimant:
    """The content of a claim."""

    job: str
    host: str
    machine: str
    """Equal for processes that see the same process ids."""
    pid: int
    born: str
    since: float
    beat: int = 0
    is_ending: bool = False
    folder: str = ""
    """As its job names it. Earlier releases have stored none."""

    @staticmethod
    def decode(content: bytes) -> Claimant | None:
        """None for a file that is being written, or whose writer was killed meanwhile."""
        with contextlib.suppress(TypeError):
            holder = Claimant(**(parse_record(content) or {}))
            has_types = all(isinstance(*pair) for pair in ((holder.pid, int), (holder.beat, int), (holder.folder, str)))
            if has_types and 0 < holder.pid < 1 << 31 and 0 <= holder.since < 1e11 and "\0" not in holder.folder:
                return holder
        return None

    def is_running(self) -> bool | None:
        """Whether its process exists. None if this process cannot see that."""
        if self.machine != _machine():
            return None
        try:
            os.kill(self.pid, 0)
        except ProcessLookupError:
            return False
        except PermissionError:  # /proc may hide the processes of other users.
            return None
        return _birth_of(self.pid) == self.born

    def is_running_in(self, folder: Place, name: str) -> bool | None:
        """Like is_running(), for a claim with this file name that may have been copied to `folder`."""
        is_running = self.is_running()
        if is_running is False or self.folder in ("", str(folder)):
            return is_running
        with contextlib.suppress(OSError):
            if isinstance(folder, Path) and folder.samefile(self.folder):
                return is_running
            original = Claimant.decode(head_of(Path(self.folder, name), _BYTES_MAX) or b"")
            if original is not None and original.beat >= self.beat + _COPY_LAG:
                return False
        return None


class Verdict(Enum):
    """What a new job makes of a claim."""

    ALIVE = auto()
    DEAD = auto()
    UNDECIDED = auto()


def judge(*, is_running: bool | None, is_ending: bool, has_changed: bool, quiet_s: float, waited_s: float) -> Verdict:
    """Decide on a claim that has been watched for `waited_s`, and has not changed in the last `quiet_s`."""
    if is_running is False or (is_running is None and quiet_s >= STALE_S):
        return Verdict.DEAD
    if is_ending and waited_s < ENDING_S:
        return Verdict.UNDECIDED
    return Verdict.ALIVE if is_running or has_changed else Verdict.UNDECIDED


def await_free(folder: Place, launch: str, option: str, *, announces: bool = True, remedy: str = _WAIT) -> bool:
    """Return once no other launch owns the folder, and whether that took a wait, in which checkpoints may have come.

    Raises:
        ConfigError: A live job owns it. The message names the folder as `option`.
    """
    changed: dict[str, tuple[bytes, float]] = {}
    waited_s = 0.0
    while True:
        undecided = False
        for name, content in _others(folder, launch).items():
            before, since_s = changed.setdefault(name, (content, waited_s))
            if content != before:
                changed[name] = content, waited_s
            holder = Claimant.decode(content)
            verdict = judge(
                is_running=holder.is_running_in(folder, name) if holder else None,
                is_ending=holder is None or holder.is_ending,
                has_changed=content != before,
                quiet_s=waited_s - since_s if content == before else 0.0,
                waited_s=waited_s,
            )
            if verdict is Verdict.ALIVE:
                kind = TransientError if holder is not None and holder.is_ending else ConfigError
                raise kind(f"{option} {folder} {_in_use(holder)}: {remedy}")
            if verdict is Verdict.DEAD:
                _remove(folder / name)
            undecided |= verdict is Verdict.UNDECIDED
        if not undecided:
            return waited_s > 0
        if announces and waited_s == 2 * RENEW_S:
            terminal.info(f"waiting until the previous job in {folder} has ended, or has been silent for {STALE_S:g} s")
        time.sleep(POLL_S)
        waited_s += POLL_S


def _in_use(holder: Claimant | None) -> str:
    if holder is None:
        return "is in use by another job"
    since = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(holder.since))
    return f"is in use by job {holder.job} on {holder.host}, which has been running since {since}"


def _others(folder: Place, launch: str) -> dict[str, bytes]:
    """The claims of other launches. A folder that cannot be read has none: the check of its access reports that."""
    with contextlib.suppress(OSError):
        return _read(folder, _names(folder), launch)
    return {}


def _names(folder: Place) -> list[str]:
    return [path.name for path in folder.iterdir() if _NAME.fullmatch(path.name)]


def _read(folder: Place, names: list[str], launch: str) -> dict[str, bytes]:
    """The claims of other launches. A file that does not begin as a claim does, however briefly, is the user's."""
    others = (name for name in names if not name.startswith(f"{PREFIX}{launch}-"))
    found = {name: head_of(folder / name, _BYTES_MAX) for name in others}
    return {name: data for name, data in found.items() if data is not None and _START.startswith(data[: len(_START)])}


def _remove(path: Place) -> None:
    with contextlib.suppress(OSError, CheckpointError), within(BRIEF_S):
        path.unlink()


def _machine() -> str:
    with contextlib.suppress(OSError):
        return Path("/proc/sys/kernel/random/boot_id").read_text().strip() + os.readlink("/proc/self/ns/pid")
    return os.urandom(8).hex()


def _birth_of(pid: int) -> str:
    """When the process started, which tells it from a later one with its id. Empty if it has exited."""
    with contextlib.suppress(OSError):
        state, *others = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
        return "" if state == "Z" else others[18]
    return ""


class Claim:
    """A saver's claim. `on_lost` is called once, from any thread, with the reason. Thread-safe."""

    def __init__(self, folder: Place, launch: str, job: str, on_lost: Callable[[str], None]) -> None:
        self.lost = ""
        """Why this job must not write to the folder; empty while it may."""
        self.experiment = ""
        """The identity of this job's experiment, once that has a checkpoint."""
        self.save_requests: list[str] = []
        """Those of `holdfast save` in the newest listing of the folder."""
        self._folder = folder
        self._launch = launch
        self._on_lost = on_lost
        self._name = f"{PREFIX}{launch}-{os.urandom(4).hex()}"
        pid = os.getpid()
        self._holder = Claimant(
            job=job,
            host=socket.gethostname(),
            machine=_machine(),
            pid=pid,
            born=_birth_of(pid),
            since=time.time(),
            folder=str(folder),
        )
        self._renewed_s: float | None = None
        self._has_tidied = False
        self._lock = threading.Lock()
        self._released = threading.Event()

    def hold(self) -> None:
        """Claim the folder until release()."""
        threading.Thread(target=self._keep, name="saver-claim", daemon=True).start()

    def announce_end(self) -> None:
        """Make the next job wait for this one's last checkpoint, instead of being refused."""
        with self._lock:
            self._holder = replace(self._holder, is_ending=True)
        self._renew()

    def check(self) -> None:
        """Call before the folder is changed. Raises StorageError if another job owns it."""
        if self._renewed_s is None or time.monotonic() - self._renewed_s > 2 * RENEW_S:
            self._renew()
        if self.lost:
            raise StorageError(self.lost)

    def release(self) -> None:
        """Remove the claim."""
        with self._lock:
            self._released.set()
            _remove(self._folder / self._name)

    def _keep(self) -> None:
        self._renew()
        while not self._released.wait(RENEW_S):
            self._renew()

    def _renew(self) -> None:
        with self._lock:
            if self.lost or self._released.is_set():
                return
            try:
                with within(BRIEF_S):
                    self._renew_unless_lost()
            except (OSError, CheckpointError) as error:  # A write of a checkpoint reports what the storage lacks.
                log.info("cannot renew the claim: %s", error)

    def _renew_unless_lost(self) -> None:
        if self._renewed_s is None:  # Of two jobs that start at once, at least one sees the other.
            self._write()
        try:
            entries = [path.name for path in self._folder.iterdir()]
        except FileNotFoundError:  # Whoever takes a folder leaves it in place.
            self._renewed_s = None
            return
        names = list(filter(_NAME.fullmatch, entries))
        if why := self._why_lost(names):
            self.lost = f"{self._folder} {why}, so this job writes no more checkpoints there"
            _remove(self._folder / self._name)
            self._on_lost(self.lost)
            return
        self._write()
        self._renewed_s = time.monotonic()
        self.save_requests = requests_among(self._folder, entries, SAVE)
        if not self._has_tidied:
            self._has_tidied = True
            self._remove_predecessors(names)

    def _why_lost(self, names: list[str]) -> str:
        was_removed = self._renewed_s is not None and self._name not in names
        if (was_removed or self._renewed_s is None) and self._has_other_experiment():
            return "has been replaced by the folder of another experiment"
        for holder in map(Claimant.decode, _read(self._folder, names, self._launch).values()):
            if holder is None or holder.is_running() is False:
                continue
            if was_removed or (holder.since < self._holder.since and not holder.is_ending):
                return _in_use(holder)
        if was_removed and self._renewed_s is not None and time.monotonic() - self._renewed_s > STALE_S:
            return "was taken by another job while this one was not responding"
        return ""

    def _has_other_experiment(self) -> bool:
        stored = stored_in(self._folder) if self.experiment else None
        return stored is not None and stored.id != self.experiment and bool(committed_steps(self._folder, 1))

    def _remove_predecessors(self, names: list[str]) -> None:
        """Remove the claims of this job's savers that were killed on this machine."""
        for name in set(names) - {self._name}:
            holder = Claimant.decode(head_of(self._folder / name, _BYTES_MAX) or b"")
            if holder is not None and holder.is_running() is False:
                _remove(self._folder / name)

    def _write(self) -> None:
        self._holder = replace(self._holder, beat=self._holder.beat + 1)
        content = json.dumps(asdict(self._holder)).encode().ljust(_FILE_BYTES + len(json.dumps(self._holder.folder)))
        path = self._folder / self._name
        if not isinstance(path, Path):
            path.write_bytes(content)
            return
        # Writing in place needs no room on a full disk, and NFS shows it to the next reader at once.
        with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o666), "wb") as file:
            file.write(content)
