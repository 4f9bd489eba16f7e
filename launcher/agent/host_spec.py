"""This host's position in the job, as settled by the rendezvous."""

import importlib.metadata
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Site:
    """This host's position in the job.

    Attributes:
        index: The host's number, or -1 for a spare, which has no ranks until the coordinator assigns some.
        hosts: Number of hosts that the job starts with.
        world_size: Number of ranks that the job starts with.
        capacity: Number of ranks that this host is sized for.
        address: Address at which the other hosts reach this one.
        python: Whether the program is a Python script or module that a standby can run.
        max_hosts: Maximum number of hosts of an elastic job.
        argv: The name and the arguments of a Python program.
    """

    index: int
    hosts: int
    world_size: int
    capacity: int
    address: str
    python: bool
    max_hosts: int = 0
    argv: tuple[str, ...] = ()

    @property
    def leads(self) -> bool:
        """Whether this host's coordinator is the initial leader."""
        return self.index == 0

    @property
    def several(self) -> bool:
        """Whether the job has other hosts or may gain some. If not, every server listens on loopback."""
        return max(self.hosts, self.max_hosts) > 1 or self.index < 0


def own_release() -> str:
    """The version of Holdfast on this host."""
    try:
        return importlib.metadata.version("holdfast")
    except importlib.metadata.PackageNotFoundError:
        return "from a source tree"
