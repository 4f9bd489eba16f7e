"""What recovery can count on, from what every rank holds of the state; and which of it nobody may overwrite. Pure.

    Holdings of every rank ──▶ Durability.of() ──▶ needed(): the steps whose snapshots stay

Told by the step's barrier where there is one (runtime/parallel/step_barrier.py), else by the coordinator, for ranks
of a script that
has a loop of its own (launcher/coordinator/retention.py). Invariant: same holdings, same answer, whoever computes it.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from ..ids import NO_STEP

STEP_MAX: Final = 1 << 52
"""The largest step that a float64 carries exactly; stands for "no parity to keep here"."""


class Holdings(NamedTuple):
    """What one rank and its host hold of the state, in steps; NO_STEP for nothing."""

    one: int = NO_STEP
    other: int = NO_STEP
    """The steps of the rank's two halves."""
    placement: int = 0
    parity: int = NO_STEP
    """Newest step whose parity its host has, under that placement."""
    due: int = NO_STEP
    """From which step on a checkpoint is wanted."""
    protected: int = NO_STEP
    """Newest step that it knows to be protected on all hosts, under that placement."""


@dataclass(frozen=True, slots=True)
class Durability:
    """What recovery can count on: the same numbers on every rank."""

    sealed: int = NO_STEP
    """Newest step that every rank holds whole."""
    protected: int = NO_STEP
    """Newest step for which every host holds its parity."""
    placement: int = 0
    """Number of the placement of that parity; 0: the job has none."""
    due: int = NO_STEP
    """The first step from this one on that all hold is not to be overwritten before the saver has copied it."""

    def protected_under(self) -> int:
        """Placement under which something is protected; 0 for none."""
        return self.placement if self.protected != NO_STEP else 0

    def reached(self) -> int:
        """No failure that is provided for takes the job back before this step."""
        return min(self.sealed, self.protected) if self.placement else self.sealed

    @staticmethod
    def of(told: Sequence[Holdings], placement: int, before: Durability | None = None) -> Durability:
        """From what each rank holds; `before`: what was told last in this generation.

        Parity counts once every host keeps it under this placement, of a step that the ranks still hold. Hosts leave
        steps out, each others: only if the newest is the same on all is it known to be on all. Until it is again, the
        one before is, which nobody overwrites.
        """
        known = [rank.protected for rank in told]
        known += [before.protected] if before is not None and before.placement == placement else []
        protected = _protected(told, placement, max(known))
        # Ranks look at their host's page a moment apart, and hosts have pages of their own: rank 0's counts for all.
        return Durability(newest_common([rank[:2] for rank in told]), protected, placement, told[0].due)


def _protected(told: Sequence[Holdings], placement: int, known: int) -> int:
    """Newest step that all ranks hold and all hosts have parity of; NO_STEP for none.

    Hosts tell the newest step of theirs only. The smallest of these need not be one that all have: a host may leave
    steps out. So a step counts once all tell the same, and for as long as none tells an older one: its parity is
    kept until a newer step counts.
    """
    if placement == 0 or any(rank.placement != placement for rank in told):
        return NO_STEP
    held = set(told[0][:2]).intersection(*(rank[:2] for rank in told)) - {NO_STEP}
    parity = {rank.parity for rank in told if rank.parity < STEP_MAX} or held
    counting = {min(parity)} if len(parity) == 1 else set()
    if known != NO_STEP and min(parity, default=NO_STEP) >= known:
        counting.add(known)
    return max(counting & held, default=NO_STEP)


def common(told: Sequence[Holdings]) -> tuple[Holdings, Holdings]:
    """Two that say of the state what all of these say together; so do those of two such pairs. The first counts most.

    Durability.of() asks only for what all hold, for the edges of what they tell, and for what the first one tells.
    """
    steps = sorted(set(told[0][:2]).intersection(*(rank[:2] for rank in told[1:])) - {NO_STEP})
    one, other = (*steps, NO_STEP, NO_STEP)[:2]
    placement = next((rank.placement for rank in told if rank.placement != told[0].placement), told[0].placement)
    parity = [rank.parity for rank in told if rank.parity < STEP_MAX] or [STEP_MAX]
    protected = max(rank.protected for rank in told)
    first = Holdings(one, other, told[0].placement, min(parity), told[0].due, protected)
    return first, Holdings(one, other, placement, max(parity), told[0].due, protected)


def newest_common(held: Sequence[Sequence[int]]) -> int:
    """Newest step that every rank holds; NO_STEP if there is none."""
    common = set(held[0]).intersection(*held[1:]) - {NO_STEP}
    return max(common, default=NO_STEP)


PATIENCE: Final = 8
"""Steps that parity may lag behind before fresh snapshots without it are preferred to none at all."""


def reserved(steps: Collection[int], durability: Durability) -> int:
    """The step that is the saver's: the first from `due` on of those that every rank holds; NO_STEP for none."""
    if durability.due == NO_STEP:
        return NO_STEP
    return min((held for held in steps if durability.due <= held <= durability.sealed), default=NO_STEP)


def needed(steps: Collection[int], step: int, *, sealed: int, protected: int, must: bool = False) -> set[int]:
    """The steps that a job with parity keeps, of those that ranks hold, when it could keep `step` next.

    `must`: the step that the job resumes from, or its last: rather lose a snapshot without parity than go without.
    """
    late = must or (sealed != NO_STEP and step - sealed > PATIENCE)
    found = {protected} if protected != NO_STEP else {sealed}
    if not late:
        found.add(sealed)
        if protected == NO_STEP:
            found.update(steps)  # whichever of them parity is being computed for
    return found - {NO_STEP}
