"""A rank's way into a generation: leave the old one, join, build the group, restore the state, check, go on.

    await fence(g) ▸ drop the old group ▸ join(g) ▸ Form ▸ build ▸ restore ▸ gate ▸ train
          ▲ any fence or broken connection on the way: begin again with the newest generation

There is no nested recovery: a failure during any of this is simply the next generation. Every wait in here
can be ended by a fence. A process without an agent (plain python, one rank) has no membership: a generation
is then only a local group.

A script may make several trainers and train with one after the other. Each has a Session; the process' Seat is theirs
in turn. A later one is in a generation already when it begins, so it joins that, and is fenced into the next.
"""

from __future__ import annotations

import functools
import logging
import mmap
import os
import sys
import time
from collections.abc import Callable
from dataclasses import replace
from typing import NoReturn, Protocol, TypeVar

from holdfast.proto import env
from holdfast.proto.errors import ConfigError, Fenced, PeerLost, SnapshotError
from holdfast.proto.faults import ScriptedFault, parse_faults
from holdfast.proto.ids import NO_STEP
from holdfast.proto.lease import PAGE_BYTES, LeasePage, Phase
from holdfast.proto.messages import (
    Committed,
    Fingerprint,
    Form,
    Holds,
    Join,
    Keep,
    Pace,
    Participant,
    Restored,
    Source,
    Suspect,
    WhereAre,
)
from holdfast.proto.recovery.durability import Durability
from holdfast.proto.recovery.fallback import MODES, Mode

from ..comm.endpoint import Endpoint
from ..comm.group import Group
from . import excepthook as uncaught
from .client import AgentLink, Member
from .config import Identity
from .fault_injection import Injector
from .fork_hooks import part_from_children
from .heartbeat import Lease
from .shutdown import Stopping

T = TypeVar("T")
log = logging.getLogger(__name__)

FENCE_S = 1.0
"""Longest wait for the news that a peer is lost, once communication has failed."""
REPORT_S = 5.0
"""Rank 0 reports every eighth step, and any step that comes this long after its last report."""


class StatefulRank(Protocol):
    """What goes from generation to generation with its state (worker.py)."""

    @property
    def step(self) -> int:
        """The step after which its state is."""

    def report(self) -> Join:
        """What its next state can come from."""

    def enter(self, formed: Form, group: Group | None) -> Restored:
        """Restore the state that the generation goes on from, and train over `group`; None: it is alone."""


def identity_from_environment(*, together: bool = False) -> Identity:
    """Who this process is, as its agent says. Raises ConfigError for several ranks without one, unless `together`."""
    get = os.environ.get
    world_size = int(get("WORLD_SIZE", "1"))
    agent = get(env.AGENT, "")
    if world_size > 1 and not agent and not together:
        raise ConfigError(
            f"{world_size} ranks without a Holdfast agent: start the script with `holdfast run` instead of torchrun"
        )
    return Identity(
        rank=int(get("RANK", "0")),
        local_rank=int(get("LOCAL_RANK", get("SLURM_LOCALID", "0"))),
        world_size=world_size,
        incarnation=int(get(env.INCARNATION, "0")),
        job=get(env.JOB, ""),
        token=get(env.TOKEN, ""),
        agent=agent,
        smp=get(env.SMP, ""),
        coordinator=get(env.COORDINATOR, ""),
        faults=get(env.FAULTS, ""),
        snapshots=get(env.SNAPSHOTS, "on") != "off",
        host=int(get(env.HOST, "0")),
        address=get(env.ADDRESS, "127.0.0.1"),
        protector=get(env.PROTECTOR, ""),
        saver=get(env.SAVER, ""),
        checkpoints=get(env.CHECKPOINTS, ""),
        resume=get(env.RESUME, ""),
        zero=get(env.ZERO, ""),
        recovery=_mode(get(env.RECOVERY, "exact")),
        snapshot_every=int(get(env.SNAPSHOT_EVERY, "0")),
        preloaded=int(get(env.PRELOADED, "0")),
        signals=tuple(get("TORCHELASTIC_SIGNALS_TO_HANDLE", "SIGTERM").split(",")),
        max_ranks=int(get(env.MAX_RANKS, "0")),
        elastic=env.MIN_RANKS in os.environ,
        together=together,
    )


def _mode(text: str) -> Mode:
    for mode in MODES:
        if text == mode:
            return mode
    raise ConfigError(f"{env.RECOVERY} is one of {', '.join(MODES)}, got {text!r}")


class Seat:
    """What a process has once, for all trainers of its script."""

    def __init__(self, identity: Identity, faults: tuple[ScriptedFault, ...]) -> None:
        part_from_children()
        link = AgentLink(identity)
        self.injector = Injector(identity.rank, faults, link.page)
        self.lease = Lease(link.page, self.injector.ordered)
        self.member = Member(identity, link, self.lease)
        self.stopping = Stopping(link.page)
        self.stopping.outlive(identity.signals)
        self.stopping.excuse_workers(identity.signals)
        self.lease.own_end = self.stopping.own_end
        uncaught.install(link.say, self._is_consequence if identity.together else lambda error: False)
        self.made = 0
        """Trainers so far."""
        self.late = identity.incarnation > 0
        """Whether others may have trained already with the trainer that comes next."""
        self.training: Session | None = None

    def _is_consequence(self, error: BaseException) -> bool:
        """Whether a rank of a script that starts anew as a whole raised only because another one was lost.

        Communication breaks some milliseconds before the coordinator's word comes.
        """
        return uncaught.may_be_communication(error) and self.member.fenced_soon(FENCE_S)


seat_of = functools.cache(Seat)
"""The agent takes one connection of a process, and its lease page has one writer: so there is one seat."""


class Session:
    """A trainer's place in the job, over all generations."""

    def __init__(
        self, identity: Identity, member: Member | None, lease: Lease, injector: Injector, seat: Seat | None = None
    ) -> None:
        self.trainer = seat.made if seat is not None else 1
        """Its number in the script."""
        self.leave: Callable[[], None] = lambda: None
        """Ends a loop over steps that the script broke off; nothing if it came to its end."""
        self._seat = seat
        self._asks = False
        self._interrupt: Callable[[], None] = lambda: None
        self._on_keep: Callable[[Keep], None] = lambda keep: None
        self.identity = identity
        self.lease = lease
        self.injector = injector
        self.generation = 0
        self.reason = ""
        self.solo = self._overtaken = False
        self.stopping = seat.stopping if seat is not None else Stopping(lease.page)
        self.announced = ""
        """What is not exact about the newest generation; empty if it is."""
        self.snapshot_due = NO_STEP
        """Newest step of which a snapshot was due, whether or not it was taken."""
        self._reported_at = time.monotonic()
        self._member = member
        self._group: Group | None = None
        self._links: tuple[int, ...] = ()  # of the last group
        self._endpoint = Endpoint(identity.address, identity.rank)

    @staticmethod
    def from_environment(*, together: bool = False) -> Session:
        """Connect to the agent, if there is one. Raises ConfigError. `together`: see Identity."""
        identity = identity_from_environment(together=together)
        try:
            faults = parse_faults(identity.faults)
        except ValueError as error:
            raise ConfigError(str(error)) from None
        if not identity.agent:
            page = LeasePage(memoryview(mmap.mmap(-1, PAGE_BYTES)))
            injector = Injector(identity.rank, faults, page)
            return Session(identity, None, Lease(page, injector.ordered), injector)
        seat = seat_of(identity, faults)
        seat.made += 1
        # Of a trainer that nobody has trained with no process is a replacement, whatever it was before.
        own = identity if seat.late else replace(identity, incarnation=0)
        return Session(own, seat.member, seat.lease, seat.injector, seat)

    def check_faults(self) -> None:
        """Raise ConfigError for a scripted fault that could never fire."""
        ranks = self.identity.places
        if self.identity.incarnation:
            return  # checked at the start; a script may have fewer ranks by now
        for fault in self.injector.faults:
            if not 0 <= fault.rank < ranks:
                raise ConfigError(f"fault {str(fault)!r} is for rank {fault.rank}, the job has {ranks} ranks")

    def on_fence(self, call: Callable[[], None]) -> None:
        """`call` ends whatever the main thread waits for outside of the group (called by another thread)."""
        self._interrupt = call

    def on_keep(self, call: Callable[[Keep], None]) -> None:
        """`call` hears what ranks without a barrier need of their snapshots (called by another thread)."""
        self._on_keep = call

    @property
    def managed(self) -> bool:
        """Whether an agent supervises this process."""
        return self._member is not None

    def check(self) -> None:
        """Raise Fenced if this generation is over."""
        if self._member is not None:
            self._member.check()

    def committed(
        self, step: int, loss: float, durability: Durability, *, first: bool, tell: bool = False, alarm: str = ""
    ) -> None:
        """Tell the coordinator, without waiting: a generation's first commit, an alarm, rank 0's news now and then."""
        now = time.monotonic()
        due = tell or step % 8 == 0 or now - self._reported_at > REPORT_S
        if self._member is not None and (first or alarm or (self.identity.rank == 0 and due)):
            self._reported_at = now
            protected = (durability.protected_under(), durability.protected)
            snapshots = {"sealed_step": durability.sealed, "due_step": self.snapshot_due}
            self._member.committed(Committed(self.generation, step, loss, first, *protected, alarm, **snapshots))

    def begin(self) -> None:
        """Take the process' seat. Raises ConfigError if a trainer that was made later has had it."""
        if self._seat is None or self._member is None:
            return
        before = self._seat.training
        if before is not None:
            if before.trainer > self.trainer:
                raise ConfigError(
                    f"trainer {self.trainer} of the script comes after trainer {before.trainer}: they train in the "
                    "order in which they were made, one after the other"
                )
            before.leave()
            self.lease.joined(before.generation, NO_STEP)
            self.generation, self._asks = self._member.next_trainer(self.trainer), True
        self._seat.training, self._member.interrupt, self._member.on_keep = self, self._interrupt, self._on_keep

    def holds(self, holds: Holds | Fingerprint) -> None:
        """Tell what this rank holds or has computed, where no barrier does. Never waits."""
        if self._member is not None:
            self._member.say(holds)

    def pace(self, pace: Pace) -> None:
        """Tell how fast this rank computes. Never waits."""
        if self._member is not None:
            self._member.say(pace)

    def imported(self, modules: list[str]) -> None:
        """Tell what the script has imported, so that processes that come later begin with it."""
        if self._member is not None:
            self._member.imported(modules)

    def checkpoints(self, every: int | None) -> None:
        """Have the agent write them to the identity's folder, unless it does so already."""
        if self._member is not None and self.identity.checkpoints:
            self._member.checkpoints(self.identity.checkpoints, every)

    def inexact(self, step: int, note: str) -> None:
        """What comes after `step`, which was restored, may not be what it would have been."""
        log.warning("%s", note)
        if self._member is not None:
            self._member.restored(Restored(self.generation, step, (), note, step + 1))

    def doubt(self, step: int, why: str) -> None:
        """As inexact(), unless the steps that are recomputed after `step` turn out to be the same."""
        if self._member is None:
            log.warning("%s", why)
        else:
            log.info("%s", why)
            self._member.restored(Restored(self.generation, step, doubt=why))

    def done(self, over: bool = True) -> None:
        """All steps are done: what the script does now may take as long as it likes. `over` False: others follow."""
        if self._member is not None:
            self._member.done(over)

    def goodbye(self, step: int, ledger: int = 0) -> None:
        """The last step is kept everywhere; this rank takes part no more."""
        self.leave = lambda: None
        if self._seat is not None:
            self._seat.late = self.solo and self._overtaken
        if self._member is not None:
            self._member.goodbye(step, ledger)
        self._drop_group()
        self._endpoint.close()

    def guarded(self, call: Callable[[], T]) -> T:
        """What `call` returns; a ConfigError ends the script, see refuse()."""
        try:
            return call()
        except ConfigError as error:
            self.refuse(error)

    def refuse(self, error: ConfigError) -> NoReturn:
        """One line and exit code 2 under an agent; the error itself in plain Python."""
        if self._member is None:
            raise error
        self._member.config_error(str(error))
        sys.stdout.flush()
        raise SystemExit(2)

    # ---- the way into a generation ------------------------------------------------------------------

    def rejoin(self, rank: StatefulRank, error: Fenced | PeerLost | SnapshotError) -> None:
        """Join the newest generation and have `rank` go on in it. Returns when its state is restored."""
        if self._member is None:
            if self._group is not None:
                raise error
            self._group = Group(self._endpoint, 1)
            rank.enter(Form(1, (Participant(0, 0, 0, Source("live")),), 0, fresh=True), self._group)
            return
        while True:
            # A snapshot that turns out bad is told too: what the next generation resumes from leaves it out.
            if isinstance(error, (PeerLost, SnapshotError)) and self.generation:
                self._member.say(Suspect(self.generation, error.message))
            try:
                self._attempt(self._member, rank)
                return
            except (Fenced, PeerLost, SnapshotError) as again:
                error = again.with_traceback(None)

    def _attempt(self, member: Member, rank: StatefulRank) -> None:
        self.lease.renew(Phase.RECOVERING)
        self._drop_group()
        self.injector.at("join", rank.step)
        self.lease.renew(Phase.WAITING)
        generation = self.generation if self._asks else member.await_fence(self.generation)
        self._asks = False
        # Whatever comes of this attempt, only a newer generation can follow it.
        self.generation, self.reason = generation, member.reason
        group, end = self._open(member, generation), self._endpoint
        join = replace(rank.report(), generation=generation, incarnation=member.identity.incarnation, links=self._links)
        formed = member.join(
            replace(join, address=end.address, address_since=end.address_since, last_form=end.last_form)
        )
        self.lease.renew(Phase.RECOVERING)
        self.solo, self._overtaken = formed.solo, formed.overtaken
        if formed.solo:
            self._drop_group()
            group = None
        elif group is not None:
            self.injector.at("build", rank.step)
            group.form(formed.ranks, formed.addresses)
        self.injector.at("restore", rank.step)
        self.announced = formed.inexact
        member.restored(rank.enter(formed, group))

    def _drop_group(self) -> None:
        if self._group is not None:
            self._links = self._group.links
            self._group.close()
            self._group = None

    def _open(self, member: Member, generation: int) -> Group | None:
        """The next group; None for ranks that communicate by themselves."""
        if self.identity.together:
            return None
        if self.identity.places > 1:
            self._endpoint.listen()
        self._group = Group(
            self._endpoint, generation, links=self._links, ask=lambda who: member.say(WhereAre(generation, who))
        )
        member.attach(self._group)
        return self._group
