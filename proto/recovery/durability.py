"""Derives from all ranks' snapshots which steps a recovery can rely on, and which must not be overwritten. No I/O.

    Holdings of every rank ──▶ Durability.of() ──▶ decide_retention(): the steps whose snapshots are retained

A Trainer's ranks exchange their holdings in the step's barrier (parallel/step_barrier.py). For a `protect()`
script, the coordinator collects them (launcher/coordinator/script/retention.py), or under another launcher the ranks
count them in its store. Invariant: the same holdings give the same result in every process.
"""

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from ..ids import NO_STEP
from ..messages.rank import RetentionDecision

STEP_MAX: Final = 1 << 52
"""A step limit that a float64 represents exactly. It marks a host that has no parity to store."""
HELD_FOR_SAVER: Final = "its other buffer is retained until a checkpoint has been written from it"
"""The obstacle to protection that a rank reports during each long write."""


class Holdings(NamedTuple):
    """The steps that one rank and its host hold; NO_STEP for none."""

    one: int = NO_STEP
    other: int = NO_STEP
    """The steps in the rank's two snapshot buffers."""
    placement: int = 0
    parity: int = NO_STEP
    """Newest step whose parity its host has, under that placement."""
    due: int = NO_STEP
    """The first step at which a checkpoint is due."""
    protected: int = NO_STEP
    """Newest step that is confirmed to be protected on all hosts under that placement."""
    stalled: int = 0
    """1 if its host's parity has stopped making progress (ParityProgress)."""
    every: int = 0
    """The interval between snapshots that the rank proposes; 0 for none."""


@dataclass(frozen=True, slots=True)
class Durability:
    """The steps that a recovery can rely on. The values are the same on every rank."""

    sealed: int = NO_STEP
    """Newest step of which every rank has a complete snapshot."""
    protected: int = NO_STEP
    """Newest step for which every host holds its parity."""
    placement: int = 0
    """Number of the placement of that parity; 0: the job has none."""
    due: int = NO_STEP
    """The first step at or after this one that all ranks hold must be retained until the saver has read it."""
    stalled: bool = False
    """Whether no host's parity is making progress."""
    every: int = 0
    """The longest proposed interval between snapshots, which all ranks follow; 0 for none."""
    fallback: int = NO_STEP
    """Until a step is protected, the one that an earlier generation's parity covers (`Form.fallback_step`)."""

    def protected_under(self) -> int:
        """The placement under which a step is protected; 0 if none is."""
        return self.placement if self.protected != NO_STEP else 0

    def reached(self) -> int:
        """No tolerated failure takes the job back before this step."""
        return min(self.sealed, self.protected) if self.placement else self.sealed

    @staticmethod
    def of(holdings: Sequence[Holdings], placement: int, before: Durability | None = None) -> Durability:
        """Combine the holdings of all ranks. `before` is the previous result in this generation.

        A step is protected once every host stores its parity under this placement and the ranks still hold it.
        Different hosts skip different steps, so a step is known to be on all hosts only if it is the newest on all of
        them. Until that happens again, the previous protected step counts, and is not overwritten.
        """
        known = [rank.protected for rank in holdings]
        known += [before.protected] if before is not None and before.placement == placement else []
        protected = _protected(holdings, placement, max(known))
        stalled = all(rank.stalled for rank in holdings)
        # Each host has its own saver page, and ranks read it at slightly different times, so rank 0's `due` is used.
        sealed = newest_common([rank[:2] for rank in holdings])
        every = max(rank.every for rank in holdings)
        fallback = before.fallback if before is not None and protected == NO_STEP else NO_STEP
        return Durability(sealed, protected, placement, holdings[0].due, stalled, every, fallback)


def _protected(holdings: Sequence[Holdings], placement: int, known: int) -> int:
    """Newest step that all ranks hold and for which all hosts have parity; NO_STEP if there is none.

    Each host reports only its newest step. Hosts may skip steps, so the smallest of these need not be on all hosts. A
    step therefore counts once all hosts report it, and for as long as none reports an older one: its parity is retained
    until a newer step counts.
    """
    if placement == 0 or any(rank.placement != placement for rank in holdings):
        return NO_STEP
    held = set(holdings[0][:2]).intersection(*(rank[:2] for rank in holdings)) - {NO_STEP}
    parity = {rank.parity for rank in holdings if rank.parity < STEP_MAX} or held
    counting = {min(parity)} if len(parity) == 1 else set()
    if known != NO_STEP and min(parity, default=NO_STEP) >= known:
        counting.add(known)
    return max(counting & held, default=NO_STEP)


def common(holdings: Sequence[Holdings]) -> tuple[Holdings, Holdings]:
    """Reduce any number of holdings to two that give the same `Durability`. Such pairs can be reduced again.

    `Durability.of()` needs only the steps that all hold, the extremes of the other values, and the first entry's `due`.
    """
    steps = sorted(set(holdings[0][:2]).intersection(*(rank[:2] for rank in holdings[1:])) - {NO_STEP})
    one, other = (*steps, NO_STEP, NO_STEP)[:2]
    placement = next(
        (rank.placement for rank in holdings if rank.placement != holdings[0].placement), holdings[0].placement
    )
    parity = [rank.parity for rank in holdings if rank.parity < STEP_MAX] or [STEP_MAX]
    protected = max(rank.protected for rank in holdings)
    stalled = min(rank.stalled for rank in holdings)
    every = max(rank.every for rank in holdings)
    first = Holdings(one, other, holdings[0].placement, min(parity), holdings[0].due, protected, stalled, every)
    return first, first._replace(placement=placement, parity=max(parity))


def newest_common(held: Sequence[Sequence[int]]) -> int:
    """Newest step that every rank holds; NO_STEP if there is none."""
    common = set(held[0]).intersection(*held[1:]) - {NO_STEP}
    return max(common, default=NO_STEP)


STALL_S: Final = 10.0
"""Parity is given up after this long without progress. It exceeds the parity service's waits for a peer or a rank."""


class ParityProgress:
    """Decides, for one rank, whether its host's parity has stalled."""

    def __init__(self) -> None:
        self._state: object = None
        self._since_s = 0.0

    def is_stalled(self, now_s: float, state: object, allowance_s: float = 0.0) -> bool:
        """Whether `state` has been the same for STALL_S plus `allowance_s`.

        `state` changes whenever the host stores more parity, and whenever the rank has a new snapshot to protect. The
        time counts from the first call that sees a change, so rare calls never make parity look stalled.
        """
        if state != self._state:
            self._state = state
            self._since_s = now_s
        return now_s - self._since_s > STALL_S + allowance_s


def reserved(steps: Collection[int], durability: Durability) -> int:
    """The step reserved for the checkpoint saver: the first from `due` on that every rank holds, or NO_STEP."""
    if durability.due == NO_STEP:
        return NO_STEP
    return min((held for held in steps if durability.due <= held <= durability.sealed), default=NO_STEP)


def decide_retention(
    held: Collection[int], decided: int, durability: Durability, *, must: bool = False, generation: int = 0
) -> RetentionDecision:
    """Decide which of the `held` steps to retain, once all ranks are past step `decided`.

    A snapshot is retained for as long as its parity makes progress on any host, however many steps that takes. With
    `must`, the next step is the resume step or the last one, which may overwrite a snapshot without parity.

    Invariant: both of a rank's buffers are retained only while some step is on all ranks. Otherwise neither parity nor
    the saver could ever free one, as after a recovery from a checkpoint that only some ranks have in memory.
    """
    sealed = durability.sealed
    protected = durability.protected
    found = {protected} if protected != NO_STEP else {sealed}
    awaits_parity = bool(durability.placement) and sealed != NO_STEP and not (must or durability.stalled)
    if (must or sealed == NO_STEP) and durability.fallback != NO_STEP and durability.fallback in held:
        found = {durability.fallback}
    if awaits_parity:
        found.add(sealed)
        if protected == NO_STEP:
            found.update(held)  # parity may be in progress for any of them
    steps = frozenset({*found, reserved(held, durability)} - {NO_STEP})
    return RetentionDecision(
        generation, decided, steps, sealed, protected, durability.placement, durability.due, every=durability.every
    )
