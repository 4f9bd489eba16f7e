"""Decides what follows when a host connects, loses a device, or is lost. No I/O.

    a host is lost ──▶ quorum? ──▶ no:  StepDown; this side of the network partition stops by itself
                               └─▶ yes: its ranks are assigned to other hosts (Adopt), and the next generation begins

Invariant: ranks are reassigned only with a quorum, and only from a host that is proven dead, has terminated them
itself, or whose lease has expired.
"""

from collections.abc import Mapping

from holdfast.proto.messages.agent import Beat, StopJob
from holdfast.proto.messages.rank import HeldBefore

from ...messages import Host
from ..generation import forming, start
from ..job import Job
from ..state.actions import Action, Probe, Record, StepDown

# ---- a host connects ----------------------------------------------------------------------------


def on_connected(
    job: Job, now_ns: int, host: Host, running: Mapping[int, int], published: Mapping[int, int]
) -> list[Action]:
    """Bring a host that has (re)connected up to date. `running` maps the ranks that it runs to incarnations."""
    assignment = job.assignment
    # Before the first generation, the hosts of the ranks are known only if one host has all and has started them.
    first_size = job.membership.world_size - len(assignment.extra)
    has_all = assignment.min_ranks and running and (host.index, host.capacity) == (0, first_size)
    actions = _assign_founders(job, now_ns)
    if job.quorum.newest or has_all:
        actions += _start_missing(job, now_ns, host, running, published)
    elif job.managed and not job.publisher.awaits_founders():  # until then, every rank is recorded on host 0
        unstarted = {rank: 0 for rank, record in job.ranks.items() if not record.incarnation and not record.pid}
        actions += _start_missing(job, now_ns, host, {**unstarted, **running}, published)  # torchrun starts those
    job.restart.greet(host.index)
    actions += [*_evict_gone(job, now_ns), *start.place_waiting(job, now_ns), job.publisher.publish()]
    return [*actions, *forming.form_if_waiting(job, now_ns), *assignment.done_if_over()]


def _assign_founders(job: Job, now_ns: int) -> list[Action]:
    """Record where torchrun starts each rank, in host order: a host may be lost before it reports its ranks."""
    book = job.book
    if job.quorum.newest or book.reserved < 2 or job.publisher.awaits_founders():
        return []
    homes = [index for index in range(book.reserved) for _ in range(book.all[index].capacity)]
    for record, index in zip(job.ranks.values(), homes, strict=False):
        if not record.host and not record.incarnation:
            record.host = index
    return job.restart.restart_all(now_ns) if job.restart.is_due() else []


def _start_missing(
    job: Job, now_ns: int, host: Host, running: Mapping[int, int], published: Mapping[int, int]
) -> list[Action]:
    """Start the ranks that a host should run but does not. The order, or the report of an exit, may be lost."""
    coordinated = job.membership.policy.coordinated
    here = {rank: one for rank, one in job.ranks.items() if one.host == host.index and not one.finished}
    missing = [rank for rank, one in here.items() if running.get(rank, -1) < (one.incarnation if coordinated else 0)]
    missing = [rank for rank in missing if not (coordinated and rank in job.assignment.coming)]
    excess = len(here) - host.places if job.assignment.min_ranks else 0
    for rank in sorted(missing, reverse=True)[: max(0, excess)]:  # another rank has taken its place meanwhile
        missing.remove(rank)
        job.assignment.unassign(now_ns, rank)
    if coordinated:
        return job.restart.on_connected(host.index, missing, published)
    return job.assignment.start_orders(missing)


def on_beat(job: Job, now_ns: int, index: int, beat: Beat) -> list[Action]:
    """Record what a heartbeat says about the script's API and the host's devices.

    A rank may die before its own hello arrives. Ranks that waited for a GPU may not need one.
    """
    host = job.book.all.get(index)
    if host is None:
        return []
    if beat.policy.coordinated and (early_loss := start.learn_policy(job, beat.policy)):
        return start.begin(job, now_ns, early_loss, {"rank": None, "reason": early_loss})
    if beat.policy.coordinated and not job.quorum.newest and not job.publisher.awaits_founders():
        job.restart.on_all_started(index)
    if index in job.restart.out_of_step:  # not at its hello: the exits that follow it give a better reason
        reason = f"contact with host {host.name} was interrupted while its ranks exited or restarted"
        return start.begin(job, now_ns, reason, {"rank": None, "reason": reason, "detected_ns": now_ns})
    if beat.device in ("", host.device):
        return []
    host.device = beat.device
    if beat.device == "cpu" and host.gpus and job.assignment.waiting:
        return [*start.place_waiting(job, now_ns), job.publisher.publish()]
    return []


# ---- an agent reports a failure -----------------------------------------------------------------


def on_agent_failed(job: Job, index: int, reason: str, *, waits: bool = False) -> list[Action]:
    """Stop the job because a host cannot continue. With `waits`, that host's agent gets the order too."""
    name = job.book.all[index].name if index in job.book.all else str(index)
    return [StopJob(1, f"host {name}: {reason}", but=-1 if waits else index)]


def on_rank_failed(
    job: Job, now_ns: int, index: int, rank: int, reason: str, held: tuple[HeldBefore, ...]
) -> list[Action]:
    """Move or drop a rank that its host can no longer run, or stop the job. `held` lists the host's snapshots."""
    host = job.book.all.get(index)
    if host is None:
        return []
    host.held = held  # even if the rank was already reassigned after a takeover
    if job.ranks[rank].host != index:
        return []
    host.drained += 1
    host.drained_ranks |= {rank}
    actions = job.assignment.retire(now_ns, [rank])
    if not job.assignment.can_continue_without(job.assignment.waiting) and not job.assignment.has_room():
        return on_agent_failed(job, index, reason, waits=True)
    return [*actions, *relocate(job, now_ns)]


def relocate(job: Job, now_ns: int) -> list[Action]:
    """Find other places for the ranks that were retired after a failure, or continue without them."""
    job.restart.pending = job.membership.policy.coordinated  # the ranks restarted after its exit are waiting for it
    done = job.assignment.done_if_over()
    actions = [*start.place_waiting(job, now_ns), *forming.form_if_waiting(job, now_ns)]
    return [*actions, job.publisher.publish(), *done]


# ---- a host is lost -----------------------------------------------------------------------------


def on_agent_gone(job: Job, now_ns: int, index: int) -> list[Action]:
    """Probe the liveness port of an agent whose stream has ended."""
    host = job.book.all.get(index)
    if host is None or host.lost:
        return []
    host.connected = False
    return _probe(job, now_ns)


def on_probe(job: Job, now_ns: int, index: int, *, refused: bool) -> list[Action]:
    """Handle the result of a probe. Only a refused connection proves that the agent is dead."""
    host = job.book.all.get(index)
    if host is None or host.connected or not refused:
        return []
    host.proven = True
    return _evict_gone(job, now_ns)


def on_tick(job: Job, now_ns: int) -> list[Action]:
    """Declare hosts lost whose leases have expired, and probe the silent ones."""
    if not _checks_leases(job):
        return []
    actions = _evict_gone(job, now_ns)
    for host in job.book.expired(now_ns):
        actions += _evict(job, now_ns, host, f"silent for {(now_ns - (host.missed_ns or host.heard_ns)) / 1e9:.1f} s")
    return [*actions, *_probe(job, now_ns)]


def next_tick_ns(job: Job) -> int | None:
    """When the next lease expires or the next probe is due, if ever."""
    return job.book.next_tick_ns() if _checks_leases(job) else None


def _checks_leases(job: Job) -> bool:
    return len(job.book.live()) > 1 and not job.publisher.awaits_founders()


def _probe(job: Job, now_ns: int) -> list[Action]:
    if len(job.book.live()) < 2:
        return []
    return [Probe(host.index, host.liveness_port) for host in job.book.to_ask(now_ns)]


def _has_quorum(job: Job, now_ns: int) -> bool:
    book = job.book
    return job.quorum.may_evict(book.present(now_ns), book.reachable(now_ns), book.dead())


def _evict_gone(job: Job, now_ns: int) -> list[Action]:
    """Evict all hosts whose ranks are certainly gone at once. Taken one by one, they might not leave a quorum."""
    gone = job.book.gone()
    if not gone or job.publisher.awaits_founders() or not _has_quorum(job, now_ns):
        return []
    hosts = [(job.book.all[index], reason) for index, reason in gone.items()]
    return [action for host, reason in hosts for action in _evict(job, now_ns, host, reason)]


def _evict(job: Job, now_ns: int, host: Host, reason: str) -> list[Action]:
    """Declare a host lost, or step down if there is no quorum for that."""
    if not _has_quorum(job, now_ns):
        return [StepDown(f"host {host.name} is lost ({reason}) and too few other hosts are reachable for a quorum")]
    host.lost = f"it was turned away ({host.unfit})" if host.unfit else reason
    host.connected = False
    job.book.last_lost = host
    job.book.lost_ns[host.index] = now_ns
    if job.assignment.is_over():
        return []  # hosts leave when the job is done
    actions: list[Action] = []
    if host.notice == "released":
        host.lost = "it left after a stop notice"
    else:
        actions += _reassign_ranks(job, now_ns, host)
    actions += [job.publisher.publish(), *job.publisher.commit_if_acknowledged()]
    return [*actions, *forming.form_if_waiting(job, now_ns)]


def _reassign_ranks(job: Job, now_ns: int, host: Host) -> list[Action]:
    records = job.ranks
    reason = f"host {host.name} lost: {host.lost}"
    ranks = [rank for rank, record in records.items() if record.host == host.index and not record.ended]
    cause: dict[str, object] = {"rank": ranks[0] if ranks else None, "host": host.index, "ranks": ranks}
    cause |= {"reason": reason, "detected_ns": now_ns, "last_progress_ns": host.missed_ns or host.heard_ns}
    actions: list[Action] = [Record({"event": "host_lost", **cause})]
    unfinished = any(not records[rank].finished for rank in ranks)
    for rank in ranks:
        job.assignment.unassign(now_ns, rank)
    if host.unfit:
        job.assignment.resume_wait(ranks)
        job.restart.forget_idle_restarts()
    actions += start.place_waiting(job, now_ns)
    if unfinished:
        actions += start.begin(job, now_ns, reason, cause)
    elif ranks:
        job.recoveries.on_loss(now_ns, cause)
    return actions
