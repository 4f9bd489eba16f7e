"""Generations under simulated failures, with a virtual clock, delayed messages and deaths at any moment.

Ranks, agents and snapshot managers are small models around the real Job and the real resume decision. Replay a seed
with SIM_SEED=N.
"""

import heapq
import os
import random
import sys
from collections.abc import Callable
from dataclasses import dataclass, field

import pytest

from holdfast.launcher.coordinator import dispatch
from holdfast.launcher.coordinator.events import rank_events
from holdfast.launcher.coordinator.job import Job
from holdfast.launcher.coordinator.state.membership import State
from holdfast.proto.ids import NO_STEP
from holdfast.proto.messages.agent import RankExited, StopJob
from holdfast.proto.messages.rank import Fence, Form, Hello, Join
from holdfast.proto.recovery.durability import newest_common
from holdfast.runtime.base.snapshot.double_buffer import buffer_for_stop

from support.variants import sample_size

MS = 1_000_000
UNTIL = 12


@dataclass
class Process:
    """One incarnation of a rank, as the protocol sees it."""

    incarnation: int
    alive: bool = True
    generation: int = 0
    live: int = 0
    waiting_for: int = 0  # generation joined, not formed yet
    target: int = 0
    copying: int = NO_STEP
    done: bool = False


@dataclass
class World:
    """Event queue, ranks and their arenas."""

    seed: int
    size: int
    kills: int
    chance: random.Random = field(init=False)
    now_ns: int = 0
    queue: list[tuple[int, int, Callable[[], None]]] = field(default_factory=list)
    count: int = 0

    def __post_init__(self) -> None:
        self.chance = random.Random(self.seed)
        self.coordinator = Job(self.size)
        self.processes = {rank: Process(0) for rank in range(self.size)}
        self.buffers: dict[int, list[int]] = {rank: [NO_STEP, NO_STEP] for rank in range(self.size)}
        self.arrived: dict[tuple[int, int], dict[int, list[int]]] = {}
        self.forms: list[Form] = []
        self.stopped: StopJob | None = None
        for rank in range(self.size):
            self.start(rank)
        for _ in range(self.kills):
            self.after(self.chance.randrange(5 * MS, 400 * MS), self.kill)

    # ---- machinery

    def after(self, delay_ns: int, call: Callable[[], None]) -> None:
        self.count += 1
        heapq.heappush(self.queue, (self.now_ns + delay_ns, self.count, call))

    def soon(self, call: Callable[[], None], most_ms: float = 3.0) -> None:
        self.after(self.chance.randrange(int(most_ms * MS)) + 1, call)

    def run(self) -> None:
        for _ in range(200_000):
            if not self.queue or self.stopped:
                return
            self.now_ns, _, call = heapq.heappop(self.queue)
            call()
        raise AssertionError(f"seed {self.seed}: no end after 200000 events; {dispatch.status(self.coordinator)}")

    def tell(self, actions: list[object]) -> None:
        for action in actions:
            if isinstance(action, Fence):
                for rank in action.ranks:
                    self.to_rank(rank, lambda p, r, a=action: self.fenced(p, r, a))
            elif isinstance(action, Form):
                self.forms.append(action)
                self.check_form(action)
                for rank in action.ranks:
                    self.to_rank(rank, lambda p, r, a=action: self.formed(p, r, a))
            elif isinstance(action, StopJob):
                self.stopped = action

    def to_rank(self, rank: int, call: Callable[[Process, int], None]) -> None:
        process = self.processes[rank]
        self.soon(lambda: call(process, rank) if process.alive else None)

    # ---- the model of a rank

    def start(self, rank: int) -> None:
        process = self.processes[rank]

        def hello() -> None:
            if process.alive:
                self.tell(
                    rank_events.on_rank_hello(
                        self.coordinator,
                        self.now_ns,
                        Hello(rank, process.incarnation, 1, 0, self.coordinator.membership.world_size, 0, NO_STEP),
                    )
                )

        self.tell(rank_events.on_rank_started(self.coordinator, self.now_ns, rank, process.incarnation, 1, 0, "fresh"))
        self.soon(hello, 40.0)

    def kill(self, rank: int | None = None) -> None:
        rank = self.chance.randrange(self.size) if rank is None else rank
        process = self.processes[rank]
        if not process.alive:
            return
        process.alive = False
        if process.copying != NO_STEP:  # a partially written buffer is unusable
            process.copying = NO_STEP

        def heard() -> None:
            self.tell(
                rank_events.on_rank_exited(
                    self.coordinator,
                    self.now_ns,
                    RankExited(rank, process.incarnation, "SIGKILL", detected_ns=self.now_ns),
                )
            )
            self.processes[rank] = Process(process.incarnation + 1)
            self.start(rank)

        self.soon(heard, 15.0)

    def fenced(self, process: Process, rank: int, fence: Fence) -> None:
        if fence.generation <= process.target or process.done:
            return
        process.target = fence.generation
        self.soon(lambda: self.join(process, rank, fence.generation), 5.0)

    def join(self, process: Process, rank: int, generation: int) -> None:
        if not process.alive or process.target != generation or process.done:
            return
        if process.copying != NO_STEP:  # join only after the running copy is complete
            self.soon(lambda: self.join(process, rank, generation))
            return
        process.waiting_for, process.generation = generation, 0
        held = {slot: frozenset(s for s in steps if s != NO_STEP) for slot, steps in self.buffers.items()}
        joined = Join(rank, process.live, (rank,), held, incarnation=process.incarnation, until=UNTIL)
        self.soon(
            lambda: (
                self.tell(rank_events.on_join(self.coordinator, self.now_ns, rank, generation, joined))
                if process.alive
                else None
            )
        )

    def check_form(self, form: Form) -> None:
        for rank in form.ranks:
            source = form.sources[rank]
            live = source.kind == "live" and self.processes[rank].live == form.resume_step
            fails = source.kind == "parity" or not self.processes[rank].alive  # see formed()
            assert live or form.resume_step in self.buffers[rank] or fails, (
                f"seed {self.seed}: rank {rank} cannot reach step {form.resume_step}"
            )
        if len(self.forms) > 1:
            assert form.generation > self.forms[-2].generation, f"seed {self.seed}: generations must rise"

    def formed(self, process: Process, rank: int, form: Form) -> None:
        if process.target != form.generation or process.waiting_for != form.generation:
            return
        if form.sources[rank].kind == "parity":  # only another rank's report had it, from before it was overwritten
            self.kill(rank)
            return
        if process.live != form.resume_step:
            assert form.resume_step in self.buffers[rank], f"seed {self.seed}: restore of rank {rank} found nothing"
        process.live, process.generation, process.waiting_for = form.resume_step, form.generation, 0
        if form.solo:
            process.done = True
            self.tell(rank_events.on_goodbye(self.coordinator, self.now_ns, rank, process.incarnation, process.live))
            return
        self.gate(process, rank, form.generation)

    def gate(self, process: Process, rank: int, generation: int) -> None:
        """The first barrier of a generation: exchange steps, drop newer ones, and snapshot a missing one."""
        at = self.arrived.setdefault((generation, NO_STEP), {})
        at[rank] = list(self.buffers[rank])
        if len(at) < self.size:
            return

        def passed(process: Process, rank: int) -> None:
            if process.generation != generation or process.target != generation:
                return
            self.buffers[rank] = [s if s <= process.live else NO_STEP for s in self.buffers[rank]]
            if process.live not in self.buffers[rank]:
                self.snapshot(process, rank, newest_common(list(at.values())))
            self.step(process, rank, generation)

        for other in at:
            self.to_rank(other, passed)

    def step(self, process: Process, rank: int, generation: int) -> None:
        def arrive() -> None:
            if not process.alive or process.generation != generation or process.target != generation:
                return
            if process.copying != NO_STEP:
                self.soon(arrive)  # wait for the snapshot copy before the barrier
                return
            at = self.arrived.setdefault((generation, process.live), {})
            at[rank] = list(self.buffers[rank])
            if len(at) == self.size:
                for other in at:
                    self.to_rank(other, lambda p, r: self.commit(p, r, generation, newest_common(list(at.values()))))

        self.soon(arrive, 8.0)

    def commit(self, process: Process, rank: int, generation: int, keep: int) -> None:
        if process.generation != generation or process.target != generation:
            return  # fenced before it saw the barrier: this rank did not apply
        if process.live == UNTIL and keep != UNTIL:
            if UNTIL not in self.buffers[rank]:
                self.snapshot(process, rank, keep)  # no rank leaves before all have snapshotted the last state
            self.step(process, rank, generation)
            return
        if process.live == UNTIL:
            process.done = True
            self.tell(rank_events.on_goodbye(self.coordinator, self.now_ns, rank, process.incarnation, UNTIL))
            return
        process.live += 1
        self.snapshot(process, rank, keep)
        self.step(process, rank, generation)

    def snapshot(self, process: Process, rank: int, keep: int) -> None:
        buffers = self.buffers[rank]
        buffer = buffer_for_stop(buffers, max(buffers), keep)
        step, buffers[buffer] = process.live, NO_STEP
        process.copying = step

        def whole() -> None:
            if process.alive:
                buffers[buffer], process.copying = step, NO_STEP

        if keep != NO_STEP and self.chance.random() < 0.03:
            process.copying = NO_STEP  # the manager is away: this snapshot is skipped
        else:
            self.soon(whole, 6.0)


def simulate(seed: int, size: int = 4, kills: int = 6) -> World:
    world = World(seed, size, kills)
    world.run()
    return world


SEEDS = [int(os.environ["SIM_SEED"])] if "SIM_SEED" in os.environ else range(sample_size(200, 1000))


def test_seeds_all_end_at_the_last_step_whatever_dies_when() -> None:
    survived = 0
    for seed in SEEDS:
        world = simulate(seed, size=2 + seed % 4, kills=seed % 9)
        assert world.stopped is None, f"SIM_SEED={seed}: {world.stopped}"
        for rank, process in world.processes.items():
            assert process.done, (
                f"SIM_SEED={seed}: rank {rank} hangs at {process}; {dispatch.status(world.coordinator)}"
            )
            assert process.live == UNTIL, f"SIM_SEED={seed}: rank {rank} ended at step {process.live}"
        survived += len(world.forms) - 1
    if len(SEEDS) > 1:
        assert survived > len(SEEDS), "the kills must have happened"


def _fails(seed: int) -> bool:
    try:
        return simulate(seed, size=4, kills=8).stopped is not None
    except AssertionError:
        return True


@pytest.mark.parametrize(
    "rule",
    [
        lambda buffers, keep: 0,  # one buffer, overwritten in place
        lambda buffers, keep: buffers.index(min(buffers)),  # the older one, whatever the others hold
        lambda buffers, keep: buffers.index(max(buffers)),
    ],
)
def test_the_simulation_detects_a_wrong_choice_of_the_buffer_to_overwrite(
    rule: Callable[[list[int], int], int], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys.modules[__name__], "buffer_for_stop", lambda buffers, _, keep: rule(buffers, keep))
    assert any(_fails(seed) for seed in range(400))


def test_a_connection_that_breaks_without_a_death_forms_the_same_members_again() -> None:
    world = simulate(1, kills=0)
    job = world.coordinator
    job.ranks[0].finished = False
    before = job.membership.generation
    assert job.membership.state is State.RUNNING
    job.membership.on_suspect(5, 0, before, "connection broke")
    assert dispatch.on_tick(job, 6) == []
    due = dispatch.next_tick_ns(job)
    assert due is not None
    assert any(isinstance(action, Fence) for action in dispatch.on_tick(job, due))
    assert job.membership.generation == before + 1
