"""What was asked of a job beside torchrun's own options, as agents and coordinators know it. Pure.

cli/arguments.py ──▶ JobOptions ──▶ the agent, ranks
                         └── encoded(): JSON ──▶ the host's coordinator
"""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass, field
from typing import Final

from holdfast.proto import env

from .messages import LEASE_NS

MANAGED_BUDGET: Final = 1000


@dataclass(frozen=True, slots=True, kw_only=True)
class Limits:
    """How long each kind of silence may last, in nanoseconds."""

    lease_min_ns: int = 2_000_000_000
    start_ns: int = 600_000_000_000
    user_ns: int = 300_000_000_000
    stop_grace_ns: int = 500_000_000


@dataclass(frozen=True, slots=True, kw_only=True)
class Recovering:
    """How lost state is made up for, as ranks find it in their environment (proto/recovery/fallback.py)."""

    mode: str = "exact"
    snapshots: bool = True
    every: int = 0
    """Steps between snapshots; 0: as the script says."""

    def environment(self) -> dict[str, str]:
        """Variables of every rank."""
        found = {env.RECOVERY: self.mode, env.SNAPSHOTS: "on" if self.snapshots else "off"}
        return found | ({env.SNAPSHOT_EVERY: str(self.every)} if self.every else {})


@dataclass(frozen=True, slots=True, kw_only=True)
class JobOptions:
    """What was asked for beside torchrun's own options. Not here: checkpoints (agent/saving.py)."""

    job: str = ""
    bind: str = ""
    """Where the first coordinator listens; empty: anywhere."""
    endpoint: str = ""
    """Of the rendezvous."""
    local_address: str = ""
    domain: str = ""
    redundancy: str = "auto"
    lost_host: str = "spread"
    host_wait_s: float = 600.0
    min_ranks: int = 0
    """The job goes on with so many ranks if nobody takes the place of those that are lost; 0: only with all."""
    max_hosts: int = 0
    """MAX of --nnodes MIN:MAX, if the job is elastic."""
    preemption_file: str = ""
    preemption_command: str = ""
    host_lease_s: float = LEASE_NS / 1e9
    standbys: int = 1
    preload: tuple[str, ...] = ()
    budget: int = MANAGED_BUDGET
    faults: str = ""
    zero: str = ""
    limits: Limits = field(default_factory=Limits)
    recovering: Recovering = field(default_factory=Recovering)

    def encoded(self) -> str:
        """As JSON."""
        return json.dumps(asdict(self))

    @staticmethod
    def decoded(text: str) -> JobOptions:
        """From JSON."""
        plain = json.loads(text)
        made = {"limits": Limits(**plain["limits"]), "recovering": Recovering(**plain["recovering"])}
        return JobOptions(**{**plain, **made, "preload": tuple(plain["preload"])})


DEFAULT: Final = JobOptions()
