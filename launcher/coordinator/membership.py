"""The coordinator's mind: who is a member, when a generation ends, what the next one resumes from. Pure.

    events (hello, exited, join, restored, ...) ──▶ Membership.on_*(now_ns) ──▶ list of Action

         ┌──── every rank joined, Form sent ────┐
      FORMING(g) ◀── a member is lost ─────── RUNNING(g)        a further failure while FORMING is simply
         └──── a joined rank is lost: g+1 ──┐                   FORMING(g+1): there is no nested recovery
         └◀──────────────────────────────────┘

No socket, clock or thread: time is passed in, actions go to protocol.py. Invariants:

* `generation` only rises; a Form is sent once per generation, to exactly the ranks that joined it;
* a Form names every rank of the job once, each with the incarnation that joined, or counts it as finished;
* a message of an older generation changes nothing;
* a rank that finished (said goodbye after the final barrier) is never needed again with that trainer (trainers.py).
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import replace
from enum import Enum
from itertools import chain
from typing import Any

from holdfast.proto.ids import NO_STEP
from holdfast.proto.messages import (
    LIVE,
    Address,
    Announce,
    Fence,
    Fingerprint,
    Form,
    Hello,
    Holds,
    JobDone,
    Join,
    Participant,
    RankExited,
    Restored,
    StopJob,
    WhereAre,
)
from holdfast.proto.plan import Partition, Stage
from holdfast.proto.recovery.fallback import stages
from holdfast.proto.recovery.resume_step import Impossible, Resume, decide_before

from .actions import Action, Record
from .exactness import Exactness
from .fanout import AddressBook, links
from .join_checks import mismatch, why_lost, why_not
from .ranks import RankRecord
from .recovery_record import Recovery, Resumed, formed_event, span_ms
from .repartition import Division, Partitioner
from .retention import Retention
from .status import rank_rows
from .trainer_sequence import catch_up, left_behind
from .verification import Difference, Verifier

SUSPECT_GRACE_NS = 500_000_000
"""How long a broken connection without a known death waits for the agent to name the dead."""
REPORT_NS = 2_000_000_000
"""How long it counts that there is nothing to resume from: parity may become whole while ranks wait for others."""
FOREVER_NS = 1 << 62
NO_RANK = -1


class State(Enum):
    """What the coordinator waits for."""

    FORMING = "forming"  # joins
    RUNNING = "running"  # the next failure


class Membership:
    """See the module's docstring. One instance per coordinator; not thread-safe (one event loop owns it)."""

    def __init__(self, world_size: int, *, generation: int = 0, members: Mapping[int, int] | None = None) -> None:
        """`generation`, `members`: what the log of a killed coordinator says stood; members rank -> incarnation."""
        self.world_size = world_size
        self.generation = generation
        self.state = State.RUNNING if members else State.FORMING
        self.ranks = {rank: RankRecord() for rank in range(world_size)}
        self.members: dict[int, int] = dict(members or {})
        for rank, incarnation in self.members.items():
            self.ranks[rank].incarnation = incarnation
            self.ranks[rank].alive = True
        self._joins: dict[int, Join] = {}
        self.partitioner = Partitioner(world_size)
        self._better: tuple[Stage, ...] | None = None  # stages that the next generation is begun for
        self._by_hand: tuple[str, ...] = ()  # of ranks that have left, until the next commit
        self._awaited = NO_RANK  # one that had not joined when this was asked last: to ask for all takes a while
        self._began_ns = 0  # to form the next generation
        self._addresses = AddressBook(generation, {})
        self._recovery: Recovery | None = None
        self._suspected: tuple[int, int, str] | None = None  # deadline, generation, reason
        self.recoveries = 0
        self.exactness = Exactness()
        self._verifier = Verifier()
        self._resumed: Resumed | None = None  # not reported yet
        self.placement = 0  # number of the placement of parity; 0: none
        self.together = False  # the ranks are of a script with a loop of its own: if one is lost, all start anew
        self._retention: Retention | None = None  # which of their snapshots they need
        self.trainer = 1  # the newest that a rank has joined
        self._trained = 0  # the newest with which a generation stood
        self.step = NO_STEP
        self.loss = float("nan")

    # ---- agents -------------------------------------------------------------------------------------

    def on_rank_started(
        self, now_ns: int, rank: int, incarnation: int, pid: int, host: int, source: str
    ) -> list[Action]:
        """An agent started a process for `rank`."""
        record = self.ranks[rank]
        if incarnation < record.incarnation:
            return []
        replaced, unheard = incarnation > record.incarnation and self._counts(rank), record.alive
        if incarnation > record.incarnation:
            record.begin_anew()  # the one before left the last barrier, this one has nothing yet
        record.incarnation, record.pid, record.host, record.alive = incarnation, pid, host, True
        actions: list[Action] = []
        if source:
            who = {"rank": rank, "incarnation": incarnation, "pid": pid, "host": host}
            actions.append(Record({"event": "rank_started", **who, "source": source}))
        if replaced:
            # Perhaps the death itself was never heard of: the coordinator was away when the agent told it.
            cause: dict[str, object] | None = {"rank": rank, "reason": "unknown"} if unheard else None
            actions += self._begin(now_ns, f"rank {rank} was replaced", cause=cause)
        return actions

    def on_rank_exited(self, now_ns: int, exited: RankExited) -> list[Action]:
        """An agent saw the end of a process, or ended it because it hung."""
        rank, incarnation, reason = exited.rank, exited.incarnation, exited.reason
        record = self.ranks[rank]
        if incarnation < record.incarnation:
            return []
        record.alive = record.connected = False
        if exited.finished:
            record.finished = record.ended = True
            left: Action = Record({"event": "rank_finished", "rank": rank, "incarnation": incarnation})
            recovered = self._recovered_at_last(now_ns)
            said: list[Action] = [Announce(line)] if (line := self.exactness.last_line()) else []
            done = [*said, JobDone()] if self.is_over() else []
            return [left, *recovered, *done, *self._form_if_waiting(now_ns)]
        cause: dict[str, object] = {
            "rank": rank,
            "incarnation": incarnation,
            "reason": reason,
            "phase": exited.phase,
            "detected_ns": exited.detected_ns,
            "last_progress_ns": exited.last_progress_ns,
        }
        proof = {"proof": exited.proof, "stack": exited.stack.splitlines()} if exited.proof else {}
        actions: list[Action] = [Record({"event": "rank_lost", **cause, **proof})]
        if record.finished:  # it had left the last barrier; its replacement will restore alone
            self._recovering(now_ns, cause)
            return actions
        if self._counts(rank) or self.together:  # others may wait for it to come to where they join
            actions += self._begin(now_ns, f"rank {rank} lost: {reason}", cause=cause)
        return actions

    # ---- ranks --------------------------------------------------------------------------------------

    def on_rank_hello(self, now_ns: int, hello: Hello) -> list[Action]:
        """A rank opened its session, perhaps again (this coordinator was restarted)."""
        rank, incarnation, generation, trainer = hello.rank, hello.incarnation, hello.generation, hello.trainer
        self.exactness.heard(hello.inexact_since)
        self.together = self.together or hello.together
        record = self.ranks[rank]
        if incarnation < record.incarnation:
            return []  # a fenced process that does not know it yet
        record.connected = record.alive = True
        record.pid = hello.pid  # where it runs its agent says, whose number may be newer than the rank's
        newer = incarnation > record.incarnation
        if newer:
            record.begin_anew()
        record.incarnation, record.trainer = incarnation, max(record.trainer, trainer)
        self.trainer, self._trained = max(self.trainer, trainer), max(self._trained, trainer)
        if generation > self.generation:
            # The log lost its tail; the ranks know better.
            self.generation = generation
        if self.state is State.FORMING:
            if generation and generation == self.generation:
                # Another coordinator formed it: the rank will not join it again, and not all may be in it.
                reason = f"rank {rank} comes from a generation of another coordinator"
                return self._begin(now_ns, reason, cause={"rank": rank, "reason": reason} if self.together else None)
            return [Fence(self.generation, "joining", (rank,))] if self.generation else self._begin(now_ns, "start")
        if rank in self.absent():
            return []  # the others train on until it is ready
        if newer or self.members.get(rank) != incarnation or generation != self.generation:
            return self._begin(now_ns, f"rank {rank} joins")
        return []

    def on_ready(self, now_ns: int, rank: int) -> list[Action]:
        """A rank has come to where it trains. Only one that nobody waits for has to be told of."""
        del now_ns, rank
        return []

    def on_join(self, now_ns: int, rank: int, generation: int, joined: Join) -> list[Action]:
        """A rank left its old generation and can be part of `generation`."""
        record = self.ranks[rank]
        if joined.incarnation < record.incarnation:
            return []
        if joined.trainer > record.trainer:
            record.trainer, record.finished = joined.trainer, False
        if generation > self.generation:
            self.generation = generation  # begun by a coordinator that is gone
            return self._begin(now_ns, f"rank {rank} waits for a generation of another coordinator")
        if generation < self.generation:
            return [Fence(self.generation, "a newer generation", (rank,))]
        if joined.trainer > self.trainer:
            return self._begin_trainer(now_ns, joined.trainer)
        if self.state is not State.FORMING:
            return []
        if joined.trainer < self.trainer:
            joined, kept = self.partitioner.as_kept(joined)
            return catch_up(generation, rank, record.host, joined, kept, overtaken=self._trained > joined.trainer)
        self._joins[rank] = joined
        return self._form_if_complete(now_ns)

    def _begin_trainer(self, now_ns: int, trainer: int) -> list[Action]:
        """The first rank has come to the script's next one, whose steps begin anew."""
        self.trainer, self.step, self.loss = trainer, NO_STEP, float("nan")
        self.members, self._recovery, self._by_hand = {}, None, ()  # nothing is lost
        self.exactness = self.exactness.next_trainer()
        return [Record({"event": "trainer", "trainer": trainer}), *self._begin(now_ns, f"trainer {trainer} begins")]

    def on_address(self, rank: int, message: Address | WhereAre) -> list[Action]:
        """A member says where it is, or asks where others are."""
        if message.generation != self.generation or self.state is not State.RUNNING:
            return []
        if isinstance(message, Address):
            return [*self._addresses.on_address(rank, message.value)]
        return [*self._addresses.on_question(rank, message.who)]

    def on_restored(self, rank: int, restored: Restored) -> list[Action]:
        """A member's state is the resume step's."""
        before = self.exactness.since
        self.exactness.heard(restored.inexact_since)
        recovery = self._recovery or (self._resumed.recovery if self._resumed is not None else None)
        if restored.generation == self.generation and recovery is not None:
            recovery.heard(rank, restored)
        elif restored.doubt:
            self.exactness.heard(restored.step + 1)
        since = self.exactness.since  # a checkpoint or a loader may bring it, and no recovery would record that
        return [Record({"event": "inexact", "since": since})] if since != before else []

    def on_committed(
        self, rank: int, generation: int, step: int, committed_ns: int, loss: float, first: bool
    ) -> list[Action]:
        """A member committed a step: the first after a resume, or one for the display."""
        if generation != self.generation:
            return []
        self.ranks[rank].step = step
        if step > self.step or (step == self.step and rank == 0):  # in a script each rank has a loss of its own
            self.step, self.loss = step, loss if rank == 0 else float("nan")
        if not first or self._recovery is None or self.state is not State.RUNNING:
            return []
        return self._recovered(self._recovery, step, committed_ns)

    def on_fingerprint(self, now_ns: int, rank: int, fingerprint: Fingerprint) -> list[Action]:
        """A member of a script reports what it computed in a step."""
        if fingerprint.generation != self.generation or self.state is not State.RUNNING:
            return []
        difference = self._verifier.heard(rank, fingerprint)
        if self._resumed is not None:
            return [] if self._verifier.pending else self._report(now_ns)
        return self._differs(difference) if difference is not None and self._recovery is None else []

    def _differs(self, difference: Difference) -> list[Action]:
        """A step differs after its recovery was reported."""
        self.exactness.heard(difference.step)
        self.exactness.differed = True
        event = {"event": "inexact", "since": self.exactness.since, "differs": difference.fields()}
        return [Record(event), Announce(f"NOT exact: {difference}")]

    def on_holds(self, rank: int, holds: Holds) -> list[Action]:
        """A member without a barrier of ours says what it holds."""
        if holds.generation != self.generation or self.state is not State.RUNNING:
            return []
        if self._retention is None:  # the coordinator before this one may have decided on older ones
            self._retention = Retention(self.generation, len(self.members), self.placement)
        keep = self._retention.heard(rank, holds)
        if keep is None:
            return []
        self._verifier.safe_step = min(keep.sealed, keep.protected) if keep.placement else keep.sealed
        keep = replace(keep, inexact_since=self.exactness.since, replicas_differ=self._verifier.replicas_differ)
        return [replace(keep, ranks=tuple(sorted(self.members)))]

    def on_suspect(self, now_ns: int, rank: int, generation: int, what: str) -> list[Action]:
        """A member's communication broke. The agents usually name the dead within milliseconds."""
        if generation == self.generation and self.state is State.RUNNING and self._suspected is None:
            self._suspected = (now_ns + SUSPECT_GRACE_NS, generation, f"rank {rank}: {what}")
        return []

    def on_goodbye(self, now_ns: int, rank: int, incarnation: int, step: int, ledger: int = 0) -> list[Action]:
        """A rank passed the final barrier: all state after `step` is kept, and it takes part no more."""
        record = self.ranks[rank]
        if incarnation == record.incarnation:
            record.finished, record.step = True, step
        over = [Record({"event": "trained", "step": step, "ledger": ledger})] if ledger and rank == 0 else []
        return [*over, *self._recovered_at_last(now_ns), *self._form_if_waiting(now_ns)]

    def on_session_lost(self, rank: int, incarnation: int) -> list[Action]:
        """A rank's stream ended. Its agent says whether it died; a live rank connects again."""
        record = self.ranks[rank]
        if incarnation == record.incarnation:
            record.connected = False
        return []

    def on_tick(self, now_ns: int) -> list[Action]:
        """Time passed."""
        if self._suspected is None or now_ns < self._suspected[0]:
            return []
        _, generation, reason = self._suspected
        self._suspected = None
        if generation != self.generation or self.state is not State.RUNNING:
            return []
        return self._begin(now_ns, reason, cause={"rank": None, "reason": reason, "detected_ns": now_ns})

    def next_tick_ns(self) -> int | None:
        """When on_tick wants to be called, if at all."""
        return self._suspected[0] if self._suspected is not None else None

    # ---- decisions ----------------------------------------------------------------------------------

    def absent(self) -> Collection[int]:
        """Ranks without which the job goes on: lost, and nobody takes their place."""
        return ()

    def is_over(self) -> bool:
        """Whether all ranks have ended well."""
        absent = self.absent()
        return all(record.ended for rank, record in self.ranks.items() if rank not in absent)

    def _counts(self, rank: int) -> bool:
        """Whether losing `rank` ends what stands or is being formed."""
        return rank in self.members if self.state is State.RUNNING else rank in self._joins

    def _begin(self, now_ns: int, reason: str, cause: dict[str, object] | None = None) -> list[Action]:
        """Start forming the next generation."""
        reported = self._report(now_ns)
        self.generation += 1
        self.state, self._began_ns = State.FORMING, now_ns
        self._joins = {}
        self._suspected = None
        self._recovering(now_ns, cause)
        self.members, self._retention = {}, None
        connected = tuple(rank for rank, record in self.ranks.items() if record.connected and not record.finished)
        return [
            *reported,
            Record({"event": "fence", "generation": self.generation, "reason": reason}),
            Fence(self.generation, reason, connected),
        ]

    def _recovering(self, now_ns: int, cause: dict[str, object] | None) -> None:
        """Something is lost, if a generation stood."""
        if self.members and self._recovery is None:
            self._recovery = Recovery(step_before=self.step)
        if self._recovery is not None:
            self._recovery.begin_again(now_ns, cause)

    def _is_awaited(self, rank: int) -> bool:
        """Whether the next generation cannot be formed without it."""
        if rank in self._joins or rank == NO_RANK or self.ranks[rank].has_left(self.trainer):
            return False
        return rank not in self.absent()

    def _form_if_waiting(self, now_ns: int) -> list[Action]:
        """A rank left in good order: those that joined may have waited for it alone."""
        return self._form_if_complete(now_ns) if self.state is State.FORMING and self._joins else []

    def _all_joined(self) -> bool:
        if not self._is_awaited(self._awaited):
            after = self._awaited + 1  # ranks tend to join in their order
            others = chain(range(after, self.world_size), range(after))
            self._awaited = next(filter(self._is_awaited, others), NO_RANK)
        return self._awaited == NO_RANK

    def _form_if_complete(self, now_ns: int) -> list[Action]:
        if not self._all_joined():
            return left_behind(self.ranks, self.trainer)
        finished = {rank for rank, record in self.ranks.items() if record.has_left(self.trainer)} - self._joins.keys()
        if len(self._joins) + len(finished) < self.world_size - len(self.absent()):
            return left_behind(self.ranks, self.trainer)
        if different := mismatch(self._joins):
            return [StopJob(2, different)]
        division = self._decide(self._joins, solo=bool(finished))
        decision, self._better = division.decision, None
        if self._awaits_host(decision.step if isinstance(decision, Resume) else NO_STEP):
            return []
        if isinstance(decision, Impossible):
            return self._give_up(now_ns, self._why_lost(decision))
        if refused := why_not(decision, self._joins, finished, self.step, together=self.together):
            return self._give_up(now_ns, refused)
        ranks = tuple(sorted(self._joins))
        if self.together:
            newest, decision = decision.step, self._resume_to_verify(division, decision)
            division = replace(division, decision=decision)
            self._verifier.formed(ranks, decision.step, newest)
        self.state, self._trained = State.RUNNING, self.trainer
        self.members = {rank: self._joins[rank].incarnation for rank in ranks}
        members = tuple(
            Participant(rank, self.members[rank], self.ranks[rank].host, decision.sources.get(rank, LIVE))
            for rank in ranks
        )
        numbers = stages([joined for _, joined in sorted(self._joins.items())])
        carried = {rank: joined.inexact_since for rank, joined in self._joins.items()}
        before = self._recovery.inexact if self._recovery is not None else None
        formation = self.exactness.formed(decision, carried, numbers, before)
        if self._recovery is not None:
            self._recovery.formed(now_ns, decision.step, formation, self._how_many(len(ranks)))
        self.step, self.loss = decision.step, self.loss if decision.step == self.step else float("nan")
        record = formed_event(self.generation, self.members, division, formation, solo=bool(finished))
        if self.together and decision.step and self._recovery is None:
            record["outcome"] = "restored"  # from a checkpoint of another job: there is nothing to compare with
        joins, self._joins = self._joins, {}
        addresses = {rank: joined.address for rank, joined in joins.items() if joined.address}
        self._addresses = AddressBook(self.generation, addresses)
        actions = [Record(record), *self._before_form(joins, division.partition)]
        form = Form(
            self.generation,
            members,
            decision.step,
            fresh=decision.fresh,
            solo=bool(finished),
            placement=self.placement,
            inexact=formation.told,
            inexact_since=formation.since,
            partition=division.partition,
            kept=division.kept,
            addresses=addresses,
            links=links(joins) if len(addresses) == len(ranks) else None,
            by_hand=self._by_hand,
        )
        return [*actions, *self._send(now_ns, form)]

    def _resume_to_verify(self, division: Division, newest: Resume) -> Resume:
        """The snapshot before the newest, if only that leaves a recorded step to recompute; otherwise the newest."""
        planned = self._recovery is None or self._recovery.planned
        if planned or division.kept != division.partition or not self._verifier.wants_earlier(newest.step):
            return newest
        reachable = self._reachable(self._joins, division.kept.number)
        earlier = decide_before(newest.step, list(self._joins.values()), division.kept.number, reachable)
        return earlier if earlier is not None and self._verifier.accepts(earlier.step) else newest

    def _reachable(self, joins: Mapping[int, Join], partition: int) -> dict[int, frozenset[int]]:
        """Slot -> steps that can be had from other hosts."""
        del joins, partition
        return {}

    def _how_many(self, count: int) -> str:
        """How many ranks go on, in words; empty if the job has the size that it started with."""
        size = self.partitioner.world_size
        if self.world_size - len(self.absent()) < size:
            return f"{count} of {size} ranks go on"
        return f"{count} ranks go on" if count > size else ""

    def _give_up(self, now_ns: int, reason: str) -> list[Action]:
        """Stop the job; ranks that joined long ago are asked once more, for their hosts may hold more by now."""
        if now_ns - self._began_ns <= REPORT_NS:
            return [StopJob(1, reason, interrupted=True)]
        actions = self._begin(now_ns, "ranks are asked again what there is to resume from")
        self._began_ns = now_ns + FOREVER_NS  # once, however long the answers take
        return actions

    def _decide(self, joins: Mapping[int, Join], *, solo: bool) -> Division:
        """Who trains what, the step to resume from, and everybody's source."""
        return self.partitioner.decide(joins, self.generation, solo=solo, better=self._better)

    def _awaits_host(self, step: int) -> bool:
        """Whether a later step than this one may be had in a moment."""
        del step
        return False

    def _why_lost(self, decision: Impossible) -> str:
        """One line for a job that has nothing to resume from."""
        return why_lost(decision)

    def _before_form(self, joins: Mapping[int, Join], partition: Partition) -> list[Action]:
        """What is decided together with it."""
        del joins, partition
        return []

    def _send(self, now_ns: int, form: Form) -> list[Action]:
        """Have the ranks go on, now or when others have heard what they must."""
        del now_ns
        return [form]

    def _recovered_at_last(self, now_ns: int) -> list[Action]:
        """A recovery that resumed from the last step ends when all its members have left: no commit follows."""
        recovery = self._recovery
        if self._resumed is None and (recovery is None or not recovery.formed_ns):
            return []
        if not all(self.ranks[rank].has_left(self.trainer) for rank in self.members):
            return []
        return [*(self._recovered(recovery, None, now_ns) if recovery else []), *self._report(now_ns)]

    def _recovered(self, recovery: Recovery, step: int | None, committed_ns: int) -> list[Action]:
        self._recovery, self._by_hand = None, ()
        self._resumed = Resumed(recovery, self.generation, step, committed_ns)
        return [] if self._verifier.pending else self._report(committed_ns)

    def _report(self, now_ns: int) -> list[Action]:
        """Report the recovery that waits for its comparison, if there is one, with what is known by now."""
        resumed, self._resumed = self._resumed, None
        if resumed is None:
            return []
        recovery, verifier = resumed.recovery, self._verifier
        if self.together:
            recovery.differed_at = self.exactness.since if self.exactness.differed else 0
            self.exactness.heard(recovery.compared(verifier.verified, verifier.difference))
            self.exactness.differed |= verifier.difference is not None
        self.recoveries += not recovery.planned
        self.exactness.recovered(recovery.inexact, recovery.outcome, recovery.why_not_exact)
        event, line = recovery.ended(resumed.generation, resumed.step, resumed.committed_ns)
        if self.together:
            event["verify_ms"] = span_ms(resumed.committed_ns, now_ns)
        return [Record(event), Announce(line)]

    def status(self) -> dict[str, Any]:
        """Everything `holdfast status` shows, as plain values."""
        return {
            "generation": self.generation,
            "state": self.state.value,
            "world_size": self.partitioner.world_size,
            "max_ranks": self.world_size,
            "trainer": self.trainer,
            "step": self.step,
            "loss": self.loss,
            "recoveries": self.recoveries,
            "exactness": self.exactness.status(),
            "ranks": rank_rows(self.ranks, self._joins),
        }
