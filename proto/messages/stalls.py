"""Messages about ranks that make no progress.

monitor thread ── Whereabouts, in the lease page ──▶ agent ── Stalls ──▶ coordinator ── KillRank, CheckDevice ──▶ agent
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final, Literal

Activity = Literal["waiting", "idle", "sleeping", "busy", "debugged"]
"""Blocked on another rank; blocked on something else; waiting for a timer or polling; computing or moving data."""

JOB_HUNG: Final = "hung: "
"""The start of the reason for a generation that follows a deadlock. Such a generation reuses no connection."""
GPU_HUNG: Final = "GPU hung"


@dataclass(frozen=True, slots=True)
class RecordedCollective:
    """An entry of torch's flight recorder. `number` counts the collectives of the process group, or is 0 for a send."""

    group: str
    number: int
    name: str
    sizes: str = ""
    done: bool = False
    timeout_s: int = 0
    """The timeout that the script has chosen for it; 0 if it has torch's default."""
    running: bool = False
    """Whether the GPU is known to have reached it. That is recorded only once several GPUs have stalled together."""

    def __str__(self) -> str:
        return f"{self.name} {self.number}" if self.number else self.name


@dataclass(frozen=True, slots=True)
class Whereabouts:
    """What a rank's monitor thread sees of a training thread that makes no progress."""

    stack: tuple[str, ...] = ()
    """Innermost frame first."""
    line: str = ""
    """The innermost line outside Python, torch and Holdfast: "train.py:88"."""
    call: str = ""
    """The Python function that this line has called, if any."""
    waiting_s: int = 0
    """For how long the thread has been blocked on another rank, with no data arriving."""
    quiet_s: int = 0
    """For how long the process has neither transferred data nor begun or completed a collective."""
    interruptible: bool = False
    """Whether the wait is a Trainer's own, which ends with its generation."""
    collectives: tuple[RecordedCollective, ...] = ()
    """The last completed ones, and then the oldest pending ones."""
    sent: Mapping[int, int] = field(default_factory=dict)
    """Peer -> the messages that a Trainer has sent to it in this generation."""
    received: Mapping[int, int] = field(default_factory=dict)
    connections: tuple[int, ...] = ()
    """A number for each TCP connection, which is the same at both ends."""
    backlogged: tuple[int, ...] = ()
    """The connections with data that the other end has not acknowledged."""

    @property
    def pending(self) -> RecordedCollective | None:
        """The oldest collective that has not completed."""
        return next((one for one in self.collectives if not one.done), None)


@dataclass(frozen=True, slots=True, kw_only=True)
class RankStall:
    """An agent's assessment of a rank that makes no progress."""

    rank: int = 0
    incarnation: int = 0
    step: int = 0
    """The last step that the rank has committed, or that its stalled GPU has finished."""
    activity: Activity
    silent_ns: int
    """Time since its last progress."""
    notable: bool = False
    """It has been like this for long enough to tell the user."""
    blocked: bool = False
    """It has been waiting for long enough to act on a proven mismatch of collectives."""
    overdue: bool = False
    """It has been like this for so long that it is hung, unless another rank is still working."""
    within_timeout: bool = False
    """The script has chosen a timeout that allows it to wait for longer."""
    starting: bool = False
    """It is in the script's setup, where nothing shows whether it waits for another rank."""
    gpu_stalled: bool = False
    holds_gil: bool = False
    """Its monitor thread cannot run, so nothing shows how far its stalled GPU has come."""
    whereabouts: Whereabouts = field(default_factory=Whereabouts)


@dataclass(frozen=True, slots=True)
class Stalls:
    """The ranks of a host that make no progress. Sent once a second while there are any, and once more after that."""

    ranks: tuple[RankStall, ...] = ()


@dataclass(frozen=True, slots=True)
class KillRank:
    """An order to treat a rank's process as hung. `option` is the option of `holdfast run` that sets the timeout."""

    host: int
    rank: int
    incarnation: int
    reason: str
    proof: str
    option: str


@dataclass(frozen=True, slots=True)
class CheckDevice:
    """An order to check a rank's stalled GPU in the restart that follows, without counting a failure of that rank."""

    host: int
    rank: int
    incarnation: int
