"""Measure the coordinator's cost of one rank failure in a large job, until every rank has its resume instructions.

The real coordinator process talks over gRPC to emulated hosts, which run in a few processes. An emulated rank computes
nothing: it sends a Join when its generation ends, and is finished when it receives its Form with the addresses that it
needs. A round starts when an agent reports that a rank exited, and the replacement connects immediately.

Bytes are message sizes without HTTP/2 framing. `alone_ms` is the CPU time of all the coordinator's threads, which
approximates the time on a dedicated machine; `wall_ms` also includes waiting for the emulated ranks. `start_ms` is the
coordinator's CPU time until the first generation has formed. Goals at 1,024 ranks: 150 ms and 4 kB per rank.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import json
import multiprocessing
import os
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from multiprocessing.connection import Connection
from typing import Any, Final

import grpc.aio
import psutil

from holdfast.benchmarks.harness.lockstep import cpu_s
from holdfast.benchmarks.harness.rows import Line, exec_row, option, row
from holdfast.benchmarks.testing.report import spread
from holdfast.launcher.coordinator.rpc.relay import TOGETHER_S, Batch
from holdfast.launcher.messages import AgentHello, Host
from holdfast.launcher.options import JobOptions
from holdfast.proto.gen import control_pb2 as pb
from holdfast.proto.ids import NO_STEP
from holdfast.proto.messages.agent import RankExited, RankStarted
from holdfast.proto.messages.rank import Committed, Hello, Join, LayerCost, Restored, TrainerJoin
from holdfast.proto.net.codec import envelope
from holdfast.proto.net.tls.channels import call_metadata, open_async_channel
from holdfast.proto.planning.plan import Stage

ON_HOST: Final = 8
REPLICAS: Final = 8
LAYERS: Final = 2
"""Layers per stage."""
IMAGE_BYTES: Final = 1 << 28
"""Size of one rank's snapshot, which is an eighth of its stage's state."""
STEP: Final = 1000
TOKEN: Final = "scale"
ADDRESS_BYTES: Final = 30
"""Size of a rank's network address."""


class Stream:
    """The connection of one emulated process. It counts the bytes sent and received."""

    def __init__(self, address: str, method: str, traffic: Counter[str]) -> None:
        own = ("grpc.use_local_subchannel_pool", 1)
        self._channel = open_async_channel(address, TOKEN, [own])
        self._call = self._channel.stream_stream(f"/holdfast.v1.Control/{method}")(metadata=call_metadata(TOKEN))
        self._name, self._traffic = method, traffic
        self._closed, self._writing = False, asyncio.Lock()

    async def write(self, message: Any) -> None:
        data = message.SerializeToString()
        self._traffic[f"{self._name} up"] += len(data)
        async with self._writing:  # gRPC allows one write at a time
            await self._call.write(data)

    async def read(self, kind: Any) -> Any:
        """Return the next message, or None when the stream has ended."""
        try:
            data = await self._call.read()
        except (asyncio.CancelledError, grpc.aio.AioRpcError):
            if not self._closed:
                raise
            return None
        if data is grpc.aio.EOF:
            return None
        self._traffic[f"{self._name} down"] += len(data)
        return kind.FromString(data)

    async def close(self) -> None:
        """Drop the connection, as a killed process does."""
        self._closed = True
        await self._channel.close()


class Relayed:
    """Emulates a host's relay, which multiplexes all of its ranks onto one stream."""

    def __init__(self, stream: Stream) -> None:
        self._stream, self._pending, self._numbers = stream, Batch(), itertools.count(1)
        self.lines: dict[int, Rank] = {}

    def open(self, rank: Rank) -> Channel:
        """Connect a rank."""
        number = next(self._numbers)
        self.lines[number] = rank
        return Channel(self, number)

    def put(self, number: int, message: Any) -> None:
        """Queue a message. None closes the rank's line."""
        self._pending.put(pb.RelayedMessage(line=number, message=message))

    async def send(self) -> None:
        """Send the ranks' messages in batches, indefinitely."""
        while True:
            said = await self._pending.taken()
            await asyncio.sleep(TOGETHER_S)
            await self._stream.write(pb.HostMessages(messages=[*said, *self._pending.rest()]))

    async def receive(self) -> None:
        """Deliver the coordinator's messages to the ranks."""
        while (batch := await self._stream.read(pb.HostOrders)) is not None:
            for told in batch.orders:
                for number in told.lines:
                    if number in self.lines and (answer := self.lines[number].read(told.order)) is not None:
                        self.put(number, answer)


@dataclass(frozen=True)
class Channel:
    """One rank's channel within its host's stream."""

    host: Relayed
    number: int

    async def write(self, message: Any) -> None:
        """Queue a message for the host's next batch."""
        self.host.put(self.number, message)

    async def close(self) -> None:
        """Close the channel, as a killed process does."""
        del self.host.lines[self.number]
        self.host.put(self.number, None)


def linked(rank: int, peers: tuple[int, ...], world_size: int) -> tuple[int, ...]:
    """Return a rank's peers: its replicas, the adjacent stages, and its partners in the collectives."""
    others = {*peers, rank - REPLICAS, rank + REPLICAS, *(rank ^ 1 << k for k in range(world_size.bit_length() - 1))}
    return tuple(sorted(other for other in others - {rank} if 0 <= other < world_size))


def report(rank: int, incarnation: int, world_size: int) -> Join:
    """Build the Join of a rank that has trained, in a pipeline with 8 replicas per stage."""
    stage, host = rank // REPLICAS, rank // ON_HOST
    replicas = [tuple(range(first, first + REPLICAS)) for first in range(0, 1 if rank else world_size, REPLICAS)]
    peers = tuple(range(stage * REPLICAS, (stage + 1) * REPLICAS))
    return Join(
        rank,
        STEP,
        peers,
        held={slot: frozenset({STEP - 1, STEP}) for slot in range(host * ON_HOST, (host + 1) * ON_HOST)},
        incarnation=incarnation,
        plan="0" * 64,
        compute="cpu",
        until=1 << 20,
        of_trainer=TrainerJoin(
            reported_step=STEP,
            stages=() if rank else tuple(Stage(LAYERS, ranks, (4,) * REPLICAS) for ranks in replicas),
            costs={stage * LAYERS + layer: LayerCost(0.01 + rank / 1e7, 1 << 30) for layer in range(LAYERS)},
            address=os.urandom(ADDRESS_BYTES),
            links=linked(rank, peers, world_size),
            replicates=True,
        ),
    )


class Rank:
    """One emulated rank process. Its Join is built in advance, because real ranks build theirs in parallel."""

    def __init__(self, trained: Join, on_form: Callable[[int, int], None]) -> None:
        """`on_form` is called with the rank and the generation whenever a Form arrives."""
        new = replace(
            trained.with_trainer(reported_step=NO_STEP, links=()), live_step=NO_STEP if trained.incarnation else STEP
        )
        self._next, self._trained = envelope(pb.RankMessage, new), envelope(pb.RankMessage, trained)
        self._rank, self._on_form = trained.rank, on_form

    def holds(self, parity: list[Any]) -> None:
        """Report these parity chunks as stored on this rank's host."""
        for message in (self._next, self._trained):
            del message.join.parity.chunks[:]
            message.join.parity.chunks.extend(parity)

    def read(self, order: Any) -> Any:
        """Handle a message from the coordinator, and return the reply, if any."""
        match order.WhichOneof("body"):
            case "fence":
                self._next.join.generation = order.fence.generation
                return self._next
            case "form":
                self._next, join = self._trained, self._trained.join.of_trainer
                join.last_form = order.form.generation
                join.address_since = join.address_since or join.last_form
                self._on_form(self._rank, join.last_form)
        return None


class Crowd:
    """A range of emulated hosts with their agents and ranks, in one process."""

    def __init__(self, address: str, world_size: int, hosts: range, *, direct: bool, parity: bool) -> None:
        """With `direct`, every rank has its own connection, as the ranks on the leader's host do."""
        self._image_bytes = IMAGE_BYTES if parity else 0
        self._parity: dict[int, list[Any]] = {}
        self._processes: dict[int, Rank] = {}
        self._address, self._world_size, self._hosts, self._direct = address, world_size, hosts, direct
        self.traffic: Counter[str] = Counter()
        self._agents: dict[int, Stream] = {}
        self._relays: dict[int, Relayed] = {}
        self._ranks: dict[int, Stream | Channel] = {}
        self._incarnations = dict.fromkeys(range(hosts.start * ON_HOST, hosts.stop * ON_HOST), 0)
        self._tasks: set[asyncio.Task[None]] = set()
        self._formed_ns: dict[int, int] = {}
        self._all_formed = asyncio.Event()
        self.generation = 0

    async def start(self) -> None:
        """Start all hosts at once."""
        await asyncio.gather(*map(self._start, self._hosts))

    async def _start(self, host: int) -> None:
        """Connect a host's agent, then its ranks."""
        self._agents[host] = agent = Stream(self._address, "AgentSession", self.traffic)
        own, port = range(host * ON_HOST, (host + 1) * ON_HOST), f"127.0.0.1:{host + 1}"
        told = Host(host, f"host-{host}", "127.0.0.1", liveness_port=port, coordinator=port, capacity=2 * ON_HOST)
        ranks = tuple(RankStarted(rank, 0, 1, "fresh") for rank in own)
        await agent.write(envelope(pb.AgentMessage, AgentHello(told, ranks, self._world_size)))
        self._spawn(self._follow(agent))
        if not self._direct:
            self._relays[host] = relay = Relayed(Stream(self._address, "HostSession", self.traffic))
            self._spawn(relay.send())
            self._spawn(relay.receive())
        for rank in own:
            self._spawn(self._live(rank, 0))

    def _spawn(self, work: Any) -> None:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._ended)

    def _ended(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()):
            print(f"{type(error).__name__}: {error}", file=sys.stderr)
            os._exit(1)

    async def _follow(self, agent: Stream) -> None:
        """Emulate an agent: acknowledge each cluster state and answer heartbeats."""
        while (order := await agent.read(pb.AgentOrder)) is not None:
            match order.WhichOneof("body"):
                case "cluster" | "change" as body:
                    state = order.cluster if body == "cluster" else order.change.news
                    await agent.write(
                        pb.AgentMessage(acknowledged=pb.Acknowledged(term=state.term, number=state.number))
                    )
                case "topology" if order.topology.HasField("placement") and not self._parity:
                    self._assign_parity(order.topology.placement)
                case "beat":
                    await agent.write(pb.AgentMessage(beat=pb.Beat()))

    def _assign_parity(self, placement: Any) -> None:
        """Give each host the parity chunks of the placement, for the steps that it has snapshots of."""
        for number, stripe in enumerate(placement.stripes):
            for index, host in enumerate(stripe.parity):
                chunk = pb.HeldParity(placement=placement.number, stripe=number, index=index, steps=[STEP - 1, STEP])
                self._parity.setdefault(host, []).append(chunk)
        for rank, process in self._processes.items():
            process.holds(self._parity.get(rank // ON_HOST, []))

    async def _live(self, rank: int, incarnation: int) -> None:
        """Run one process of a rank."""
        trained, host = (
            replace(report(rank, incarnation, self._world_size), image_bytes=self._image_bytes),
            rank // ON_HOST,
        )
        self._processes[rank] = process = Rank(trained, self._on_form)
        process.holds(self._parity.get(host, []))
        stream = Stream(self._address, "RankSession", self.traffic) if self._direct else None
        self._ranks[rank] = line = stream or self._relays[host].open(process)
        await line.write(envelope(pb.RankMessage, Hello(rank, incarnation, 1, host, self._world_size)))
        while stream is not None and (order := await stream.read(pb.RankOrder)) is not None:
            if (answer := process.read(order)) is not None:
                await stream.write(answer)

    def _on_form(self, rank: int, generation: int) -> None:
        self._formed_ns[rank], self.generation = time.monotonic_ns(), generation
        if len(self._formed_ns) == len(self._incarnations):
            self._all_formed.set()

    async def lose(self, rank: int) -> int:
        """Kill a rank and replace it with a standby. Returns the time of the failure."""
        agent, old = self._agents[rank // ON_HOST], self._ranks[rank]
        now, incarnation = time.monotonic_ns(), self._incarnations[rank] + 1
        await agent.write(envelope(pb.AgentMessage, RankExited(rank, incarnation - 1, "SIGKILL", now, now)))
        await agent.write(envelope(pb.AgentMessage, RankStarted(rank, incarnation, 2, "standby")))
        self._incarnations[rank] = incarnation
        self._spawn(self._live(rank, incarnation))
        self._spawn(old.close())
        return now

    async def formed(self) -> int:
        """Wait until all of these ranks have their Form, and return the time at which the last one arrived."""
        await self._all_formed.wait()
        self._all_formed.clear()
        times, self._formed_ns = self._formed_ns, {}
        return max(times.values())

    async def counted(self) -> Counter[str]:
        """Return the bytes counted so far."""
        return self.traffic.copy()

    async def resume(self) -> None:
        """Report that every rank has restored its state and committed the next step."""
        said = Restored(self.generation, STEP), Committed(self.generation, STEP + 1, 1.0, first=True)
        messages = [envelope(pb.RankMessage, one) for one in said]
        for stream in self._ranks.values():
            for message in messages:
                await stream.write(message)


async def crowd_main(pipe: Connection, address: str, world_size: int, hosts: range, **how: bool) -> None:
    """Execute the commands of the benchmark's main process."""
    crowd, loop = Crowd(address, world_size, hosts, **how), asyncio.get_running_loop()
    while (order := await loop.run_in_executor(None, pipe.recv)) is not None:
        name, *arguments = order
        pipe.send(await getattr(crowd, name)(*arguments))


def crowd_process(pipe: Connection, address: str, world_size: int, hosts: range, **how: bool) -> None:
    """Entry point of a process with emulated hosts."""
    asyncio.run(crowd_main(pipe, address, world_size, hosts, **how))
    os._exit(0)  # skips closing a thousand connections


def start_coordinator(world_size: int, folder: str) -> tuple[psutil.Popen, str]:
    """Start a coordinator as an agent does. Returns the process and its address."""
    news, write = os.pipe()
    command = [sys.executable, "-m", "holdfast.launcher.coordinator", "--bind", "127.0.0.1:0", "--job", "scale"]
    command += ["--options", JobOptions(job="scale").encoded(), "--world-size", str(world_size), "--token-env", "SCALE"]
    command += ["--events", f"{folder}/events", "--hosts", str(world_size // ON_HOST), "--news-fd", str(write)]
    environment = {**os.environ, "SCALE": TOKEN}
    process = psutil.Popen(command, stdin=subprocess.PIPE, pass_fds=[write], env=environment)
    os.close(write)
    with open(news) as lines:
        return process, json.loads(lines.readline())["address"]


def measure(world_size: int, rounds: int, processes: int, **how: bool) -> dict[str, Any]:
    """Lose one rank in each round, and summarize the rounds as a result line."""
    with tempfile.TemporaryDirectory() as folder:
        coordinator, address = start_coordinator(world_size, folder)
        count = world_size // ON_HOST
        edges = [count * i // processes for i in range(processes + 1)]
        pipes, crowds, spawn = [], [], multiprocessing.get_context("spawn")
        for start, stop in itertools.pairwise(edges):
            mine, theirs = spawn.Pipe()
            arguments = (theirs, address, world_size, range(start, stop))
            crowds.append(spawn.Process(target=crowd_process, args=arguments, kwargs=how, daemon=True))
            crowds[-1].start()
            pipes.append(mine)

        def broadcast(*order: Any) -> list[Any]:
            for pipe in pipes:
                pipe.send(order)
            return [pipe.recv() for pipe in pipes]

        busy = 1e3 * cpu_s([coordinator])
        broadcast("start")
        broadcast("formed")
        start_ms = 1e3 * cpu_s([coordinator]) - busy
        broadcast("resume")
        found: dict[str, list[float]] = {"wall": [], "alone": []}
        traffic: Counter[str] = Counter()
        for number in range(rounds):
            time.sleep(max(0.5, world_size / 2048))  # lets the messages after a recovery drain
            rank = (number * 37 + 5) % world_size
            host = rank // ON_HOST
            crowd = next(i for i in range(processes) if edges[i] <= host < edges[i + 1])
            before, busy = broadcast("counted"), 1e3 * cpu_s([coordinator])
            pipes[crowd].send(("lose", rank))
            began = pipes[crowd].recv()
            last = max(broadcast("formed"))
            found["alone"].append(1e3 * cpu_s([coordinator]) - busy)
            found["wall"].append((last - began) / 1e6)
            for old, new in zip(before, broadcast("counted"), strict=True):
                traffic += new - old
            broadcast("resume")
        for pipe in pipes:
            pipe.send(None)
        for process in crowds:
            process.join()
        coordinator.kill()
        coordinator.wait()
    return {
        "benchmark": "scale",
        "ranks": world_size,
        "connections": "ranks" if how["direct"] else "hosts",
        "parity": how["parity"],
        "rounds": rounds,
        **{f"{name}_ms": spread(values, 1) for name, values in found.items()},
        "start_ms": round(start_ms),
        "bytes_a_rank": round(sum(traffic.values()) / rounds / world_size),
        **{name.replace(" ", "_") + "_bytes": round(n / rounds) for name, n in sorted(traffic.items())},
    }


@row(
    option("--ranks", type=int, nargs="+", default=[64, 256, 1024]),
    option("--rounds", type=int, default=10),
    option("--processes", type=int, default=2),
    option("--direct", action="store_true", help="give every rank its own connection"),
    option("--parity", action="store_true", help="include parity: each rank reports its host's chunks"),
)
def main(arguments: argparse.Namespace) -> Iterator[Line]:
    for ranks in arguments.ranks:
        yield measure(ranks, arguments.rounds, arguments.processes, direct=arguments.direct, parity=arguments.parity)


if __name__ == "__main__":
    exec_row("coordinator")
