"""A real coordinator `Job` with scripted hosts and ranks, for tests of single decisions."""

from collections.abc import Sequence
from dataclasses import replace

from holdfast.launcher.coordinator import dispatch
from holdfast.launcher.coordinator.events import elastic, host_events, rank_events
from holdfast.launcher.coordinator.job import Job
from holdfast.launcher.coordinator.state.actions import Action, Publish, Record
from holdfast.launcher.messages import ClusterState, Host, Topology
from holdfast.proto.messages.rank import HeldParity, Hello, Join, Pace, TrainerJoin
from holdfast.proto.planning.plan import Stage

S = 1_000_000_000
LEASE_NS = 6 * S
UNTIL = 9
IMAGE = 50_000


def of(kind: type, actions: list[Action]) -> list[Action]:
    return [action for action in actions if isinstance(action, kind)]


def event(actions: list[Action], name: str) -> dict[str, object]:
    (found,) = [a.event for a in actions if isinstance(a, Record) and a.event["event"] == name]
    return found


def host(index: int, *, capacity: int = 1, name: str = "") -> Host:
    name = name or f"host{index}"
    return Host(
        index, name, liveness_port=f"{name}:1", coordinator=f"{name}:2", parity_service=f"{name}:3", capacity=capacity
    )


def published_state(actions: list[Action]) -> ClusterState:
    tell = of(Publish, actions)[-1]
    assert isinstance(tell, Publish)
    return tell.cluster


def topology_of(actions: list[Action], me: int) -> Topology:
    tell = of(Publish, actions)[-1]
    assert isinstance(tell, Publish)
    assert me in tell.hosts
    return tell.topology


class Cluster:
    """A real Job with scripted hosts, whose snapshots the test sets. Rank r starts on host r."""

    def __init__(
        self,
        ranks: int = 3,
        *,
        live: int = 5,
        recovery: str = "exact",
        stage_of: dict[int, int] | None = None,
        **options: object,
    ) -> None:
        self.ranks, self.recovery, self.stage_of = ranks, recovery, stage_of or {}
        self.job = Job(ranks, lease_ns=LEASE_NS, **options)  # type: ignore[arg-type]
        self.now_ns = S
        self.held: dict[int, dict[int, frozenset[int]]] = {h: {h: frozenset({4, 5})} for h in range(ranks)}
        self.parity: dict[int, frozenset[int]] = {h: frozenset({4, 5}) for h in range(ranks)}
        for index in range(ranks):
            self.hello(host(index), [(index, 0, 100 + index)])
        for rank in range(ranks):
            self.rank_hello(rank)
        self.formed = self.join({rank: live for rank in range(ranks)})

    def hello(self, reported: Host, ranks: list[tuple[int, int, int]] | None = None) -> list[Action]:
        return dispatch.on_agent_hello(self.job, self.now_ns, reported, ranks or [])

    def rank_hello(self, rank: int, generation: int = 0) -> list[Action]:
        slot = self.job.ranks[rank]
        return rank_events.on_rank_hello(
            self.job,
            self.now_ns,
            Hello(rank, slot.incarnation, 1, slot.host, self.job.membership.world_size, generation, 0),
        )

    def start(self, rank: int) -> None:
        """Start a process for the rank on its assigned host, and connect it."""
        slot = self.job.ranks[rank]
        rank_events.on_rank_started(self.job, self.now_ns, rank, slot.incarnation, 7, slot.host, "standby")
        self.rank_hello(rank)

    def joined(self, rank: int, live: int) -> Join:
        slot = self.job.ranks[rank]
        placements = self.job.parity.recent
        parity = tuple(
            HeldParity(placement.number, stripe, index, self.parity.get(slot.host, frozenset()))
            for placement in placements
            for stripe, index in placement.parity_on(slot.host)
        )
        layers = {} if self.recovery == "exact" else {self.stage_of.get(rank, rank): "kind"}
        return Join(
            rank,
            live,
            (rank,),
            self.held.get(slot.host, {}),
            incarnation=slot.incarnation,
            until=UNTIL,
            image_bytes=IMAGE,
            parity=parity,
            of_trainer=TrainerJoin(layers=layers, recovery=self.recovery),
        )

    def join(self, live: dict[int, int]) -> list[Action]:
        actions: list[Action] = []
        for rank, step in live.items():
            actions += rank_events.on_join(
                self.job, self.now_ns, rank, self.job.membership.generation, self.joined(rank, step)
            )
        return [*actions, *self.learn()]

    def learn(self, *but: int) -> list[Action]:
        """Let the connected agents acknowledge the newest cluster state."""
        actions: list[Action] = []
        for index in [i for i, known in self.job.book.all.items() if known.connected and i not in but]:
            actions += self.job.publisher.on_agent_acknowledged(index, self.job.term, self.job.publisher.number)
        return actions

    def kill(self, index: int) -> list[Action]:
        """Kill a host: its stream ends, and its liveness port refuses connections."""
        actions = host_events.on_agent_gone(self.job, self.now_ns, index)
        return [*actions, *host_events.on_probe(self.job, self.now_ns, index, refused=True)]

    def beat(self, *indices: int) -> None:
        for index in indices:
            self.job.book.beat(self.now_ns, index)

    def pass_time(self, seconds: float, *beating: int) -> list[Action]:
        """Advance the clock in half seconds, with a heartbeat from each of the `beating` hosts."""
        actions: list[Action] = []
        for _ in range(int(2 * seconds)):
            self.now_ns += S // 2
            self.beat(*beating)
            actions += dispatch.on_tick(self.job, self.now_ns)
        return actions


REPLICAS = (Stage(4, (0, 1, 2, 3), (4, 4, 4, 4)),)
CHAIN = tuple(Stage(6, (rank,), (16,)) for rank in range(4))


class Paced(Cluster):
    """Four ranks whose layers all cost the same."""

    def __init__(self, home: tuple[Stage, ...], min_ranks: int = 1) -> None:
        self.home = home
        super().__init__(4, min_ranks=min_ranks, redundancy="none")
        self.train()
        self.report([1, 1, 1, 1])

    def joined(self, rank: int, live: int) -> Join:
        now = self.job.partitioner.now
        return replace(
            super().joined(rank, live).with_trainer(stages=self.home), partitions=(now,), held_under=now.number
        )

    def train(self) -> None:
        for step in (6, 7):
            rank_events.on_committed(self.job, 0, self.job.membership.generation, step, self.now_ns, 1.0, step == 6)

    def report(self, seconds: Sequence[float], times: int = 1) -> list[Action]:
        """Let every rank report `times` times and follow each fence."""
        job, actions = self.job, list[Action]()
        for _ in range(times):
            begin, generation = 0, job.membership.generation
            for stage in job.partitioner.stages(job.partitioner.now):
                layers, begin = range(begin, begin + stage.layers), begin + stage.layers
                for rank in stage.ranks:
                    actions += elastic.on_pace(
                        job, self.now_ns, rank, Pace(generation, dict.fromkeys(layers, seconds[rank]), 0.9)
                    )
            while job.membership.generation > generation:
                generation = job.membership.generation
                self.join(dict.fromkeys(range(4), 5))
                self.train()
        return actions
