"""Forms a generation once its ranks have joined: their layers, the step to resume from, and each rank's source. No I/O.

all joined ─▶ retire ranks without work ─▶ flush, if a planned change would lose steps ─▶ retire leaving ranks
           ─▶ choose partition and step ─┬─▶ place parity ─▶ Form
                                         └─▶ nothing to resume from: wait for a host, ask again, or stop the job
"""

from collections.abc import Callable, Collection
from dataclasses import replace
from typing import Final

from holdfast.proto import exit_codes
from holdfast.proto.ids import NO_STEP
from holdfast.proto.messages.agent import Announce, StopJob
from holdfast.proto.messages.rank import LIVE, Form, HeldBefore, Participant
from holdfast.proto.recovery.fallback import INEXACT
from holdfast.proto.recovery.resume_step import (
    Impossible,
    Reachable,
    Resume,
    scripts_own_is_newer,
    spreads_under_audit,
    with_known_peers,
    without_live_states,
    without_snapshots,
    without_steps,
)

from ..job import Job
from ..placement.handover import Before
from ..placement.repartition import Division
from ..recovery.record import formed_event
from ..state import newcomers
from ..state.actions import Action, Record
from ..state.fanout import host_spans, links
from ..state.join_checks import (
    can_start_again,
    lacks_first_snapshot,
    left_alone,
    mismatch,
    other_code,
    restart_unifies_code,
    why_not,
)
from ..state.membership import State
from ..state.ranks import unfinished
from . import start
from .trainer_sequence import left_behind

REPORT_NS: Final = 2_000_000_000
"""How long reports that leave nothing to resume from are trusted. Parity may complete while ranks wait for others."""
FOREVER_NS: Final = 1 << 62


def form_if_waiting(job: Job, now_ns: int) -> list[Action]:
    """Try again to form the generation, after an event that the joined ranks may have been waiting for."""
    waiting = job.membership.state is State.FORMING and job.membership.joins
    return form_if_complete(job, now_ns) if waiting else []


def form_if_complete(job: Job, now_ns: int) -> list[Action]:
    """Form the generation if all ranks have joined. Leaving ranks are retired now, when their state is safe."""
    assignment = job.assignment
    joins = job.membership.joins
    if not job.membership.policy.owns_step:
        return _decide_and_form(job, now_ns)
    if job.partitioner.home == () and assignment.leaving and not assignment.can_move_leaving():
        assignment.leaving.clear()  # the drain was accepted before it was known that the layers cannot move
    if not _all_joined(job):
        return left_behind(job.ranks, job.membership.trainer)
    if useless := assignment.too_late(joins) | (assignment.workless() & joins.keys()):
        return dismiss(job, now_ns, useless)
    if (unfit := _turn_away_unfit(job)) is not None:
        return unfit
    if (prepared := _prepare_change(job, now_ns)) is not None:
        return prepared
    if assignment.leaving and assignment.leaving <= joins.keys():
        return _retire_leaving(job, now_ns)
    return _decide_and_form(job, now_ns)


def dismiss(job: Job, now_ns: int, ranks: Collection[int]) -> list[Action]:
    """Retire ranks that have joined but for which the job has no work."""
    actions = job.assignment.retire(now_ns, ranks)
    return [*actions, *form_if_waiting(job, now_ns), job.publisher.publish(), *job.assignment.done_if_over()]


def on_tick(job: Job, now_ns: int) -> list[Action]:
    """Try again when a wait for a host or for parity is over."""
    if job.handover.ask_ns is not None and now_ns >= job.handover.ask_ns:
        return start.begin(job, now_ns, "waiting for the parity of the last step")
    wait = job.host_wait
    actions = form_if_waiting(job, now_ns) if wait.end_if_answered() else []
    if not wait.awaits_return:
        return actions
    probes = wait.probe_lost(now_ns) if job.membership.state is State.FORMING else None
    if probes is not None:
        return [*actions, *probes]
    wait.awaits_return = False
    return [*actions, *form_if_waiting(job, now_ns)]


def _all_joined(job: Job) -> bool:
    # Ranks may reach a restarted coordinator before their agents have reported which hosts they are on.
    return not job.publisher.awaits_founders() and job.membership.all_joined(job.assignment.absent)


# ---- planned changes ----------------------------------------------------------------------------


def _prepare_change(job: Job, now_ns: int) -> list[Action] | None:
    """Do what must precede a planned change of the partition. Returns None if nothing must."""
    joins = job.membership.joins
    leaving = job.assignment.leaving
    job.handover.ask_ns = None
    is_change = job.planned.changes_partition(joins, leaving) and not job.membership.is_done()
    before = job.handover.before_change(now_ns, joins) if is_change else Before.NOTHING
    if before is Before.TRAINING:
        job.planned.reason = "continuing a change that has waited for parity"
        return _postpone(job, now_ns, {*job.partitioner.members(job.partitioner.now)})
    if flushing := job.planned.flush() if before is Before.FLUSH else job.planned.start_flush(joins, leaving):
        job.handover.ask_ns = None
        return _postpone(job, now_ns, flushing)
    return [] if before is Before.PARITY else None


def _postpone(job: Job, now_ns: int, ranks: set[int]) -> list[Action]:
    """Postpone a planned change by one generation of the previous members, which begins with a snapshot."""
    joins = job.membership.joins
    job.assignment.defer(joins.keys() - ranks)
    job.membership.joins = {rank: joins[rank] for rank in ranks}
    better, job.planned.better = job.planned.better, None
    actions = _decide_and_form(job, now_ns)
    job.planned.better = better
    return actions


def _retire_leaving(job: Job, now_ns: int) -> list[Action]:
    """Record the snapshots that the leaving ranks leave on their hosts, and begin a generation without them."""
    joins = job.membership.joins
    ranks = job.ranks
    leaving = sorted(job.assignment.leaving)
    job.recoveries.by_hand += tuple(sorted({joins[rank].of_trainer.by_hand for rank in leaving} - {""}))
    for index in {ranks[rank].host for rank in leaving}:
        # Use all reports: a rank may have joined before the snapshot of another rank on its host was complete.
        reports = [joins[rank] for rank in leaving if ranks[rank].host == index]
        held = [one for joined in reports for one in (HeldBefore(joined.held_under, joined.held), *joined.before)]
        job.book.all[index].held = tuple(held)
        if job.book.all[index].notice:
            job.book.all[index].parity = tuple(dict.fromkeys(chunk for joined in reports for chunk in joined.parity))
    return [
        *job.assignment.retire(now_ns, leaving),
        *start.place_waiting(job, now_ns),
        *start.begin(job, now_ns, f"rank {', '.join(map(str, leaving))} has left"),
        job.publisher.publish(),
    ]


# ---- the Form -----------------------------------------------------------------------------------


def _decide_and_form(job: Job, now_ns: int) -> list[Action]:  # noqa: C901
    membership = job.membership
    joins = job.membership.joins
    if not _all_joined(job):
        return left_behind(membership.ranks, membership.trainer)
    finished = membership.finished()
    if len(joins) + len(finished) < job.assignment.present_count():
        return left_behind(membership.ranks, membership.trainer)
    has_more_to_train = any(joined.live_step > 0 and not joined.of_trainer.left_step for joined in joins.values())
    if why := (has_more_to_train and unfinished(membership.ranks, needed=True)) or left_alone(joins):
        return [StopJob(1, why)]
    if (refusal := _refuse_unequal_ranks(job, now_ns)) is not None:
        return refusal
    if job.assignment.usable(len(joins)) < len(joins) and job.assignment.surplus():
        unfit = f"{len(joins)} ranks cannot share the global batch"
        return [Announce(f"{unfit}, so fewer restart"), *start.replace_all(job, now_ns, unfit)]
    joins = membership.joins = with_known_peers(joins)
    solo = bool(finished)
    mixed = frozenset[int]() if solo else job.recoveries.mixed_steps  # The ranks have copied a final step again.
    if mixed:
        joins = membership.joins = without_snapshots(joins, mixed)

    def reachable(partition: int) -> Reachable:
        return without_steps(job.parity.reachable(joins, partition), mixed)

    better, job.planned.better = job.planned.better, None
    if not membership.policy.owns_step and job.assignment.min_ranks:
        division = job.partitioner.resize(joins, membership.generation, reachable)
    else:
        division = job.partitioner.decide(joins, membership.generation, reachable, solo=solo, better=better)
        if not (solo or better) and spreads_under_audit(division.decision, joins):
            division = _from_snapshots(job, reachable) or division
    if not solo and can_start_again(division.decision, joins, membership.step):
        initial = {rank: replace(joined, live_step=0) for rank, joined in joins.items()}
        division = job.partitioner.decide(initial, membership.generation, reachable)
        return _form(job, now_ns, replace(division, decision=Resume(0, fresh=True)), solo=False)
    division = job.parity.limit_rebuilds(division)
    reached = membership.step
    has_never_held = job.recoveries.has_never_held
    if mixed and has_never_held:
        reached = 0
    may_start_again = membership.policy.coordinated and not job.book.failed_names()
    if may_start_again and lacks_first_snapshot(division.decision, joins, has_never_held=has_never_held):
        division = replace(division, decision=Resume(0, fresh=True))
        reached = 0 if has_never_held else reached
    if not solo and scripts_own_is_newer(division.decision, joins.values()):
        division = replace(division, decision=Resume(0, fresh=True))
        reached = 0
    decision = division.decision
    if job.host_wait.wait_for_newer_step(decision.step if isinstance(decision, Resume) else NO_STEP):
        return []
    if isinstance(decision, Impossible):
        return _cannot_resume(job, now_ns, job.parity.why_lost(decision))
    if refused := why_not(decision, joins, finished, reached, policy=membership.policy, last_step=_last_step(job)):
        return _cannot_resume(job, now_ns, refused)
    if not membership.policy.owns_step:
        division = replace(division, decision=job.recoveries.prepare_verification(division, reachable))
    return _form(job, now_ns, division, solo=solo)


def _from_snapshots(job: Job, reachable: Callable[[int], Reachable]) -> Division | None:
    """Resume without the live states, if that is exact."""
    joins = without_live_states(job.membership.joins)
    division = job.partitioner.decide(joins, job.membership.generation, reachable)
    decision = division.decision
    if not isinstance(decision, Resume) or decision.fresh:
        return None
    return None if any(source.kind in INEXACT for source in decision.sources.values()) else division


def _turn_away_unfit(job: Job) -> list[Action] | None:
    """Hold the generation back until the newcomers that differ from the job have left. None if there are none."""
    joins = job.membership.joins
    new = {index: host for index, host in job.book.live().items() if host.is_new}
    host_of = {rank: job.ranks[rank].host for rank in joins if job.ranks[rank].host in new}
    if any(new[index].unfit for index in host_of.values()):
        return []
    reasons = newcomers.differing(joins, host_of)
    actions = [action for index, reason in reasons.items() for action in newcomers.turn_away(new[index], reason)]
    return [job.publisher.publish(), *actions] if actions else None


def _refuse_unequal_ranks(job: Job, now_ns: int) -> list[Action] | None:
    """The actions that stop ranks from training together with different code or settings. None if they agree."""
    if (unfit := _turn_away_unfit(job)) is not None:
        return unfit
    joins = job.membership.joins
    if not job.membership.finished() and (different := other_code(joins)):
        if restart_unifies_code(joins, job.membership.policy):
            return [Announce(f"{different}, so all ranks restart"), *start.replace_all(job, now_ns, different)]
        return [StopJob(2, f"{different}: start the job with the same files on all hosts")]
    different = mismatch(joins)
    return [StopJob(2, different)] if different else None


def _last_step(job: Job) -> int:
    """The step after which some rank has ended a Trainer's loop, or 0."""
    membership = job.membership
    finished = [job.ranks[rank] for rank in membership.finished()] if membership.policy.owns_step else []
    left = [joined.of_trainer.left_step for joined in membership.joins.values()]
    return max([0, *left, *(record.step for record in finished if not record.in_loop)])


def _form(job: Job, now_ns: int, division: Division, *, solo: bool) -> list[Action]:
    membership = job.membership
    joins = job.membership.joins
    decision = division.decision
    assert isinstance(decision, Resume)
    addresses = membership.form(decision.step)
    members = tuple(
        Participant(rank, incarnation, membership.ranks[rank].host, decision.sources.get(rank, LIVE))
        for rank, incarnation in membership.members.items()
    )
    present = job.assignment.present_count()
    hosting = job.partitioner.with_layers(joins, division.partition)
    formation = job.recoveries.on_formed(now_ns, decision, hosting, _size_note(job, len(members), present))
    record = formed_event(membership.generation, membership.members, division, formation, solo=solo)
    is_known = membership.policy.owns_step and job.recoveries.searches
    if not is_known and decision.step and not job.recoveries.in_progress:
        record["outcome"] = "restored"  # from another job's checkpoint, so there is nothing to compare with
    if not job.recoveries.searches:
        record["searched"] = False
    actions = [Record(record), *job.parity.on_formed(hosting, division.partition, present)]
    job.parity.choose_fallback(joins, division.partition.number, decision.step)
    handover_step = NO_STEP if job.planned.is_flushing else job.handover.on_formed(joins, division, decision.step)
    if handover_step != NO_STEP:
        job.parity.fallback_step = handover_step
    form = Form(
        membership.generation,
        members,
        decision.step,
        fresh=decision.fresh,
        solo=solo,
        placement=job.parity.number,
        fallback_step=job.parity.fallback_step,
        handover_step=handover_step,
        in_burst=job.recoveries.burst.is_on,
        inexact=formation.description,
        inexact_since=formation.since,
        partition=division.partition,
        kept=division.kept,
        addresses=addresses,
        links=links(joins) if len(addresses) == len(members) else None,
        by_hand=job.recoveries.by_hand,
        suspect_step=job.recoveries.redo.suspect_step or job.recoveries.audits.suspect_step,
        faulty_ranks=job.recoveries.audits.take_faulty(),
        skipped_steps=job.recoveries.redo.skipped,
        skips=job.recoveries.redo.failed.skips,
        host_spans=host_spans(members) if any(joined.defers_steps for joined in joins.values()) else {},
        last_step=max(joined.of_trainer.left_step for joined in joins.values()),
        replicas_differ=job.recoveries.redoes_replicas or any(one.of_trainer.replicas_differ for one in joins.values()),
    )
    return [*actions, *job.publisher.propose(form)]


def _size_note(job: Job, count: int, present: int) -> str:
    """How many ranks continue, for the recovery line; empty if the job has the size that it started with."""
    size = job.partitioner.world_size
    if present < size:
        return f"{count} of {size} ranks continue"
    return f"{count} ranks continue" if count > size else ""


# ---- nothing to resume from ---------------------------------------------------------------------


def _cannot_resume(job: Job, now_ns: int, reason: str) -> list[Action]:
    """Stop the job, unless the missing state may still turn up.

    It may be on a host that is only cut off, on the host of a rank that is still starting, or in parity that was
    completed after the ranks reported.
    """
    membership = job.membership
    if job.quorum.newest and (waiting := job.host_wait.wait_for_return(now_ns)) is not None:
        return waiting
    if job.assignment.coming and not membership.is_done():
        job.assignment.coming.clear()
        return job.restart.restart_all(now_ns) if membership.policy.coordinated else []
    if now_ns - membership.fenced_ns > REPORT_NS:
        actions = start.begin(job, now_ns, "asking the ranks again for state to resume from")
        membership.fenced_ns = now_ns + FOREVER_NS  # ask only once, however long the answers take
        return actions
    if _was_never_protected(job) and (lost := job.book.failed_names()):
        early = f"host {lost[0]} and its state were lost before the first step was protected; run the job again"
        return [StopJob(exit_codes.AGAIN, early)]
    return [StopJob(1, reason, interrupted=True)]


def _was_never_protected(job: Job) -> bool:
    """Whether the job is still waiting for its first parity. If it fails then, it is worth running again."""
    if job.parity.was_protected or any(joined.parity for joined in job.membership.joins.values()):
        return False
    return job.membership.trainer == 1 and (not job.quorum.newest or bool(job.parity.recent))
