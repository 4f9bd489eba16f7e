"""What a rank and its coordinator tell each other: one frozen value for each message.

A value has the name of its message in control.proto, and the same fields: a new field is one line there and one here.
Not here: how values become messages (codec.py), what follows from a message.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final, Literal

from .ids import NO_STEP
from .plan import AT_FIRST, Partition, Stage

Rung = Literal["live", "peer", "snapshot", "parity", "disk", "ready", "stale", "neighbours"]


def local(default: Any, *, compare: bool = True) -> Any:
    """A field that stays behind: to whom a message goes, say."""
    return field(default=default, compare=compare, metadata={"sent": False})


# ---- rank to coordinator ----------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Hello:
    """First message of a stream. A rank that lost its stream says again where it is."""

    rank: int
    incarnation: int
    pid: int
    host: int
    """Number of its host."""
    world_size: int
    generation: int = 0
    live_step: int = NO_STEP
    inexact_since: int = 0
    """First step of its state that was not exact; 0: all were."""
    trainer: int = 1
    """Number of the trainer whose generation it is in, as the script makes them."""
    together: bool = False
    """The script has a loop of its own, and communication that no rank can leave and join again: if one rank is lost,
    all start anew."""


@dataclass(frozen=True, slots=True)
class HeldParity:
    """One parity chunk: `index` of stripe `stripe` under placement `placement`, whole for these steps."""

    placement: int
    stripe: int
    index: int
    steps: frozenset[int]
    partition: int = 0
    """Under which the snapshots were made that it is of."""


@dataclass(frozen=True, slots=True)
class HeldBefore:
    """Snapshots that were made under one partition, in a report mostly an earlier one."""

    partition: int
    held: Mapping[int, frozenset[int]]
    """Slot -> steps wholly copied."""


@dataclass(frozen=True, slots=True)
class UnitCost:
    """What a unit takes."""

    seconds: float
    """Forward and backward of one microbatch; 0: not known."""
    nbytes: int
    """Its state: weights, buffers, moments."""


@dataclass(frozen=True, slots=True)
class Join:
    """The rank left its old generation and can be part of `generation`; and what its next state can come from."""

    rank: int
    live_step: int
    """Step of the state in its memory; NO_STEP for none."""
    peers: tuple[int, ...]
    """Ranks that host the same units, itself included."""
    held: Mapping[int, frozenset[int]]
    """Slot -> steps wholly copied there, of the snapshot manager of its host."""
    disk: frozenset[int] = frozenset()
    """Steps of the job's checkpoints that it can read."""
    ready_step: int = NO_STEP
    """The step whose gradients it has final but could not commit: it was cut off at the step's barrier."""
    told_step: int = NO_STEP
    """The step of which it knows what the barrier told, and can tell others."""
    units: Mapping[int, str] = field(default_factory=dict)
    """Units hosted -> their kind (plan.py); empty in jobs that recover exactly or not at all."""
    generation: int = 0
    incarnation: int = 0
    plan: str = ""
    """Digest of the plan that it computed."""
    compute: str = ""
    """What exactness depends on: threads, instruction set, version of torch."""
    until: int = 0
    """Last step of the job; 0 if not known."""
    image_bytes: int = 0
    """Size of its snapshot's image, which parity is computed over; 0: none."""
    parity: tuple[HeldParity, ...] = ()
    """What its host holds of the erasure code."""
    recovery: str = "exact"
    """How the job makes up for lost state: a mode of recovery/ladder.py."""
    trainer: int = 1
    """Number of the script's trainer that it is in."""
    inexact_since: int = 0
    """First step of its state that was not exact; 0: all were."""
    partitions: tuple[Partition, ...] = (AT_FIRST,)
    """Those under which its host may hold snapshots, the one by which it trained last."""
    held_under: int = 0
    """Number of the partition under which the snapshots in `held` were made."""
    before: tuple[HeldBefore, ...] = ()
    stages: tuple[Stage, ...] = ()
    """From rank 0: those that the script's arguments give; empty if layers cannot be divided anew."""
    costs: Mapping[int, UnitCost] = field(default_factory=dict)
    """Of the units that it works on, where layers can be divided anew."""
    address: bytes = b""
    """Where others reach it in that generation."""
    links: tuple[int, ...] = ()
    """Ranks that it talked to, whose addresses it keeps."""
    replicates: bool = False
    """Ranks with the same layers have the same state: no buffers of their own, no ZeRO-1."""
    address_since: int = 0
    """Generation of the first Form that it got with this address; 0: none yet."""
    last_form: int = 0
    """Generation of the last Form that it got with this address: what it knows of `links` is of then."""
    by_hand: str = ""
    """What its loop has lately set in the optimizer's groups (runtime/trainer/lr_overrides.py), for the others if it
    leaves."""
    snapshot_every: int = 0
    """Steps between the snapshots of a script with a loop of its own."""

    def under(self, partition: int) -> Mapping[int, frozenset[int]]:
        """Slot -> steps wholly copied under that partition."""
        if partition == self.held_under:
            return self.held
        return next((one.held for one in self.before if one.partition == partition), {})


@dataclass(frozen=True, slots=True)
class Address:
    """Where others reach it in this generation, for a coordinator that has not heard its Join."""

    generation: int
    value: bytes


@dataclass(frozen=True, slots=True)
class WhereAre:
    """It has something to say to these ranks, and was not told their addresses: all that it lacks now."""

    generation: int
    who: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class Fetched:
    """State that a rank took from one rung: how much, in how many tensors."""

    rung: str
    nbytes: int = 0
    pieces: int = 0


@dataclass(frozen=True, slots=True)
class Restored:
    """The state after `step` is in place."""

    generation: int
    step: int
    sources: tuple[Fetched, ...] = ()
    note: str = ""
    """How it was made, if it is not exact."""
    inexact_since: int = 0
    """First step of it that was not exact; 0: all were."""
    restored_ns: int = 0
    doubt: str = ""
    """Why the following steps may not be exact. It counts as a note unless a recomputed step is verified."""


@dataclass(frozen=True, slots=True)
class Committed:
    """A step was committed: the first after a resume, and from time to time for the display."""

    generation: int
    step: int
    loss: float
    first: bool
    protected_placement: int = 0
    """0: none."""
    protected_step: int = NO_STEP
    """Newest step that every host has protected under that placement."""
    replica_mismatch: str = ""
    """What this rank's host found different between replicas, since it last said so."""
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
    """Unit -> forward and backward of one microbatch."""
    busy: float
    """Part of the step that it spent in its units."""


@dataclass(frozen=True, slots=True)
class Suspect:
    """Communication broke; the coordinator finds out who is to blame."""

    generation: int
    what: str


@dataclass(frozen=True, slots=True)
class Ready:
    """The rank has come to where it trains, and waits for a generation."""

    generation: int = 0
    """The last one that it was in."""


@dataclass(frozen=True, slots=True)
class Goodbye:
    """All state after `step` is kept; this rank takes part no more."""

    generation: int
    step: int
    ledger: int = 0
    """Tells the data of all steps up to there (StepResult.ledger)."""


@dataclass(frozen=True, slots=True)
class Fingerprint:
    """What a rank of a script computed in a step. For a step that is snapshotted it travels in Holds."""

    generation: int
    step: int
    parts: Mapping[str, int]
    """Digests by the names in fingerprint.py."""
    peers: tuple[int, ...] = ()
    """Its neighbours among the ranks that share a snapshot with it, and so must have the same state."""


@dataclass(frozen=True, slots=True)
class Holds:
    """What a rank whose steps have no barrier of ours holds, each time that it has kept a step or left it out."""

    generation: int
    step: int
    """The newest that it is past."""
    steps: frozenset[int]
    """Those that it holds whole."""
    placement: int = 0
    parity: int = NO_STEP
    """Newest step whose parity its host has, under that placement."""
    due: int = NO_STEP
    """From which step on a checkpoint is wanted."""
    protected: int = NO_STEP
    """Newest step that it knows to be protected on all hosts, under that placement."""
    last: bool = False
    """All steps are done: it says this again after every Keep, until one is decided on the last of them."""
    fingerprint: Fingerprint | None = None
    """Of the step after `step`, which has just been committed."""


RankMessage = (
    Hello | Ready | Join | Address | WhereAre | Restored | Committed | Pace | Suspect | Goodbye | Holds | Fingerprint
)


# ---- coordinator to ranks ---------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Fence:
    """Leave what is older than `generation`, and join it."""

    generation: int
    reason: str
    ranks: tuple[int, ...] = local(())


@dataclass(frozen=True, slots=True)
class Source:
    """Where a rank gets its state: its own memory, its host's snapshot manager, the memory of rank `peer`, what its
    host rebuilds from snapshots and parity on other hosts ("parity"), or a checkpoint ("disk"). Without checkpoints
    (recovery/ladder.py) also: the step that it has ready ("ready"), a snapshot of older `step` ("stale"), or other
    stages."""

    rung: Rung
    peer: int = -1
    step: int = NO_STEP


LIVE: Final = Source("live")


@dataclass(frozen=True, slots=True)
class Participant:
    """A rank in a generation: which process, on which host, and what its state comes from."""

    rank: int
    incarnation: int
    host: int
    source: Source


class _Sources(dict[int, Source]):
    def __missing__(self, rank: int) -> Source:
        return LIVE


@dataclass(frozen=True, slots=True)
class Form:
    """To every rank that joined: the generation stands."""

    generation: int
    members: tuple[Participant, ...]
    resume_step: int
    fresh: bool = False
    """Nobody has state: start from the initial one."""
    solo: bool = False
    """Every step is done and some rank has left: restore, form no group."""
    placement: int = 0
    """Number of the placement of parity; 0: none."""
    inexact: str = ""
    """What is not exact about it, in words; empty: nothing is new."""
    inexact_since: int = 0
    """First step of the run that was not exact; 0: all were."""
    overtaken: bool = False
    """`solo`, and the others have trained with a later trainer of the script."""
    partition: Partition = AT_FIRST
    """By which its members train."""
    kept: Partition = AT_FIRST
    """By which they did when the snapshots were made that they resume from."""
    spans: tuple[int, ...] = ()
    """First and last rank of each run of those that are in it, as a rank is told; empty: `members` lists them all."""
    addresses: Mapping[int, bytes] = field(default_factory=dict)
    """Of those that the rank which is told talks to, as far as they are new to it."""
    links: Mapping[int, frozenset[int]] | None = local(None)
    """Rank -> whose addresses it is told, if any."""
    by_hand: tuple[str, ...] = ()
    """Of ranks that have just left: see Join."""

    @property
    def ranks(self) -> tuple[int, ...]:
        """Who is in it, and is told."""
        if self.spans:
            runs = zip(self.spans[::2], self.spans[1::2], strict=True)
            return tuple(rank for first, last in runs for rank in range(first, last + 1))
        return tuple(member.rank for member in self.members)

    @property
    def sources(self) -> dict[int, Source]:
        """Rank -> where its state comes from; of one that is not listed, from its own memory."""
        return _Sources({member.rank: member.source for member in self.members})


@dataclass(frozen=True, slots=True)
class Addresses:
    """Where some ranks are reached in this generation."""

    generation: int
    values: Mapping[int, bytes]
    ranks: tuple[int, ...] = local(())


@dataclass(frozen=True, slots=True)
class Keep:
    """What follows from what all ranks hold: of the steps up to `decided` only `steps` are needed any more."""

    generation: int = 0
    decided: int = NO_STEP
    steps: frozenset[int] = frozenset()
    sealed: int = NO_STEP
    """Newest step that all hold whole."""
    protected: int = NO_STEP
    """Newest step of which every host has parity, under that placement."""
    placement: int = 0
    due: int = NO_STEP
    """The first of `steps` from this one on is the saver's."""
    inexact_since: int = 0
    """First step of the run that was not exact; 0: none is known."""
    replicas_differ: bool = False
    """Ranks that share their snapshots have different states: each must keep all of its own."""
    ranks: tuple[int, ...] = local(())


RankOrder = Fence | Form | Addresses | Keep


# ---- agents and the coordinator; AgentHello, ClusterState and Topology are in launcher/messages.py -----------------


@dataclass(frozen=True, slots=True, order=True)
class Term:
    """One coordinator's time in charge. Later ones are larger; the first coordinator's is the smallest."""

    number: int = 0
    leader: str = ""
    """HOST:PORT; empty for the first coordinator."""


@dataclass(frozen=True, slots=True)
class Promised:
    """The latest term that this agent promised: it follows no coordinator of an older one."""

    term: Term


@dataclass(frozen=True, slots=True)
class Learnt:
    """This agent has that cluster state, and will bring it to the next coordinator."""

    term: Term
    number: int


@dataclass(frozen=True, slots=True)
class Beat:
    """Either side is there. `alone`: the coordinator hears too few hosts, so this renews no lease."""

    alone: bool = False
    managed: bool = False
    """Some rank of the job has connected, so every agent supervises its ranks, also those that have not yet."""
    together: bool = False
    """These ranks restart together (holdfast.protect)."""


@dataclass(frozen=True, slots=True)
class Leaving:
    """This host got a stop notice. Repeated with every beat; the answer is `Host.notice` in the cluster state."""


@dataclass(frozen=True, slots=True)
class Retired:
    """A rank of a script was ended on order. It joins no generation first, so its agent reports the snapshots."""

    held: tuple[HeldBefore, ...]


@dataclass(frozen=True, slots=True)
class AgentFailed:
    """This host cannot go on, and the job with it. `waits`: it ends when it is told to, as all the others are."""

    reason: str
    waits: bool = False
    rank: int = -1
    """The host can, but not with this rank."""
    held: tuple[HeldBefore, ...] = ()
    """What its snapshot manager holds then: without ranks it has nobody to tell that."""


@dataclass(frozen=True, slots=True)
class RankStarted:
    """A process holds a rank now. `source`: "fresh" or "standby"; empty: it held it before."""

    rank: int
    incarnation: int
    pid: int
    source: str = ""
    store: str = ""
    """HOST:PORT of the store that its host opened for all ranks that start together with it."""


@dataclass(frozen=True, slots=True)
class RankExited:
    """A rank's process ended, or must."""

    rank: int
    incarnation: int
    reason: str
    """Such as: SIGKILL, exit 1, hung in backward for 2.1 s."""
    detected_ns: int = 0
    last_progress_ns: int = 0
    finished: bool = False
    """With exit code 0."""
    phase: str = ""
    proof: str = ""
    """Why a process that was ended could not go on; empty: it ended itself."""
    stack: str = ""
    """Where it was then, if it could tell."""


@dataclass(frozen=True, slots=True)
class AgentWelcome:
    """The coordinator is in charge and knows this host as `index`. `fenced`: it was given up; its ranks must end."""

    index: int
    fenced: bool = False
    term: Term = Term()


@dataclass(frozen=True, slots=True)
class Promise:
    """From a coordinator that is not in charge, which a quorum asks: promise to follow none of an older term."""

    term: Term


@dataclass(frozen=True, slots=True)
class Adopt:
    """Start a process for a rank of a lost host on this one."""

    host: int
    rank: int
    incarnation: int
    together: bool = False
    """All ranks start anew: whatever process holds this one now ends first."""
    store: str = ""
    """Where they find each other; empty: this host is to open a store for them."""
    on_hosts: tuple[int, ...] = ()
    """How many of them start on this host, which of the hosts with ranks this is, and how many these are."""
    world_size: int = 0
    """How many start in all."""


@dataclass(frozen=True, slots=True)
class Announce:
    """One line for the operator's terminal."""

    line: str


@dataclass(frozen=True, slots=True)
class InjectOrder:
    """Hurt a rank on purpose."""

    rank: int
    kind: str


@dataclass(frozen=True, slots=True)
class StopJob:
    """To all agents: the job cannot go on."""

    exit_code: int
    reason: str
    but: int = local(-1)
    """The host that said it, and knows."""
    interrupted: bool = False
    """Hosts or their state were lost, and the script is not at fault: a job with checkpoints can be run again."""


@dataclass(frozen=True, slots=True)
class Retire:
    """End a rank's process, and give it no other one until an Adopt comes."""

    host: int
    rank: int
    incarnation: int


@dataclass(frozen=True, slots=True)
class JobDone:
    """To all agents: every rank has finished."""
