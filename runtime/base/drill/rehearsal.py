"""Takes one rank through the drill. launcher/coordinator/recovery/drill.py replaces the processes.

    first process    warm up ▸ snapshot the base step on all ranks ▸ record a few steps ▸ report ▸ wait to be killed
    its replacement  restore the base step ▸ record the same steps ▸ compare ▸ report ▸ continue training

Invariants:

* No step after the base step is snapshotted before the verdict, unless the job is stopped or a rank is lost.
* Recording only reads, so the job computes what it would without a drill.
* Each generation has one pass. After a real failure the coordinator starts the drill again.
"""

from __future__ import annotations

import math
import os
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import torch

from holdfast.proto import env
from holdfast.proto.errors import ConfigError
from holdfast.proto.messages.drill import REPEATED_UPDATES, WARM_UP_UPDATES
from holdfast.proto.messages.rank import Form
from holdfast.proto.trace import TraceRecord

from ..device.determinism import is_repeatable
from ..rank.session import Session
from ..snapshot.writer import Snapshots
from ..state.model_inputs import ModelInputs
from ..trace.unprotected import Protection, UnprotectedState
from ..trace.variables import script_variables
from ..trace.writer import entry_digests, leaf_digests, object_tensors, split_metadata
from .compare import BATCH, LOSS, Pass, judge
from .step_watch import StepWatch


@dataclass(frozen=True, slots=True, kw_only=True)
class DrilledLoop:
    """What the drill needs of either API's loop."""

    snapshots: Snapshots
    device: torch.device
    outside: Callable[[], UnprotectedState]
    protection: Callable[[], Protection]
    seal: Callable[[], None]
    """Waits until all ranks have a snapshot of the committed step."""
    snapshot: Callable[[], None]
    """Starts a snapshot of the committed step."""
    models: Sequence[Any] | None = None
    """The modules that the script calls. None for a Trainer, which knows its batches and its loss."""


class Rehearsal:
    """Does nothing unless a generation is formed for a drill. Main thread only."""

    def __init__(self, session: Session, loop: DrilledLoop) -> None:
        self._session = session
        self._loop = loop
        self._number = 0  # of the pass, from 1; 0 outside a drill
        self._earlier: list[Pass] = []
        self._pass: Pass | None = None  # from the base step on
        self._start: TraceRecord | None = None
        self._outer: list[str] | None = None
        self._has_stepped = False
        self._updates = 0  # since the pass began, then since the base step
        self._first_forward: ModelInputs | None = None
        self._watch: StepWatch | None = None

    def entering(self, formed: Form) -> None:
        """Call before the state of a new generation is restored."""
        self._leave()
        self._number = formed.drill_pass
        if self._number > 1:
            self._earlier = [Pass.decode(self._path(number).read_text()) for number in range(1, self._number)]
            self._loop.outside().on_trial = True
            self._session.withheld_notes = []

    def restored(self) -> None:
        """Call when the state is complete."""
        if not self._number or self._has_stepped:
            return
        self._start = self._variables()
        if self._number > 1:
            self._begin_recording(self._start)
        # A loop that does not announce its start has created its variables by its first forward pass.
        self._first_forward = ModelInputs(self._loop.models or (), lambda inputs: self.loop_begins())

    def epochs_begin(self) -> None:
        """Call before a loop over epochs."""
        if self._number == 1 and not self._has_stepped:
            self._outer = list(self._variables().variables)

    def loop_begins(self) -> None:
        """Call before the first step. If this is called several times, the last call counts."""
        if self._number and not self._has_stepped:
            self._stop_awaiting_forward()
            self._start = self._variables()

    def note_batch(self, batch: Any) -> None:
        """Include a batch in the record of the current step."""
        if self._watch is not None:
            self._watch.note_batch(batch)

    def watch_step(self) -> None:
        """Call when a step begins, so that the code before it does not count as a part of it."""
        if self._pass is not None and self._loop.models is not None:
            self._end_watch()
            self._watch = StepWatch(self._loop.models)

    def committed(self, *, updated: bool = True, ends_epoch: Callable[[], bool] = bool, loss: float = math.nan) -> None:
        """Call after each commit. After the last step of a pass, this returns only if training continues."""
        self._has_stepped = True
        if not self._number:
            return
        self._stop_awaiting_forward()
        self._updates += updated
        if self._pass is None:
            # Most failures come in the middle of an epoch, and lose more there.
            if updated and self._updates >= WARM_UP_UPDATES + ends_epoch():
                self._loop.seal()
                self._begin_recording(self._variables())
            return
        self._pass.steps.append(self._step(updated=updated, loss=loss))
        if self._is_complete(self._pass):
            self._conclude(self._pass)
        self.watch_step()

    def ending(self) -> None:
        """Call when training ends, before its last snapshot. A pass then has fewer steps than usual."""
        if self._pass is not None and (self._pass.steps or self._earlier):
            self._conclude(self._pass)
        elif self._pass is not None:
            self._leave()

    # ---- recording ----------------------------------------------------------------------------------

    def _variables(self) -> TraceRecord:
        protection = self._loop.protection()
        variables = script_variables(protection.entries, protection.objects, libraries=protection.by_script)
        return replace(self._record(), variables=variables)

    def _record(self) -> TraceRecord:
        identity = self._session.identity
        step = self._loop.snapshots.owner.step
        return TraceRecord(event="commit", rank=identity.rank, incarnation=identity.incarnation, step=step)

    def _begin_recording(self, base: TraceRecord) -> None:
        snapshots = self._loop.snapshots
        self._pass = Pass(start=base, base=replace(base, tensors=entry_digests(snapshots.owner.entries())))
        self._updates = 0
        snapshots.paused = True
        self.watch_step()

    def _step(self, *, updated: bool, loss: float) -> TraceRecord:
        seen = self._end_watch()
        if not updated:
            return replace(self._record(), logged=seen)
        owner = self._loop.snapshots.owner
        state, _ = split_metadata(owner.metadata())
        if self._loop.models is None:
            seen = {BATCH: str(state["ledger"]), LOSS: repr(loss)}
        tensors = entry_digests(owner.entries()) | object_tensors(state)
        return replace(self._variables(), tensors=tensors, state=leaf_digests(state), logged=seen)

    def _is_complete(self, current: Pass) -> bool:
        if self._earlier:
            return len(current.steps) == len(self._earlier[0].steps)
        return self._updates == REPEATED_UPDATES

    def _end_watch(self) -> dict[str, str]:
        seen = self._watch.close() if self._watch is not None else {}
        self._watch = None
        return seen

    def _stop_awaiting_forward(self) -> None:
        if self._first_forward is not None:
            self._first_forward.close()
        self._first_forward = None

    # ---- the end of a pass --------------------------------------------------------------------------

    def _conclude(self, current: Pass) -> None:
        session = self._session
        loop = self._loop
        current.start = self._start or current.start
        current.outer = self._outer or list(current.start.variables)
        passes = [*self._earlier, current]
        report = judge(passes, deterministic=is_repeatable(loop.device), by_script=loop.protection().by_script)
        try:
            self._path(self._number).write_text(current.encode())
        except OSError as error:
            session.refuse(ConfigError(f"--drill cannot store its record in {error.filename}: {error.strerror}"))
        lost = (*(session.withheld_notes or ()), *report.lost)
        self._leave()
        session.report_drill(
            replace(report, base_step=current.base.step, last_step=passes[0].steps[-1].step, lost=lost)
        )
        if not session.fenced and current.steps and current.steps[-1].tensors:
            loop.snapshot()

    def _leave(self) -> None:
        if not self._number:
            return
        self._end_watch()
        self._stop_awaiting_forward()
        self._loop.snapshots.unpause()
        self._loop.outside().on_trial = False
        self._session.withheld_notes = None
        self._number = self._updates = 0
        self._earlier = []
        self._pass = None

    def _path(self, number: int) -> Path:
        return Path(os.environ[env.SETUP_RECORDS], f"drill-{self._session.identity.rank}-{number}")
