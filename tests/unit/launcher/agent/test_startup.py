"""The individual deadlines of a job's start-up. sim/test_startup.py tests complete start-ups."""

import queue
import socket
import threading

import pytest

from holdfast.ckpt.ipc.sockets import has_ended, listen
from holdfast.launcher.agent.control.liveness_port import LivenessPort
from holdfast.launcher.agent.control.protocol import AgentProtocol, Ping
from holdfast.launcher.agent.control.startup_deadlines import StartupDeadlines
from holdfast.launcher.agent.event_loop import Loop
from holdfast.launcher.agent.rendezvous.store_deadlines import disconnect_from, join_timeout_s
from holdfast.launcher.messages import ClusterState, Host
from holdfast.proto.net.address import split

S = 1_000_000_000


def overdue(seconds, hosts, *, heard=True, managed=False, members=None):
    """The verdict after `seconds` in the given state, in a job of two hosts with --host-wait 30."""
    deadlines = StartupDeadlines(0, hosts=2, wait_ns=30 * S, lease_ns=6 * S)
    cluster = ClusterState(hosts=hosts, members=members or {})
    assert not deadlines.overdue(0, cluster, heard_ns=0, managed=managed)
    return deadlines.overdue(seconds * S, cluster, heard_ns=seconds * S * heard, managed=managed)


def test_each_wait_ends_at_its_deadline_and_not_before():
    both, lost = (Host(0), Host(1)), (Host(0), Host(1, "b", lost="its agent is gone"))
    assert not overdue(15, (), heard=False)
    assert "coordinator has been silent" in overdue(16, (), heard=False)
    assert not overdue(30, (Host(0), Host(2)))
    assert "host 1 did not connect" in overdue(31, (Host(0), Host(2))), "a spare does not stand in for it"
    assert not overdue(30, lost)
    assert "host 1 (b) was lost" in overdue(31, lost)
    assert not overdue(9999, lost, managed=True), "its ranks restart elsewhere"
    assert not overdue(9999, both), "ranks may load data for as long as they like"
    assert not overdue(9999, both, heard=False, members={0: 0, 1: 1}), "others can take over by now"


def test_a_host_counts_as_lost_until_it_is_back():
    deadlines = StartupDeadlines(0, hosts=2, wait_ns=30 * S, lease_ns=6 * S)
    hosts = (Host(0, liveness_port="a:1"), Host(1, "b", liveness_port="b:1", lost="silent"))
    assert "host 1 (b) was lost" in deadlines.lost_host(S, ClusterState(hosts=hosts), heard_ns=S)
    assert not deadlines.lost_host(S, ClusterState(hosts=(*hosts, Host(2, liveness_port="b:1"))), heard_ns=S)
    assert not deadlines.lost_host(S, ClusterState(hosts=hosts[:1]), heard_ns=S), "it may still be starting"


@pytest.mark.parametrize(
    ("backend", "conf", "seconds"),
    [
        ("static", "", 900),
        ("static", "join_timeout=5, timeout=7", 7),
        ("c10d", "timeout=7", 600),
        ("c10d", "timeout=7,join_timeout=5", 5),
        ("c10d", "join_timeout=soon", 600),
    ],
)
def test_the_join_timeout_is_the_one_that_the_backend_reads(backend, conf, seconds):
    assert join_timeout_s(backend, conf) == seconds


def test_only_the_connections_to_the_rendezvous_are_shut_down():
    (store, endpoint), (other, elsewhere) = listen("127.0.0.1"), listen("127.0.0.1")
    with (
        store,
        other,
        socket.create_connection(split(endpoint)) as ours,
        socket.create_connection(split(elsewhere)) as kept,
    ):
        waiting = threading.Thread(target=ours.recv, args=(1,), daemon=True)
        waiting.start()
        disconnect_from(endpoint)
        waiting.join(30.0)
        assert (waiting.is_alive(), has_ended(ours), has_ended(kept)) == (False, True, False)


def test_the_liveness_port_passes_on_the_address_that_a_probe_leaves():
    heard = queue.SimpleQueue()
    loop = Loop(heard.put)
    port = LivenessPort(loop, "127.0.0.1", heard.put)
    loop.start()
    try:
        with socket.create_connection(split(port.address)), socket.create_connection(split(port.address)) as probe:
            probe.sendall(b"leader:1")
            assert heard.get(timeout=30.0) == "leader:1", "a silent caller does not block others"
    finally:
        loop.stop()
        port.close()


def test_an_agent_follows_a_probe_only_to_a_coordinator_of_its_job():
    protocol = AgentProtocol(Host(0), 2, lambda: 0.0)
    protocol.cluster = ClusterState(hosts=(Host(0, coordinator="own:1"), Host(1, coordinator="other:1")))
    assert protocol.on_probed("stranger:1") == []
    assert protocol.on_probed("other:1") == [Ping("other:1")]
