"""The interface to a job's folder of checkpoints, on a file system or in object storage.

The two commit differently: by a rename (universal/write/writer.py), or by a conditional write
(universal/write/object_commit.py). Invariant: in both, a checkpoint is either complete or not committed.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Protocol

from ..remote.location import Location, Place
from ..universal.disk import Disk
from ..universal.model import Checkpoint
from ..universal.write.save import Part
from ..universal.write.writer import Details
from .attempt import Attempt
from .local_share import Reading
from .local_store import LocalStore
from .object_store import ObjectStore
from .parts import Work


class CheckpointStore(Protocol):
    """A folder of checkpoints. The methods raise CheckpointError, unless they name another error."""

    def prepare(self) -> None:
        """Before a job lists the checkpoints, finish the commits that an earlier job left incomplete."""

    def create(self, *, check_as: str = "") -> None:
        """Create the folder, or raise OSError. With an option's name, raise ConfigError unless a commit works there."""

    def steps(self) -> dict[int, Place]:
        """The committed checkpoints, or at least the newest few. It neither raises nor waits out an outage."""

    def refresh(self) -> None:
        """Notice the commits of other hosts. It is cheap enough to poll."""

    def needs_room(self, *, was_full: bool) -> bool:
        """Whether old checkpoints should be pruned before the next one is written."""

    def save(self, step: int, parts: Sequence[Part], reading: Reading, details: Callable[[], Details]) -> Checkpoint:
        """Write and commit a checkpoint from one host. `details` is called once the reading has finished."""

    def write_part(self, attempt: Attempt, step: int, parts: Sequence[Part], reading: Reading, writer: int) -> None:
        """Make one host's part of a checkpoint durable, and then publish it. `writer` numbers the hosts."""

    def commit_parts(self, attempt: Attempt, step: int, work: Work, details: Details) -> Checkpoint:
        """Commit the published parts of all hosts as one checkpoint, without copying their data."""

    def remove_attempt(self, name: str) -> None:
        """Remove the folder of an attempt, even if its writers are still running. May also raise OSError."""

    def remove_interrupted(self, attempts: Iterable[str] = ()) -> None:
        """Before the first write, remove partial commits, and those of the `attempts` whose writer is provably gone."""

    def remove_abandoned(self, step: int) -> None:
        """After `step` is committed, remove what failed attempts up to that step have left."""


def store_at(
    folder: Place,
    disk: Disk | None = None,
    *,
    archive: bool = False,
    publish: Callable[[Iterable[int]], None] = lambda steps: None,
    companions: Callable[[], Mapping[str, bytes]] = dict,
) -> CheckpointStore:
    """The store for a path or URL. `archive` compresses the tensors. See the two stores for the other arguments."""
    if isinstance(folder, Location):
        return ObjectStore(folder, archive, publish, companions)
    return LocalStore(folder, disk or Disk(), archive, publish, companions)
