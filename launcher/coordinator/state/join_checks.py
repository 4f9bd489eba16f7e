"""Checks whether the joined ranks can train together and resume. The reasons are for the operator. No I/O."""

import json
from collections.abc import Callable, Collection, Mapping
from operator import attrgetter

from holdfast.proto.exit_codes import left_early
from holdfast.proto.messages.rank import Join, RestartPolicy
from holdfast.proto.recovery.fallback import INEXACT, decide
from holdfast.proto.recovery.resume_step import Impossible, Reachable, Resume

from .exactness import WHAT_HELPS

SETTINGS: dict[str, Callable[[Join], object]] = {
    "value of --heuristics": lambda join: "off" if join.lacks_heuristics else "on",
    "recovery mode": attrgetter("of_trainer.recovery"),
    "plan": attrgetter("plan"),
    "numerics": attrgetter("compute"),
    "last step": attrgetter("until"),
}


def mismatch(joins: Mapping[int, Join]) -> str:
    """Why these processes cannot train together; empty if they can."""
    for what, value in SETTINGS.items():
        if len(set(map(value, joins.values()))) > 1 and not (what == "plan" and _are_parts(joins)):
            listed = ", ".join(f"rank {rank}: {value(joins[rank])}" for rank in sorted(joins))
            return f"the ranks disagree on the {what} ({listed}); all must run the same script, arguments and build"
    return ""


def other_code(joins: Mapping[int, Join]) -> str:
    """Which file two ranks have imported in different versions; empty if there is none."""
    firsts: dict[str, int] = {}
    for rank in sorted(joins):
        firsts.setdefault(joins[rank].code or "{}", rank)
    known: dict[str, tuple[str, int]] = {}
    for code, rank in firsts.items():
        for name, digest in json.loads(code).items():
            first_digest, first_rank = known.setdefault(name, (digest, rank))
            if digest != first_digest:
                file = "the script" if name == "__main__" else name
                return f"ranks {first_rank} and {rank} have different versions of {file}"
    return ""


def restart_unifies_code(joins: Mapping[int, Join], policy: RestartPolicy) -> bool:
    """Whether new processes would read a file that has been edited, and find a state to resume from."""
    has_state = policy.coordinated or any(steps for joined in joins.values() for steps in joined.held.values())
    return has_state and any(joined.is_outdated for joined in joins.values())


def _are_parts(joins: Mapping[int, Join]) -> bool:
    """Whether the plans fit together. A script's is "COMMON/OWN", and only ranks that share snapshots agree on OWN."""
    shared = {(one.plan, one.peers) for one in joins.values()}
    agreed = all(joins[peer].plan == plan for plan, peers in shared for peer in peers if peer in joins)
    return agreed and len({plan.partition("/")[0] for plan, _ in shared}) == 1


def choose(joins: Mapping[int, Join], reachable: Reachable, *, solo: bool) -> Resume | Impossible:
    """The resume step and each rank's source, in the ranks' recovery mode. With `solo`, they form no group."""
    mode = next(iter(joins.values())).of_trainer.recovery
    return decide(mode, [joins[rank] for rank in sorted(joins)], reachable, solo=solo)


def lacks_first_snapshot(decision: Resume | Impossible, joins: Mapping[int, Join], *, has_never_held: bool) -> bool:
    """Whether a script has lost a rank when only some ranks had their first snapshot, so that it must start again.

    With `has_never_held`, that snapshot may be of any step, because the first update may follow accumulated gradients.
    """
    if not isinstance(decision, Impossible) or decision.newest <= 0:
        return False
    return has_never_held or decision.newest <= _unprotected_steps(joins)


def can_start_again(decision: Resume | Impossible, joins: Mapping[int, Join], reached: int) -> bool:
    """Whether a Trainer has lost a rank before its first snapshot, and can exchange its initial weights again."""
    is_untrained = isinstance(decision, Impossible) and decision.newest == 0 and reached <= 0
    return is_untrained and all(joined.of_trainer.can_start for joined in joins.values())


def left_alone(joins: Mapping[int, Join]) -> str:
    """Why the job cannot continue after a rank has left its loop; empty if the others can end theirs there too."""
    step, rank = min(
        ((joined.of_trainer.left_step, rank) for rank, joined in joins.items() if joined.of_trainer.left_step),
        default=(0, 0),
    )
    if step and any(joined.of_trainer.passed_step >= step for joined in joins.values()):
        return f"{left_early(rank, step)}, while other ranks went on training: the job is unfinished"
    return ""


def _unprotected_steps(joins: Mapping[int, Join]) -> int:
    """How far a script's ranks can get while one still copies its first snapshot, which overlaps the next step."""
    every = max(joined.of_script.snapshot_every for joined in joins.values())
    return every + 1 if every else 0


def why_not(
    decision: Resume,
    joins: Mapping[int, Join],
    finished: Collection[int],
    reached: int,
    *,
    policy: RestartPolicy = RestartPolicy.REPLACE_ONE,
    last_step: int = 0,
) -> str:
    """Why a generation must not resume although it has a source for every rank; empty if it may.

    `finished` lists the ranks that have left, and `reached` is the job's newest step. `together` means that all ranks
    have restarted, so a job that had not passed its first snapshot may start from step 0. `last_step` is where a
    Trainer's loop has ended, if that is known.
    """
    replaced = not policy.coordinated and any(joined.incarnation for joined in joins.values())
    if decision.fresh and (reached > _unprotected_steps(joins) or replaced):
        return f"nothing to resume from: the job had reached step {max(reached, 0)}, but no rank has any state left"
    until = last_step or max(joined.until for joined in joins.values())
    if finished and decision.step != until:
        gone = ", ".join(map(str, sorted(finished)))
        return f"ranks {gone} left before step {until}; the remaining state is from step {decision.step}"
    if finished and any(source.kind in INEXACT for source in decision.sources.values()):
        return "a rank was lost after the last step, and the ranks that it could be rebuilt from have already left"
    return ""


def why_lost(decision: Impossible) -> str:
    """One line that explains why a job without parity has nothing to resume from."""
    if decision.why:
        return f"state after step {decision.newest} is lost. {decision.why}. {WHAT_HELPS}"
    ranks = ", ".join(map(str, decision.missing))
    return (
        f"the state of rank {ranks} after step {decision.newest} is lost: no live copy, no snapshot. "
        "Keep snapshots on (--snapshots on), or run data-parallel replicas without ZeRO"
    )
