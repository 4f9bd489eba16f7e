"""The options that Holdfast adds to torchrun's, in the form that agents and coordinators use. No I/O.

cli/arguments.py ──▶ JobOptions ──▶ the agent, ranks
                         └── encoded(): JSON ──▶ the host's coordinator
"""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass, field
from typing import Final

from holdfast.proto import env
from holdfast.proto.recovery.interval import MTBF_S, Every

from .messages import LEASE_NS

MANAGED_BUDGET: Final = 1000
GRACE_S: Final = 20.0
"""The default of --checkpoint-grace."""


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
class Recovering:
    """How lost state is recovered (proto/recovery/fallback.py). Ranks read this from their environment."""

    mode: str = "exact"
    snapshots: bool = True
    every: Every = 0
    """Steps between snapshots; 0 leaves the choice to the script."""
    mtbf_s: float = MTBF_S

    def environment(self) -> dict[str, str]:
        """The environment variables that pass these settings to every rank."""
        found = {env.RECOVERY: self.mode, env.SNAPSHOTS: "on" if self.snapshots else "off"}
        found |= {env.MTBF: repr(self.mtbf_s)} if self.mtbf_s != MTBF_S else {}
        return found | ({env.SNAPSHOT_EVERY: str(self.every)} if self.every else {})


@dataclass(frozen=True, slots=True, kw_only=True)
class JobOptions:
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
    min_ranks: int = 0
    """The fewest ranks that the job continues with when lost ranks cannot be replaced; 0 means that it needs all."""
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
    experiment: str = ""
    protect: bool = False
    heuristics: str = "on"
    warm_standbys: bool = False
    keep_global_batch: bool = False
    skip_bad_steps: int = 0
    skip_steps: str = ""
    audit_every: int = 0
    budget: int = MANAGED_BUDGET
    faults: str = ""
    zero: str = ""
    transport: str = "auto"
    limits: Limits = field(default_factory=Limits)
    recovering: Recovering = field(default_factory=Recovering)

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
        made = {"limits": Limits(**plain["limits"]), "recovering": Recovering(**plain["recovering"])}
        return JobOptions(**{**plain, **made, "preload": tuple(plain["preload"])})


DEFAULT: Final = JobOptions()
