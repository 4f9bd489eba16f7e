"""Ends the current generation and begins the next one. Every failure and planned change comes through here. No I/O."""

from holdfast.proto.messages.agent import Adopt, StopJob
from holdfast.proto.messages.rank import RestartPolicy

from ..job import Job
from ..script.restart import IDLE_RESTARTS
from ..state.actions import Action
from ..state.membership import State


def begin(
    job: Job, now_ns: int, reason: str, cause: dict[str, object] | None = None, *, is_counted: bool = False
) -> list[Action]:
    """Begin the next generation. `cause` describes the failure or planned change for the recovery's record.

    `is_counted` means that a rank's process has exited, which its agent counts against --max-restarts.
    """
    job.host_wait.awaits_return = False
    job.handover.ask_ns = None
    job.publisher.withdraw()
    job.planned.on_fence()
    job.assignment.admit_ready()
    restarts = job.membership.policy.coordinated and (cause is not None or bool(job.membership.members))
    actions = [*job.recoveries.on_fence(now_ns, cause), *job.membership.fence(now_ns, reason)]
    if not restarts:
        return actions
    if not is_counted and job.restart.is_exhausted():
        again = f"all ranks have restarted {IDLE_RESTARTS} times without a new step, most recently because {reason}"
        return [*actions, StopJob(1, again)]
    return [*actions, *job.restart.restart_all(now_ns)]


def learn_policy(job: Job, policy: RestartPolicy) -> str:
    """Record that the script has reached an API with this policy.

    Returns:
        The loss for which all ranks must now restart, because it came before that was known. Empty if there is none.
    """
    is_news = policy.coordinated and not job.membership.policy.coordinated and not job.quorum.newest
    job.managed = True
    job.membership.policy = max(job.membership.policy, policy)
    if is_news and job.book.lost_founder():
        return "a host was lost during startup"
    if is_news and any(record.pid and not (record.alive or record.ended) for record in job.ranks.values()):
        return "a rank was lost during startup"
    return ""


def begin_planned(job: Job, now_ns: int) -> list[Action]:
    """Begin the generation of a planned change, if one is due and no recovery is in progress."""
    if not job.planned.is_due or job.membership.state is not State.RUNNING or job.recoveries.in_progress:
        return []
    if job.handover.delays_changes():
        return []
    reason = job.planned.reason
    cause: dict[str, object] = {"rank": None, "reason": reason, "planned": True, "detected_ns": now_ns}
    notice = job.recoveries.on_planned_end() if job.membership.policy.coordinated else []
    return [*notice, *begin(job, now_ns, reason, cause)]


def replace_all(job: Job, now_ns: int, reason: str) -> list[Action]:
    """Give every member a new process, or every rank that has joined a generation that is still forming."""
    cause: dict[str, object] = {"rank": None, "reason": reason, "planned": True, "detected_ns": now_ns}
    if job.membership.policy.coordinated:
        return begin(job, now_ns, reason, cause)
    orders = []
    for rank in job.membership.members or job.membership.joins:
        record = job.ranks[rank]
        record.advance_to(record.incarnation + 1)
        record.alive = record.connected = False
        orders.append(Adopt(record.host, rank, record.incarnation))
    return [*begin(job, now_ns, reason, cause), job.publisher.publish(), *orders]


def place_waiting(job: Job, now_ns: int) -> list[Action]:
    """Assign waiting ranks to hosts, and carry out a restart of all ranks that was waiting for that."""
    if not job.assignment.waiting:
        return []
    actions = job.assignment.assign_waiting(now_ns)
    if not job.restart.is_due():
        return actions
    if job.membership.members:  # taken over from the previous coordinator, under which the generation ended
        return [*actions, *begin(job, now_ns, "restarting all ranks")]
    return [*actions, *job.restart.restart_all(now_ns)]
