"""The messages between agents and coordinators that describe hosts. All others are in proto/messages/. No I/O."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Final, Literal

from holdfast.ckpt.parity.placement.redundancy import (
    HostInfo,
    Placement,
    SlotInfo,
    make_stripe,
)
from holdfast.proto.gen import control_pb2 as pb
from holdfast.proto.global_batch import GlobalBatch
from holdfast.proto.messages.agent import (
    Acknowledged,
    Adopt,
    AgentFailed,
    AgentWelcome,
    Announce,
    Beat,
    InjectOrder,
    JobDone,
    Leaving,
    Promise,
    Promised,
    RankExited,
    RankStarted,
    Retire,
    Retired,
    StopJob,
    Term,
)
from holdfast.proto.messages.bad_device import PLACE, BadDevice
from holdfast.proto.messages.bad_steps import BatchFailed
from holdfast.proto.messages.rank import HeldBefore, HeldParity, PlannedEnd, RestartPolicy, local
from holdfast.proto.messages.replacements import Replacements
from holdfast.proto.messages.stalls import CheckDevice, KillRank, Stalls
from holdfast.proto.net.codec import of_proto, to_proto
from holdfast.proto.planning.plan import Partition

BEAT_NS = 250_000_000
"""Interval of the heartbeats between agent and coordinator."""
NOTABLE_NS: Final = 25_000_000_000
"""Any wait is reported once it has lasted this long."""
REMINDER_NS: Final = 300_000_000_000
SILENT_NS = 4 * BEAT_NS
"""A host that has been silent for this long is probed."""
LONE_BEAT_NS: Final = 5_000_000_000
"""While a job trains on one host, no lease depends on heartbeats. They are then exchanged at this interval."""
LEASE_NS: Final = 6_000_000_000
"""The default of --host-lease: how long a host that may only be cut off keeps its ranks."""

FIRST: Final = Term()
"""The term of the first coordinator."""
FOLLOWER: Final = -1
"""A follower's answer to a ping. A leader answers with the number of its term."""

Notice = Literal["", "heard", "draining", "released", "refused"]
"""The progress of a host's stop notice. "released" means that the job no longer needs the host. "refused" means that
too few hosts would remain, so it stops like a host of a fixed-size job.
"""


@dataclass(slots=True)
class Host:
    """One host of the job, as its agent described it."""

    index: int
    name: str = ""
    address: str = ""
    liveness_port: str = ""
    coordinator: str = ""
    parity_service: str = ""
    capacity: int = 1
    domain: str = ""
    connected: bool = local(False, compare=False)
    heard_ns: int = local(0, compare=False)
    asked_ns: int = local(0, compare=False)
    missed_ns: int = local(0, compare=False)  # when the outage began, if this leader has never heard the host
    drained: int = 0  # number of places that were drained, or in which no further process may start
    lost: str = ""  # why it was declared lost; empty if it was not
    proven: bool = False  # its agent is proven dead
    held: tuple[HeldBefore, ...] = ()  # its snapshots when a rank last left it; only ranks report them otherwise
    notice: Notice = ""
    drained_ranks: frozenset[int] = frozenset()  # ranks that had the drained places; they may run elsewhere by now
    gpus: int = 0  # 0 if it has none, or they cannot be counted
    device: str = ""  # what its ranks train on: "cpu" or "gpu"; empty until one has chosen
    bad_devices: tuple[BadDevice, ...] = ()
    excluded: int = 0  # how many of the drained places were drained because its links keep failing
    parity: tuple[HeldParity, ...] = ()  # its parity when its ranks left after a stop notice
    awaits_checkpoint: bool = False  # it was released, but the remaining hosts can have no parity
    release: str = ""  # its version of Holdfast
    is_new: bool = False  # it has joined a running job, and none of its ranks has committed a step
    unfit: str = ""  # why it was turned away; empty if it was not

    @property
    def all_places(self) -> int:
        """The number of its places, good and bad. Unused GPUs count once a GPU is bad."""
        has_bad_gpu = any(not bad.device.startswith(PLACE) for bad in self.bad_devices)
        return max(self.capacity, self.gpus) if has_bad_gpu else self.capacity

    @property
    def places(self) -> int:
        """How many ranks it can run."""
        healthy = min(self.capacity, self.all_places - len(self.bad_devices)) if self.bad_devices else self.capacity
        return 0 if self.unfit else max(0, healthy - self.drained)

    @property
    def answers(self) -> bool:
        """Whether it is connected, and has sent a message since its liveness port was last probed."""
        return self.connected and self.asked_ns <= self.heard_ns


@dataclass(frozen=True, slots=True)
class ClusterState:
    """The state that every agent stores, so that any of them can hand it to the next leader."""

    number: int = 0
    generation: int = 0
    step: int = -1
    members: Mapping[int, int] = field(default_factory=dict)  # rank -> host
    incarnations: Mapping[int, int] = field(default_factory=dict)
    holders: Mapping[int, int] = field(default_factory=dict)  # rank -> host that runs it, or was assigned it
    hosts: tuple[Host, ...] = ()
    placements: tuple[pb.Placement, ...] = ()  # oldest first
    before: tuple[Mapping[int, int], ...] = ()  # rank -> host: memberships that may be in force instead of `members`
    term: Term = FIRST  # the term of the coordinator that sent it
    policy: RestartPolicy = RestartPolicy.REPLACE_ONE
    partitions: tuple[Partition, ...] = ()  # partitions under which snapshots may exist
    tie_epoch: int = 0  # grows when a leader gives up the casting vote; 0 if no rendezvous file breaks ties
    global_batches: tuple[GlobalBatch, ...] = ()  # those that the script's trainings keep
    lacks_parity: bool = False  # none of the placements is in use, as when only one host is left


GONE: Final = -1
"""Marks a rank in a ClusterChange that is no longer listed."""
_BY_RANK: Final = ("members", "incarnations", "holders")


@dataclass(frozen=True, slots=True)
class ClusterChange:
    """The difference from the previous cluster state that was sent on the same stream."""

    since: int
    """Number of the previous state."""
    news: ClusterState
    """The new state, with only the ranks and hosts that have changed."""
    placements: bool = False
    """Whether `news` contains the placements; otherwise they are unchanged. The same holds for `before`."""
    before: bool = False

    @staticmethod
    def of(old: ClusterState, new: ClusterState) -> ClusterChange:
        """The change that turns `old` into `new`."""
        parts: dict[str, Any] = {name: _differing(getattr(old, name), getattr(new, name)) for name in _BY_RANK}
        known = {host.index: host for host in old.hosts}
        parts["hosts"] = tuple(host for host in new.hosts if known.get(host.index) != host)
        same = {name: getattr(old, name) == getattr(new, name) for name in ("placements", "before")}
        parts |= {name: () for name, equal in same.items() if equal}
        return ClusterChange(old.number, replace(new, **parts), not same["placements"], not same["before"])

    def after(self, old: ClusterState) -> ClusterState:
        """Apply this change to `old`."""
        parts: dict[str, Any] = {}
        for name in _BY_RANK:
            entries = {**getattr(old, name), **getattr(self.news, name)}
            parts[name] = {rank: value for rank, value in sorted(entries.items()) if value != GONE}
        hosts = {host.index: host for host in (*old.hosts, *self.news.hosts)}
        parts["hosts"] = tuple(hosts.values())
        parts |= {name: getattr(old, name) for name in ("placements", "before") if not getattr(self, name)}
        return replace(self.news, **parts)


def _differing(old: Mapping[int, int], new: Mapping[int, int]) -> dict[int, int]:
    found = {rank: value for rank, value in new.items() if old.get(rank) != value}
    return found | dict.fromkeys(old.keys() - new.keys(), GONE)


def ping_timeout_ns(lease_ns: int) -> int:
    """How long a coordinator may take to answer a ping. An election after that still ends within the hosts' leases."""
    return lease_ns // 4


def newest(clusters: Iterable[ClusterState]) -> ClusterState:
    """The most recent state of the latest term."""
    return max(clusters, key=lambda cluster: (cluster.term, cluster.generation, cluster.number), default=ClusterState())


@dataclass(frozen=True, slots=True)
class AgentHello:
    """First message of an agent's stream: its host, the ranks that it runs, and the last cluster state that it got."""

    host: Host
    ranks: tuple[RankStarted, ...]
    world_size: int
    cluster: ClusterState = field(default_factory=ClusterState)
    promised: Term = FIRST
    outage_ns: int = 0  # time since the job last had a leader and no outage; a duration, because clocks differ


@dataclass(frozen=True, slots=True)
class Topology:
    """For the parity services: their addresses, and which host stores which parity."""

    number: int
    parity_services: Mapping[int, str]  # host -> HOST:PORT
    placement: pb.Placement | None = None
    replacements: Replacements | None = None
    me: int = local(-1)  # the receiving host


@dataclass(frozen=True, slots=True)
class WarmRanks:
    """The ranks of a host whose warm standbys are ready for a job of `world_size` ranks, and the memory they use."""

    ranks: tuple[int, ...] = ()
    world_size: int = 0
    private_bytes: int = 0


AgentMessage = (
    PlannedEnd
    | AgentHello
    | RankStarted
    | RankExited
    | Beat
    | AgentFailed
    | Promised
    | Acknowledged
    | Leaving
    | Retired
    | WarmRanks
    | Stalls
    | BatchFailed
)
AgentOrder = (
    AgentWelcome
    | Promise
    | Beat
    | ClusterState
    | ClusterChange
    | Topology
    | Adopt
    | Retire
    | KillRank
    | CheckDevice
    | Announce
    | InjectOrder
    | StopJob
    | JobDone
)


# ---- placements --------------------------------------------------------------------------------


def placement_message(placement: Placement) -> pb.Placement:
    """Encode a placement. Chunks are sent by index, which takes a third of the space of their byte ranges."""
    return pb.Placement(
        number=placement.number,
        k=placement.k,
        m=placement.m,
        chunk=placement.chunk,
        stripes=[
            pb.Stripe(
                chunks=[number for one in stripe.data for number in (one.slot, one.start // placement.chunk)],
                parity=stripe.parity,
            )
            for stripe in placement.stripes
        ],
        slots=[to_proto(slot) for slot in placement.slots],
        hosts=[to_proto(host) for host in placement.hosts],
        warnings=placement.warnings,
    )


def placement_of(message: pb.Placement) -> Placement:
    """Inverse of `placement_message`."""
    slots = tuple(of_proto(SlotInfo, slot) for slot in message.slots)
    known = {slot.slot: slot for slot in slots}
    stripes = tuple(
        make_stripe(
            number,
            [(known[slot], index) for slot, index in zip(one.chunks[::2], one.chunks[1::2], strict=True)],
            list(one.parity),
            message.chunk,
        )
        for number, one in enumerate(message.stripes)
    )
    hosts = tuple(of_proto(HostInfo, host) for host in message.hosts)
    return Placement(
        message.number, message.k, message.m, message.chunk, stripes, slots, hosts, tuple(message.warnings)
    )
