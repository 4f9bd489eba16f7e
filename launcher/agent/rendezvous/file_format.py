"""The file of --rdzv-file, from which any host that shares the folder can find the job.

    gathering ──▶ running ──▶ ended         one round; a job that restarts from disk has a new one
    PATH                                    the current round, replaced atomically by the host that writes for the job
    .PATH.after-ROUND                       created exclusively by the host that starts the round after ROUND
    .PATH.used                              shows that an unreadable PATH is a damaged round, and no unrelated file
    .PATH.ties-ROUND/                       decides between two halves of the job (coordinator/rpc/tie_log.py)

Invariants:

* A round has at most one successor, and a late write of an old round never hides a newer one.
* Clocks of different hosts are never compared.
* Only the owner can read the files, which contain neither the job's secret nor its token.
"""

import contextlib
import json
import os
import shutil
import tempfile
from collections.abc import Iterator
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Final

from holdfast.proto.errors import ConfigError
from holdfast.proto.exclusive import await_content, create_from
from holdfast.proto.inputs.records import load_record
from holdfast.proto.net.address import split

_DAMAGED: Final = "damaged"


@dataclass(frozen=True, slots=True, kw_only=True)
class Round:
    """The content of the file."""

    name: str
    """A random name."""
    run_id: str = ""
    notice: str = ""
    """`Admission.notice()` of the host that started the round."""
    lobby: str = ""
    """HOST:PORT where hosts gather, until the job has enough."""
    bootstrap: str = ""
    """`Bootstrap.encoded()` with the leader's address, once the job is running."""
    doors: list[str] = field(default_factory=list)
    """Liveness ports: HOST:PORT of a socket that each host keeps open while it is alive."""
    beat: int = 0
    """Changes every few seconds while some host leads."""
    exit_code: int | None = None
    """Set when the job has ended."""

    @property
    def is_damaged(self) -> bool:
        """Whether it stands for a file that cannot be read. Its job may still be alive."""
        return self.name.startswith(_DAMAGED)

    def is_valid(self) -> bool:
        """Whether its name can be part of a file's. Raises ValueError for a malformed address."""
        for address in filter(None, (self.lobby, *self.doors)):
            split(address)
        return self.name.isalnum() and len(self.name.encode()) <= 64


class RendezvousFile:
    """Reads and writes the rounds at `path`."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._mark = path.with_name(f".{path.name}.used")

    def read(self) -> Round | None:
        """The newest round, or None if there is none. Raises OSError, or ConfigError for an unrelated file."""
        os.close(os.open(self.path.parent, os.O_RDONLY))  # makes an NFS client revalidate the folder
        newest = self._read(self.path)
        while newest is not None and (later := self._read(self._after(newest))) is not None:
            newest = later
        return newest

    def begin(self, new: Round, after: Round | None) -> bool:
        """Make `new` the round after `after`. Returns False if another host was first. Raises OSError."""
        with self._written(new) as aside:
            if not create_from(aside, self.path if after is None else self._after(after)):
                return False
        self._mark.touch(0o600)
        if after is not None and after.is_damaged:
            with contextlib.suppress(OSError):  # The file may have become the user's.
                os.link(self.path, f"{self.path}.{after.name}")
        self.write(new)
        if after is not None:
            self.remove_ties(after)
        return True

    def write(self, current: Round) -> None:
        """Replace the file, unless a later round has begun. Raises OSError."""
        if not self.is_replaced(current):
            with self._written(current) as aside:
                aside.replace(self.path)

    def is_replaced(self, current: Round) -> bool:
        """Whether a later round has begun."""
        return os.path.exists(self._after(current))

    def tie_folder(self, current: Round) -> Path:
        """The folder of a round's tie-break log."""
        return self.path.with_name(f".{self.path.name}.ties-{current.name}")

    def remove_ties(self, ended: Round) -> None:
        """Remove that folder. It is renamed first, because a partial log would grant a claim that it should refuse."""
        folder = self.tie_folder(ended)
        with contextlib.suppress(OSError):
            shutil.rmtree(folder.rename(f"{folder}-ended"))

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

    def _read(self, path: Path) -> Round | None:
        await_content(path)
        try:
            with contextlib.suppress(ValueError):
                found = load_record(path, Round)
                if found.is_valid():
                    return found
            if path.is_file() and (path != self.path or self._mark.exists()):
                return Round(name=f"{_DAMAGED}{path.stat().st_mtime_ns:x}")
        except FileNotFoundError:
            return None
        raise ConfigError(f"--rdzv-file {path} is not a Holdfast rendezvous file: give a path that does not exist yet")
