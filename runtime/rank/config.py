"""Who a rank is, as the agent that started it says."""

from __future__ import annotations

from dataclasses import dataclass

from holdfast.proto.recovery.fallback import Mode


@dataclass(frozen=True, slots=True)
class Identity:
    """Who this process is, from the environment that the agent gave it."""

    rank: int
    local_rank: int
    world_size: int
    incarnation: int
    job: str
    token: str
    agent: str
    smp: str
    coordinator: str
    faults: str
    snapshots: bool
    host: int = 0
    address: str = "127.0.0.1"
    protector: str = ""
    saver: str = ""
    checkpoints: str = ""
    resume: str = ""
    zero: str = ""
    recovery: Mode = "exact"
    snapshot_every: int = 0
    """Steps between snapshots; 0: as the script says."""
    signals: tuple[str, ...] = ()
    """Those that stop the agent, and with it the job."""
    preloaded: int = 0
    """Modules that were loaded before the script began."""
    max_ranks: int = 0
    """Ranks that the job may grow to; 0: it does not grow."""
    elastic: bool = False
    """Its layers may be divided anew."""
    together: bool = False
    """If one rank is lost, all start anew: the script has a loop of its own."""

    @property
    def places(self) -> int:
        """All ranks that the job may ever have are below this number."""
        return max(self.world_size, self.max_ranks)
