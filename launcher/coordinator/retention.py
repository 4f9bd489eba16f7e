"""What ranks whose steps have no barrier must keep of their snapshots, from what each says it holds. Pure.

    Holds of every rank, all past step s ──▶ of the steps up to s: which do all hold? ──▶ Keep; the rest is free

Decided only once all ranks are past a step: then each step up to it is held by everybody, or never will be. So no rank
drops the one step that the others count on, however far ahead it is. After the last step they ask
again, all as often, until it is decided on: what it waits for, parity or the saver, no further step would tell. Not
here: how ranks keep (runtime/script).
"""

from __future__ import annotations

from holdfast.proto.ids import NO_STEP
from holdfast.proto.messages import Holds, Keep
from holdfast.proto.recovery.durability import Durability, Holdings, needed, reserved


class Retention:
    """Of one generation."""

    def __init__(self, generation: int, ranks: int, placement: int) -> None:
        self._generation = generation
        self._placement = placement
        self._told: dict[int, Holds] = {}
        self._ranks = ranks
        self._behind = ranks  # so many are not past the step that comes after the last decision
        self._asking: set[int] = set()  # those that have done all steps, and told so since
        self._decided = NO_STEP
        self._durability = Durability()

    def heard(self, rank: int, holds: Holds) -> Keep | None:
        """A rank is past a step. Returns what follows for all, if all are past one that nothing was decided of."""
        before = self._told.get(rank)
        self._told[rank] = holds
        was = before.step if before is not None else NO_STEP
        if was <= self._decided < holds.step:
            self._behind -= 1
        if holds.last:
            self._asking.add(rank)
        return self._decide() if self._behind == 0 or len(self._asking) == self._ranks else None

    def _decide(self) -> Keep:
        told = [self._told[rank] for rank in sorted(self._told)]
        self._decided = decided = min(holds.step for holds in told)
        self._behind = sum(holds.step == decided for holds in told)
        self._asking.clear()
        known = [_holdings(holds, decided) for holds in told]
        self._durability = durability = Durability.of(known, self._placement, self._durability)
        held = {step for holds in told for step in holds.steps if step <= decided}
        sealed, protected = durability.sealed, durability.protected
        steps = {sealed}
        if self._placement:
            must = all(holds.last for holds in told)
            steps = needed(held, decided + 1, sealed=sealed, protected=protected, must=must)
        steps = {*steps, reserved(held, durability)} - {NO_STEP}
        return Keep(
            self._generation, decided, frozenset(steps), sealed, protected, durability.placement, durability.due
        )


def _holdings(holds: Holds, decided: int) -> Holdings:
    """What counts of it now: steps of which something is known of everybody."""
    one, other, *_ = *sorted(step for step in holds.steps if step <= decided), NO_STEP, NO_STEP
    return Holdings(one, other, holds.placement, holds.parity, holds.due, holds.protected)
