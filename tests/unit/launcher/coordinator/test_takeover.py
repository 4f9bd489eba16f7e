"""Real coordinators and agent sessions over gRPC, in one process: the first generation, a takeover and a fence.

This covers transport errors: messages that are lost, invented, reordered or sent on the wrong stream. Decisions are
tested in test_quorum.py and test_job.py, and complete histories in sim/test_hosts.py.
"""

import asyncio
import socket
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import grpc.aio
import pytest

from holdfast.launcher.agent.control.client import CoordinatorSession, Hooks
from holdfast.launcher.coordinator.job import Job
from holdfast.launcher.coordinator.rpc.protocol import CoordinatorProtocol, Output, Send
from holdfast.launcher.coordinator.rpc.server import Control
from holdfast.launcher.event_log import EventLog
from holdfast.launcher.messages import Host
from holdfast.proto.gen import control_pb2_grpc
from holdfast.proto.messages.agent import RankStarted, Term
from holdfast.proto.messages.rank import Form, Hello, Join, RankMessage
from holdfast.proto.net.tls.channels import add_port

from support.waiting import wait_for

HOSTS = 3
LEASE_NS = 30 * 10**9
DEADLINE_S = 30.0


class Noting(Control):
    """A real service that also records the Forms that it sends."""

    def __init__(self, job: Job | None) -> None:
        super().__init__("job", CoordinatorProtocol(HOSTS, job, {"lease_ns": LEASE_NS}), EventLog(None))
        self.forms: list[Form] = []

    def _carry(self, outputs: Iterable[Output]) -> None:
        outputs = list(outputs)
        self.forms += [one.order for one in outputs if isinstance(one, Send) and isinstance(one.order, Form)]
        super()._carry(outputs)


class Cluster:
    """Three hosts: a coordinator each, served by one loop, and a session each; host 0 leads."""

    def __init__(self) -> None:
        self.loop = asyncio.new_event_loop()
        self.thread = threading.Thread(target=self.loop.run_forever, daemon=True)
        self.thread.start()
        self.ports = [socket.create_server(("127.0.0.1", 0)) for _ in range(HOSTS)]
        self.controls: list[Noting] = []
        self.servers: list[Any] = []
        self.sessions: list[CoordinatorSession] = []
        self.ranks: list[asyncio.Queue[Any]] = [asyncio.Queue() for _ in range(HOSTS)]
        for index in range(HOSTS):
            self.on_loop(self._serve(index))
        for index in range(HOSTS):
            me = Host(
                index,
                f"host{index}",
                liveness_port=self.liveness_port(index),
                coordinator=self.controls[index].protocol.address,
            )
            session = CoordinatorSession(me=me, token="t", world_size=HOSTS, hooks=Hooks(on_order=lambda order: None))
            session.send(RankStarted(index, 0, 1))
            session.start(self.controls[0].protocol.address)
            self.sessions.append(session)

    def liveness_port(self, index: int) -> str:
        return f"127.0.0.1:{self.ports[index].getsockname()[1]}"

    async def _serve(self, index: int) -> None:
        control = Noting(Job(HOSTS, lease_ns=LEASE_NS) if index == 0 else None)
        server = grpc.aio.server()
        control_pb2_grpc.add_ControlServicer_to_server(control, server)
        control.protocol.address = f"127.0.0.1:{add_port(server, '127.0.0.1:0', 't')}"
        await server.start()
        self.controls.append(control)
        self.servers.append(server)

    def on_loop(self, work: Any) -> Any:
        return asyncio.run_coroutine_threadsafe(work, self.loop).result(DEADLINE_S)

    def on_message(self, control: Noting, rank: int, message: RankMessage) -> None:
        """Deliver a message as if the rank had sent it on its own stream."""

        async def on_loop() -> None:
            control._carry(control.protocol.on_message(time.monotonic_ns(), self.ranks[rank], message))

        self.on_loop(on_loop())

    def lose(self, index: int) -> None:
        self.sessions[index].close()
        self.ports[index].close()
        self.on_loop(self._stop(index))

    async def _stop(self, index: int) -> None:
        self.controls[index].end_sessions()
        await self.servers[index].stop(0)

    def close(self) -> None:
        for session in self.sessions:
            session.close()
        for server in self.servers:
            self.on_loop(server.stop(0))
        self.loop.call_soon_threadsafe(self.loop.stop)
        self.thread.join(DEADLINE_S)
        for liveness_port in self.ports:
            liveness_port.close()


def until(ready: Callable[[], Any], what: str) -> None:
    """Poll until `ready()`. The state changes in other threads, which offer no event to wait for."""
    wait_for(ready, DEADLINE_S, what, pause_s=0.01)


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    made = Cluster()
    yield made
    made.close()


def test_agents_acknowledge_members_before_ranks_act_elect_the_next_leader_and_return_after_a_fence(
    cluster: Cluster,
) -> None:
    leader = cluster.controls[0]
    first, second = leader.protocol, cluster.controls[1].protocol
    until(lambda: len(first.agents) == HOSTS, "agents")
    for rank in range(HOSTS):
        cluster.on_message(leader, rank, Hello(rank, 0, 1, rank, HOSTS))
    for rank in range(HOSTS):
        held = {rank: frozenset({5})}
        cluster.on_message(leader, rank, Join(rank, 5, (rank,), held, generation=1, until=9, image_bytes=1000))
    until(lambda: leader.forms, "Form")
    assert all(session._protocol.cluster.members for session in cluster.sessions), "each has it, or else no Form"
    until(lambda: all(not session._protocol.cluster.before for session in cluster.sessions), "word that it stands")

    cluster.lose(0)
    until(lambda: {s.address for s in cluster.sessions[1:]} == {second.address}, "takeover")
    assert second.job is not None
    assert second.job.term == Term(1, second.address)
    assert [session._protocol.promised for session in cluster.sessions[1:]] == [second.job.term] * 2
    until(lambda: second.job is not None and second.job.book.all[0].lost, "news of the lost host")

    cluster.sessions[2].fenced()
    until(lambda: cluster.sessions[2]._protocol.me.index == 3, "a new number")
    until(lambda: second.job is not None and second.job.book.all[2].lost == "it terminated its own ranks", "its ranks")
    assert second.job.book.reachable(time.monotonic_ns()) == {1, 2, 3}
