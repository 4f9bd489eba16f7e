"""The messages between agents and the coordinator. Those that describe hosts are in launcher/messages.py."""

from dataclasses import dataclass

from ..global_batch import GlobalBatch
from ..ids import NO_STEP
from .bad_device import BadDevice
from .rank import HeldBefore, RestartPolicy, local


@dataclass(frozen=True, slots=True, order=True)
class Term:
    """One coordinator's period as the leader. Later terms compare greater; the first coordinator's is the smallest."""

    number: int = 0
    leader: str = ""
    """HOST:PORT; empty for the first coordinator."""


@dataclass(frozen=True, slots=True)
class Promised:
    """The latest term that this agent has promised. It follows no coordinator of an older term."""

    term: Term


@dataclass(frozen=True, slots=True)
class Acknowledged:
    """An agent acknowledges a cluster state, which it will pass to the next coordinator."""

    term: Term
    number: int


@dataclass(frozen=True, slots=True)
class Beat:
    """A heartbeat in either direction. With `alone`, the coordinator hears too few hosts, so it renews no lease."""

    alone: bool = False
    managed: bool = False
    """Some rank of the job has connected, so every agent supervises its ranks, even those that have not connected."""
    policy: RestartPolicy = RestartPolicy.REPLACE_ONE
    """The highest that the sender knows of. An agent hears it from a rank before the coordinator does."""
    stalled: bool = False
    """From a leader: no rank makes progress."""
    device: str = ""
    """From an agent: `Host.device`."""
    outage_ns: int = 0  # from the leader: how long a host has been silent, or a recovery has lasted
    wait: str = ""
    """From a leader: what the job is waiting for, and what happens next."""
    lacks_hosts: bool = False  # from the leader: the job cannot continue until a host arrives
    step: int = NO_STEP  # from the leader: the newest committed step, for its successor


@dataclass(frozen=True, slots=True)
class Leaving:
    """This host has a stop notice. Repeated with every heartbeat; the answer is `Host.notice` in the cluster state."""

    urgent: bool = False
    """Its ranks must move now, even if their last step has no parity."""


@dataclass(frozen=True, slots=True)
class Retired:
    """A rank of a `protect()` script was retired. It does not join first, so its agent reports the snapshots."""

    held: tuple[HeldBefore, ...]


@dataclass(frozen=True, slots=True)
class AgentFailed:
    """This host cannot continue, which ends the job. With `waits`, it waits for the stop order like all others."""

    reason: str
    waits: bool = False
    rank: int = -1
    """If not negative, the host can continue, but without this rank."""
    held: tuple[HeldBefore, ...] = ()
    """The snapshots that the host then holds. If it has no rank left, no Join would report them."""
    device: BadDevice | None = None
    is_transient: bool = False
    """The cause may pass, so the job exits with code 75."""


@dataclass(frozen=True, slots=True)
class RankStarted:
    """A process now runs a rank. `source` is "fresh", "standby" or "warm", or empty if the process already ran it."""

    rank: int
    incarnation: int
    pid: int
    source: str = ""
    store: str = ""
    """HOST:PORT of the store that its host opened for all ranks that start together with it."""


@dataclass(frozen=True, slots=True)
class RankExited:
    """A rank's process has exited, or is being killed."""

    rank: int
    incarnation: int
    reason: str
    """Such as: SIGKILL, exit 1, hung in backward for 2.1 s."""
    detected_ns: int = 0
    last_progress_ns: int = 0
    finished: bool = False
    """Whether it exited with code 0."""
    phase: str = ""
    proof: str = ""
    """The evidence that a killed process could not continue; empty if it exited by itself."""
    stack: str = ""
    """Its stack at that time, if it could report one."""
    fired: int = 0  # Word.FIRED_MASK, which Adopt passes on, so that a scripted fault does not follow a rank that moves
    step: int = 0  # the last step that it committed
    in_loop: bool = False  # whether it had state, and had not reported the end of its training loop
    raised: str = ""  # its uncaught exception, with the line of the script


@dataclass(frozen=True, slots=True)
class AgentWelcome:
    """The leader has registered this host as `index`. With `fenced`, the host is lost and must terminate its ranks."""

    index: int
    fenced: bool = False
    term: Term = Term()


@dataclass(frozen=True, slots=True)
class Promise:
    """A follower that a quorum has called asks each agent to promise not to follow an older term."""

    term: Term


@dataclass(frozen=True, slots=True)
class Adopt:
    """An order to start a process for a rank on this host, in place of any that runs it there."""

    host: int
    rank: int
    incarnation: int
    policy: RestartPolicy = RestartPolicy.REPLACE_ONE
    store: str = ""
    """Address of the store through which they find each other. If empty, this host must open one."""
    on_hosts: tuple[int, ...] = ()
    """The number of ranks on this host, its position among the hosts with ranks, and the number of those hosts."""
    world_size: int = 0
    """The total number of ranks that start."""
    fired: int = 0
    warm: bool = False  # with RESTART_ALL: every rank runs its setup from a record, or has a standby that did
    global_batches: tuple[GlobalBatch, ...] = ()  # those that the script's trainings keep


@dataclass(frozen=True, slots=True)
class Announce:
    """One line for the operator's terminal."""

    line: str


@dataclass(frozen=True, slots=True)
class InjectOrder:
    """An order to inject a fault into a rank."""

    rank: int
    kind: str


@dataclass(frozen=True, slots=True)
class StopJob:
    """To all agents: the job cannot continue."""

    exit_code: int
    reason: str
    but: int = local(-1)
    """The host that reported the failure, which is not sent the order."""
    interrupted: bool = False
    """Hosts or their state were lost, and the script is not at fault: a job with checkpoints can be run again."""
    only: int = local(-1)
    """If not negative, only this host is sent the order, and the job continues without it."""


@dataclass(frozen=True, slots=True)
class Retire:
    """An order to terminate a rank's process, and not to replace it until an Adopt arrives."""

    host: int
    rank: int
    incarnation: int


@dataclass(frozen=True, slots=True)
class JobDone:
    """To all agents: every rank has finished."""
