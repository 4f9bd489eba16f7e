"""Keeps a non-finite state that the update itself has produced out of snapshots, and redoes that update once.

    update ▸ the copy thread finds a NaN, and takes no snapshot ▸ before the next barrier, the rank discards its state
           ▸ a recovery from the last snapshot ─┬─ finite now: transient
                                                └─ not finite again: the job stops

Invariant: a rank with such a finding enters no barrier, so no later step is committed on top of that state.
Each replica scans all of its state, not only the share that it snapshots, because it may be the only one that is wrong.
"""

from dataclasses import replace
from typing import Final

from holdfast.proto.errors import PeerLost
from holdfast.proto.ids import NO_STEP
from holdfast.proto.lease import Phase
from holdfast.proto.messages.bad_steps import StepRedone
from holdfast.proto.recovery.bad_steps import Remedy, remedy_for

from ...base.guard.finite import FiniteCheck, metadata_entries
from ...base.rank.session import Session
from ...base.snapshot.buffer import CopyJob
from ...base.snapshot.writer import Snapshots
from ...base.state.owner import Entry
from ..comm.group import Group, allgather_json
from ..engine import Engine

NOT_FINITE: Final = "is not finite"
"""Part of the reason for a generation that redoes an update. Its steps should differ from their first computation."""


class StateCheck:
    """One rank's findings. Its methods run in the main thread, and first wait for the copy thread."""

    def __init__(self, engine: Engine, snapshots: Snapshots, session: Session) -> None:
        """Raises ConfigError."""
        self._engine = engine
        self._snapshots = snapshots
        self._session = session
        self._finite = FiniteCheck(self._describe)
        self._redoing: StepRedone | None = None
        if self._finite.enabled:
            snapshots.admits = self._admits

    def starts(self, group: Group, *, from_disk: bool) -> None:
        """Note what is non-finite by design in the script's initial state or in a checkpoint. Collective.

        Every rank records the tensors of all ranks, so that they are known wherever a layer is later restored.
        """
        engine = self._engine
        scans = self._finite.enabled and (from_disk or not engine.step)  # A live state's infinity may be a fault.
        own = self._finite.by_design(self._entries(), fresh=not engine.step) if scans else {}
        self._session.lease.renew(Phase.WAITING)
        rows = allgather_json(group, own).values()
        found = {name: has_nan for row in rows for name, has_nan in row.items()}
        engine.state.by_design = dict(sorted((found | engine.state.by_design).items()))

    def check(self, *, scan: bool = False, buffers: bool = True) -> None:
        """Act on what the latest snapshot has shown or, with `scan`, on the live state with or without its `buffers`.

        Raises PeerLost to redo the update. If that cannot help, it stops the job.
        """
        self._snapshots.wait_before_update()
        if scan and self._finite.enabled and self._finite.found is None:
            entries = [entry for entry in self._entries() if buffers or entry.state not in ("buffer", "extra")]
            self._finite.scan(self._engine.step, entries, self._engine.state.by_design, partial=not buffers)
        found = self._finite.found
        redoing = self._redoing
        if found is None:
            if redoing is not None and self._finite.finite_step >= redoing.step:
                self._redoing = None
                self._session.redone(replace(redoing, cause="transient", action="continued", rank=self._engine.rank))
            return
        remedy = remedy_for(is_repeated=redoing is not None, can_retry=self._snapshots.durability.sealed != NO_STEP)
        if remedy is Remedy.RETRY:
            self.discard()
            raise PeerLost(f"its state after step {found.step} {NOT_FINITE}")
        self._session.stop_at(replace(found, cause="data") if remedy is Remedy.STOP_AFTER_RETRY else found)

    def discard(self) -> None:
        """Mark a non-finite state as invalid if there is a snapshot to return to."""
        self._snapshots.wait_before_update()
        if self._finite.found is None or self._snapshots.durability.sealed == NO_STEP:
            return
        self._redoing = self._finite.found
        self._finite.reset()
        self._engine.forget()

    def _entries(self) -> list[Entry]:
        return [*self._engine.entries(), *metadata_entries(self._engine.state.metadata())]

    def _admits(self, job: CopyJob) -> bool:
        extra = [entry for entry in job.entries if entry.state == "extra"]
        return self._finite.scan(job.step, [*job.all_entries, *extra], self._engine.state.by_design, job.mark) is None

    def _describe(self, step: int, entry: Entry) -> StepRedone:
        layer = -1 if entry.state == "extra" else int(entry.name.partition(".")[0])
        return StepRedone(self._session.generation, step, "state", "unknown", "stopped", layer=layer)
