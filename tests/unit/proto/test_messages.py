"""Every control-plane value survives the round trip through its protobuf message."""

import subprocess
import sys
from dataclasses import fields, replace
from typing import Any, get_args

import pytest

from holdfast.ckpt.parity.placement.place import place
from holdfast.ckpt.parity.placement.redundancy import HostInfo, Redundancy, SlotInfo
from holdfast.launcher.coordinator import dispatch
from holdfast.launcher.coordinator.job import Job
from holdfast.launcher.coordinator_client import state_of
from holdfast.launcher.messages import (
    AgentHello,
    AgentMessage,
    AgentOrder,
    ClusterChange,
    ClusterState,
    Host,
    Topology,
    placement_message,
    placement_of,
)
from holdfast.proto.gen import control_pb2 as pb
from holdfast.proto.messages.agent import RankStarted, StopJob, Term
from holdfast.proto.messages.rank import (
    Address,
    Addresses,
    Committed,
    Fence,
    Fetched,
    Form,
    HeldParity,
    Join,
    Participant,
    RankMessage,
    RankOrder,
    Restored,
    Source,
    TrainerJoin,
)
from holdfast.proto.messages.replacements import Replacements
from holdfast.proto.net.codec import body_of, envelope

STREAMS = (
    (pb.RankMessage, RankMessage),
    (pb.RankOrder, RankOrder),
    (pb.AgentMessage, AgentMessage),
    (pb.AgentOrder, AgentOrder),
)
PLACEMENT = place(
    tuple(SlotInfo(slot, slot, 70_000 + slot) for slot in range(4)),
    tuple(HostInfo(host, f"rack{host}") for host in range(4)),
    Redundancy(2, 2),
    7,
)
CLUSTER = ClusterState(
    number=7,
    generation=3,
    step=41,
    members={0: 0, 1: 1},
    incarnations={0: 2, 1: 1},
    holders={0: 0, 1: -1},
    hosts=(Host(0, "a", "10.0.0.1", "10.0.0.1:1"), Host(1, "b", lost="silent", proven=True)),
    placements=(placement_message(PLACEMENT),),
    before=({0: 0, 1: 2}, {}),
    term=Term(4, "10.0.0.1:2"),
)
JOIN = Join(
    1,
    -1,
    (1, 3),
    {1: frozenset({4, 5}), 3: frozenset()},
    frozenset({40}),
    generation=3,
    incarnation=2,
    parity=(HeldParity(7, 0, 1, frozenset({4, 5})),),
    of_trainer=TrainerJoin(layers={2: "block"}),
)
FORM = Form(3, (Participant(0, 0, 0, Source("live")), Participant(1, 2, 1, Source("peer", peer=3))), 5, placement=7)


@pytest.mark.parametrize(
    ("kind", "kinds", "value"),
    [
        (pb.RankMessage, RankMessage, JOIN),
        (pb.RankMessage, RankMessage, Address(3, b"\xff\x00")),
        (pb.RankMessage, RankMessage, Restored(3, 5, (Fetched("peer", 8, 2), Fetched("disk")), "averaged", 6, 70)),
        (pb.RankMessage, RankMessage, Committed(3, 6, 0.25, True)),
        (pb.RankOrder, RankOrder, FORM),
        (pb.RankOrder, RankOrder, Addresses(3, {1: b"\xff"})),
        (pb.AgentMessage, AgentMessage, AgentHello(Host(-1, "a"), (RankStarted(0, 1, 9),), 2, CLUSTER, Term(5, "x"))),
        (pb.AgentOrder, AgentOrder, CLUSTER),
        (pb.AgentOrder, AgentOrder, Topology(8, {0: "a:1"})),
        (pb.AgentOrder, AgentOrder, Topology(8, {0: "a:1"}, None, Replacements(3, {1: 0}, (1,), 2))),
        (pb.AgentOrder, AgentOrder, Topology(8, {0: "a:1"}, placement_message(PLACEMENT))),
    ],
    ids=lambda value: type(value).__name__,
)
def test_a_decoded_value_equals_the_encoded_one(kind: Any, kinds: Any, value: object) -> None:
    sent = kind.FromString(envelope(kind, value).SerializeToString())
    assert body_of(kinds, sent) == value


def test_recipients_are_not_sent() -> None:
    sent = envelope(pb.RankOrder, Fence(3, "rank 1 lost", ranks=(0, 2)))
    assert body_of(RankOrder, sent) == Fence(3, "rank 1 lost")
    assert body_of(AgentOrder, envelope(pb.AgentOrder, StopJob(1, "no room", but=2))).but == -1


def test_an_empty_message_decodes_to_none() -> None:
    assert body_of(RankOrder, pb.RankOrder()) is None


@pytest.mark.parametrize(("kind", "kinds"), STREAMS)
def test_every_message_of_a_stream_has_a_value_with_its_fields(kind: Any, kinds: Any) -> None:
    bodies = {one.message_type.name: one.message_type for one in kind.DESCRIPTOR.oneofs_by_name["body"].fields}
    values = {value.__name__: value for value in get_args(kinds)}
    assert bodies.keys() == values.keys()
    for name, value in values.items():
        sent = {one.name for one in fields(value) if one.metadata.get("sent", True)}
        assert sent == {one.name for one in bodies[name].fields}, name


def test_a_placement_comes_back_from_its_message() -> None:
    assert placement_of(placement_message(PLACEMENT)) == PLACEMENT


def test_the_status_reply_has_all_fields_of_the_job_in_order() -> None:
    job = Job(2)
    dispatch.on_agent_hello(job, 1, Host(-1, "a", domain="rack"), [(0, 0, 5), (1, 0, 6)])
    state = dispatch.status(job) | {"tls_options": "--encrypt-transfers", "seed": "5e"}  # which the server adds
    shown = state_of(pb.StatusReply(job="j", **state))
    del shown["loss"], state["loss"]  # still NaN, which equals nothing
    assert shown == {"job": "j", **state}
    assert list(shown) == ["job", *state]
    assert state_of(pb.StatusReply(job="j", standby=True)) == {"job": "j", "standby": True}


def test_a_coordinator_starts_without_torch() -> None:
    code = "import sys, holdfast.launcher.coordinator.__main__; sys.exit('torch' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0


def test_an_agent_that_has_a_cluster_state_needs_only_the_changes() -> None:
    host = Host(2, "c", "10.0.0.3")
    later = replace(CLUSTER, number=9, step=42, members={0: 0, 2: 2}, incarnations={0: 3, 1: 1}, before=())
    later = replace(later, hosts=(*CLUSTER.hosts, host))
    change = ClusterChange.of(CLUSTER, later)
    assert (change.news.hosts, change.news.placements, change.news.incarnations) == ((host,), (), {0: 3})
    sent = pb.AgentOrder.FromString(envelope(pb.AgentOrder, change).SerializeToString())
    assert body_of(AgentOrder, sent).after(CLUSTER) == replace(later, holders={0: 0})
