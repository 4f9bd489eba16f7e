"""Ranks reach the leader transparently through the coordinator of their own host."""

import asyncio
import gc
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import grpc
import grpc.aio
import psutil
import pytest

from holdfast.launcher.coordinator.job import Job
from holdfast.launcher.coordinator.rpc.protocol import CoordinatorProtocol
from holdfast.launcher.coordinator.rpc.server import Control
from holdfast.launcher.event_log import EventLog
from holdfast.proto.gen import control_pb2 as pb
from holdfast.proto.gen import control_pb2_grpc
from holdfast.proto.messages.rank import Fence, Form, Hello, Join, RankOrder
from holdfast.proto.net.channel import LEADER_HEADER
from holdfast.proto.net.codec import body_of, envelope
from holdfast.proto.net.tls.channels import add_port, open_async_channel

DEADLINE_S = 20.0


@asynccontextmanager
async def coordinator(folder: Path, job: Job | None) -> AsyncIterator[CoordinatorProtocol]:
    protocol, server = CoordinatorProtocol(2, job, {}), grpc.aio.server()
    control = Control("job", protocol, EventLog(folder / f"{job is None}"), "t")
    control_pb2_grpc.add_ControlServicer_to_server(control, server)
    protocol.address = f"127.0.0.1:{add_port(server, '127.0.0.1:0', 't')}"
    await server.start()
    try:
        yield protocol
    finally:
        control.end_sessions()
        await server.stop(grace=0)


class Rank:
    def __init__(self, rank: int, by: str, leader: str) -> None:
        self._channel = open_async_channel(by, "t")
        self.rank = rank
        self.call: Any = control_pb2_grpc.ControlStub(self._channel).RankSession(metadata=[(LEADER_HEADER, leader)])

    async def say(self, message: Any) -> None:
        await self.call.write(envelope(pb.RankMessage, message))

    async def on_message(self) -> Any:
        return body_of(RankOrder, await self.call.read())


def run(work: Any) -> None:
    asyncio.run(asyncio.wait_for(work, DEADLINE_S))


def test_ranks_join_through_their_hosts_coordinator_and_their_disconnects_are_noticed(tmp_path: Path) -> None:
    async def work() -> None:
        job = Job(2)
        async with coordinator(tmp_path, job) as leader, coordinator(tmp_path, None) as standby:
            ranks = [Rank(rank, standby.address, leader.address) for rank in (0, 1)]
            for rank in ranks:
                await rank.say(Hello(rank.rank, 0, 1, 0, 2))
                assert isinstance(await rank.on_message(), Fence)
            for rank in ranks:
                await rank.say(Join(rank.rank, -1, (rank.rank,), {}, generation=1))
            assert [type(await rank.on_message()) for rank in ranks] == [Form, Form]
            ranks[0].call.cancel()
            while job.ranks[0].connected:
                await asyncio.sleep(0.001)
            assert job.ranks[1].connected

    run(work())


def test_a_rank_that_does_not_belong_to_the_job_gets_the_refusal(tmp_path: Path) -> None:
    async def work() -> None:
        async with coordinator(tmp_path, Job(2)) as leader, coordinator(tmp_path, None) as standby:
            rank = Rank(5, standby.address, leader.address)
            await rank.say(Hello(5, 0, 1, 0, 9))
            with pytest.raises(grpc.aio.AioRpcError, match="does not belong"):
                await rank.on_message()

    run(work())


def test_the_ranks_streams_end_when_the_leader_is_gone(tmp_path: Path) -> None:
    async def work() -> None:
        async with coordinator(tmp_path, None) as standby:
            async with coordinator(tmp_path, Job(2)) as leader:
                rank = Rank(0, standby.address, leader.address)
                await rank.say(Hello(0, 0, 1, 0, 2))
                assert isinstance(await rank.on_message(), Fence)
            assert await rank.call.read() is grpc.aio.EOF

    run(work())


def test_the_connection_to_the_leader_closes_with_the_hosts_last_rank(tmp_path: Path) -> None:
    async def work() -> None:
        async with coordinator(tmp_path, Job(2)) as leader, coordinator(tmp_path, None) as standby:
            port = int(leader.address.rpartition(":")[2])
            rank = Rank(0, standby.address, leader.address)
            await rank.say(Hello(0, 0, 1, 0, 2))
            assert isinstance(await rank.on_message(), Fence)
            rank.call.cancel()
            while any(line.raddr and line.raddr.port == port for line in psutil.Process().net_connections()):
                await asyncio.sleep(0.01)

    gc.disable()  # as a coordinator nearly does
    try:
        run(work())
    finally:
        gc.enable()
