"""The file of --rdzv-file: where a job is, for any host that shares its folder.

    gathering ──▶ running ──▶ over          one round; a job that is run again from disk has another
    PATH                                    the current round, replaced whole by the host that speaks for the job
    .PATH.after-ROUND                       a hard link made by whoever begins the round that follows ROUND

link(2) fails if the name exists, also on NFS and on file systems without locks. Not here: what a host does with it
(rendezvous.py). Invariants: a round has at most one successor; a late write of an old round never hides a newer one; no
clocks of different hosts are compared; only the owner can read the files, which hold the job's token.
"""

from __future__ import annotations

import contextlib
import json
import os
import tempfile
from collections.abc import Iterator
from dataclasses import asdict, dataclass, field
from pathlib import Path

from holdfast.proto.errors import ConfigError


@dataclass(frozen=True, slots=True, kw_only=True)
class Round:
    """The content of the file."""

    name: str
    """Random."""
    run_id: str = ""
    lobby: str = ""
    """HOST:PORT where hosts gather, until the job has enough."""
    bootstrap: str = ""
    """Bootstrap.encoded() with the coordinator in charge, once the job runs."""
    doors: list[str] = field(default_factory=list)
    """Liveness ports: HOST:PORT of a socket that each host keeps open as long as it lives."""
    beat: int = 0
    """Changes every few seconds as long as some host is in charge."""
    exit_code: int | None = None
    """Of a job that is over."""


class RendezvousFile:
    """See the module's docstring."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def read(self) -> Round | None:
        """The newest round; None before the first. Raises OSError, and ConfigError for a file of another kind."""
        os.close(os.open(self.path.parent, os.O_RDONLY))  # an NFS client checks its cache of a folder at open(2)
        newest = self._read(self.path)
        while newest is not None and (later := self._read(self._after(newest))) is not None:
            newest = later
        return newest

    def begin(self, new: Round, after: Round | None) -> bool:
        """Make `new` the round that follows `after`. False if another host was first. Raises OSError."""
        with self._written(new) as aside:
            try:
                os.link(aside, self.path if after is None else self._after(after))
            except FileExistsError:
                if aside.stat().st_nlink < 2:  # NFS also says so when its answer to a good link(2) was lost
                    return False
        self.write(new)
        return True

    def write(self, current: Round) -> None:
        """Replace the file, unless a later round has begun. Raises OSError."""
        if not self.is_replaced(current):
            with self._written(current) as aside:
                aside.replace(self.path)

    def is_replaced(self, current: Round) -> bool:
        """Whether a later round has begun."""
        return os.path.exists(self._after(current))

    def _after(self, earlier: Round) -> Path:
        return self.path.with_name(f".{self.path.name}.after-{earlier.name}")

    @contextlib.contextmanager
    def _written(self, content: Round) -> Iterator[Path]:
        handle, name = tempfile.mkstemp(prefix=f".{self.path.name}.", dir=self.path.parent)
        try:
            with os.fdopen(handle, "w") as file:
                json.dump(asdict(content), file)
            yield Path(name)
        finally:
            Path(name).unlink(missing_ok=True)

    @staticmethod
    def _read(path: Path) -> Round | None:
        try:
            found = Round(**json.loads(path.read_bytes()))
        except FileNotFoundError:
            return None
        except (ValueError, TypeError):
            found = None
        if found is None or not str(found.name).isalnum():
            raise ConfigError(f"--rdzv-file {path} is not a file of Holdfast's: give a path that does not exist yet")
        return found
