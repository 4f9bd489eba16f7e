"""A rank's identity and job settings, as passed by the agent that started it."""

from __future__ import annotations

from dataclasses import dataclass

from holdfast.proto.recovery.fallback import Mode
from holdfast.proto.recovery.interval import MTBF_S, Every


@dataclass(frozen=True, slots=True)
class Identity:
    """The identity and job settings of this process, read from the environment that the agent set."""

    rank: int
    local_rank: int
    world_size: int
    incarnation: int
    job: str
    token: str
    agent: str
    manager_socket: str
    coordinator: str
    faults: str
    snapshots: bool
    host: int = 0
    address: str = "127.0.0.1"
    parity_service: str = ""
    saver: str = ""
    checkpoints: str = ""
    resume: str = ""
    zero: str = ""
    transport: str = "auto"
    """The value of --transport."""
    resume_step: str = ""
    resume_map: str = ""
    local_ranks: int = 1
    """The number of ranks that started on this host."""
    recovery: Mode = "exact"
    snapshot_every: Every = 0
    """Steps between snapshots. 0 uses the script's setting."""
    mtbf_s: float = MTBF_S
    training_since: float = 0.0
    """When the job began to train, as far as this process knows, in seconds since the epoch."""
    signals: tuple[str, ...] = ()
    """Names of the signals that stop the agent and the job."""
    preloaded: int = 0
    """Number of modules that were imported before the script started."""
    max_ranks: int = 0
    """Number of ranks that the job may grow to. 0 if it cannot grow."""
    elastic: bool = False
    """Whether the job's layers may be repartitioned."""
    skip_bad_steps: int = 0
    skip_steps: str = ""
    audit_every: int = 0
    """The values of the options with these names."""
    implied: frozenset[str] = frozenset()
    """The options that only --experiment has set, such as "checkpoint_dir". The script's own choice beats them."""
    own_loop: bool = False
    """Whether all ranks restart when one is lost, as for a script with its own loop."""

    @property
    def places(self) -> int:
        """Exclusive upper bound on all rank numbers that the job may ever have."""
        return max(self.world_size, self.max_ranks)

    def audits(self, step: int) -> bool:
        """Whether --audit-every selects this step, counted from 1."""
        return self.audit_every > 0 and step % self.audit_every == 0
