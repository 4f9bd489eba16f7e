"""The control messages between ranks, agents and the coordinator, as frozen dataclasses.

Each class has the name and the fields of its message in control.proto, so a new field is one line there and one here.
codec.py converts between the two.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import IntEnum
from typing import Any, Final, Literal

from .bad_device import BadDevice
from .bad_steps import StepRedone
from .fingerprint import Fingerprint
from .ids import NO_STEP
from .keep_ranks import CannotStay, CanStay
from .nonfinite import NonFinite
from .planning.plan import INITIAL_PARTITION, Partition, Stage
from .recovery.choice import RebuildChoice

SourceKind = Literal["live", "peer", "snapshot", "parity", "disk", "ready", "stale", "neighbours"]


class RestartPolicy(IntEnum):
    """Which processes start again when a rank is lost.

    A job has the highest policy that any process has reported. KEEP_HEALTHY is chosen for one failure at a time.
    """

    REPLACE_ONE = 0
    """`Trainer`: the rank's agent replaces it, and the others rejoin in place."""
    RESTART_ALL = 1
    """`protect()`: ranks cannot leave the script's process groups, so all run the script again."""
    KEEP_HEALTHY = 2
    """`--keep-ranks`: the others rebuild their groups, and the replacement runs its setup from a record."""

    @property
    def coordinated(self) -> bool:
        """Whether the coordinator orders each start, because the script's process groups need a new store."""
        return self is not RestartPolicy.REPLACE_ONE

    @property
    def owns_step(self) -> bool:
        """Whether Holdfast runs the step and places the layers. Otherwise it verifies steps and resizes the world."""
        return self is RestartPolicy.REPLACE_ONE


def local(default: Any, *, compare: bool = True) -> Any:
    """Declare a field that is not sent, such as the recipients of a message."""
    return field(default=default, compare=compare, metadata={"sent": False})


# ---- rank to coordinator ----------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Hello:
    """First message of a rank's stream. A rank that reconnects sends it again with its current state."""

    rank: int
    incarnation: int
    pid: int
    host: int
    """Number of its host."""
    world_size: int
    generation: int = 0
    live_step: int = NO_STEP
    inexact_since: int = 0
    """First inexact step in the history of its state; 0 if there is none."""
    trainer: int = 1
    """Position in the script of the trainer that its generation belongs to."""
    policy: RestartPolicy = RestartPolicy.REPLACE_ONE


@dataclass(frozen=True, slots=True)
class HeldParity:
    """Parity chunk `index` of stripe `stripe` under placement `placement`, which is complete for `steps`."""

    placement: int
    stripe: int
    index: int
    steps: frozenset[int]
    partition: int = 0
    """The partition under which the protected snapshots were made."""


@dataclass(frozen=True, slots=True)
class HeldBefore:
    """Snapshots that were made under one partition, usually an earlier one than the current."""

    partition: int
    held: Mapping[int, frozenset[int]]
    """Slot -> steps that are completely copied."""


@dataclass(frozen=True, slots=True)
class LayerCost:
    """The cost of one layer."""

    seconds: float
    """Time for the forward and backward pass of one microbatch; 0 if unknown."""
    nbytes: int
    """Size of its weights, buffers and optimizer state."""


@dataclass(frozen=True, slots=True)
class Join:
    """A rank has left its previous generation, asks to join `generation`, and lists the state that it can reach."""

    rank: int
    live_step: int
    """Step of the state in its memory; NO_STEP for none."""
    peers: tuple[int, ...]
    """The ranks that host the same layers, including this one."""
    held: Mapping[int, frozenset[int]]
    """Slot -> steps that are completely copied to its host's snapshot manager."""
    disk: frozenset[int] = frozenset()
    """Steps of the job's checkpoints that it can read."""
    ready_step: int = NO_STEP
    """A step whose gradients are final but that it could not commit, because it was interrupted at the barrier."""
    reported_step: int = NO_STEP
    """The step whose barrier result it has and can pass on to other ranks."""
    layers: Mapping[int, str] = field(default_factory=dict)
    """Hosted layer -> its kind (plan.py). Empty in jobs that allow only exact recovery."""
    generation: int = 0
    incarnation: int = 0
    plan: str = ""
    """Digest of the plan that it computed."""
    compute: str = ""
    """The settings that exactness depends on: threads, instruction set and torch version."""
    until: int = 0
    """Last step of the job; 0 if not known."""
    image_bytes: int = 0
    """Size of its snapshot image, over which parity is computed; 0 if it has none."""
    parity: tuple[HeldParity, ...] = ()
    """The parity chunks that its host stores."""
    recovery: str = "exact"
    """The job's recovery mode (recovery/fallback.py)."""
    trainer: int = 1
    """Position in the script of the trainer that it is in."""
    inexact_since: int = 0
    """First inexact step in the history of its state; 0 if there is none."""
    partitions: tuple[Partition, ...] = (INITIAL_PARTITION,)
    """The partitions under which its host may hold snapshots. The last is the one that it trained with."""
    held_under: int = 0
    """Number of the partition under which the snapshots in `held` were made."""
    before: tuple[HeldBefore, ...] = ()
    stages: tuple[Stage, ...] = ()
    """From rank 0 only: the stages from the script's arguments. Empty if the layers cannot be repartitioned."""
    costs: Mapping[int, LayerCost] = field(default_factory=dict)
    """The costs of the layers that it works on, if the layers can be repartitioned."""
    address: bytes = b""
    """The address at which other ranks reach it in that generation."""
    links: tuple[int, ...] = ()
    """The ranks that it has communicated with, whose addresses it retains."""
    replicates: bool = False
    """Whether ranks with the same layers have the same state: no per-rank buffers and no ZeRO-1."""
    address_since: int = 0
    """Generation of the first Form that it received with this address; 0 if there was none yet."""
    last_form: int = 0
    """Generation of the last Form that it received with this address. Its addresses of `links` date from then."""
    by_hand: str = ""
    """Recent changes that its loop made to the optimizer's groups (runtime/trainer/lr_overrides.py). They are passed to
    the other ranks if it leaves.
    """
    snapshot_every: int = 0
    """Steps between the snapshots of a `protect()` script."""
    has_initial: bool = False  # whether it may use its initial weights for a layer that no live layer resembles
    rejected: RebuildChoice | None = None  # why it has tried those weights in vain

    def under(self, partition: int) -> Mapping[int, frozenset[int]]:
        """Slot -> steps that are completely copied under that partition."""
        if partition == self.held_under:
            return self.held
        return next((one.held for one in self.before if one.partition == partition), {})


@dataclass(frozen=True, slots=True)
class Address:
    """A rank's address in this generation, for a coordinator that did not receive its Join."""

    generation: int
    value: bytes


@dataclass(frozen=True, slots=True)
class WhereAre:
    """A request for all the addresses that a rank currently needs and has not been sent."""

    generation: int
    who: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class Fetched:
    """The bytes and the number of tensors that a rank loaded from one recovery source."""

    kind: str
    nbytes: int = 0
    pieces: int = 0


@dataclass(frozen=True, slots=True)
class Restored:
    """A rank has loaded the state after `step`."""

    generation: int
    step: int
    sources: tuple[Fetched, ...] = ()
    note: str = ""
    """How the state was produced, if it is not exact."""
    inexact_since: int = 0
    """First inexact step in the history of the state; 0 if there is none."""
    restored_ns: int = 0
    doubt: str = ""
    """Why the following steps may not be exact. It counts as a note unless a recomputed step is verified."""
    choice: RebuildChoice | None = None  # with the source "neighbours"


@dataclass(frozen=True, slots=True)
class Committed:
    """A step was committed. Sent for the first step after a resume, and periodically to show progress."""

    generation: int
    step: int
    loss: float
    first: bool
    protected_placement: int = 0
    """The placement under which `protected_step` is protected; 0 if there is none."""
    protected_step: int = NO_STEP
    """Newest step that every host has protected under that placement."""
    replica_mismatch: str = ""
    """A difference between replicas that this rank's host has found since the last report."""
    committed_ns: int = 0
    sealed_step: int = NO_STEP
    """Newest step of which every rank has a complete snapshot."""
    due_step: int = NO_STEP
    """Newest step of which a snapshot was due; NO_STEP if snapshots are off."""


@dataclass(frozen=True, slots=True)
class Pace:
    """How fast a rank computes."""

    generation: int
    seconds: Mapping[int, float]
    """Layer -> time for the forward and backward pass of one microbatch."""
    busy: float
    """Fraction of the step that it spent in its layers."""


@dataclass(frozen=True, slots=True)
class Suspect:
    """Communication with a peer has failed. The coordinator determines which rank is at fault."""

    generation: int
    what: str


@dataclass(frozen=True, slots=True)
class Ready:
    """The rank has finished its setup and is waiting for a generation."""

    generation: int = 0
    """The last generation that it was a member of."""


@dataclass(frozen=True, slots=True)
class Goodbye:
    """The state after `step` is snapshotted on all ranks, and this rank has finished."""

    generation: int
    step: int
    ledger: int = 0
    """Running hash of the data of all steps so far (StepResult.ledger)."""


@dataclass(frozen=True, slots=True)
class Holds:
    """The snapshots of a rank of a `protect()` script. Sent each time that it snapshots or skips a step."""

    generation: int
    step: int
    """The newest step that it has snapshotted or skipped."""
    steps: frozenset[int]
    """The steps of which it has complete snapshots."""
    placement: int = 0
    parity: int = NO_STEP
    """Newest step whose parity its host has, under that placement."""
    due: int = NO_STEP
    """The first step at which a checkpoint is due."""
    protected: int = NO_STEP
    """Newest step that is confirmed to be protected on all hosts under that placement."""
    last: bool = False
    """Whether all steps are done. The rank then repeats this message after every Keep until its last step is decided.
    """
    fingerprint: Fingerprint | None = None
    """The fingerprint of the step after `step`, which has just been committed."""


_Progress = Restored | Committed | Pace | Holds | Fingerprint | StepRedone | NonFinite | CanStay | CannotStay
RankMessage = Hello | Ready | Join | Address | WhereAre | Suspect | Goodbye | _Progress


# ---- coordinator to ranks ---------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Fence:
    """An order to leave any older generation and join `generation`."""

    generation: int
    reason: str
    ranks: tuple[int, ...] = local(())


@dataclass(frozen=True, slots=True)
class Source:
    """Where a rank gets its state.

    live         its own memory
    snapshot     its host's snapshot manager
    peer         the memory of rank `peer`
    parity       rebuilt by its host from snapshots and parity on other hosts
    disk         a checkpoint
    ready        its own memory, after applying gradients that are already final (recovery/fallback.py)
    stale        a snapshot of the older `step`
    neighbours   approximated from other stages
    """

    kind: SourceKind
    peer: int = -1
    step: int = NO_STEP


LIVE: Final = Source("live")


@dataclass(frozen=True, slots=True)
class Participant:
    """A member of a generation: its process, its host, and the source of its state."""

    rank: int
    incarnation: int
    host: int
    source: Source


class _Sources(dict[int, Source]):
    def __missing__(self, rank: int) -> Source:
        return LIVE


@dataclass(frozen=True, slots=True)
class Form:
    """The generation has been formed. Sent to every rank that joined it."""

    generation: int
    members: tuple[Participant, ...]
    resume_step: int
    fresh: bool = False
    """No rank has any state, so training starts from the initial state."""
    solo: bool = False
    """All steps are done and some rank has left, so the members restore their state without forming a group."""
    placement: int = 0
    """Number of the placement of parity; 0: none."""
    inexact: str = ""
    """What is inexact about this generation, for the operator; empty if it adds nothing inexact."""
    inexact_since: int = 0
    """First inexact step of the run; 0 if there is none."""
    overtaken: bool = False
    """With `solo`: the other ranks have already trained with a later trainer of the script."""
    partition: Partition = INITIAL_PARTITION
    """The partition that the members train with."""
    kept: Partition = INITIAL_PARTITION
    """The partition under which the snapshots that they resume from were made."""
    spans: tuple[int, ...] = ()
    """First and last rank of each run of consecutive members, as sent to ranks. Empty if `members` lists them all."""
    addresses: Mapping[int, bytes] = field(default_factory=dict)
    """The addresses of the recipient's peers that are new to it."""
    links: Mapping[int, frozenset[int]] | None = local(None)
    """Rank -> the ranks whose addresses it is sent, if any."""
    by_hand: tuple[str, ...] = ()
    """`Join.by_hand` of the ranks that have just left."""
    suspect_step: int = 0
    """The step that made the state of a `protect()` script non-finite, and is now redone; 0 for none."""
    skipped_steps: tuple[int, ...] = ()
    """The steps whose update that script must skip."""
    store: str = ""  # CanStay.store, if that script's ranks have kept running

    @property
    def ranks(self) -> tuple[int, ...]:
        """The ranks of the generation, which are also the recipients."""
        if self.spans:
            runs = zip(self.spans[::2], self.spans[1::2], strict=True)
            return tuple(rank for first, last in runs for rank in range(first, last + 1))
        return tuple(member.rank for member in self.members)

    @property
    def sources(self) -> dict[int, Source]:
        """Rank -> the source of its state. Ranks that do not concern the recipient are omitted, and appear live."""
        return _Sources({member.rank: member.source for member in self.members})


@dataclass(frozen=True, slots=True)
class Addresses:
    """The addresses of some ranks in this generation."""

    generation: int
    values: Mapping[int, bytes]
    ranks: tuple[int, ...] = local(())


@dataclass(frozen=True, slots=True)
class Keep:
    """The retention decision for a `protect()` script: of the steps up to `decided`, only `steps` are still needed."""

    generation: int = 0
    decided: int = NO_STEP
    steps: frozenset[int] = frozenset()
    sealed: int = NO_STEP
    """Newest step of which every rank has a complete snapshot."""
    protected: int = NO_STEP
    """Newest step of which every host has parity, under that placement."""
    placement: int = 0
    due: int = NO_STEP
    """The first of `steps` at or after this one is reserved for the checkpoint saver."""
    inexact_since: int = 0
    """First inexact step of the run; 0 if none is known."""
    replicas_differ: bool = False
    """Ranks that share their snapshots have different states, so each must snapshot all of its own state."""
    ranks: tuple[int, ...] = local(())


RankOrder = Fence | Form | Addresses | Keep


# ---- agents and the coordinator; AgentHello, ClusterState and Topology are in launcher/messages.py -----------------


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
    stalled: bool = False
    """From a leader: no rank makes progress."""
    device: str = ""
    """From an agent: `Host.device`."""
    outage_ns: int = 0  # from the leader: how long a host has been silent, or a recovery has lasted


@dataclass(frozen=True, slots=True)
class Leaving:
    """This host has a stop notice. Repeated with every heartbeat; the answer is `Host.notice` in the cluster state."""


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
    """An order to start a process for a rank on this host, for example for a rank of a lost host."""

    host: int
    rank: int
    incarnation: int
    policy: RestartPolicy = RestartPolicy.REPLACE_ONE
    """If it is coordinated, any process that currently runs this rank is terminated first."""
    store: str = ""
    """Address of the store through which they find each other. If empty, this host must open one."""
    on_hosts: tuple[int, ...] = ()
    """The number of ranks on this host, its position among the hosts with ranks, and the number of those hosts."""
    world_size: int = 0
    """The total number of ranks that start."""
    fired: int = 0
    warm: bool = False  # with RESTART_ALL: every rank runs its setup from a record, or has a standby that did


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


@dataclass(frozen=True, slots=True)
class Retire:
    """An order to terminate a rank's process, and not to replace it until an Adopt arrives."""

    host: int
    rank: int
    incarnation: int


@dataclass(frozen=True, slots=True)
class JobDone:
    """To all agents: every rank has finished."""
