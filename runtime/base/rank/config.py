"""A rank's identity and job settings, as passed by the agent that started it."""

from dataclasses import dataclass

from holdfast.proto.rank_options import RankOptions


@dataclass(frozen=True, slots=True)
class Identity(RankOptions):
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
    host: int = 0
    address: str = "127.0.0.1"
    parity_service: str = ""
    saver: str = ""
    checkpoints: str = ""
    resume: str = ""
    resume_step: str = ""
    resume_map: str = ""
    local_ranks: int = 1
    """The number of ranks that started on this host."""
    training_since: float = 0.0
    """When the job began to train, as far as this process knows, in seconds since the epoch."""
    signals: tuple[str, ...] = ()
    """Names of the signals that stop the agent and the job."""
    preloaded: int = 0
    """Number of modules that were imported before the script started."""
    elastic: bool = False
    """Whether the job's layers may be repartitioned."""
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
