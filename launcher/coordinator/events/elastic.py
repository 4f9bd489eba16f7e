"""Decides when an elastic job grows, admits returning ranks, and moves work away from slow ranks. No I/O.

None of these is urgent, so each becomes a planned change (planned_change.py).
"""

from holdfast.proto.messages.agent import Announce
from holdfast.proto.messages.rank import Pace
from holdfast.proto.messages.slow_ranks import COMPUTE, describe_straggler

from ..generation import start
from ..job import Job
from ..state.actions import Action, Record

PLACING_PARITY = "placing parity on the current hosts"


def on_ready(job: Job, now_ns: int, rank: int) -> list[Action]:
    """Plan a generation with a rank that the job has continued without, now that it has finished its setup."""
    assignment = job.assignment
    if rank not in assignment.coming:
        return []
    if assignment.too_late([rank]):
        return assignment.done_if_over()
    if job.membership.is_done():
        assignment.coming.discard(rank)
        return start.begin(job, now_ns, f"rank {rank} is back")
    assignment.ready.add(rank)
    if (assignment.with_groups([rank]) & assignment.coming) - assignment.ready:
        return []
    does = "joins" if rank in assignment.extra else "is back"
    job.planned.reason = f"rank {', '.join(map(str, sorted(assignment.ready)))} {does}"
    return start.begin_planned(job, now_ns)


def on_recovered(job: Job, *, parity_deferred: bool) -> None:
    """Plan the work that a recovery postponed: placing parity, and a better partition of the layers."""
    if job.partitioner.home:
        if parity_deferred:
            job.planned.reason = PLACING_PARITY
        _rebalance(job, "repartitioning the layers")


def on_committed(job: Job, now_ns: int, rank: int, generation: int, step: int, *, first: bool) -> list[Action]:
    """Grow the job if a host has room, and begin a planned change that has become due."""
    actions = list[Action]()
    if generation == job.membership.generation:
        job.planned.on_committed(step, first=first)
        if job.parity.is_deferred and not job.planned.reason:  # Another leader may have deferred it.
            job.planned.reason = PLACING_PARITY
        actions += _grow(job, now_ns) if job.assignment.extra and rank == 0 else []
    if (
        job.membership.policy.coordinated
        and (job.assignment.coming or job.assignment.leaving)
        and not job.planned.reason
    ):
        job.planned.reason = "restarting all ranks on the current hosts"
    return [*actions, *start.begin_planned(job, now_ns)]


def on_pace(job: Job, now_ns: int, rank: int, pace: Pace) -> list[Action]:
    """Record a rank's times. A straggler is reported, and in an elastic job one that computes slowly gets less work."""
    stragglers = job.partitioner.stragglers
    if pace.generation != job.membership.generation:
        return []
    actions: list[Action] = []
    if pace.phases and stragglers.delays.record(rank, pace):
        row = _straggler_row(job, rank, *stragglers.delays.slow.get(rank, ("", 1.0)))
        actions += [Record({"event": "straggler", **row}), Announce(describe_straggler(row))]
    if not (pace.seconds and stragglers.record(rank, pace)):
        return actions
    row = _straggler_row(job, rank, COMPUTE if rank in stragglers.slow else "", stragglers.slow.get(rank, 1.0))
    line = describe_straggler(row)
    if not job.membership.is_done():
        _rebalance(job, line)
    return [*actions, Record({"event": "straggler", **row}), Announce(line), *start.begin_planned(job, now_ns)]


def straggler_rows(job: Job) -> list[dict[str, object]]:
    """The slow ranks, for `holdfast status`."""
    stragglers = job.partitioner.stragglers
    computing = [(rank, (COMPUTE, slowdown)) for rank, slowdown in stragglers.slow.items()]
    return [_straggler_row(job, rank, *found) for rank, found in sorted([*computing, *stragglers.delays.slow.items()])]


def _straggler_row(job: Job, rank: int, phase: str, slowdown: float) -> dict[str, object]:
    host = job.book.all.get(job.ranks[rank].host)
    return {"rank": rank, "host": host.name if host is not None else "", "slowdown": slowdown, "phase": phase}


def _grow(job: Job, now_ns: int) -> list[Action]:
    """Start extra ranks on hosts that joined before the job could use them."""
    if not job.assignment.waiting or not job.assignment.has_room():
        return []
    # After a takeover the script's stages are unknown until rank 0 joins a generation again.
    if job.partitioner.home is None and job.membership.policy.owns_step:
        job.planned.reason = "a host has room for more ranks"
    placed = start.place_waiting(job, now_ns)
    return [*placed, job.publisher.publish()] if placed else []


def _rebalance(job: Job, reason: str) -> None:
    """Plan another partition over the same ranks, if the job is elastic and that makes steps shorter."""
    elastic = job.assignment.min_ranks and job.partitioner.home
    job.planned.better = job.partitioner.better() if elastic else None
    if job.planned.better is not None:
        job.planned.reason = reason
