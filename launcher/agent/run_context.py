"""One `holdfast run` on this host: what was asked of it, where its files lie, and whether its newest state is on disk.

--log-dir, else holdfast-runs/JOB ──▶ made, or one line that says why not ──▶ tidy(): empty folders go
"""

from __future__ import annotations

import argparse
import contextlib
import os
import tempfile
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Protocol

from holdfast.proto.errors import ConfigError, HoldfastError

from ..options import JobOptions
from .exit_code import OnDisk
from .forkserver.import_env import Setting
from .forkserver.standby_pool import Zygote
from .memory_dir.folder import MemoryFolder
from .rendezvous.bootstrap import Bootstrap
from .services.checkpoint_options import Saving


class RunningHost(Protocol):
    """What signal handlers, the metrics server and the rendezvous may ask of this host's services, from any thread."""

    job: str
    name: str

    @property
    def ending(self) -> bool:
        """Whether it has begun to end."""

    def is_alive(self) -> bool:
        """Whether it still watches its ranks."""

    def is_cut_off(self) -> bool:
        """Whether it hears no coordinator."""

    def leading(self) -> tuple[Bootstrap, list[str]] | None:
        """How to join the job, and its hosts' liveness ports, if this host is in charge."""

    def status(self) -> dict[str, Any] | None:
        """The job's status, if this host is in charge."""

    def end(self, error: HoldfastError) -> None:
        """End with that error."""


@dataclass(slots=True, kw_only=True)
class LocalRun:
    """What the agent, or a spare, is to do here."""

    options: JobOptions
    token: str = field(repr=False)
    saving: Saving
    settings: tuple[Setting, ...] = ()
    """What the script does to its environment, which standbys do before."""
    zygote: Zygote | None = None
    """Started already."""
    memory: MemoryFolder | None = None
    """What ranks wrote here while the job had other hosts."""
    events: Path | None = None
    folder: Path | None = None
    default_folder: bool = False
    """None of --log-dir, --events and --job-id was given: `folder` has a name that this host drew."""
    host: RunningHost | None = None
    """Once it has started."""
    end_time: float = float("inf")
    """When the scheduler ends this host, in seconds since 1970."""
    saved: bool = False
    """What came of it: the newest state is on disk."""
    disk: OnDisk = field(default_factory=OnDisk)

    def use_folder_of(self, job: str) -> None:
        """Keep the records under the job's name, which only the first host knew at its start. Raises ConfigError."""
        if self.default_folder and self.folder is not None and self.events is not None:
            self.folder = self.folder.with_name(job)
            self.events = self.folder / self.events.name
            try:
                self.folder.mkdir(parents=True, exist_ok=True)
            except OSError as error:
                raise ConfigError(f"cannot write {self.folder}: {error.strerror}; give --log-dir") from None


class RunFolder:
    """Where the run's files lie: the event record, torch's logs and error files."""

    def __init__(self, arguments: argparse.Namespace, job: str) -> None:
        self._made: list[Path] = []
        self._private: Path | None = None
        self.events: Path | None = None
        folder = Path(arguments.log_dir) if arguments.log_dir else Path("holdfast-runs") / job
        if arguments.events == "none":
            if not arguments.log_dir:
                folder = self._private = Path(tempfile.mkdtemp(prefix="holdfast-logs-"))
        else:
            self.events = Path(arguments.events).absolute() if arguments.events else folder.absolute() / "events.jsonl"
        self.folder = folder.absolute()
        try:
            for path in {self.folder, *([self.events.parent] if self.events else [])}:
                self._make(path)
        except OSError as error:
            raise ConfigError(f"cannot write {error.filename}: {error.strerror}; give --log-dir or --events") from None
        arguments.log_dir = arguments.log_dir or str(self.folder)

    def _make(self, path: Path) -> None:
        missing = [parent for parent in (path, *path.parents) if not parent.exists()]
        path.mkdir(parents=True, exist_ok=True)
        self._made += missing  # deepest first

    def tidy(self) -> None:
        """Remove the empty folders that this run made. Never raises: other hosts may be removing the same ones.

        Parents such as holdfast-runs are not searched, because they hold the folders of other jobs that may be running.
        """
        made = self._private is not None or self.folder in self._made
        below = [Path(path) for path, _, _ in os.walk(self.folder, topdown=False)] if made else []
        for path in (*below, *self._made):
            with contextlib.suppress(OSError):
                path.rmdir()
