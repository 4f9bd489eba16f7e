"""What the coordinator decides, besides messages of its own (proto/messages.py): values for protocol.py."""

from __future__ import annotations

from dataclasses import dataclass

from holdfast.proto.messages import Addresses, Adopt, Announce, Fence, Form, JobDone, Keep, Retire, StopJob

from ..messages import ClusterState, Topology


@dataclass(frozen=True, slots=True)
class Record:
    """One line of the event record; also the coordinator's log."""

    event: dict[str, object]


@dataclass(frozen=True, slots=True)
class WelcomeAgent:
    """To one agent: the number of its host; `fenced`: it was given up, and its ranks must end."""

    host: int
    fenced: bool = False


@dataclass(frozen=True, slots=True)
class Probe:
    """Try the liveness port of a host."""

    host: int
    liveness_port: str


@dataclass(frozen=True, slots=True)
class Tell:
    """To all agents: the newest cluster state; to those of `hosts`, for their protectors: who keeps whose parity."""

    cluster: ClusterState
    topology: Topology
    hosts: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class StepDown:
    """This coordinator has no quorum any more: it is in charge of nothing."""

    reason: str


Action = (
    Fence
    | Form
    | Addresses
    | Keep
    | StopJob
    | Record
    | Announce
    | JobDone
    | WelcomeAgent
    | Probe
    | Adopt
    | Retire
    | Tell
    | StepDown
)
