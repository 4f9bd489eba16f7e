"""The steps from which one rank of a `protect()` script could resume, and the choice among them without an agent."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch

from holdfast.proto.errors import SnapshotError
from holdfast.proto.ids import NO_STEP
from holdfast.proto.messages import Form, HeldBefore, Join, Participant, Source

from ...device.backend import numerics_identity
from ...rank.session import Session
from ...recovery.disk import Checkpoints
from ...recovery.settings import ResumeReport
from ...snapshot.writer import Snapshots
from ..data.loader import Batches
from ..state.script_state import ScriptState
from .external_launcher import ExternalLauncher


class ResumeSources:
    """One rank's view of its host's snapshots and of the job's checkpoints."""

    def __init__(
        self, state: ScriptState, snapshots: Snapshots, disk: Checkpoints, session: Session, device: torch.device
    ) -> None:
        self._state, self._snapshots, self._checkpoints, self._session = state, snapshots, disk, session
        self._compute = numerics_identity(None, device)

    def report(self, *, live: bool) -> Join:
        """Describe them for the coordinator. With `live`, the state in this process counts if the job is starting."""
        identity, snapshots = self._session.identity, self._snapshots
        begins = live and identity.incarnation == 0 and not self._checkpoints.resumes
        held = snapshots.arenas.held()
        return Join(
            rank=identity.rank,
            live_step=self._state.step if begins else NO_STEP,
            peers=self._state.peers(),
            held=held.pop(0, {}),
            before=tuple(HeldBefore(partition, slots) for partition, slots in held.items()),
            disk=frozenset(self._checkpoints.steps()),
            plan=self._state.plan_digest.hex(),
            compute=self._compute,
            image_bytes=snapshots.arenas.image_bytes(),
            parity=snapshots.arenas.held_parity(),
            snapshot_every=snapshots.every if snapshots.enabled else 0,
            trainer=self._session.trainer,
        )

    def move(self, batches: Batches, position: dict[str, Any] | None, batches_per_step: int) -> None:
        """Move the loop's batches to the restored `position`, if there is one, and report what may differ."""
        session, step = self._session, self._state.step
        batches.place(session.identity.rank, session.identity.world_size, batches_per_step)
        if position is None:
            return
        session.guarded(lambda: batches.load_state_dict(position))
        self._checkpoints.report.add(batches.report)
        if (doubt := batches.doubt).reason and "foreign" not in position:
            report = session.doubt if doubt.verifiable else session.inexact
            report(step, f"the data may differ after step {step}: {doubt.reason}")

    def announce(self, notify: Callable[[str], None]) -> None:
        """Report once how the script differs from its checkpoint. That is complete when the loop has its loader."""
        report, self._checkpoints.report = self._checkpoints.report, ResumeReport()
        if text := report.text():
            notify(text)

    def restore_without_agent(self, others: ExternalLauncher, enter: Callable[[Form], object]) -> None:
        """Agree on a step and `enter` it. On SnapshotError the launcher restarts all ranks, which try another step."""
        held = self._snapshots.arenas.held().get(0, {})
        complete = frozenset.intersection(*(held.get(peer, frozenset()) for peer in self._state.peers()))
        step = others.resume_step(complete.union(self._checkpoints.steps()))
        rank, source = (
            self._session.identity.rank,
            Source("snapshot" if step in complete else "disk" if step else "live"),
        )
        if step not in complete and rank == min(others.near):
            for slot in held.keys() - others.near:  # These slots belong to ranks that moved to other hosts.
                self._snapshots.arenas.drop(slot)
        try:
            enter(Form(1, (Participant(rank, 0, 0, source),), step, fresh=not step))
        except SnapshotError:
            self._snapshots.arenas.drop(rank, step)
            raise
