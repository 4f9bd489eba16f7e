"""The generation state machine: the current members, the ranks that have joined the next generation, and the step.

         ┌──── every rank joined, Form sent ────┐
      FORMING(g) ◀── a member is lost ─────── RUNNING(g)        a further failure while FORMING leads to
         └──── a joined rank is lost: g+1 ──┐                   FORMING(g+1): there is no nested recovery
         └◀──────────────────────────────────┘

No I/O. Invariants:

* `generation` only rises, and a Form is sent once per generation, to exactly the ranks that joined it.
* A Form lists every rank of the job once, with the incarnation that joined, or counts it as finished.
* A message from an older generation changes nothing.
* A rank that has finished (sent Goodbye after the final barrier) is never needed again for that trainer.
"""

import math
from collections.abc import Callable, Collection, Mapping
from enum import Enum
from itertools import chain

from holdfast.proto.global_batch import GlobalBatch
from holdfast.proto.ids import NO_STEP
from holdfast.proto.messages.rank import Address, Fence, Hello, Join, RestartPolicy, WhereAre

from .actions import Action, Record
from .fanout import AddressBook
from .ranks import RankRecord

SUSPECT_GRACE_NS = 500_000_000
"""How long to wait, after a connection between ranks breaks, for an agent to report which rank died."""
NO_RANK = -1


class State(Enum):
    """The phase of the current generation."""

    FORMING = "forming"  # waiting for ranks to join
    RUNNING = "running"  # training


class Membership:
    """The ranks of a job and their current generation.

    Args:
        world_size: Number of ranks that the job can have, including those that it may grow by.
        generation: The last generation in the event log, when a coordinator is restarted.
        members: Rank -> incarnation of that generation's members.
    """

    def __init__(self, world_size: int, *, generation: int = 0, members: Mapping[int, int] | None = None) -> None:
        self.world_size = world_size
        self.generation = generation
        self.state = State.RUNNING if members else State.FORMING
        self.ranks = {rank: RankRecord() for rank in range(world_size)}
        self.members: dict[int, int] = dict(members or {})
        for rank, incarnation in self.members.items():
            self.ranks[rank].incarnation = incarnation
            self.ranks[rank].alive = True
        self.joins: dict[int, Join] = {}
        """The reports of the ranks that have joined the generation that is being formed."""
        self.fenced_ns = 0
        """When the previous generation was ended."""
        self.policy = RestartPolicy.REPLACE_ONE
        self.global_batches: dict[int, GlobalBatch] = {}
        """Trainer -> the batch that it keeps. The number of ranks must fit all of them."""
        self.trainer = 1
        """Number of the newest trainer that any rank has joined."""
        self.trained = 0
        """Number of the newest trainer for which a generation was formed."""
        self.step = NO_STEP
        self.loss = float("nan")
        self.scalars: dict[str, float] = {}
        self._rank_0_has_loss = False
        self._awaited = NO_RANK  # a rank that had not joined at the last check; saves a scan of all ranks per join
        self._addresses = AddressBook(generation, {})
        self._suspected: tuple[int, int, str] | None = None  # deadline, generation, reason

    # ---- queries ------------------------------------------------------------------------------------

    def is_running(self, generation: int) -> bool:
        """Whether `generation` is the current one and has been formed."""
        return generation == self.generation and self.state is State.RUNNING

    def depends_on(self, rank: int) -> bool:
        """Whether losing `rank` ends the generation that is running or being formed."""
        return rank in self.members if self.state is State.RUNNING else rank in self.joins

    def is_done(self) -> bool:
        """Whether the current trainer's last step is complete, which is the case once any rank has finished."""
        return any(record.has_left(self.trainer) for record in self.ranks.values())

    def finished(self) -> set[int]:
        """The ranks that have passed the current trainer's final barrier and have not joined again."""
        return {rank for rank, record in self.ranks.items() if record.has_left(self.trainer)} - self.joins.keys()

    def all_joined(self, absent: Callable[[], Collection[int]]) -> bool:
        """Whether every rank has joined, has finished, or is one of `absent()`."""

        def is_awaited(rank: int) -> bool:
            if rank in self.joins or rank == NO_RANK or self.ranks[rank].has_left(self.trainer):
                return False
            return rank not in absent()

        if not is_awaited(self._awaited):
            after = self._awaited + 1  # ranks tend to join in ascending order
            others = chain(range(after, self.world_size), range(after))
            self._awaited = next(filter(is_awaited, others), NO_RANK)
        return self._awaited == NO_RANK

    # ---- transitions --------------------------------------------------------------------------------

    def connect(self, hello: Hello) -> None:
        """Record the session of a rank's current or newer incarnation."""
        record = self.ranks[hello.rank]
        record.advance_to(hello.incarnation)
        record.connected = record.alive = True
        record.pid = hello.pid  # the host comes from the agent, whose host number may be newer than the rank's
        record.trainer = max(record.trainer, hello.trainer)
        self.trainer, self.trained = max(self.trainer, hello.trainer), max(self.trained, hello.trainer)
        self.generation = max(self.generation, hello.generation)  # the event log may have lost its tail

    def fence(self, now_ns: int, reason: str) -> list[Action]:
        """End the current generation and ask the connected ranks to join the next one."""
        self.generation += 1
        self.state, self.fenced_ns = State.FORMING, now_ns
        self.members, self.joins, self._suspected = {}, {}, None
        connected = tuple(rank for rank, record in self.ranks.items() if record.connected and not record.finished)
        return [
            Record({"event": "fence", "generation": self.generation, "reason": reason}),
            Fence(self.generation, reason, connected),
        ]

    def form(self, step: int) -> dict[int, bytes]:
        """Make the joined ranks the members, resuming from `step`. Returns the addresses that they reported."""
        joins, self.joins = self.joins, {}
        self.state, self.trained = State.RUNNING, self.trainer
        self.members = {rank: joins[rank].incarnation for rank in sorted(joins)}
        self.step, self.loss = step, self.loss if step == self.step else float("nan")
        addresses = {rank: joined.of_trainer.address for rank, joined in joins.items() if joined.of_trainer.address}
        self._addresses = AddressBook(self.generation, addresses)
        return addresses

    def begin_trainer(self, trainer: int) -> None:
        """Move on to the script's next trainer, which counts its own steps."""
        self.trainer, self.step, self.loss, self.members = trainer, NO_STEP, float("nan"), {}
        self._rank_0_has_loss = False

    def commit(self, rank: int, step: int, loss: float) -> None:
        """Record a step that a member has committed."""
        self.ranks[rank].step = step
        self._rank_0_has_loss |= rank == 0 and not math.isnan(loss)
        if not self._rank_0_has_loss:  # A pipeline's last stage reports it, not always for the same steps.
            self.step = max(self.step, step)
            self.loss = self.loss if math.isnan(loss) else loss
        elif step > self.step or (step == self.step and rank == 0):  # with protect(), each rank has its own loss
            self.step, self.loss = step, loss if rank == 0 else float("nan")

    def on_address(self, rank: int, message: Address | WhereAre) -> list[Action]:
        """Record a member's address, or answer its request for the addresses of others."""
        if not self.is_running(message.generation):
            return []
        if isinstance(message, Address):
            return [*self._addresses.on_address(rank, message.value)]
        return [*self._addresses.on_question(rank, message.who)]

    # ---- broken connections -------------------------------------------------------------------------

    def on_suspect(self, now_ns: int, rank: int, generation: int, what: str) -> list[Action]:
        """Start the grace period for a broken connection. Agents usually report the dead rank within milliseconds."""
        if self.is_running(generation) and self._suspected is None:
            self._suspected = (now_ns + SUSPECT_GRACE_NS, generation, f"rank {rank}: {what}")
        return []

    def suspicion_deadline_ns(self) -> int | None:
        """When the grace period ends, or None if there is none."""
        return self._suspected[0] if self._suspected is not None else None

    def take_expired_suspicion(self, now_ns: int) -> str:
        """Return the reason to end the generation if the grace period has passed, otherwise an empty string."""
        if self._suspected is None or now_ns < self._suspected[0]:
            return ""
        (_, generation, reason), self._suspected = self._suspected, None
        return reason if self.is_running(generation) else ""
