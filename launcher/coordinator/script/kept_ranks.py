"""Decides whether the healthy ranks of a `protect()` script keep running while one rank is replaced. No I/O.

    a rank is lost ─▶ survivors join ─▶ its replacement joins ─▶ all have restored ─▶ a step is committed
                     └─ patience ──┘    the agent's limits      └── patience ────┘    └ 10 x patience ──┘

Any other event on the way, or a deadline that passes, restarts all ranks. Nothing here has to survive the coordinator:
a successor has no offers, so it restarts all ranks too.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from holdfast.proto.messages.rank import CannotStay, CanStay

from ..state.membership import Membership, State

FIRST_STEP_PATIENCES: Final = 10
"""The replacement may have to compile in its first step, or read many batches again."""


@dataclass(slots=True)
class _Replacement:
    """The replacement of one rank, until a step is committed."""

    rank: int
    began_ns: int
    patience_ns: int
    formed_ns: int = 0
    restoring: frozenset[int] = frozenset()


class KeptRanks:
    """What the current processes have offered, and the replacement in progress."""

    def __init__(self, membership: Membership) -> None:
        self._membership = membership
        self._offers: dict[int, CanStay] = {}
        self._refusal = ""
        self._replacement: _Replacement | None = None

    @property
    def replaced(self) -> int | None:
        """The rank that is being replaced while the others keep running."""
        return None if self._replacement is None else self._replacement.rank

    @property
    def store(self) -> str:
        """The store through which the ranks connect again; empty after a restart of all ranks."""
        offer = None if self._replacement is None else self._offers.get(self._replacement.rank)
        return "" if offer is None else offer.store

    @property
    def wanted(self) -> bool:
        """Whether the job runs with --keep-ranks."""
        return bool(self._offers or self._refusal)

    def why_not(self, lost: int | None, *, moves: bool) -> str:
        """Why all ranks must restart; empty if only `lost` must. `moves` is whether ranks come, go or change hosts."""
        membership = self._membership
        others = [membership.ranks[rank] for rank in membership.members if rank != lost]
        if self._refusal:
            return self._refusal
        if self._replacement is not None:
            return f"the replacement of rank {self._replacement.rank} was interrupted"
        if lost is None or moves:
            return "the cause was not the loss of a single process"
        if membership.state is not State.RUNNING or lost not in membership.members:
            return "the ranks were still starting"
        if not others or not all(one.alive and one.connected and not one.finished for one in others):
            return "not all other ranks were running" if others else "the job has one rank"
        return "" if membership.members.keys() <= self._offers.keys() else "the coordinator has changed"

    def begin(self, now_ns: int, lost: int) -> None:
        """Begin to replace `lost` alone."""
        patience_s = max(offer.patience_s for offer in self._offers.values())
        self._replacement = _Replacement(lost, now_ns, int(patience_s * 1e9))
        del self._offers[lost]

    def forget(self) -> None:
        """All ranks restart, so the offers and refusals of their processes no longer apply."""
        self._offers, self._refusal, self._replacement = {}, "", None

    def refuse(self, reason: str) -> None:
        """Restart all ranks at the next failure."""
        self._refusal = self._refusal or reason

    def record(self, rank: int, message: CanStay | CannotStay) -> bool:
        """Record a message of a rank's current process. Returns whether all ranks must restart now."""
        if isinstance(message, CanStay):
            self._offers[rank] = message
            return False
        self.refuse(f"rank {rank} {message.reason}")
        replacement = self._replacement
        if replacement is not None and replacement.formed_ns and not message.waits and not replacement.restoring:
            self._replacement = None  # it has reached the end of its loop, so no commit may follow
        return message.waits or (replacement is not None and not replacement.formed_ns)

    def on_formed(self, now_ns: int) -> None:
        """All ranks have joined, and now connect and restore their state."""
        if self._replacement is not None:
            self._replacement.formed_ns, self._replacement.restoring = now_ns, frozenset(self._membership.members)

    def on_restored(self, rank: int) -> None:
        """A member of the current generation has connected its groups and restored its state."""
        if self._replacement is not None:
            self._replacement.restoring -= {rank}
            if not self._replacement.restoring and self._refusal and self._replacement.formed_ns:
                self._replacement = None

    def on_committed(self) -> None:
        """A step of the current generation is committed, which completes the replacement."""
        self._replacement = None

    def deadline(self) -> tuple[int, str] | None:
        """When all ranks restart unless the replacement makes progress, and why."""
        if (replacement := self._replacement) is None:
            return None
        since_ns, patience_ns = replacement.formed_ns or replacement.began_ns, replacement.patience_ns
        late = replacement.restoring
        if not replacement.formed_ns:
            late = frozenset(self._offers.keys() - self._membership.joins.keys() - {replacement.rank})
        if late:
            return since_ns + patience_ns, f"rank {min(late)} did not rejoin within {patience_ns / 1e9:g} s"
        patience_ns *= FIRST_STEP_PATIENCES
        stuck = f"no step was committed within {patience_ns / 1e9:g} s of rejoining"
        return (since_ns + patience_ns, stuck) if replacement.formed_ns else None
