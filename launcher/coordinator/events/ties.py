"""The leader claims the casting vote while it hears exactly half of the job, and gives it up afterwards. No I/O."""

from ..job import Job
from ..state.actions import Action, Record
from ..state.hosts import NO_VOTE, Casting, has_quorum
from ..state.quorum import may_elect
from ..state.tie_break import Claim, side_of


def needed_claim(job: Job, now_ns: int) -> Claim | None:
    """The claim that would give the leader a quorum which it lacks, if there is one."""
    quorum = job.quorum
    if not quorum.tie_epoch:
        return None
    held = _quorums(job, now_ns, quorum.casting)
    if all(held):
        return None
    half = frozenset(job.heard(now_ns) & quorum.voters())
    if sum(_quorums(job, now_ns, half)) <= sum(held):
        return None
    stamp = (job.term, quorum.tie_epoch)
    return Claim(side_of(job.book.all.values(), half), stamp, stamp)


def on_granted(job: Job, claim: Claim) -> list[Action]:
    """Count the casting vote, and take the decisions that have waited for it."""
    half = frozenset(index for index, host in job.book.all.items() if host.liveness_port in claim.side)
    job.quorum.granted = half
    job.quorum.has_claimed = True
    return [Record({"event": "tie_broken", "hosts": sorted(half)}), *job.publisher.commit_if_acknowledged()]


def release_if_needless(job: Job, now_ns: int) -> list[Action]:
    """Begin the next epoch once the leader has a majority again."""
    quorum = job.quorum
    if not quorum.has_claimed or not all(_quorums(job, now_ns, NO_VOTE)):
        return []
    quorum.granted = NO_VOTE
    quorum.has_claimed = False
    quorum.tie_epoch += 1
    return [job.publisher.publish()]


def _quorums(job: Job, now_ns: int, casting: Casting) -> list[bool]:
    """For each membership, whether the leader could renew leases and evict hosts with that casting vote."""
    heard = job.heard(now_ns)
    here = heard & job.book.present(now_ns)
    dead = job.book.dead()
    found = []
    for voters in job.quorum.memberships():
        found += [has_quorum(voters, heard, dead, casting), may_elect(voters, here, heard - here, dead, casting)]
    return found
