"""Derives from the inventories of the surviving hosts which snapshots they hold, and which they can decode. No I/O."""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field

from holdfast.proto.ids import NO_STEP
from holdfast.proto.recovery.resume_step import Reachable, united

from .place import decodable
from .redundancy import Placement


@dataclass(frozen=True, slots=True)
class Coverage:
    """The steps of each slot that some hosts can provide."""

    held: Reachable = field(default_factory=dict)
    lost: Reachable = field(default_factory=dict)
    """Those that no host holds, but that parity covers."""

    def newest(self, slots: Iterable[int], *, avoided: int = NO_STEP) -> int:
        """The newest step that all `slots` can recover, or NO_STEP. It is `avoided` only if there is no other."""
        steps = set.intersection(*({*self.held.get(slot, ()), *self.lost.get(slot, ())} for slot in slots))
        return max(steps - {avoided} or steps, default=NO_STEP)


def coverage(
    snapshots: Iterable[tuple[int, int]],
    parity: Mapping[int, Collection[tuple[int, int]]],
    placements: Iterable[Placement],
) -> Coverage:
    """`snapshots` are (slot, step), and `parity` maps each host to the (placement, step) of its parity."""
    held = united({slot: frozenset({step})} for slot, step in snapshots)
    possible = []
    for placement in placements:
        chunks: dict[tuple[int, int], frozenset[int]] = {}
        for host, kept in parity.items():
            steps = frozenset(step for number, step in kept if number == placement.number)
            chunks |= dict.fromkeys(placement.parity_on(host), steps)
        possible.append(decodable(placement, held, chunks))
    lost = {slot: steps - held.get(slot, frozenset()) for slot, steps in united(possible).items()}
    return Coverage(held, {slot: steps for slot, steps in lost.items() if steps})
