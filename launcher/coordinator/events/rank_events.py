"""Decides what follows when a rank starts, joins, commits a step or exits. No I/O."""

from holdfast.proto.messages.agent import Announce, JobDone, RankExited, StopJob
from holdfast.proto.messages.bad_steps import ProductDiffers, StepRedone
from holdfast.proto.messages.rank import Fence, Hello, Join, Restored, SnapshotReport

from ..generation import forming, start
from ..generation.trainer_sequence import catch_up
from ..job import Job
from ..placement.stragglers import Stragglers
from ..state.actions import Action, Record
from ..state.membership import State
from ..state.ranks import unfinished
from . import bad_devices, elastic


def on_rank_started(
    job: Job, now_ns: int, rank: int, incarnation: int, pid: int, host: int, source: str
) -> list[Action]:
    """An agent has started a process for `rank`."""
    record = job.ranks[rank]
    if incarnation < record.incarnation:
        return []
    replaced = incarnation > record.incarnation and job.membership.depends_on(rank)
    was_alive = record.alive
    record.advance_to(incarnation)
    record.pid, record.host, record.alive = pid, host, True
    actions: list[Action] = []
    if source:
        process = {"rank": rank, "incarnation": incarnation, "pid": pid, "host": host}
        actions.append(Record({"event": "rank_started", **process, "source": source}))
    if replaced:
        # The report of the exit is lost if the coordinator was down when the agent sent it.
        cause: dict[str, object] | None = {"rank": rank, "reason": "unknown"} if was_alive else None
        actions += start.begin(job, now_ns, f"rank {rank} was replaced", cause)
    return actions


def on_rank_exited(job: Job, now_ns: int, exited: RankExited) -> list[Action]:
    """A rank's process has exited, or its agent has killed it because it hung."""
    rank = exited.rank
    incarnation = exited.incarnation
    reason = exited.reason
    record = job.ranks[rank]
    if incarnation < record.incarnation:
        return []
    record.alive = record.connected = False
    record.fired |= exited.fired
    if exited.finished:
        record.finished = record.ended = True
        record.in_loop, record.step = exited.in_loop, exited.step or record.step
        actions: list[Action] = [Record({"event": "rank_finished", "rank": rank, "incarnation": incarnation})]
        actions += [*job.recoveries.on_finished(now_ns), *bad_devices.on_finished(job, rank)]
        if job.assignment.is_over():
            if why := unfinished(job.ranks):
                return [*actions, StopJob(1, why)]
            line = job.recoveries.exactness.last_line()
            actions += [Announce(line), JobDone()] if line else [JobDone()]
        return [*actions, *forming.form_if_waiting(job, now_ns)]
    cause: dict[str, object] = {
        "rank": rank,
        "incarnation": incarnation,
        "reason": reason,
        "phase": exited.phase,
        "detected_ns": exited.detected_ns,
        "last_progress_ns": exited.last_progress_ns,
    }
    proof = {"proof": exited.proof, "stack": exited.stack.splitlines()} if exited.proof else {}
    actions = [Record({"event": "rank_lost", **cause, **proof})]
    if record.finished:  # it had passed the final barrier, so its replacement restores alone
        job.recoveries.on_loss(now_ns, cause)
    elif (
        job.membership.depends_on(rank) or job.membership.policy.coordinated
    ):  # with protect(), others may wait in setup
        actions += start.begin(job, now_ns, f"rank {rank} lost: {reason}", cause, is_counted=True)
    return actions


def on_rank_hello(job: Job, now_ns: int, hello: Hello) -> list[Action]:
    """A rank has opened its session, for the first time or after a change of coordinator."""
    early_loss = start.learn_policy(job, hello.policy)
    job.recoveries.exactness.carried(hello.inexact_since)
    actions = _admit(job, now_ns, hello)
    if early_loss:
        actions += start.begin(job, now_ns, early_loss, {"rank": None, "reason": early_loss})
    return actions


def _admit(job: Job, now_ns: int, hello: Hello) -> list[Action]:
    membership = job.membership
    rank = hello.rank
    if hello.incarnation < job.ranks[rank].incarnation:
        return []  # the process has been replaced and has not noticed yet
    is_new = hello.incarnation > job.ranks[rank].incarnation
    membership.connect(hello)
    is_current = hello.generation == membership.generation
    if membership.state is State.FORMING:
        if not membership.generation:
            return start.begin(job, now_ns, "start")
        if not is_current:
            return [Fence(membership.generation, "joining", (rank,))]
        # Another coordinator formed this generation. The rank will not join it again, and others may not be in it.
        reason = f"rank {rank} comes from a generation of another coordinator"
        return start.begin(
            job, now_ns, reason, {"rank": rank, "reason": reason} if membership.policy.coordinated else None
        )
    if rank in job.assignment.absent():
        return []  # the others keep training until it is ready
    if is_new or membership.members.get(rank) != hello.incarnation or not is_current:
        return start.begin(job, now_ns, f"rank {rank} joins")
    return []


def on_join(job: Job, now_ns: int, rank: int, generation: int, joined: Join) -> list[Action]:  # noqa: C901
    """A rank has left its previous generation and asks to be a member of `generation`."""
    membership = job.membership
    assignment = job.assignment
    record = job.ranks[rank]
    if rank == 0:
        job.partitioner.home = joined.of_trainer.stages  # this determines which ranks may be absent
    if joined.trainer >= membership.trainer:
        job.partitioner.one_stage = joined.of_trainer.one_stage
        if (size := joined.of_trainer.tensor_parallel or 1) != job.partitioner.group_size:
            job.partitioner.group_size = size  # Ranks that were lost before this was known may leave groups incomplete.
            if placed := start.place_waiting(job, now_ns):
                return [*placed, job.publisher.publish(), *on_join(job, now_ns, rank, generation, joined)]
    if joined.trainer < membership.trainer and rank in assignment.unused() - assignment.waiting.keys():
        return forming.dismiss(job, now_ns, [rank])
    if rank in assignment.coming and (membership.state is State.RUNNING or assignment.too_late([rank])):
        return elastic.on_ready(job, now_ns, rank)  # the others did not wait for it
    assignment.coming.discard(rank)
    if joined.incarnation < record.incarnation:
        return []
    if joined.trainer > record.trainer:
        record.trainer, record.finished = joined.trainer, False
    if generation > membership.generation:
        membership.generation = generation  # a previous coordinator began it
        return start.begin(job, now_ns, f"rank {rank} waits for a generation of another coordinator")
    if generation < membership.generation:
        return [Fence(membership.generation, "a newer generation", (rank,))]
    if joined.trainer > membership.trainer:
        return _begin_trainer(job, now_ns, joined.trainer)
    if membership.state is not State.FORMING:
        return []
    if joined.trainer < membership.trainer:
        joined, kept = job.partitioner.as_kept(joined)
        overtaken = membership.trained > joined.trainer
        last = job.recoveries.held_steps.get(joined.trainer)
        return catch_up(generation, rank, record.host, joined, kept, overtaken=overtaken, last_step=last)
    assignment.fitting_ranks = max(joined.of_trainer.fewest_ranks, assignment.fitting_ranks if membership.joins else 0)
    if (batch := joined.of_script.global_batch) is not None:
        membership.global_batches[batch.trainer] = batch
    membership.joins[rank] = joined
    return forming.form_if_complete(job, now_ns)


def _begin_trainer(job: Job, now_ns: int, trainer: int) -> list[Action]:
    """The first rank has reached the script's next trainer, which has its own steps and layers."""
    job.parity.begin_trainer()
    job.partitioner.stragglers = Stragglers()
    reported = job.recoveries.begin_trainer(now_ns)
    job.membership.begin_trainer(trainer)
    event = Record({"event": "trainer", "trainer": trainer})
    return [*reported, event, *start.begin(job, now_ns, f"trainer {trainer} begins")]


def on_restored(job: Job, rank: int, restored: Restored) -> list[Action]:
    """A member has loaded the state of the resume step."""
    if restored.data_changes:
        return job.recoveries.on_data_changed(restored)
    if changes := list(dict.fromkeys(restored.setting_changes)):
        return [Record({"event": "settings_changed", "step": restored.step, "changes": changes})]
    actions = job.recoveries.on_restored(rank, restored)
    if restored.generation == job.membership.generation and job.planned.completes_flush(rank):
        actions += start.begin(job, restored.restored_ns, "the last step is snapshotted")
    return actions


def on_committed(
    job: Job, rank: int, generation: int, step: int, committed_ns: int, loss: float, first: bool
) -> list[Action]:
    """A member has committed a step: the first one of its generation, or a later one to show progress."""
    actions: list[Action] = []
    if generation == job.membership.generation:
        job.membership.commit(rank, step, loss)
        actions += _establish_host(job, rank)
        actions += bad_devices.on_progress(job, step) if rank == 0 else []
    if first and job.recoveries.in_progress and job.membership.is_running(generation):
        elastic.on_recovered(job, parity_deferred=job.parity.is_deferred)
        actions += job.recoveries.on_resumed(step, committed_ns)
    return [*actions, *elastic.on_committed(job, committed_ns, rank, generation, step, first=first)]


def _establish_host(job: Job, rank: int) -> list[Action]:
    """A rank has trained, so later failures on its host are the job's."""
    host = job.book.all.get(job.ranks[rank].host)
    if host is None or not host.is_new or host.unfit:
        return []
    host.is_new = False
    return [job.publisher.publish()]


def on_holds(job: Job, rank: int, holds: SnapshotReport) -> list[Action]:
    """A rank of a `protect()` script reports its snapshots. The protected step is derived from these reports."""
    keep = job.recoveries.on_holds(rank, holds, job.parity.number, job.parity.fallback_step)
    if keep is None:
        return []
    passed = job.recoveries.redo.on_sealed(keep.sealed)
    return [*passed, keep, *job.parity.on_protected(keep.placement, keep.protected)]


def redo_if_due(job: Job, now_ns: int) -> list[Action]:
    """Redo a step that has failed or made a script's state non-finite, once the ranks' reports have arrived."""
    actions, reason = job.recoveries.decide_redo(now_ns)
    cause: dict[str, object] = {"rank": None, "reason": reason, "detected_ns": now_ns}
    return [*actions, *start.begin(job, now_ns, reason, cause)] if reason else actions


def on_product_differs(job: Job, now_ns: int, rank: int, report: ProductDiffers) -> list[Action]:
    """A rank of a script has failed an audit. The report names the culprit, so the redo waits for no other."""
    job.recoveries.discard_from(report.generation, report.step)
    if not job.membership.is_running(report.generation):
        return []
    actions = job.recoveries.audits.on_differs(rank, job.ranks[rank].host, report)
    reason = report.describe(rank)
    return [*actions, *start.begin(job, now_ns, reason, {"rank": None, "reason": reason, "detected_ns": now_ns})]


def on_step_redone(job: Job, redone: StepRedone) -> list[Action]:
    """A rank reports a suspicious step that was computed again. Every rank may report one that stops the job."""
    if redone.action == "skipped":
        if (job.membership.trainer, redone.step) <= job.skipped:
            return []  # A recovery has repeated the step.
        job.skipped = job.membership.trainer, redone.step
    if redone.action != "stopped":
        return [Record(redone.event()), Announce(redone.line())]
    stopped, job.stopped = job.stopped, True
    return [] if stopped else [Record(redone.event()), StopJob(1, redone.line())]


def on_goodbye(job: Job, now_ns: int, rank: int, incarnation: int, step: int, ledger: int = 0) -> list[Action]:
    """A rank has passed the final barrier: the state after `step` is snapshotted, and the rank is finished."""
    record = job.ranks[rank]
    if incarnation == record.incarnation:
        record.finished, record.step = True, step
    trained: list[Action] = []
    trained += [Record({"event": "trained", "step": step, "ledger": ledger})] if ledger and rank == 0 else []
    trained += _establish_host(job, rank)
    return [*trained, *job.recoveries.on_finished(now_ns), *forming.form_if_waiting(job, now_ns)]


def on_session_lost(job: Job, rank: int, incarnation: int) -> list[Action]:
    """A rank's stream has ended. If the rank died, its agent reports that; otherwise it reconnects."""
    record = job.ranks[rank]
    if incarnation == record.incarnation:
        record.connected = False
    return []
