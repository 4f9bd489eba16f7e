"""(g) One rank of many is lost: what it costs the coordinator until the last rank knows how to go on.

    python benchmarks/scale/coordinator.py [--ranks 64 256 1024] [--rounds 10] [--processes 2] [--markdown FILE]

    this process ── lose rank r ──▶ a few processes: emulated hosts, each with an agent's stream and a relay's
                                         ║ gRPC
                                    python -m holdfast.launcher.coordinator, as agents start it

An emulated rank computes nothing: it joins when it is fenced, and is told when it has its Form and the addresses that
it needs. A round begins when an agent says that a rank ended, and its replacement says hello at once. Counted are bytes
of messages, without the framing of HTTP/2, and the processor time of all the coordinator's threads (`alone_ms`): on few
cores the emulated ranks take most of `wall_ms`, and on a machine of its own the coordinator needs about that time.
`start_ms` is its processor time until the first generation stands. Prints one JSON line per number of ranks.
Goals at 1,024: 150 ms, 4 kB a rank.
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
from collections.abc import Callable
from dataclasses import dataclass, replace
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, Final

import grpc.aio

from holdfast.benchmarks.harness.report import Report, add_markdown, shown, spread
from holdfast.launcher.coordinator.relay import TOGETHER_S, Batch
from holdfast.launcher.messages import AgentHello, Host
from holdfast.launcher.options import JobOptions
from holdfast.proto.channel import CHANNEL, TOKEN_HEADER
from holdfast.proto.codec import envelope
from holdfast.proto.gen import control_pb2 as pb
from holdfast.proto.ids import NO_STEP
from holdfast.proto.messages import Committed, Hello, Join, RankExited, RankStarted, Restored, UnitCost
from holdfast.proto.plan import Stage

ON_HOST: Final = 8
REPLICAS: Final = 8
UNITS: Final = 2
"""Of each stage."""
IMAGE_BYTES: Final = 1 << 28
"""Of a snapshot: an eighth of its stage's state."""
STEP: Final = 1000
TOKEN: Final = "scale"
ADDRESS_BYTES: Final = 30
"""What a rank says of where it is."""


class Stream:
    """One emulated process' connection. Counts what it hears and says."""

    def __init__(self, address: str, method: str, traffic: Counter[str]) -> None:
        own = ("grpc.use_local_subchannel_pool", 1)
        self._channel = grpc.aio.insecure_channel(address, options=[*CHANNEL, own])
        self._call = self._channel.stream_stream(f"/holdfast.v1.Control/{method}")(metadata=[(TOKEN_HEADER, TOKEN)])
        self._name, self._traffic = method, traffic
        self._closed, self._writing = False, asyncio.Lock()

    async def say(self, message: Any) -> None:
        """Send it."""
        data = message.SerializeToString()
        self._traffic[f"{self._name} up"] += len(data)
        async with self._writing:  # gRPC takes one at a time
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


class Relayed:
    """The stream of all ranks of a host, fed as its relay does."""

    def __init__(self, stream: Stream) -> None:
        self._stream, self._said, self._numbers = stream, Batch(), itertools.count(1)
        self.lines: dict[int, Rank] = {}

    def open(self, rank: Rank) -> Line:
        """A rank connects."""
        number = next(self._numbers)
        self.lines[number] = rank
        return Line(self, number)

    def put(self, number: int, message: Any) -> None:
        """Send it soon; None ends the line."""
        self._said.put(pb.RankSaid(line=number, message=message))

    async def send(self) -> None:
        """What its ranks say, for ever."""
        while True:
            said = await self._said.taken()
            await asyncio.sleep(TOGETHER_S)
            await self._stream.say(pb.HostSaid(said=[*said, *self._said.rest()]))

    async def receive(self) -> None:
        """What they are told."""
        while (batch := await self._stream.hear(pb.HostTold)) is not None:
            for told in batch.told:
                for number in told.lines:
                    if number in self.lines and (answer := self.lines[number].hear(told.order)) is not None:
                        self.put(number, answer)


@dataclass(frozen=True)
class Line:
    """One rank of a host, in its host's stream."""

    host: Relayed
    number: int

    async def say(self, message: Any) -> None:
        """Send it, with what the others have to say meanwhile."""
        self.host.put(self.number, message)

    async def close(self) -> None:
        """As a process that is killed does."""
        del self.host.lines[self.number]
        self.host.put(self.number, None)


def linked(rank: int, peers: tuple[int, ...], world_size: int) -> tuple[int, ...]:
    """Whom it talks to: its replicas, the stages beside its own, and 2^k ranks further, for what all must know."""
    others = {*peers, rank - REPLICAS, rank + REPLICAS, *(rank ^ 1 << k for k in range(world_size.bit_length() - 1))}
    return tuple(sorted(other for other in others - {rank} if 0 <= other < world_size))


def report(rank: int, incarnation: int, world_size: int) -> Join:
    """The Join of a rank that has trained, in a pipeline of stages with 8 replicas each."""
    stage, host = rank // REPLICAS, rank // ON_HOST
    replicas = [tuple(range(first, first + REPLICAS)) for first in range(0, 1 if rank else world_size, REPLICAS)]
    peers = tuple(range(stage * REPLICAS, (stage + 1) * REPLICAS))
    return Join(
        rank,
        STEP,
        peers,
        held={slot: frozenset({STEP - 1, STEP}) for slot in range(host * ON_HOST, (host + 1) * ON_HOST)},
        told_step=STEP,
        incarnation=incarnation,
        plan="0" * 64,
        compute="cpu",
        until=1 << 20,
        stages=() if rank else tuple(Stage(UNITS, ranks, (4,) * REPLICAS) for ranks in replicas),
        costs={stage * UNITS + unit: UnitCost(0.01 + rank / 1e7, 1 << 30) for unit in range(UNITS)},
        address=os.urandom(ADDRESS_BYTES),
        links=linked(rank, peers, world_size),
        replicates=True,
    )


class Rank:
    """One process of a rank. Its Join is written beforehand: real ranks do that side by side, on their own cores."""

    def __init__(self, trained: Join, told: Callable[[int, int], None]) -> None:
        """`told` is given its rank and the generation of each Form."""
        new = replace(trained, live_step=NO_STEP if trained.incarnation else STEP, told_step=NO_STEP, links=())
        self._next, self._trained = envelope(pb.RankMessage, new), envelope(pb.RankMessage, trained)
        self._rank, self._told = trained.rank, told

    def holds(self, parity: list[Any]) -> None:
        """Its host has these chunks."""
        for message in (self._next, self._trained):
            del message.join.parity.chunks[:]
            message.join.parity.chunks.extend(parity)

    def hear(self, order: Any) -> Any:
        """Its answer to an order, or None."""
        match order.WhichOneof("body"):
            case "fence":
                self._next.join.generation = order.fence.generation
                return self._next
            case "form":
                self._next, join = self._trained, self._trained.join
                join.last_form = order.form.generation
                join.address_since = join.address_since or join.last_form
                self._told(self._rank, join.last_form)
        return None


class Crowd:
    """Some hosts with their agents and ranks, in one process."""

    def __init__(self, address: str, world_size: int, hosts: range, *, direct: bool, parity: bool) -> None:
        """`direct`: every rank has a connection of its own, as those of the first host do."""
        self._image_bytes = IMAGE_BYTES if parity else 0
        self._parity: dict[int, list[Any]] = {}
        self._processes: dict[int, Rank] = {}
        self._address, self._world_size, self._hosts, self._direct = address, world_size, hosts, direct
        self.traffic: Counter[str] = Counter()
        self._agents: dict[int, Stream] = {}
        self._relays: dict[int, Relayed] = {}
        self._ranks: dict[int, Stream | Line] = {}
        self._incarnations = dict.fromkeys(range(hosts.start * ON_HOST, hosts.stop * ON_HOST), 0)
        self._tasks: set[asyncio.Task[None]] = set()
        self._told: dict[int, int] = {}
        self._all_told = asyncio.Event()
        self.generation = 0

    async def start(self) -> None:
        """All hosts come at once."""
        await asyncio.gather(*map(self._start, self._hosts))

    async def _start(self, host: int) -> None:
        """Its agent says hello, then every rank."""
        self._agents[host] = agent = Stream(self._address, "AgentSession", self.traffic)
        own, port = range(host * ON_HOST, (host + 1) * ON_HOST), f"127.0.0.1:{host + 1}"
        told = Host(host, f"host-{host}", "127.0.0.1", liveness_port=port, coordinator=port, capacity=2 * ON_HOST)
        ranks = tuple(RankStarted(rank, 0, 1, "fresh") for rank in own)
        await agent.say(envelope(pb.AgentMessage, AgentHello(told, ranks, self._world_size)))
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
        """An agent: it learns every cluster state, and beats when its coordinator does."""
        while (order := await agent.hear(pb.AgentOrder)) is not None:
            match order.WhichOneof("body"):
                case "cluster" | "change" as body:
                    state = order.cluster if body == "cluster" else order.change.news
                    await agent.say(pb.AgentMessage(learnt=pb.Learnt(term=state.term, number=state.number)))
                case "topology" if order.topology.HasField("placement") and not self._parity:
                    self._keep(order.topology.placement)
                case "beat":
                    await agent.say(pb.AgentMessage(beat=pb.Beat()))

    def _keep(self, placement: Any) -> None:
        """Every host has the parity that it is to keep, of the steps that it has snapshots of."""
        for number, stripe in enumerate(placement.stripes):
            for index, host in enumerate(stripe.parity):
                chunk = pb.HeldParity(placement=placement.number, stripe=number, index=index, steps=[STEP - 1, STEP])
                self._parity.setdefault(host, []).append(chunk)
        for rank, process in self._processes.items():
            process.holds(self._parity.get(rank // ON_HOST, []))

    async def _live(self, rank: int, incarnation: int) -> None:
        """A process of a rank begins."""
        trained, host = (
            replace(report(rank, incarnation, self._world_size), image_bytes=self._image_bytes),
            rank // ON_HOST,
        )
        self._processes[rank] = process = Rank(trained, self._is_told)
        process.holds(self._parity.get(host, []))
        stream = Stream(self._address, "RankSession", self.traffic) if self._direct else None
        self._ranks[rank] = line = stream or self._relays[host].open(process)
        await line.say(envelope(pb.RankMessage, Hello(rank, incarnation, 1, host, self._world_size)))
        while stream is not None and (order := await stream.hear(pb.RankOrder)) is not None:
            if (answer := process.hear(order)) is not None:
                await stream.say(answer)

    def _is_told(self, rank: int, generation: int) -> None:
        self._told[rank], self.generation = time.monotonic_ns(), generation
        if len(self._told) == len(self._incarnations):
            self._all_told.set()

    async def lose(self, rank: int) -> int:
        """A process is killed, and a standby takes its place. When that was."""
        agent, old = self._agents[rank // ON_HOST], self._ranks[rank]
        now, incarnation = time.monotonic_ns(), self._incarnations[rank] + 1
        await agent.say(envelope(pb.AgentMessage, RankExited(rank, incarnation - 1, "SIGKILL", now, now)))
        await agent.say(envelope(pb.AgentMessage, RankStarted(rank, incarnation, 2, "standby")))
        self._incarnations[rank] = incarnation
        self._spawn(self._live(rank, incarnation))
        self._spawn(old.close())
        return now

    async def told(self) -> int:
        """When the last of these ranks was told."""
        await self._all_told.wait()
        self._all_told.clear()
        told, self._told = self._told, {}
        return max(told.values())

    async def counted(self) -> Counter[str]:
        """Bytes until now."""
        return self.traffic.copy()

    async def go_on(self) -> None:
        """Every rank has its state, and commits the next step."""
        said = Restored(self.generation, STEP), Committed(self.generation, STEP + 1, 1.0, first=True)
        messages = [envelope(pb.RankMessage, one) for one in said]
        for stream in self._ranks.values():
            for message in messages:
                await stream.say(message)


async def crowd_main(pipe: Connection, address: str, world_size: int, hosts: range, **how: bool) -> None:
    """Do what this benchmark's first process says."""
    crowd, loop = Crowd(address, world_size, hosts, **how), asyncio.get_running_loop()
    while (order := await loop.run_in_executor(None, pipe.recv)) is not None:
        name, *arguments = order
        pipe.send(await getattr(crowd, name)(*arguments))


def crowd_process(pipe: Connection, address: str, world_size: int, hosts: range, **how: bool) -> None:
    """Entry point of a process with emulated hosts."""
    asyncio.run(crowd_main(pipe, address, world_size, hosts, **how))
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


def measure(world_size: int, rounds: int, processes: int, **how: bool) -> dict[str, Any]:
    """Lose a rank that many times."""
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

        def everybody(*order: Any) -> list[Any]:
            for pipe in pipes:
                pipe.send(order)
            return [pipe.recv() for pipe in pipes]

        busy = cpu_ms(coordinator.pid)
        everybody("start")
        everybody("told")
        start_ms = cpu_ms(coordinator.pid) - busy
        everybody("go_on")
        found: dict[str, list[float]] = {"wall": [], "alone": []}
        traffic: Counter[str] = Counter()
        for number in range(rounds):
            time.sleep(max(0.5, world_size / 2048))  # what is said after a recovery is heard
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
        "connections": "ranks" if how["direct"] else "hosts",
        "parity": how["parity"],
        "rounds": rounds,
        **{f"{name}_ms": spread(values, 1) for name, values in found.items()},
        "start_ms": round(start_ms),
        "bytes_a_rank": round(sum(traffic.values()) / rounds / world_size),
        **{name.replace(" ", "_") + "_bytes": round(n / rounds) for name, n in sorted(traffic.items())},
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--ranks", type=int, nargs="+", default=[64, 256, 1024])
    parser.add_argument("--rounds", type=int, default=10)
    parser.add_argument("--processes", type=int, default=2)
    parser.add_argument("--direct", action="store_true", help="every rank has a connection of its own")
    parser.add_argument(
        "--parity", action="store_true", help="hosts keep parity, and each rank reports that of its own"
    )
    add_markdown(parser)
    arguments = parser.parse_args()
    results, rows = Report(arguments.markdown, "One rank of many is lost"), []
    for world_size in arguments.ranks:
        found = measure(
            world_size, arguments.rounds, arguments.processes, direct=arguments.direct, parity=arguments.parity
        )
        results.line(found)
        times = shown(found["alone_ms"], " ms"), shown(found["wall_ms"], " ms"), f"{found['start_ms']} ms"
        rows.append([world_size, found["bytes_a_rank"], *times])
    columns = ["ranks", "bytes a rank", "processor time of the coordinator", "wall time", "its time for the start"]
    results.table(
        columns, rows, "From the loss until the last rank has its Form; ranks are emulated, on the same cores."
    )
    results.close()


if __name__ == "__main__":
    main()
