"""Follows each recovery from the failure to its report, and weighs what its ranks have compared. No I/O.

failure ─▶ in progress ─ first step committed ─▶ resumed ─ recomputed steps compared ─▶ event and terminal line
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace

from holdfast.proto.messages.agent import Announce
from holdfast.proto.messages.bad_steps import BatchFailed, StepAudited
from holdfast.proto.messages.fingerprint import BATCH, Compared, Fingerprint
from holdfast.proto.messages.rank import (
    Committed,
    Join,
    NonFinite,
    PlannedEnd,
    Restored,
    RetentionDecision,
    SnapshotReport,
)
from holdfast.proto.messages.replicas import ReplicaSums
from holdfast.proto.messages.skips import StepFailed
from holdfast.proto.phrases import listed
from holdfast.proto.recovery.fallback import INEXACT, stages
from holdfast.proto.recovery.interval import Burst
from holdfast.proto.recovery.resume_step import Reachable, Resume, decide_before, epoch_ends
from holdfast.proto.trace import users_names

from ..placement.repartition import Division
from ..script.audits import Audits
from ..script.evidence import LOADER, difference_in
from ..script.redo import ScriptRedo
from ..script.replicas import Mismatch, Replicas
from ..script.retention import Retention
from ..script.verification import Difference, Verifier
from ..state.actions import Action, Record
from ..state.exactness import Exactness, Formation
from ..state.membership import Membership, State
from .record import Recovery, Resumed, span_ms


class RecoveryTracker:
    """The recovery in progress, the exactness of the run, and the snapshots that a recovery would need."""

    def __init__(self, membership: Membership, *, searches: bool = True) -> None:
        self._membership = membership
        self._replicas = Replicas()
        self._last_run = 0  # the last generation that was formed
        self._unequal = ""  # why all ranks must restart now
        self.searches = searches
        self.count = 0
        """Number of reported recoveries, without planned changes."""
        self.exactness = Exactness()
        self.by_hand: tuple[str, ...] = ()
        """`TrainerJoin.by_hand` of the ranks that have left, until the next commit."""
        self.redo = ScriptRedo()
        self.audits = Audits()
        self.burst = Burst()
        self._ending = 0  # the last generation whose end was announced
        self.held_steps: dict[int, int] = {}
        """For each loop of a `protect()` script, the newest step that all ranks are known to have held."""
        self.has_never_held = False
        """Whether this coordinator has started the loop from step 0, and seen no snapshot on all ranks since."""
        self.disputed_step = 0
        """The step that the next generation must compute again, because it has differed when it was repeated."""
        self._recovery: Recovery | None = None
        self._resumed: Resumed | None = None  # committed, but not reported yet
        self._verifier = Verifier()
        self._retention: Retention | None = None
        self._keep: RetentionDecision | None = None  # the last one of this generation
        self._lost_before: dict[str, int] = {}  # name -> the first step of the last recovery that has lost it
        self._named: set[str] = set()  # by the lines of recoveries
        self._announced: set[str] = set()
        self._changed_data: set[int] = set()  # The numbers of the trainings.
        self._every = 0  # the chosen interval between snapshots, which restarted ranks do not know

    @property
    def in_progress(self) -> bool:
        """Whether a recovery or a planned change has begun and has not committed a step yet."""
        return self._recovery is not None

    @property
    def began_ns(self) -> int:
        """When the outage of the recovery in progress began, or 0."""
        return self._recovery.began_ns if self._recovery is not None else 0

    @property
    def _unreported(self) -> Recovery | None:
        return self._recovery or (self._resumed.recovery if self._resumed is not None else None)

    @property
    def _is_comparing(self) -> bool:
        recovery = self._unreported
        return self._verifier.pending or (recovery is not None and bool(recovery.evidence.awaited))

    def on_loss(self, now_ns: int, cause: dict[str, object] | None) -> None:
        """Begin a recovery, or extend the one in progress. Nothing is lost before a generation has been formed."""
        if self._membership.members and self._recovery is None:
            self._recovery = Recovery(step_before=self._membership.step, has_searched=self.searches)
        if self._recovery is not None:
            self._recovery.begin_again(now_ns, cause)

    def on_fence(self, now_ns: int, cause: dict[str, object] | None) -> list[Action]:
        """Report the previous recovery if it is still being verified, and begin the next. Call before the fence."""
        reported = [*self._decide_redo()[0], *self._report(now_ns)]
        self.on_loss(now_ns, cause)
        self._retention = self._keep = None
        return reported

    def begin_trainer(self, now_ns: int) -> list[Action]:
        """Move on to the script's next trainer, which loses no state. Call before the membership does."""
        reported = self._report(now_ns)
        if not self._membership.policy.owns_step:  # its ranks send no Goodbye, which would have ended a recovery
            formed = self._recovery is not None and self._recovery.formed_ns
            reported += [*(self.on_resumed(None, now_ns) if formed else []), *self._report(now_ns)]
            self._verifier = Verifier()
        self.redo = ScriptRedo()
        self._replicas = Replicas()
        self._recovery, self.by_hand = None, ()
        self._every = 0
        self.exactness = self.exactness.next_trainer()
        return reported

    @property
    def mixed_steps(self) -> frozenset[int]:
        """The steps whose snapshots are shares of replicas that differ. They count as missing."""
        return frozenset(self._verifier.mixed)

    @property
    def redoes_replicas(self) -> bool:
        """Whether a script goes back because its replicas have differed, so the recorded steps are no reference."""
        return self._replicas.suspect is not None and not self._membership.policy.owns_step

    def prepare_verification(self, division: Division, reachable: Callable[[int], Reachable]) -> Resume:
        """Choose the step that a `protect()` script resumes from, and expect the steps that it will recompute.

        That is the newest snapshot, unless only the one before it leaves a recorded step to compare, or it ends an
        epoch.
        """
        joins, verifier = self._membership.joins, self._verifier
        newest = division.decision
        assert isinstance(newest, Resume)
        chosen, planned = newest, self._recovery is None or self._recovery.planned
        avoided = set() if self._membership.finished() else epoch_ends(joins.values())
        ends = newest.step in avoided
        if not planned and division.kept == division.partition and (ends or verifier.wants_earlier(newest.step)):
            kept = division.kept.number
            earlier = decide_before(newest.step, list(joins.values()), kept, reachable(kept))
            if earlier is not None and earlier.step not in avoided and (ends or verifier.accepts(earlier.step)):
                chosen = earlier
        if division.kept == division.partition:
            chosen = self._before_suspects(chosen, division.kept.number, reachable)
        self._last_run = self._membership.generation
        self.disputed_step = 0
        if any(source.kind in INEXACT for source in chosen.sources.values()):
            verifier.invalid_from(chosen.step + 1)  # The recorded steps are not those that will follow.
        verifier.formed(tuple(sorted(joins)), chosen.step, newest.step)
        self.held_steps[self._membership.trainer] = chosen.step
        self.has_never_held = chosen.step == 0
        return chosen

    def avoided_step(self) -> int:
        """The step that prepare_verification() will pass over, as far as is known before the ranks have joined."""
        return self._verifier.avoided_step()

    def _before_suspects(self, chosen: Resume, kept: int, reachable: Callable[[int], Reachable]) -> Resume:
        """Avoid a step that is disputed, or after which the replicas should not have differed."""
        verifier = self._verifier
        unequal = self._replicas.unequal_from(self._last_run) or self.disputed_step
        if not 0 < unequal <= chosen.step:
            return chosen
        joins = list(self._membership.joins.values())
        earlier = decide_before(unequal, joins, kept, reachable(kept), anywhere=True)
        least = max(verifier.safe_step, 1 if self.held_steps.get(self._membership.trainer) else 0)
        if earlier is None or earlier.step < least:
            return chosen
        return earlier

    def on_formed(self, now_ns: int, decision: Resume, joins: Mapping[int, Join], size_note: str) -> Formation:
        """Record a new generation, and return what is inexact about it."""
        has_failed = self._recovery is not None and not self._recovery.planned
        self.burst.resumed(self._membership.trainer, decision.step, after_failure=has_failed)
        numbers = stages([joined for _, joined in sorted(joins.items())])
        carried = {rank: joined.inexact_since for rank, joined in joins.items()}
        before = self._recovery.inexact if self._recovery is not None else None
        formation = self.exactness.formed(decision, carried, numbers, before)
        if self._recovery is not None:
            self._recovery.formed(now_ns, decision.step, formation, size_note)
        return formation

    def on_restored(self, rank: int, restored: Restored) -> list[Action]:
        """Record that a member has loaded the state of the resume step."""
        before = self.exactness.since
        if restored.note:
            self.exactness.record(restored.inexact_since)
        else:
            self.exactness.carried(restored.inexact_since)
        recovery = self._unreported
        lines: list[Action] = []
        if restored.generation == self._membership.generation and recovery is not None:
            recovery.record(rank, restored)
        else:
            if restored.doubt and LOADER not in self.exactness.doubts:  # No recovery's line gives the reason.
                lines.append(Announce(f"NOT exact until a comparison agrees: {restored.doubt}"))
            self.exactness.doubt([LOADER] if restored.doubt else restored.unprotected, restored.step + 1)
            lines += self._announce_lost(restored.lost)
        since = self.exactness.since  # a checkpoint or a data loader may change it outside any recovery
        events = [Record({"event": "inexact", "since": since, "reason": _why(restored)})] if since != before else []
        return [*events, *lines]

    def on_data_changed(self, restored: Restored) -> list[Action]:
        """Record a planned change of data once, although each rank reports it, and again after a recovery."""
        if self._membership.trainer in self._changed_data:
            return []
        self._changed_data.add(self._membership.trainer)
        return [
            Record({"event": "data_changed", "step": restored.step, "changes": list(restored.data_changes)}),
            Announce(f"the data changes after step {restored.step}: {'; '.join(restored.data_changes)}"),
        ]

    def _announce_lost(self, names: Sequence[str]) -> list[Action]:
        """Name once what a new launch lacks, because no recovery's line does."""
        new = [name for name in names if name not in self._announced]
        self._announced.update(new)
        actions: list[Action] = [Record({"event": "values_lost", "lost": new})] if new else []
        if own := users_names(new):
            subject = "the checkpoint" if self.searches else "this launch"
            actions.append(Announce(f"warning: {subject} lacks {listed(own)}, which training had changed"))
        return actions

    def on_resumed(self, step: int | None, committed_ns: int) -> list[Action]:
        """End the recovery in progress. `step` is its first committed step, or None if no step was left."""
        assert self._recovery is not None
        self._verifier.forget_mixed_before(self._membership.generation)
        self._resumed = Resumed(self._recovery, self._membership.generation, step, committed_ns)
        self._recovery, self.by_hand = None, ()
        return [] if self._is_comparing else self._report(committed_ns)

    def on_finished(self, now_ns: int) -> list[Action]:
        """End a recovery that resumed from the last step once all members have finished, since no commit follows."""
        recovery, membership = self._recovery, self._membership
        if self._resumed is None and (recovery is None or not recovery.formed_ns):
            return []
        if not all(membership.ranks[rank].has_left(membership.trainer) for rank in membership.members):
            return []
        return [*(self.on_resumed(None, now_ns) if recovery else []), *self._report(now_ns)]

    def on_fingerprint(self, now_ns: int, rank: int, fingerprint: Fingerprint) -> list[Action]:
        """Record what a rank of a `protect()` script computed in a step, and compare it if the step is recomputed."""
        if not self._membership.is_running(fingerprint.generation):
            return []
        were_equal = not self._verifier.replicas_differ
        difference = self._verifier.record(rank, fingerprint)
        actions: list[Action] = []
        if were_equal and self._verifier.replicas_differ:
            actions = self._on_mismatch(fingerprint.generation, Mismatch(fingerprint.step))
        if self._resumed is not None:
            return actions if self._is_comparing else [*actions, *self._report(now_ns)]
        if difference is not None and self._recovery is None:
            actions += self._report_late(difference)
        return actions

    def on_replica_sums(self, rank: int, report: ReplicaSums) -> list[Action]:
        """Compare a rank's checksums with those of its replicas. A survivor may send them after the fence."""
        is_forming = self._recovery is not None and not self._recovery.formed_ns
        is_current = self._membership.is_running(report.generation) or is_forming
        if not is_current or report.trainer != self._membership.trainer:
            return []
        if (mismatch := self._replicas.compare(rank, report)) is None:
            return self._replicas.on_equal(report, len(self._membership.members))
        if report.is_shared:
            self._verifier.note_mixed(report.generation, report.step)
        return self._on_mismatch(report.generation, mismatch)

    def _on_mismatch(self, generation: int, mismatch: Mismatch) -> list[Action]:
        membership = self._membership
        if not self._replicas.goes_back(generation, mismatch):
            return self._replicas.accept(mismatch)
        self._invalid_from(mismatch.step)
        if membership.is_running(generation):
            membership.step = min(membership.step, mismatch.step - 1)
            self._unequal = str(mismatch)
        return []

    def _invalid_from(self, step: int) -> None:
        """The job goes back before `step`, so what the later steps have shown does not count."""
        self._verifier.invalid_from(step)
        self._replicas.invalid_from(step)

    def on_compared(self, now_ns: int, rank: int, compared: Compared) -> list[Action]:
        """Record what a rank has compared by itself."""
        if not self._membership.is_running(compared.generation):
            return []
        if (recovery := self._unreported) is not None:
            recovery.evidence.record(rank, compared)
            return [] if self._is_comparing else self._report(now_ns)
        difference = difference_in(rank, compared)
        return self._report_late(difference) if difference is not None and not self.exactness.differed else []

    def on_holds(self, rank: int, holds: SnapshotReport, placement: int, fallback: int) -> RetentionDecision | None:
        """Record the snapshots of a rank of a `protect()` script. Returns what all must retain, once it is decided."""
        membership = self._membership
        if not membership.is_running(holds.generation):
            return None
        if self._retention is None:  # created here, since a previous coordinator may have formed this generation
            self._retention = Retention(membership.generation, len(membership.members), placement, fallback)
        mixed = {step for step, found in self._verifier.mixed.items() if found == holds.generation}
        keep = self._retention.record(rank, holds, mixed)
        if keep is None:
            return None
        self.held_steps[membership.trainer] = max(keep.sealed, 0)
        self.has_never_held &= keep.sealed <= 0
        self._verifier.retained = (keep.sealed, keep.protected)
        self._verifier.safe_step = min(keep.sealed, keep.protected) if keep.placement else keep.sealed
        keep = replace(keep, every=keep.every or self._every, ranks=tuple(sorted(membership.members)))
        self._keep = self._amended(keep)
        return self._keep

    def amended_keep(self) -> list[Action]:
        """Repeat the last decision with a new verdict or a request for reports, since quiet ranks ask for none."""
        if self._keep is None or (keep := self._amended(self._keep)) == self._keep:
            return []
        self._keep = keep
        return [keep]

    def _amended(self, keep: RetentionDecision) -> RetentionDecision:
        if keep.every and self._retention is not None:
            keep = replace(keep, awaited=self._retention.newest)
        return replace(keep, inexact_since=self.exactness.since, replicas_differ=self._replicas.is_accepted)

    def on_planned_end(self) -> list[Action]:
        """Have all ranks snapshot their last step. They may have deferred it before they have agreed on an interval."""
        generation = self._membership.generation
        if generation == self._ending or not self._membership.is_running(generation):
            return []
        self._ending = generation
        return [PlannedEnd(generation, tuple(sorted(self._membership.members)))]

    def on_interval(self, report: Committed) -> list[Action]:
        """Record the interval between snapshots that the ranks have chosen."""
        if report.snapshot_every in (0, self._every):
            return []
        self._every = report.snapshot_every
        return [Record({"event": "snapshot_interval", "step": report.step, "every": self._every})]

    def on_nonfinite(self, now_ns: int, rank: int, report: NonFinite) -> None:
        """Record that the state of a rank of a `protect()` script is not finite."""
        if self._membership.is_running(report.generation):
            self.redo.record(now_ns, rank, report, len(self._membership.members))
            self._invalid_from(report.since)
        elif self._recovery is not None and not self._recovery.formed_ns:  # A survivor was saving its last step.
            self._invalid_from(report.since)

    def on_audited(self, rank: int, report: StepAudited) -> list[Action]:
        """Record that a rank's part of a step has passed its audit."""
        membership = self._membership
        if not membership.is_running(report.generation):
            return []
        return self.audits.on_passed(rank, report, ranks=len(membership.members), trainer=membership.trainer)

    def discard_from(self, generation: int, step: int) -> None:
        """Other ranks may have committed a step that has failed its audit. It is no progress, and no reference."""
        membership = self._membership
        if membership.is_running(generation) or membership.state is State.FORMING:
            membership.step = min(membership.step, step - 1)
            self._invalid_from(step)

    def on_step_failed(self, now_ns: int, rank: int, report: StepFailed) -> None:
        """Record that a rank cannot complete a step."""
        if self._membership.is_running(report.generation):
            self.redo.record(now_ns, rank, report, len(self._membership.members))

    def on_batch_failed(self, failed: BatchFailed) -> list[Action]:
        """Skip a step in the generation that is forming. One that has formed without the rank tries the step itself."""
        membership = self._membership
        if membership.state is not State.FORMING:
            return []
        since = failed.report.remedy.since
        membership.step = min(membership.step, since - 1)
        self._invalid_from(since)
        return self.redo.failed.decide_after_check(failed)

    def decide_redo(self, now_ns: int) -> tuple[list[Action], str]:
        """Act on those reports if that is due. Also returns why all ranks must restart; empty if they need not."""
        if reason := self._unequal:
            self._unequal = ""
            return [], reason
        return self._decide_redo() if now_ns >= (self.redo.due_ns or 0) else ([], "")

    def _decide_redo(self) -> tuple[list[Action], str]:
        if self.redo.due_ns is None:
            return [], ""
        membership = self._membership
        decision = self.redo.decide(len(membership.members))
        membership.step = min(membership.step, decision.finding.since - 1)  # later steps are not progress
        self._invalid_from(decision.finding.since)
        return list(decision.actions), str(decision.finding) if decision.restarts else ""

    def _report(self, now_ns: int) -> list[Action]:
        """Report the resumed recovery, if there is one, with the comparisons made so far."""
        resumed, self._resumed = self._resumed, None
        if resumed is None:
            return []
        recovery = resumed.recovery
        cleared = self._weigh(recovery)
        self.count += not recovery.planned
        self.exactness.recovered(recovery.inexact, recovery.outcome, recovery.why_not_exact)
        event, line = recovery.ended(resumed.generation, resumed.step, resumed.committed_ns)
        if not self._membership.policy.owns_step:
            event["verify_ms"] = span_ms(resumed.committed_ns, now_ns)
        self._named.update(recovery.lost)
        return [Record(event), Announce(line), *cleared]

    def _weigh(self, recovery: Recovery) -> list[Action]:
        """Apply the comparisons to the recovery and to the run. Reports the earlier doubts that they clear."""
        exactness = self.exactness
        evidence = recovery.evidence
        first = recovery.resume_step + 1
        recovery.differed_at = exactness.known_since if exactness.differed else 0
        recovery.difference = self._verifier.difference or evidence.difference
        if not self._membership.policy.owns_step:
            recovery.recomputed = list(self._verifier.verified)
            recovery.noise = self._verifier.noise
        if recovery.difference is not None:
            exactness.record(recovery.difference.step)
            exactness.differed = True
        settled = set() if exactness.differed else evidence.settled(verified=bool(recovery.recomputed))
        if recovery.noise is not None and not exactness.differed and BATCH in recovery.noise.equal:
            settled.add(LOADER)
        # An earlier recovery from the same step has lost the same state, so agreeing with it shows nothing.
        settled -= {subject for subject, since in exactness.doubts.items() if since == first}
        settled -= {name for name, since in self._lost_before.items() if since == first}
        recovery.lost = tuple(name for name in recovery.lost if name not in settled)
        recovery.named_before = frozenset(self._named)
        self._lost_before |= dict.fromkeys(recovery.lost, first)
        upheld = recovery.uphold_doubts(settled)
        exactness.doubt(upheld, first)
        for subject in upheld & evidence.refuted():
            exactness.record(exactness.doubts[subject])
        return exactness.clear_doubts(settled)

    def _report_late(self, difference: Difference) -> list[Action]:
        """Report a step that differs after its recovery has been reported."""
        self.exactness.record(difference.step)
        self.exactness.differed = True
        event = {"event": "inexact", "since": self.exactness.since, "differs": difference.fields()}
        return [Record(event | {"reason": str(difference)}), Announce(f"NOT exact: {difference}")]


def _why(restored: Restored) -> str:
    """Why the steps after a restore are not exact."""
    unprotected = f"no snapshot has {listed(restored.unprotected)}" if restored.unprotected else ""
    return restored.note or restored.doubt or unprotected or "the checkpoint was already inexact"
