"""What agents and coordinators tell each other that knows of hosts; all the rest is in proto/messages.py. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Final, Literal

from holdfast.ckpt.parity.placement.redundancy import (
    HostInfo,
    Placement,
    SlotInfo,
    make_stripe,
    replica_sets,
)
from holdfast.proto.codec import of_proto, to_proto
from holdfast.proto.gen import control_pb2 as pb
from holdfast.proto.messages import (
    Adopt,
    AgentFailed,
    AgentWelcome,
    Announce,
    Beat,
    HeldBefore,
    InjectOrder,
    JobDone,
    Learnt,
    Leaving,
    Promise,
    Promised,
    RankExited,
    RankStarted,
    Retire,
    Retired,
    StopJob,
    Term,
    local,
)
from holdfast.proto.plan import Partition

BEAT_NS = 250_000_000
"""How often agent and coordinator say that they are there."""
SILENT_NS = 4 * BEAT_NS
"""A host that said nothing for so long is asked."""
LEASE_NS: Final = 6_000_000_000
"""Of a host that is perhaps only cut off, unless --host-lease says otherwise."""

FIRST: Final = Term()
"""Of the first coordinator."""

Notice = Literal["", "heard", "draining", "released", "refused"]
"""How far a host is with its stop notice. "released": the job needs nothing of it any more. "refused": too few hosts
would stay, so it stops as a host of a fixed-size job does."""


@dataclass(slots=True)
class Host:
    """One host of the job, as its agent described it."""

    index: int
    name: str = ""
    address: str = ""
    liveness_port: str = ""
    coordinator: str = ""
    protector: str = ""
    capacity: int = 1
    domain: str = ""
    connected: bool = local(False, compare=False)
    heard_ns: int = local(0, compare=False)
    asked_ns: int = local(0, compare=False)
    drained: int = 0  # places that are not to be used: their device is gone, or is wanted elsewhere
    lost: str = ""  # why it was given up
    proven: bool = False  # its agent's death is certain
    held: tuple[HeldBefore, ...] = ()  # its snapshots when a rank last left it: without ranks nobody reports them
    notice: Notice = ""
    drained_ranks: frozenset[int] = frozenset()  # ranks that had the drained places; they may run elsewhere by now

    @property
    def answers(self) -> bool:
        """Whether it is connected, and has not been silent for so long that its liveness port was tried."""
        return self.connected and self.asked_ns <= self.heard_ns


@dataclass(frozen=True, slots=True)
class ClusterState:
    """What every agent knows, so that any of them can start the next coordinator."""

    number: int = 0
    generation: int = 0
    step: int = -1
    members: Mapping[int, int] = field(default_factory=dict)  # rank -> host
    incarnations: Mapping[int, int] = field(default_factory=dict)
    holders: Mapping[int, int] = field(default_factory=dict)  # rank -> host that has it, or was given it
    hosts: tuple[Host, ...] = ()
    placements: tuple[pb.Placement, ...] = ()  # oldest first
    before: tuple[Mapping[int, int], ...] = ()  # rank -> host: memberships that may be in force instead of `members`
    term: Term = FIRST  # of the coordinator that tells it
    together: bool = False  # the ranks are of a script with a loop of its own: if one is lost, all start anew
    partitions: tuple[Partition, ...] = ()  # under which there may be snapshots


GONE: Final = -1
"""In a change: that rank is not listed any more."""
_BY_RANK: Final = ("members", "incarnations", "holders")


@dataclass(frozen=True, slots=True)
class ClusterChange:
    """To an agent that was told another cluster state on the same stream: what is new since then."""

    since: int
    """Number of that one."""
    news: ClusterState
    """As it is now, but of ranks and hosts only those of which something else is true."""
    placements: bool = False
    """Whether they are in it: else they are the same. So for `before`."""
    before: bool = False

    @staticmethod
    def of(old: ClusterState, new: ClusterState) -> ClusterChange:
        """What makes the new one of the old one."""
        parts: dict[str, Any] = {name: _differing(getattr(old, name), getattr(new, name)) for name in _BY_RANK}
        known = {host.index: host for host in old.hosts}
        parts["hosts"] = tuple(host for host in new.hosts if known.get(host.index) != host)
        same = {name: getattr(old, name) == getattr(new, name) for name in ("placements", "before")}
        parts |= {name: () for name, equal in same.items() if equal}
        return ClusterChange(old.number, replace(new, **parts), not same["placements"], not same["before"])

    def after(self, old: ClusterState) -> ClusterState:
        """What was told, to whom the old one was told."""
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


def newest(clusters: Iterable[ClusterState]) -> ClusterState:
    """The one that counts: of the latest coordinator, and of that one's the last."""
    return max(clusters, key=lambda cluster: (cluster.term, cluster.generation, cluster.number), default=ClusterState())


@dataclass(frozen=True, slots=True)
class AgentHello:
    """First message of an agent's stream: who it is, which processes hold a rank there now, and what it was told."""

    host: Host
    ranks: tuple[RankStarted, ...]
    world_size: int
    cluster: ClusterState = field(default_factory=ClusterState)
    promised: Term = FIRST


@dataclass(frozen=True, slots=True)
class Topology:
    """For all protectors: who is where, and who keeps whose parity."""

    number: int
    protectors: Mapping[int, str]  # host -> HOST:PORT
    placement: pb.Placement | None = None
    me: int = local(-1)  # the host that it came to


AgentMessage = AgentHello | RankStarted | RankExited | Beat | AgentFailed | Promised | Learnt | Leaving | Retired
AgentOrder = (
    AgentWelcome
    | Promise
    | Beat
    | ClusterState
    | ClusterChange
    | Topology
    | Adopt
    | Retire
    | Announce
    | InjectOrder
    | StopJob
    | JobDone
)


# ---- placements --------------------------------------------------------------------------------


def placement_message(placement: Placement) -> pb.Placement:
    """As the control plane carries it: chunks by index, which is a third of the length of their ranges."""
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
    """The placement that a coordinator made."""
    slots = tuple(of_proto(SlotInfo, slot) for slot in message.slots)
    known, sets = {slot.slot: slot for slot in slots}, replica_sets(slots)
    stripes = tuple(
        make_stripe(
            number,
            [(known[slot], index) for slot, index in zip(one.chunks[::2], one.chunks[1::2], strict=True)],
            list(one.parity),
            message.chunk,
            sets,
        )
        for number, one in enumerate(message.stripes)
    )
    hosts = tuple(of_proto(HostInfo, host) for host in message.hosts)
    return Placement(
        message.number, message.k, message.m, message.chunk, stripes, slots, hosts, tuple(message.warnings)
    )
