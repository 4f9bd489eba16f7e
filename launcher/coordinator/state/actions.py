"""Actions that events return and protocol.py carries out, in addition to messages from proto/messages/."""

from dataclasses import dataclass

from holdfast.proto.messages.agent import Adopt, AgentWelcome, Announce, JobDone, Retire, StopJob
from holdfast.proto.messages.rank import Addresses, Fence, Form, PlannedEnd, RetentionDecision
from holdfast.proto.messages.stalls import CheckDevice, KillRank

from ...messages import ClusterState, Topology


@dataclass(frozen=True, slots=True)
class Record:
    """Append a line to the event log, from which the coordinator also restarts."""

    event: dict[str, object]


@dataclass(frozen=True, slots=True)
class Probe:
    """Try to connect to the liveness port of a host."""

    host: int
    liveness_port: str


@dataclass(frozen=True, slots=True)
class Publish:
    """Send the newest cluster state to all agents, and the parity topology to the agents of `hosts`."""

    cluster: ClusterState
    topology: Topology
    hosts: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class StepDown:
    """Stop leading, because this coordinator has lost its quorum."""

    reason: str


Action = (
    Fence
    | Form
    | Addresses
    | RetentionDecision
    | PlannedEnd
    | StopJob
    | Record
    | Announce
    | JobDone
    | AgentWelcome
    | Probe
    | Adopt
    | Retire
    | KillRank
    | CheckDevice
    | Publish
    | StepDown
)
