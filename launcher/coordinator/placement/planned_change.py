"""Decides when a generation that no failure forces may begin. No I/O.

Such a change is planned when ranks return or leave, when layers are repartitioned, or when parity is placed again.

    requested ─┬─ every rank has a snapshot from the current generation ──▶ now
               └─ the state exists only in the ranks' own memory        ──▶ once rank 0 reports a further step

A rank that is interrupted between two steps resumes from a snapshot. Invariant: a planned change never loses a
snapshotted step, and never ends the job.
"""

from collections.abc import Collection, Mapping
from typing import Final

from holdfast.proto.ids import NO_STEP
from holdfast.proto.messages.rank import Join
from holdfast.proto.planning.plan import Stage

from .repartition import Partitioner

FLUSHES: Final = 3
"""How many generations may be spent on a snapshot of the newest step before a planned change."""


class PlannedChange:
    """The pending change, and the *flush* that may precede it: a generation that only takes a snapshot."""

    def __init__(self, partitioner: Partitioner) -> None:
        self._partitioner = partitioner
        self.reason = ""
        """Why a change is requested; empty if none is."""
        self.better: tuple[Stage, ...] | None = None
        """The stages that the next generation should switch to."""
        self.is_snapshotted = False
        """Whether every rank has a snapshot from the current generation."""
        self._first_step = NO_STEP
        self._flushes = 0
        self._flushing: set[int] = set()  # ranks that have not started the snapshot that the change waits for

    @property
    def is_due(self) -> bool:
        """Whether a change is requested and may begin."""
        return self.is_snapshotted and bool(self.reason)

    def on_fence(self) -> None:
        """Clear the request: the next generation carries it out, whatever caused that generation."""
        self.reason, self.is_snapshotted, self._flushing = "", False, set()

    def on_committed(self, step: int, *, first: bool) -> None:
        """Record a commit. `first` marks the generation's first step, which some ranks may not have seen yet."""
        if first:
            self._first_step = step
        elif step > self._first_step:
            self.is_snapshotted = True

    def start_flush(self, joins: Mapping[int, Join], leaving: Collection[int]) -> set[int]:
        """Return the ranks that must take a snapshot before the change, or an empty set if it can proceed."""
        if self._flushes >= FLUSHES or not self._costs_steps(joins, leaving):
            self._flushes = 0
            return set()
        self._flushes += 1
        return self.flush()

    def flush(self) -> set[int]:
        """Make the generation that is being formed a flush, and return its ranks."""
        self._flushing = {*self._partitioner.members(self._partitioner.now)}
        return {*self._flushing}

    @property
    def is_flushing(self) -> bool:
        """Whether the current generation only takes a snapshot."""
        return bool(self._flushing)

    def changes_partition(self, joins: Mapping[int, Join], leaving: Collection[int]) -> bool:
        """Whether the joined ranks could continue with their partition, but are to get another."""
        members = self._partitioner.members(self._partitioner.now)
        return members <= joins.keys() and bool(leaving or self.better or len(members) < len(joins))

    def skip_flush(self) -> None:
        """Let the next change proceed even if it goes back to an older step."""
        self._flushes = FLUSHES

    def completes_flush(self, rank: int) -> bool:
        """Record that a rank has restored its state, and return whether it was the last one of a flush.

        A rank that has restored has started its snapshot, and joins the next generation only when that is complete.
        """
        if rank not in self._flushing:
            return False
        self._flushing.remove(rank)
        return not self._flushing

    def _costs_steps(self, joins: Mapping[int, Join], leaving: Collection[int]) -> bool:
        """Whether the change would go back to an older step. Ranks skip snapshots while parity lags."""
        now = self._partitioner.now
        members = self._partitioner.members(now)
        if not self.changes_partition(joins, leaving):
            return False
        live = {rank for rank in members if joins[rank].live_step > 0}
        # A replica can supply a rank that was just replaced.
        lends = all(joins[rank].of_trainer.replicates for rank in members)
        if live != members and not (lends and all(live & {*stage.ranks} for stage in self._partitioner.stages(now))):
            return False
        step = max(joins[rank].live_step for rank in members)  # ranks interrupted at its barrier can still apply it
        return any(step not in joins[rank].under(now.number).get(rank, ()) for rank in members)
