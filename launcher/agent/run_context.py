"""One invocation of `holdfast run` on this host: its options, its folder, and whether its newest state is on disk.

The run's folder is --log-dir, or holdfast-runs/JOB by default, or a temporary folder if that cannot be written.
"""

import argparse
import contextlib
import os
import tempfile
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Protocol

from holdfast.proto.errors import ConfigError, HoldfastError, refusal_for
from holdfast.proto.log import job_log
from holdfast.runtime.base.repeat.hooks import AgentHook

from ..options import JobOptions
from ..records.files import LOGS_MARK, logs_of
from .control.protocol import OwnWait
from .exit_code import OnDisk
from .forkserver.standby_pool import ForkServer
from .rendezvous.admission import Admission
from .rendezvous.bootstrap import Bootstrap
from .services.checkpoint_options import Saving
from .services.write_limit import StopSignals


class RunningHost(Protocol):
    """The part of `HostServices` that signal handlers, the metrics server and the rendezvous use, from any thread."""

    job: str
    name: str

    @property
    def ending(self) -> bool:
        """Whether the host has begun to shut down."""

    @property
    def protects(self) -> bool:
        """Whether a rank has begun to protect its state."""

    def is_alive(self) -> bool:
        """Whether the agent is still monitoring its ranks."""

    def why_stalled(self) -> str | None:
        """What the leader says that the job waits for. Empty if its ranks are stalled, and None if it trains."""

    def own_wait(self) -> OwnWait | None:
        """What this host is waiting for, if no leader can say so."""

    def is_cut_off(self) -> bool:
        """Whether no leader has been heard for a host lease."""

    def leading(self) -> tuple[Bootstrap, list[str]] | None:
        """How to join the job, and the liveness ports of its hosts, if this host's coordinator leads."""

    def status(self) -> dict[str, Any] | None:
        """The job's status, if this host's coordinator leads."""

    def end(self, error: HoldfastError | None) -> None:
        """Make the host exit with `error`, or with None because the job has finished."""


@dataclass(slots=True, kw_only=True)
class LocalRun:
    """What the agent or spare on this host was asked to do, and the outcome."""

    options: JobOptions
    admission: Admission
    saving: Saving
    seed: str = field(default_factory=lambda: os.urandom(8).hex())
    """HOLDFAST_SEED. The first host's value applies to the job."""
    local: bool = False
    """Whether this is a one-host job that listens on loopback only."""
    ranks_open_store: bool = False
    """Whether the user has asked torch to let rank 0 open the store of `init_process_group`."""
    fork_server: ForkServer | None = None
    """A fork server that was started before the arguments were parsed."""
    postpones_standbys: bool = False
    """See is_postponed() in forkserver/standby_pool.py."""
    handover: str = ""
    """The socket on which a program may ask for ranks that it would otherwise start itself."""
    events: Path | None = None
    folder: Path | None = None
    default_folder: bool = False
    """None of --log-dir, --events and --job-id was given, so `folder` has a random name that this host chose."""
    hooks: list[AgentHook] = field(default_factory=list)
    """The heuristics' part in the end of the newest host."""
    host: RunningHost | None = None
    """Set once the host's services have started."""
    end_time: float = float("inf")
    """When the scheduler's allocation ends, in seconds since the epoch."""
    signals: StopSignals = field(default_factory=StopSignals)
    saved: bool = False
    """Whether the newest state is on disk."""
    disk: OnDisk = field(default_factory=OnDisk)

    def use_folder_of(self, job: str) -> None:
        """Name the default folder after the job, whose name only the first host knew at start. Raises ConfigError."""
        if self.default_folder and self.folder is not None and self.events is not None:
            self.folder = self.folder.with_name(job)
            self.events = self.folder / self.events.name
            try:
                self.folder.mkdir(parents=True, exist_ok=True)
            except OSError as error:
                raise refusal_for(error, f"cannot write {self.folder}: {error.strerror}; give --log-dir") from None


def ensure_temporary_folder() -> None:
    """Use /dev/shm if no temporary folder is writable, as in a container with a read-only root."""
    try:
        tempfile.gettempdir()
    except FileNotFoundError:
        if not os.access("/dev/shm", os.W_OK):
            raise ConfigError("no temporary folder can be written: set TMPDIR to a writable folder") from None
        os.environ["TMPDIR"] = "/dev/shm"
        job_log.warning("warning: no temporary folder can be written; using /dev/shm instead (see TMPDIR)")


def _try_log(folder: Path) -> None:
    """Write a file as the logs do: by opening it again to append. Raises OSError."""
    path = folder / f".probe-{os.urandom(8).hex()}"
    try:
        for _ in range(2):
            with path.open("ab") as file:
                file.write(b"\n")
    finally:
        with contextlib.suppress(OSError):
            path.unlink()


class RunFolder:
    """Creates the folder for the event log and for torch's logs and error files."""

    def __init__(self, arguments: argparse.Namespace, job: str) -> None:
        self._made: list[Path] = []
        self.events: Path | None = None
        try:
            if arguments.events not in ("", None, "none"):
                self.events = Path(arguments.events).absolute()
                self._make(self.events.parent)
            if "log_dir" in vars(arguments).get("implied", ()):
                arguments.log_dir = str(logs_of(Path(arguments.log_dir).parent))
                self.folder = self._make(Path(arguments.log_dir).absolute())
                (self.folder / LOGS_MARK).touch()
            elif arguments.log_dir:
                self.folder = self._make(Path(arguments.log_dir).absolute())
            elif arguments.events == "none":
                self.folder = Path(tempfile.mkdtemp(prefix="holdfast-logs-"))
                self._made.append(self.folder)
            else:
                self.folder = self._default(job)
        except OSError as error:
            reason = f"cannot write {error.filename}: {error.strerror}; give --log-dir or --events"
            raise refusal_for(error, reason) from None
        if not arguments.events:
            self.events = self.folder / "events.jsonl"
        arguments.log_dir = arguments.log_dir or str(self.folder)

    def _default(self, job: str) -> Path:
        """Create the folder in the working folder, or in the temporary folder if that cannot hold the logs."""
        wanted = Path("holdfast-runs") / job
        try:
            folder = self._make(wanted.absolute())
            _try_log(folder)
        except OSError as error:
            self._made.append(parent := Path(tempfile.mkdtemp(prefix="holdfast-runs-")))
            folder = self._make(parent / job)
            job_log.warning(f"warning: cannot write {wanted}: {error.strerror}; using {parent} instead (see --log-dir)")
        return folder

    def _make(self, path: Path) -> Path:
        missing = [parent for parent in (path, *path.parents) if not parent.exists()]
        path.mkdir(parents=True, exist_ok=True)
        self._made = [*missing, *self._made]  # deepest first
        return path

    def tidy(self) -> None:
        """Remove the empty folders that this run created. Never raises, since other hosts may be removing them too.

        Parents such as holdfast-runs are not searched, because they hold the folders of other jobs that may be running.
        """
        below = [Path(path) for path, _, _ in os.walk(self.folder, topdown=False)] if self.folder in self._made else []
        for path in (*below, *self._made):
            with contextlib.suppress(OSError):
                path.rmdir()
