"""Routes each message and deadline to the function that decides on it, and answers `holdfast status`. No I/O."""

from collections.abc import Iterable, Mapping
from dataclasses import replace
from functools import partial
from typing import Any

from holdfast.proto import exit_codes
from holdfast.proto.messages.agent import (
    Acknowledged,
    AgentFailed,
    AgentWelcome,
    Beat,
    Leaving,
    RankExited,
    RankStarted,
    Retired,
    StopJob,
)
from holdfast.proto.messages.bad_steps import BatchFailed, ProductDiffers, StepAudited, StepRedone
from holdfast.proto.messages.fingerprint import Compared, Fingerprint
from holdfast.proto.messages.rank import (
    Address,
    Committed,
    Goodbye,
    Join,
    NonFinite,
    Pace,
    PlannedEnd,
    RankMessage,
    Ready,
    ReplayDiffers,
    Restored,
    SnapshotReport,
    Suspect,
    WhereAre,
)
from holdfast.proto.messages.replicas import ReplicaSums
from holdfast.proto.messages.skips import StepFailed
from holdfast.proto.messages.stalls import Stalls

from ..messages import AgentMessage, Host, WarmRanks
from .events import bad_devices, bad_links, drain, elastic, host_events, rank_events
from .generation import forming, start
from .job import Job
from .state import newcomers
from .state.actions import Action, Record
from .state.ranks import unfinished
from .state.status import host_rows, rank_rows, stage_rows


def on_rank_message(  # noqa: C901
    job: Job, rank: int, incarnation: int, message: RankMessage, now_ns: int, *, foreign: bool
) -> list[Action]:
    """Pass a rank's message to the job. With `foreign`, its timestamps come from another host's clock."""
    match message:
        case Join():
            return rank_events.on_join(job, now_ns, rank, message.generation, message)
        case Address() | WhereAre():
            return job.membership.on_address(rank, message)
        case Restored():
            actions = rank_events.on_restored(job, rank, replace(message, restored_ns=now_ns) if foreign else message)
            return [*actions, *job.recoveries.amended_keep()]
        case Committed(generation, step, loss, first):
            committed_ns = now_ns if foreign else message.committed_ns
            actions = rank_events.on_committed(job, rank, generation, step, committed_ns, loss, first)
            actions += job.parity.on_protected(message.protected_placement, message.protected_step)
            job.parity.monitor.note_obstacle(rank, message)
            job.membership.scalars.update(message.scalars)
            if rank == 0:
                actions += [*job.parity.on_progress(now_ns, message), *job.recoveries.on_interval(message)]
            return actions
        case Suspect(generation, what):
            return job.membership.on_suspect(now_ns, rank, generation, what)
        case Pace():
            return elastic.on_pace(job, now_ns, rank, message)
        case StepRedone():
            return rank_events.on_step_redone(job, message)
        case StepAudited():
            return job.recoveries.on_audited(rank, message)
        case ProductDiffers():
            return rank_events.on_product_differs(job, now_ns, rank, message)
        case NonFinite():
            job.recoveries.on_nonfinite(now_ns, rank, message)
            return rank_events.redo_if_due(job, now_ns)
        case StepFailed():
            job.recoveries.on_step_failed(now_ns, rank, message)
            return rank_events.redo_if_due(job, now_ns)
        case ReplayDiffers(generation, step) if job.membership.is_running(generation):
            job.recoveries.disputed_step = step
            return start.replace_all(job, now_ns, f"step {step} differs when it is repeated, so it is computed again")
        case Ready():
            return elastic.on_ready(job, now_ns, rank)
        case Goodbye(_, step, ledger):
            return rank_events.on_goodbye(job, now_ns, rank, incarnation, step, ledger)
        case SnapshotReport():
            actions = job.recoveries.on_fingerprint(now_ns, rank, message.fingerprint) if message.fingerprint else []
            actions += rank_events.redo_if_due(job, now_ns)
            return [*actions, *rank_events.on_holds(job, rank, message), *job.recoveries.amended_keep()]
        case Compared():
            return [*job.recoveries.on_compared(now_ns, rank, message), *job.recoveries.amended_keep()]
        case Fingerprint():
            actions = job.recoveries.on_fingerprint(now_ns, rank, message)
            return [*actions, *rank_events.redo_if_due(job, now_ns), *job.recoveries.amended_keep()]
        case ReplicaSums():
            actions = job.recoveries.on_replica_sums(rank, message)
            return [*actions, *rank_events.redo_if_due(job, now_ns), *job.recoveries.amended_keep()]
    return []


def on_agent_message(job: Job, host: int, message: AgentMessage, now_ns: int, *, foreign: bool) -> list[Action]:  # noqa: C901
    """Pass an agent's message to the job. With `foreign`, its timestamps come from another host's clock."""
    job.book.beat(now_ns, host)
    match message:
        case RankStarted(rank, incarnation, pid, source, store):
            actions = rank_events.on_rank_started(job, now_ns, rank, incarnation, pid, host, source)
            # The store of a superseded start order is ignored.
            current = store and incarnation == job.ranks[rank].incarnation
            return [*actions, *job.restart.on_store(store, warm=source == "warm")] if current else actions
        case PlannedEnd():
            return job.recoveries.on_planned_end()
        case WarmRanks():
            return job.restart.on_warm_ranks(host, message)
        case RankExited(detected_ns=detected_ns, last_progress_ns=progress_ns):
            if foreign:
                progress_ns = now_ns - (detected_ns - progress_ns) if progress_ns else 0
                message = replace(message, detected_ns=now_ns, last_progress_ns=progress_ns)
            return rank_events.on_rank_exited(job, now_ns, message)
        case AgentFailed(device=device) if device is not None:
            return bad_devices.on_failed(job, now_ns, host, message)
        case AgentFailed(reason, rank=-1) if newcomers.is_on_trial(job.book, host):
            code = exit_codes.AGAIN if message.is_transient else exit_codes.FAILED
            actions = newcomers.turn_away(job.book.all[host], reason, code)
            return [job.publisher.publish(), *actions]
        case AgentFailed(reason, is_transient=True):
            return [StopJob(exit_codes.AGAIN, reason)]
        case AgentFailed(reason, _, rank, held) if rank >= 0:
            return host_events.on_rank_failed(job, now_ns, host, rank, reason, held)
        case AgentFailed(reason, waits):
            return host_events.on_agent_failed(job, host, reason, waits=waits)
        case BatchFailed():
            return job.recoveries.on_batch_failed(message)
        case Retired(held):
            return drain.on_retired(job, host, held)
        case Beat():
            return host_events.on_beat(job, now_ns, host, message)
        case Stalls():
            return job.hangs.on_stalls(now_ns, host, message, partial(bad_links.restart_after_hang, job))
        case Leaving(urgent):
            return drain.on_leaving(job, now_ns, host, urgent=urgent)
        case Acknowledged(term, number):
            return job.publisher.on_agent_acknowledged(host, term, number)
    return []


def on_agent_hello(
    job: Job,
    now_ns: int,
    reported: Host,
    ranks: Iterable[tuple[int, int, int]],
    published: Mapping[int, int] | None = None,
) -> list[Action]:
    """An agent has (re)connected. `ranks` holds (rank, incarnation, pid) for each process that it runs.

    `published` has the incarnations in its cluster state.
    """
    index = reported.index
    host = job.book.hello(now_ns, reported)
    if host is None:
        return [AgentWelcome(index, fenced=True)]
    actions: list[Action] = [AgentWelcome(host.index)]
    if index != host.index or host.index not in job.quorum.newest.values():
        actions.append(Record({"event": "host_joined", "host": host.index, "name": host.name}))
    if index != host.index:
        actions += bad_links.on_joined(job, now_ns, host)
    if host.unfit:
        actions.append(newcomers.order_to_exit(host))
    elif index != host.index and (reason := newcomers.other_release(job.book, host)):
        actions += newcomers.turn_away(host, reason)
    running: dict[int, int] = {}
    for rank, incarnation, pid in ranks:
        running[rank] = incarnation
        actions += rank_events.on_rank_started(job, now_ns, rank, incarnation, pid, host.index, "")
    return [*actions, *host_events.on_connected(job, now_ns, host, running, published or {})]


def on_tick(job: Job, now_ns: int) -> list[Action]:
    """Act on every deadline that has passed."""
    actions = [*rank_events.redo_if_due(job, now_ns), *bad_links.readmit_if_needed(job, now_ns)]
    if job.managed or job.quorum.newest:  # Any other script may be training without Holdfast.
        actions += job.waits.on_tick(now_ns, job.recoveries.began_ns)
    if reason := job.membership.take_expired_suspicion(now_ns):
        # A Trainer's ranks may have left their loops too, which their Joins will show.
        if not job.membership.policy.owns_step and (why := unfinished(job.ranks, needed=True)):
            return [*actions, StopJob(1, why)]
        actions += start.begin(job, now_ns, reason, {"rank": None, "reason": reason, "detected_ns": now_ns})
    if late := sorted(rank for rank, until in job.assignment.deadlines() if now_ns > until):
        actions.append(_stop_without_hosts(job, late))
    return [*actions, *forming.on_tick(job, now_ns), *host_events.on_tick(job, now_ns)]


def _stop_without_hosts(job: Job, late: list[int]) -> StopJob:
    """End a job whose `late` ranks have found no place. It asks for a requeue only if that can change the outcome."""
    would_recur = bad_devices.is_short_since_launch(job)
    remedy = "add one or raise --host-wait"
    if would_recur:
        remedy = "run the job on other hosts, or repair the device and delete its file in the run folder's bad-devices"
    reason = f"no host became available for rank {', '.join(map(str, late))}; {remedy}"
    reasons = bad_devices.summary(job), newcomers.summary(job.book), reason
    return StopJob(1, "; ".join(filter(None, reasons)), interrupted=not would_recur)


def next_tick_ns(job: Job) -> int | None:
    """When `on_tick` is next due, if ever."""
    dues = [job.membership.suspicion_deadline_ns(), host_events.next_tick_ns(job), job.recoveries.redo.due_ns]
    dues.append(job.handover.ask_ns)
    dues += [until for _, until in job.assignment.deadlines()]
    return min((due for due in dues if due is not None), default=None)


def status(job: Job) -> dict[str, Any]:
    """Everything that `holdfast status` shows, as plain values."""
    membership = job.membership
    partitioner = job.partitioner
    hosts = job.book.all
    waiting = job.assignment.waiting
    shown = max([partitioner.world_size, *(rank + 1 for rank in job.assignment.extra if rank not in waiting)])
    stages = () if not membership.policy.owns_step else partitioner.stages(partitioner.now)
    return {
        "generation": membership.generation,
        "state": membership.state.value,
        "world_size": partitioner.world_size,
        "max_ranks": membership.world_size,
        "trainer": membership.trainer,
        "step": membership.step,
        "loss": membership.loss,
        "scalars": dict(membership.scalars),
        "recoveries": job.recoveries.count,
        "exactness": job.recoveries.exactness.status(),
        "ranks": rank_rows(job.ranks, membership.joins, hosts)[:shown],
        "hosts": host_rows(hosts.values(), {rank: record.host for rank, record in job.ranks.items()}),
        "waiting": sorted(rank for rank in waiting if rank < shown),
        "redundancy": job.parity.status(),
        "stages": stage_rows(stages, partitioner.loads()),
        "stragglers": elastic.straggler_rows(job),
        "bad_devices": bad_devices.device_rows(job.book.live().values()),
        "stall": job.hangs.stall or job.waits.stall,
        "lapse": job.parity.monitor.lapse,
    }
