"""The jobs that run on this machine: one small private file per job, for `holdfast status` and `holdfast chaos`.

    BASE/holdfast-<uid>/<job>.json   mode 0600, in a directory of mode 0700
    BASE                             the first that works of XDG_RUNTIME_DIR, the temporary folder and /dev/shm

The file holds the job's token, so the permissions are enforced, not assumed. A file whose agent is gone (identified by
pid and start time) is stale, and is removed when the jobs are listed.
"""

import contextlib
import dataclasses
import json
import os
import stat
import tempfile
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from holdfast.proto import env
from holdfast.proto.errors import ConfigError
from holdfast.proto.inputs.records import load_record

from .processes import start_ticks


@dataclass(frozen=True, slots=True)
class JobEntry:
    """One running job."""

    job: str
    coordinator: str
    token: str = dataclasses.field(repr=False)
    agent: int
    agent_start: int
    started: float
    events: str
    tls: dict[str, str] = dataclasses.field(default_factory=dict)
    """The variables that select the site's certificates, so that `holdfast status` needs no options."""
    saver_page: str = ""


def directory() -> Path:
    """The first possible directory that is private and writable; created if missing. Raises ConfigError if none is."""
    return _choose()[0]


def relocation() -> str:
    """A warning if the registry is not where other shells look for it, or else "". Raises ConfigError."""
    path, problems = _choose()
    return f"{problems[0]}; holdfast status finds this job with XDG_RUNTIME_DIR={path.parent}" if problems else ""


def _choose() -> tuple[Path, list[str]]:
    """The directory, and why each preferred one was passed over."""
    problems: list[str] = []
    for base in _bases():
        path = Path(base) / f"holdfast-{os.getuid()}"
        try:
            path.mkdir(mode=0o700, exist_ok=True)
            info = path.lstat()
        except OSError as error:
            problems.append(f"cannot create {path}: {error.strerror}")
            continue
        if not stat.S_ISDIR(info.st_mode) or info.st_uid != os.getuid() or info.st_mode & 0o077:
            problems.append(f"{path} must be a directory you own with mode 0700")
        elif not os.access(path, os.W_OK):
            problems.append(f"{path} is read-only")
        else:
            return path, problems
    raise ConfigError(f"{problems[0]}; set XDG_RUNTIME_DIR")


def _bases() -> Iterator[str]:
    if given := os.environ.get("XDG_RUNTIME_DIR"):
        yield given
    with contextlib.suppress(FileNotFoundError):  # no temporary folder is writable
        yield tempfile.gettempdir()
    yield "/dev/shm"


def path_of(job: str) -> Path:
    """The path of a job's entry."""
    return directory() / f"{job}.json"


def publish(name: str, coordinator: str, token: str, events: Path | None, saver_page: Path | None = None) -> None:
    """Atomically write or update the entry of a job whose agent is this process."""
    path, pid = path_of(name), os.getpid()
    tls = {one: os.environ.get(one, "") for one in (env.TLS_CERT, env.TLS_KEY, env.TLS_CA, env.TLS_NAME)}
    page = str(saver_page or "")
    job = JobEntry(name, coordinator, token, pid, start_ticks(pid), time.time(), str(events or ""), tls, page)
    handle, temporary = tempfile.mkstemp(prefix=".", dir=path.parent)  # mkstemp makes it 0600
    try:
        with os.fdopen(handle, "w") as file:
            json.dump(dataclasses.asdict(job), file)
        os.replace(temporary, path)
    except BaseException:
        os.unlink(temporary)
        raise


def read(path: Path) -> JobEntry | None:
    """The entry in a file, or None if the file is unreadable or invalid."""
    try:
        return load_record(path, JobEntry)
    except OSError, ValueError:
        return None


def is_alive(job: JobEntry) -> bool:
    """Whether the agent that wrote the entry still runs."""
    return start_ticks(job.agent) == job.agent_start != 0


def list_jobs() -> list[JobEntry]:
    """Running jobs of this user, oldest first; stale entries are removed."""
    try:
        paths = list(directory().glob("[!.]*.json"))
    except ConfigError:  # then no job could register
        return []
    found = []
    for path in paths:
        job = read(path)
        if job is not None and is_alive(job):
            found.append(job)
        else:
            path.unlink(missing_ok=True)
    return sorted(found, key=lambda job: job.started)


def find(job: str | None) -> JobEntry:
    """Return the running job with that name or folder, or the only one. Raises ConfigError with the choices."""
    jobs = list_jobs()
    chosen = [one for one in jobs if job in (None, one.job)]
    if job and not chosen:  # An experiment's folder is the parent of the run's.
        chosen = [one for one in jobs if one.events and Path(job).resolve() in Path(one.events).resolve().parents[:2]]
    if len(chosen) == 1:
        return chosen[0]
    names = ", ".join(one.job for one in jobs)
    if not jobs:
        raise ConfigError("no job is running on this machine")
    if job is None:
        raise ConfigError(f"several jobs are running: {names}; choose one with --job")
    raise ConfigError(f"no job {job!r} is running on this machine; running: {names}")


def remove(job: str) -> None:
    """Remove a job's entry, if it exists."""
    with contextlib.suppress(OSError, ConfigError):
        path_of(job).unlink()
