"""Forms a generation once its ranks have joined: their layers, the step to resume from, and each rank's source. No I/O.

all joined ─▶ retire ranks without work ─▶ flush, if a planned change would lose steps ─▶ retire leaving ranks
           ─▶ choose partition and step ─┬─▶ place parity ─▶ Form
                                         └─▶ nothing to resume from: wait for a host, ask again, or stop the job
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, replace
from functools import partial
from typing import Final

from holdfast.proto import exit_codes
from holdfast.proto.ids import NO_STEP
from holdfast.proto.messages import LIVE, Form, HeldBefore, Participant, StopJob
from holdfast.proto.recovery.resume_step import Impossible, Resume

from ..placement.cluster_publisher import ClusterPublisher
from ..placement.parity_placement import ParityPlacements
from ..placement.planned_change import PlannedChange
from ..placement.rank_assignment import RankAssignment
from ..placement.repartition import Division, Partitioner
from ..script.restart import ScriptRestart
from ..state.actions import Action, Record
from ..state.fanout import links
from ..state.hosts import HostBook
from ..state.join_checks import lacks_first_snapshot, mismatch, why_not
from ..state.membership import Membership, State
from ..state.ranks import unfinished
from .host_wait import HostWait
from .recovery_record import formed_event
from .recovery_tracker import RecoveryTracker
from .start import GenerationStarter
from .trainer_sequence import left_behind

REPORT_NS: Final = 2_000_000_000
"""How long reports that leave nothing to resume from are trusted. Parity may complete while ranks wait for others."""
FOREVER_NS: Final = 1 << 62


@dataclass(frozen=True, slots=True)
class GenerationFormer:
    """Turns the reports of the joined ranks into a Form, or into the decision to stop the job."""

    _membership: Membership
    _book: HostBook
    _partitioner: Partitioner
    _assignment: RankAssignment
    _planned: PlannedChange
    _recoveries: RecoveryTracker
    _parity: ParityPlacements
    _publisher: ClusterPublisher
    _restart: ScriptRestart
    _host_wait: HostWait
    _starter: GenerationStarter

    def form_if_waiting(self, now_ns: int) -> list[Action]:
        """Try again to form the generation, after an event that the joined ranks may have been waiting for."""
        waiting = self._membership.state is State.FORMING and self._membership.joins
        return self.form_if_complete(now_ns) if waiting else []

    def form_if_complete(self, now_ns: int) -> list[Action]:
        """Form the generation if all ranks have joined. Leaving ranks are retired now, when their state is safe."""
        assignment, joins = self._assignment, self._membership.joins
        if self._membership.together:
            return self._decide_and_form(now_ns)
        if self._partitioner.home == ():
            assignment.leaving.clear()  # the drain was accepted before it was known that the layers cannot move
        if not self._all_joined():
            return left_behind(self._membership.ranks, self._membership.trainer)
        if useless := assignment.too_late(joins) | (assignment.workless() & joins.keys()):
            return self.dismiss(now_ns, useless)
        if flushing := self._planned.start_flush(joins, assignment.leaving):
            return self._flush(now_ns, flushing)
        if assignment.leaving and assignment.leaving <= joins.keys():
            return self._retire_leaving(now_ns)
        return self._decide_and_form(now_ns)

    def dismiss(self, now_ns: int, ranks: Collection[int]) -> list[Action]:
        """Retire ranks that have joined but for which the job has no work."""
        actions = self._assignment.retire(now_ns, ranks)
        return [*actions, *self.form_if_waiting(now_ns), self._publisher.publish(), *self._assignment.done_if_over()]

    def on_tick(self, now_ns: int) -> list[Action]:
        """Try again when a wait for a host is over."""
        wait = self._host_wait
        actions = self.form_if_waiting(now_ns) if wait.end_if_answered() else []
        if not wait.awaits_return:
            return actions
        probes = wait.probe_lost(now_ns) if self._membership.state is State.FORMING else None
        if probes is not None:
            return [*actions, *probes]
        wait.awaits_return = False
        return [*actions, *self.form_if_waiting(now_ns)]

    def _all_joined(self) -> bool:
        # Ranks may reach a restarted coordinator before their agents have reported which hosts they are on.
        return not self._publisher.awaits_founders() and self._membership.all_joined(self._assignment.absent)

    # ---- planned changes ----------------------------------------------------------------------------

    def _flush(self, now_ns: int, ranks: set[int]) -> list[Action]:
        """Postpone a planned change by one generation of the previous members, which begins with a snapshot."""
        joins = self._membership.joins
        self._assignment.defer(joins.keys() - ranks)
        self._membership.joins = {rank: joins[rank] for rank in ranks}
        better, self._planned.better = self._planned.better, None
        actions = self._decide_and_form(now_ns)
        self._planned.better = better
        return actions

    def _retire_leaving(self, now_ns: int) -> list[Action]:
        """Record the snapshots that the leaving ranks leave on their hosts, and begin a generation without them."""
        joins, ranks, leaving = self._membership.joins, self._membership.ranks, sorted(self._assignment.leaving)
        self._recoveries.by_hand += tuple(sorted({joins[rank].by_hand for rank in leaving} - {""}))
        for index in {ranks[rank].host for rank in leaving}:
            # Use all reports: a rank may have joined before the snapshot of another rank on its host was complete.
            reports = [joins[rank] for rank in leaving if ranks[rank].host == index]
            held = [one for joined in reports for one in (HeldBefore(joined.held_under, joined.held), *joined.before)]
            self._book.all[index].held = tuple(held)
        return [
            *self._assignment.retire(now_ns, leaving),
            *self._starter.place_waiting(now_ns),
            *self._starter.begin(now_ns, f"rank {', '.join(map(str, leaving))} has left"),
            self._publisher.publish(),
        ]

    # ---- the Form -----------------------------------------------------------------------------------

    def _decide_and_form(self, now_ns: int) -> list[Action]:
        membership, joins = self._membership, self._membership.joins
        if not self._all_joined():
            return left_behind(membership.ranks, membership.trainer)
        finished = membership.finished()
        if len(joins) + len(finished) < self._assignment.present_count():
            return left_behind(membership.ranks, membership.trainer)
        if any(one.live_step > 0 for one in joins.values()) and (why := unfinished(membership.ranks, needed=True)):
            return [StopJob(1, why)]  # a surviving rank joins only because it has more to train
        if different := mismatch(joins):
            return [StopJob(2, different)]
        reachable, solo = partial(self._parity.reachable, joins), bool(finished)
        better, self._planned.better = self._planned.better, None
        if membership.together and self._assignment.min_ranks:
            division = self._partitioner.resize(joins, membership.generation, reachable)
        else:
            division = self._partitioner.decide(joins, membership.generation, reachable, solo=solo, better=better)
        division = self._parity.limit_rebuilds(division)
        if membership.together and not self._book.failed_names() and lacks_first_snapshot(division.decision, joins):
            division = replace(division, decision=Resume(0, fresh=True))
        decision = division.decision
        if self._host_wait.wait_for_newer_step(decision.step if isinstance(decision, Resume) else NO_STEP):
            return []
        if isinstance(decision, Impossible):
            return self._cannot_resume(now_ns, self._parity.why_lost(decision))
        if refused := why_not(decision, joins, finished, membership.step, together=membership.together):
            return self._cannot_resume(now_ns, refused)
        if membership.together:
            division = replace(division, decision=self._recoveries.prepare_verification(division, reachable))
        return self._form(now_ns, division, solo=solo)

    def _form(self, now_ns: int, division: Division, *, solo: bool) -> list[Action]:
        membership, joins, decision = self._membership, self._membership.joins, division.decision
        assert isinstance(decision, Resume)
        addresses = membership.form(decision.step)
        self._restart.kept.on_formed(now_ns)
        members = tuple(
            Participant(rank, incarnation, membership.ranks[rank].host, decision.sources.get(rank, LIVE))
            for rank, incarnation in membership.members.items()
        )
        present = self._assignment.present_count()
        formation = self._recoveries.on_formed(now_ns, decision, joins, self._size_note(len(members), present))
        record = formed_event(membership.generation, membership.members, division, formation, solo=solo)
        if membership.together and decision.step and not self._recoveries.in_progress:
            record["outcome"] = "restored"  # from another job's checkpoint, so there is nothing to compare with
        actions = [Record(record), *self._parity.on_formed(joins, division.partition, present)]
        form = Form(
            membership.generation,
            members,
            decision.step,
            fresh=decision.fresh,
            solo=solo,
            placement=self._parity.number,
            inexact=formation.told,
            inexact_since=formation.since,
            partition=division.partition,
            kept=division.kept,
            addresses=addresses,
            links=links(joins) if len(addresses) == len(members) else None,
            by_hand=self._recoveries.by_hand,
            suspect_step=self._recoveries.redo.suspect_step,
            skipped_steps=self._recoveries.redo.skipped,
            store=self._restart.kept.store,
        )
        return [*actions, *self._publisher.propose(form)]

    def _size_note(self, count: int, present: int) -> str:
        """How many ranks continue, for the recovery line; empty if the job has the size that it started with."""
        size = self._partitioner.world_size
        if present < size:
            return f"{count} of {size} ranks continue"
        return f"{count} ranks continue" if count > size else ""

    # ---- nothing to resume from ---------------------------------------------------------------------

    def _cannot_resume(self, now_ns: int, reason: str) -> list[Action]:
        """Stop the job, unless the missing state may still turn up.

        It may be on a host that is only cut off, on the host of a rank that is still starting, or in parity that was
        completed after the ranks reported.
        """
        membership = self._membership
        if self._publisher.quorum.newest and (waiting := self._host_wait.wait_for_return(now_ns)) is not None:
            return waiting
        if self._assignment.coming and not membership.is_done():
            self._assignment.coming.clear()
            return self._restart.restart_all(now_ns) if membership.together else []
        if now_ns - membership.fenced_ns > REPORT_NS:
            actions = self._starter.begin(now_ns, "asking the ranks again for state to resume from")
            membership.fenced_ns = now_ns + FOREVER_NS  # ask only once, however long the answers take
            return actions
        if self._was_never_protected() and (lost := self._book.failed_names()):
            early = f"host {lost[0]} and its state were lost before the first step was protected; run the job again"
            return [StopJob(exit_codes.AGAIN, early)]
        return [StopJob(1, reason, interrupted=True)]

    def _was_never_protected(self) -> bool:
        """Whether the job is still waiting for its first parity. If it fails then, it is worth running again."""
        membership, parity = self._membership, self._parity
        if parity.was_protected or any(joined.parity for joined in membership.joins.values()):
            return False
        return membership.trainer == 1 and (not self._publisher.quorum.newest or bool(parity.recent))
