"""(g) One rank of many is lost: what it costs the coordinator until the last rank knows how to go on.

    python benchmarks/scale.py [--ranks 64 256 1024] [--rounds 10] [--processes 2]

    this process ── lose rank r ──▶ a few processes: emulated agents and ranks, each with a connection of its own
                                         ║ gRPC
                                    python -m holdfast.launcher.coordinator, as agents start it

An emulated rank computes nothing: it joins when it is fenced, and is told when it has its Form and the addresses that
it needs. A round begins when an agent says that a rank ended, and its replacement says hello at once. Counted are bytes
of messages, without the framing of HTTP/2, and the processor time of all the coordinator's threads (`alone_ms`): on few
cores the emulated ranks take most of `wall_ms`, and on a machine of its own the coordinator needs about that time.
Prints one JSON line per number of ranks. Goals at 1,024: 150 ms, 4 kB a rank.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import multiprocessing
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections import Counter
from itertools import pairwise
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, Final

import grpc.aio

from holdfast.launcher.coordinator.relay import TOGETHER_S
from holdfast.launcher.messages import AgentHello, Host
from holdfast.launcher.options import JobOptions
from holdfast.proto.channel import CHANNEL, TOKEN_HEADER
from holdfast.proto.codec import envelope, of_proto
from holdfast.proto.gen import control_pb2 as pb
from holdfast.proto.messages import (
    Beat,
    Committed,
    Hello,
    Join,
    Learnt,
    RankExited,
    RankStarted,
    Restored,
    Term,
)

ON_HOST: Final = 8
REPLICAS: Final = 8
STEP: Final = 1000
TOKEN: Final = "scale"
ADDRESS_BYTES: Final = 60
"""What a rank says of where it is."""
DEADLINE_S: Final = 120.0


class Stream:
    """One emulated process' connection. Counts what it hears and says."""

    def __init__(self, address: str, method: str, kind: Any, traffic: Counter[str]) -> None:
        own = ("grpc.use_local_subchannel_pool", 1)
        self._channel = grpc.aio.insecure_channel(address, options=[*CHANNEL, own])
        self._call = self._channel.stream_stream(f"/holdfast.v1.Control/{method}")(metadata=[(TOKEN_HEADER, TOKEN)])
        self._kind, self._name, self._traffic = kind, method, traffic
        self._closed, self._writing = False, asyncio.Lock()
        self.batch: list[Any] = []

    async def say(self, message: Any) -> None:
        """Send it."""
        data = envelope(self._kind, message).SerializeToString()
        self._traffic[f"{self._name} up"] += len(data)
        async with self._writing:  # gRPC takes one at a time
            await self._call.write(data)

    async def flush(self) -> None:
        """Of a host: send what its ranks have said, as its relay does."""
        await asyncio.sleep(TOGETHER_S)
        async with self._writing:
            if self.batch:
                data, self.batch = pb.HostSaid(said=self.batch).SerializeToString(), []
                self._traffic[f"{self._name} up"] += len(data)
                await self._call.write(data)

    async def hear(self, kind: Any) -> Any:
        """The next order; None at the end."""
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
        """As a process that is killed does."""
        self._closed = True
        await self._channel.close()


class Line:
    """One rank of a host, in its host's stream."""

    def __init__(self, host: Stream, number: int, lines: dict[int, Line]) -> None:
        self._host, self._number, self._lines = host, number, lines
        self.orders: asyncio.Queue[Any] = asyncio.Queue()
        lines[number] = self

    async def say(self, message: Any) -> None:
        """Send it, with what the others have to say meanwhile."""
        self._host.batch.append(pb.RankSaid(line=self._number, message=envelope(pb.RankMessage, message)))
        await self._host.flush()

    async def hear(self, kind: Any) -> Any:
        """The next order; None at the end."""
        del kind
        return await self.orders.get()

    async def close(self) -> None:
        """As a process that is killed does."""
        del self._lines[self._number]
        self.orders.put_nowait(None)
        self._host.batch.append(pb.RankSaid(line=self._number))
        await self._host.flush()


def linked(rank: int, peers: tuple[int, ...], world_size: int) -> tuple[int, ...]:
    """Whom it talks to: its replicas, the stages beside its own, and 2^k ranks further, for what all must know."""
    others = {*peers, rank - REPLICAS, rank + REPLICAS, *(rank ^ 1 << k for k in range(world_size.bit_length() - 1))}
    return tuple(sorted(other for other in others - {rank} if 0 <= other < world_size))


class Crowd:
    """Some hosts with their agents and ranks, in one process."""

    def __init__(self, address: str, world_size: int, hosts: range, *, direct: bool) -> None:
        """`direct`: every rank has a connection of its own, as those of the first host do."""
        self._direct, self._lines = direct, dict[int, dict[int, Line]]()
        self._streams: dict[int, Stream] = {}
        self._address, self._world_size, self._hosts = address, world_size, hosts
        self.traffic: Counter[str] = Counter()
        self._agents: dict[int, Stream] = {}
        self._ranks: dict[int, Stream | Line] = {}
        self._incarnations = dict.fromkeys(range(hosts.start * ON_HOST, hosts.stop * ON_HOST), 0)
        self._tasks: set[asyncio.Task[None]] = set()
        self._told: dict[int, int] = {}
        self._changed = asyncio.Event()
        self.generation = 0
        self._blob = os.urandom(ADDRESS_BYTES)

    async def start(self) -> None:
        """Every agent says hello, then every rank."""
        for host in self._hosts:
            self._agents[host] = agent = Stream(self._address, "AgentSession", pb.AgentMessage, self.traffic)
            own = range(host * ON_HOST, (host + 1) * ON_HOST)
            where = {
                "address": "127.0.0.1",
                "liveness_port": f"127.0.0.1:{host + 1}",
                "coordinator": f"127.0.0.1:{host + 1}",
            }
            told = Host(host, f"host-{host}", capacity=2 * ON_HOST, **where)
            ranks = tuple(RankStarted(rank, 0, 1, "fresh") for rank in own)
            await agent.say(AgentHello(told, ranks, self._world_size))
            self._spawn(self._follow(host, agent))
            if not self._direct:
                self._lines[host] = {}
                self._streams[host] = stream = Stream(self._address, "HostSession", None, self.traffic)
                self._spawn(self._pass_on(stream, self._lines[host]))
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

    async def _follow(self, host: int, agent: Stream) -> None:
        """An agent: it learns every cluster state, and beats when its coordinator does."""
        while (order := await agent.hear(pb.AgentOrder)) is not None:
            match order.WhichOneof("body"):
                case "cluster":
                    await agent.say(Learnt(of_proto(Term, order.cluster.term), order.cluster.number))
                case "change":
                    news = order.change.news
                    await agent.say(Learnt(of_proto(Term, news.term), news.number))
                case "beat":
                    await agent.say(Beat())

    async def _pass_on(self, stream: Stream, lines: dict[int, Line]) -> None:
        """What a host's ranks are told."""
        while (batch := await stream.hear(pb.HostTold)) is not None:
            for told in batch.told:
                for number in told.lines:
                    if number in lines:
                        lines[number].orders.put_nowait(told.order)

    def _connect(self, rank: int, incarnation: int) -> Stream | Line:
        host = rank // ON_HOST
        if self._direct:
            return Stream(self._address, "RankSession", pb.RankMessage, self.traffic)
        return Line(self._streams[host], incarnation * self._world_size + rank + 1, self._lines[host])

    async def _live(self, rank: int, incarnation: int) -> None:
        """A rank, until its process ends."""
        self._ranks[rank] = stream = self._connect(rank, incarnation)
        host = rank // ON_HOST
        await stream.say(Hello(rank, incarnation, 1, host, self._world_size))
        slots = range(host * ON_HOST, (host + 1) * ON_HOST)
        peers = tuple(range(rank // REPLICAS * REPLICAS, (rank // REPLICAS + 1) * REPLICAS))
        links = linked(rank, peers, self._world_size) if not incarnation else ()
        step = -1 if incarnation else STEP
        while (order := await stream.hear(pb.RankOrder)) is not None:
            match order.WhichOneof("body"):
                case "fence":
                    generation = order.fence.generation
                    held = {slot: frozenset({STEP - 1, STEP}) for slot in slots}
                    where = {"generation": generation, "incarnation": incarnation, "plan": "0" * 64, "until": 1 << 20}
                    where |= {"address": self._blob, "links": links}
                    await stream.say(Join(rank, step, peers, held, compute="cpu", **where))  # type: ignore[arg-type]
                case "form":
                    step = STEP
                    self._told[rank] = time.monotonic_ns()
                    self.generation = order.form.generation
                    self._changed.set()

    async def lose(self, rank: int) -> int:
        """A process is killed, and a standby takes its place. When that was."""
        agent, old = self._agents[rank // ON_HOST], self._ranks[rank]
        now, incarnation = time.monotonic_ns(), self._incarnations[rank] + 1
        await agent.say(RankExited(rank, incarnation - 1, "SIGKILL", now, now))
        await agent.say(RankStarted(rank, incarnation, 2, "standby"))
        self._incarnations[rank] = incarnation
        self._spawn(self._live(rank, incarnation))
        self._spawn(old.close())
        return now

    async def told(self) -> int:
        """When the last of these ranks was told."""
        while len(self._told) < len(self._incarnations):
            self._changed.clear()
            await self._changed.wait()
        last = max(self._told.values())
        self._told = {}
        return last

    async def counted(self) -> Counter[str]:
        """Bytes until now."""
        return self.traffic.copy()

    async def go_on(self) -> None:
        """Every rank has its state, and commits the next step."""
        for stream in self._ranks.values():
            await stream.say(Restored(self.generation, STEP))
            await stream.say(Committed(self.generation, STEP + 1, 1.0, first=True))


async def crowd_main(pipe: Connection, address: str, world_size: int, hosts: range, direct: bool) -> None:
    """Do what this benchmark's first process says."""
    crowd, loop = Crowd(address, world_size, hosts, direct=direct), asyncio.get_running_loop()
    while (order := await loop.run_in_executor(None, pipe.recv)) is not None:
        name, *arguments = order
        pipe.send(await getattr(crowd, name)(*arguments))


def crowd_process(pipe: Connection, address: str, world_size: int, hosts: range, direct: bool) -> None:
    """Entry point of a process with emulated hosts."""
    asyncio.run(crowd_main(pipe, address, world_size, hosts, direct))
    os._exit(0)  # without taking a thousand connections down


def cpu_ms(pid: int) -> float:
    """Processor time of all threads of a process until now."""
    tasks = Path(f"/proc/{pid}/task").iterdir()
    return sum(int((task / "schedstat").read_text().split()[0]) for task in tasks) / 1e6


def start_coordinator(world_size: int, folder: str) -> tuple[subprocess.Popen[bytes], str]:
    """As an agent does. Returns it and where it listens."""
    news, write = os.pipe()
    command = [sys.executable, "-m", "holdfast.launcher.coordinator", "--bind", "127.0.0.1:0", "--job", "scale"]
    command += ["--options", JobOptions(job="scale").encoded(), "--world-size", str(world_size), "--token-env", "SCALE"]
    command += ["--events", f"{folder}/events", "--hosts", str(world_size // ON_HOST), "--news-fd", str(write)]
    environment = {**os.environ, "SCALE": TOKEN}
    process = subprocess.Popen(command, stdin=subprocess.PIPE, pass_fds=[write], env=environment)
    os.close(write)
    with open(news) as lines:
        return process, json.loads(lines.readline())["address"]


def measure(world_size: int, rounds: int, processes: int, *, direct: bool) -> dict[str, Any]:
    """Lose a rank that many times."""
    with tempfile.TemporaryDirectory() as folder:
        coordinator, address = start_coordinator(world_size, folder)
        count = world_size // ON_HOST
        edges = [count * i // processes for i in range(processes + 1)]
        pipes, crowds, spawn = [], [], multiprocessing.get_context("spawn")
        for start, stop in pairwise(edges):
            mine, theirs = spawn.Pipe()
            arguments = (theirs, address, world_size, range(start, stop), direct)
            crowds.append(spawn.Process(target=crowd_process, args=arguments, daemon=True))
            crowds[-1].start()
            pipes.append(mine)

        def everybody(*order: Any) -> list[Any]:
            for pipe in pipes:
                pipe.send(order)
            return [pipe.recv() for pipe in pipes]

        everybody("start")
        everybody("told")
        everybody("go_on")
        found: dict[str, list[float]] = {"wall": [], "alone": []}
        traffic: Counter[str] = Counter()
        for number in range(rounds):
            time.sleep(0.5)  # what is said after a recovery is heard
            rank = (number * 37 + 5) % world_size
            host = rank // ON_HOST
            crowd = next(i for i in range(processes) if edges[i] <= host < edges[i + 1])
            before, busy = everybody("counted"), cpu_ms(coordinator.pid)
            pipes[crowd].send(("lose", rank))
            began = pipes[crowd].recv()
            last = max(everybody("told"))
            found["alone"].append(cpu_ms(coordinator.pid) - busy)
            found["wall"].append((last - began) / 1e6)
            for old, new in zip(before, everybody("counted"), strict=True):
                traffic += new - old
            everybody("go_on")
        for pipe in pipes:
            pipe.send(None)
        for process in crowds:
            process.join()
        coordinator.kill()
        coordinator.wait()
    return {
        "benchmark": "scale",
        "ranks": world_size,
        "connections": "ranks" if direct else "hosts",
        "rounds": rounds,
        **{f"{name}_ms": spread(values) for name, values in found.items()},
        "bytes_a_rank": round(sum(traffic.values()) / rounds / world_size),
        **{name.replace(" ", "_") + "_bytes": round(n / rounds) for name, n in sorted(traffic.items())},
    }


def spread(values: list[float]) -> dict[str, float]:
    """Median and edges."""
    return {"median": round(statistics.median(values), 1), "min": round(min(values), 1), "max": round(max(values), 1)}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--ranks", type=int, nargs="+", default=[64, 256, 1024])
    parser.add_argument("--rounds", type=int, default=10)
    parser.add_argument("--processes", type=int, default=2)
    parser.add_argument("--direct", action="store_true", help="every rank has a connection of its own")
    arguments = parser.parse_args()
    for world_size in arguments.ranks:
        print(
            json.dumps(measure(world_size, arguments.rounds, arguments.processes, direct=arguments.direct)), flush=True
        )


if __name__ == "__main__":
    main()
