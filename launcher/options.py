"""The options that Holdfast adds to torchrun's, in the form that agents and coordinators use. No I/O.

cli/arguments.py ──▶ JobOptions ──▶ the agent
                         ├── environment() ──▶ the ranks, as RankOptions
                         └── encoded(): JSON ──▶ the host's coordinator
"""

import json
from dataclasses import asdict, dataclass, field
from typing import Final

from holdfast.proto.rank_options import RankOptions

from .messages import LEASE_NS

MANAGED_BUDGET: Final = 1000


@dataclass(frozen=True, slots=True, kw_only=True)
class Limits:
    """How long each kind of silence may last, in nanoseconds."""

    lease_min_ns: int = 2_000_000_000
    start_ns: int = 600_000_000_000
    user_ns: int = 300_000_000_000
    device_ns: int = 120_000_000_000
    stop_grace_ns: int = 500_000_000
    is_start_given: bool = False
    is_user_given: bool = False
    is_device_given: bool = False
    """Whether the user has set that lease. Nothing that the job does then extends it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class JobOptions(RankOptions):
    """A job's options beyond torchrun's own. Checkpoint options are in agent/services/checkpoint_options.py."""

    job: str = ""
    bind: str = ""
    """The address on which the first coordinator listens; empty means any."""
    endpoint: str = ""
    """The rendezvous endpoint."""
    tie_folder: str = ""
    """With --rdzv-file, the shared folder in which a half of the job claims the casting vote."""
    local_address: str = ""
    domain: str = ""
    redundancy: str = "auto"
    lost_host: str = "spread"
    host_wait_s: float = 600.0
    is_closed: bool = False
    """No further host can join the job."""
    max_hosts: int = 0
    """MAX of --nnodes MIN:MAX, if the job is elastic."""
    preemption_file: str = ""
    preemption_command: str = ""
    health_check: str = ""
    health_timeout_s: float = 120.0
    host_lease_s: float = LEASE_NS / 1e9
    standbys: int = 1
    preload: tuple[str, ...] = ()
    resume_step: str = ""
    resume_map: str = ""
    heuristics: str = "on"
    budget: int = MANAGED_BUDGET
    limits: Limits = field(default_factory=Limits)

    @property
    def replacement_wait_s(self) -> float:
        """How long the job waits for a host. In a closed job, only a spare or a host that was cut off can answer."""
        return min(self.host_wait_s, 2 * self.host_lease_s) if self.is_closed else self.host_wait_s

    def encoded(self) -> str:
        """Serialize the options as JSON."""
        return json.dumps(asdict(self))

    @staticmethod
    def decoded(text: str) -> JobOptions:
        """Inverse of `encoded`."""
        plain = json.loads(text)
        return JobOptions(**{**plain, "limits": Limits(**plain["limits"]), "preload": tuple(plain["preload"])})


DEFAULT: Final = JobOptions()
