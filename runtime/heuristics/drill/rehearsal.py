"""Takes one rank through the drill. launcher/coordinator/recovery/drill.py replaces the processes.

    first process    warm up ▸ snapshot the base step on all ranks ▸ record a few steps ▸ report ▸ wait to be killed
    its replacement  restore the base step ▸ record the same steps ▸ compare ▸ report ▸ wait to be killed
    the next one     undo the changes to files ▸ train from where the launch began

Invariants:

* No step after the base step is snapshotted before the verdict, unless the job is stopped or a rank is lost.
* Recording only reads, so the job computes what it would without a drill.
* Each generation has one pass. After a real failure the coordinator starts the drill again.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final

from holdfast.proto import env
from holdfast.proto.errors import ConfigError
from holdfast.proto.lease import Word
from holdfast.proto.log import terminal
from holdfast.proto.messages.drill import REPEATED_UPDATES, WARM_UP_UPDATES, DrillReport, DrillState, listed
from holdfast.proto.messages.rank import Form
from holdfast.proto.trace import TraceRecord

from ...base.compat.own_code import is_own
from ...base.device.determinism import is_repeatable
from ...base.objects.contained import Contained
from ...base.objects.walk import Place
from ...base.observer import CommittedStep, LoopObserver, ObservedLoop
from ...base.repeat import code, setup
from ...base.state.model_inputs import ModelInputs
from ..search.observer import search_of
from ..search.places import Inventory
from ..search.variables import script_variables
from .compare import BATCH, LOSS, Pass, is_deterministic, judge, loses_only_values
from .file_watch import FileWatch
from .launch_start import REMEDY, LaunchStart
from .pass_record import read_pass, write_pass
from .rehearsed import RehearsedFiles
from .setup_watch import watched
from .step_watch import StepWatch
from .trace import entry_digests, leaf_digests, object_tensors, split_metadata

_CODE: Final = "code before the drill"
EDITED: Final = (
    "{} was edited during the drill, so the job would train with other code than it was started with. Start it again, "
    "and edit its code only after the drill"
)
DATABASE: Final = (
    "its steps have written to {}, which it cannot undo. Training continues; run `holdfast check` with a scratch "
    "database instead"
)


class Rehearsal(LoopObserver):
    """Does nothing unless a generation is formed for a drill. See LoopObserver for the public methods."""

    def __init__(self, loop: ObservedLoop) -> None:
        session = loop.session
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
        self._files: FileWatch | None = None
        self._steady_hooks: ModelInputs | None = None
        self._starts_alike = True
        self._launch: LaunchStart | None = None
        self._checks_update = False
        self._passed: DrillState | None = None  # in the first steps after starting over
        identity = session.identity
        self._layout = f"{identity.world_size} ranks on {loop.device.type}: {loop.snapshots.owner.plan_digest.hex()}"
        self._keeps_record = env.DRILL in os.environ and bool(identity.checkpoints) and not identity.rank
        session.on_joined = self._watch_files
        if self._keeps_record and identity.resume and not setup.starts_over() and not self._path(1).exists():
            session.recorded_drill = read_pass(identity.checkpoints, self._layout)

    def entering(self, formed: Form) -> None:
        self._leave()
        if formed.drill is None:
            return
        self._number = formed.drill.number
        self._launch = None
        if not formed.partition.number:  # Otherwise this rank has other parts than at first.
            loop = self._loop
            owner = loop.snapshots.owner
            is_writable = loop.has_plain_weights
            self._launch = LaunchStart(self._path(0), owner, loop.device, self._search, is_writable=is_writable)
        if self._number > 1:
            self._earlier = [self._read(number) for number in range(1, self._number)]
            self._starts_alike = self._launch is None or self._launch.is_reproducible()
            search_of(self._loop).on_trial = True
            self._session.withheld_notes = []
        elif not self._number:
            self._session.lease.page.set(Word.NOTES, 0)
            self._passed = formed.drill if formed.drill.passed else None

    def restored(self) -> None:
        if (self._passed is not None or self._number > 1) and not self._has_stepped:
            self._check_code()
        if self._passed is not None and not self._has_stepped:
            search_of(self._loop).values_on_trial = True
            with contextlib.suppress(FileNotFoundError):  # The rank may have moved to another host.
                passes = self._read(1), self._read(2)
                search_of(self._loop).on_trial = loses_only_values(*passes)
                self._checks_update = is_deterministic(*passes)
                search_of(self._loop).is_noisy = not self._checks_update
        self._before_step_one(is_final=self._loop.api == "trainer")
        if not self._number or self._has_stepped:
            return
        self._start = self._variables()
        if self._number > 1:
            self._begin_recording(self._start)
        models = self._loop.models
        self._steady_hooks = self._steady_hooks or ModelInputs(models, lambda inputs: None)
        # A loop that does not announce its start has created its variables by its first forward pass.
        self._first_forward = ModelInputs(models, lambda inputs: self._loop_begins())

    def epochs_begin(self) -> None:
        if self._number == 1 and not self._has_stepped:
            self._outer = list(self._variables().variables)

    def first_step_begins(self) -> Sequence[str]:
        if self._loop.api == "loop":
            self._loop_begins()
        return ()

    def _loop_begins(self) -> None:
        """If this is called several times, the last call counts."""
        if self._number and not self._has_stepped:
            self._stop_awaiting_forward()
            self._end_setup()
            self._start = self._variables()

    def note_batch(self, batch: object) -> None:
        if self._watch is not None:
            self._watch.note_batch(batch)

    def resumed(self) -> None:
        if self._loop.api != "trainer":
            self._watch_step()

    def _watch_step(self) -> None:
        """Call when a step begins, so that the code before it does not count as a part of it."""
        self._before_step_one(is_final=True)
        if self._pass is not None and self._loop.api != "trainer":
            self._end_watch()
            self._watch = StepWatch(self._loop.models)

    def committed(self, commit: CommittedStep) -> None:
        """After the last step of a pass, this returns only if training continues."""
        updated = commit.updated
        if self._passed is not None:
            self._after_start(self._passed, updated=updated)
        self._has_stepped = True
        if not self._number:
            return
        self._stop_awaiting_forward()
        if updated and self._launch is not None:
            self._launch.record_update()
        self._updates += updated
        if self._pass is None:
            # Most failures come in the middle of an epoch, and lose more there.
            if updated and self._updates >= WARM_UP_UPDATES + commit.ends_epoch:
                self._loop.seal()
                self._begin_recording(self._variables())
            return
        self._pass.steps.append(self._step(updated=updated, loss=commit.loss))
        if self._is_complete(self._pass):
            self._conclude(self._pass)
        self._watch_step()

    def ending(self) -> None:
        """A pass that ends with the training has fewer steps than usual."""
        if self._pass is not None and (self._pass.steps or self._earlier):
            self._conclude(self._pass)
        elif self._number:
            self._report(DrillReport(outcome="skipped"))
        if self._steady_hooks is not None:
            self._steady_hooks.close()

    # ---- starting over ------------------------------------------------------------------------------

    def _before_step_one(self, *, is_final: bool) -> None:
        """Unless the state `is_final`, the script may still load weights."""
        if (launch := self._launch) is None or self._has_stepped or self._loop.snapshots.owner.step:
            return
        if self._number:
            launch.record()
        elif names := self._session.guarded(lambda: launch.repeat(is_final=is_final)):
            note = f"after the drill, the setup has drawn other random numbers, and built {listed(names)} differently"
            self._session.inexact(0, f"{note}. {REMEDY}")

    def _after_start(self, passed: DrillState, *, updated: bool) -> None:
        if not self._has_stepped:  # By now the script has imported the modules of its step.
            self._record_pass(passed.lost)
        if updated and self._checks_update and self._launch is not None:
            self._checks_update = False
            if not self._launch.repeats_first_update():
                self._session.inexact(0, f"the first update after the drill differs from the one before it. {REMEDY}")
        if search_of(self._loop).updates >= WARM_UP_UPDATES:
            search_of(self._loop).on_trial = False
            search_of(self._loop).values_on_trial = False
            self._passed = None

    def _record_pass(self, lost: Sequence[str]) -> None:
        if self._keeps_record:
            write_pass(self._session.identity.checkpoints, self._layout, lost)

    def _watch_files(self) -> None:
        if (watch := watched()) is None:
            return
        if self._number and self._files is None:
            self._files = FileWatch(RehearsedFiles(os.environ), list(watch.logs), watch.created)
        if not self._number or self._session.identity.incarnation or self._loop.api == "trainer":
            watch.close()

    def _end_setup(self) -> None:
        """A script that asks whether this is its first process may not repeat the code between protect() and here."""
        if (watch := watched()) is not None:
            watch.close()
            if self._files is not None and not self._session.identity.incarnation and any(map(is_own, watch.askers)):
                self._files.accept()
            watch.askers.clear()

    # ---- recording ----------------------------------------------------------------------------------

    def _variables(self) -> TraceRecord:
        return replace(self._record(), variables=script_variables(self._loop.protection()))

    def _search(self) -> list[Place]:
        with Contained():
            places = Inventory(replace(self._loop.protection(), variables=True, is_alone=True)).places()
            return [place for place in places if place.same_as is None]
        return []

    def _record(self) -> TraceRecord:
        identity = self._session.identity
        step = self._loop.snapshots.owner.step
        return TraceRecord(event="commit", rank=identity.rank, incarnation=identity.incarnation, step=step)

    def _begin_recording(self, base: TraceRecord) -> None:
        snapshots = self._loop.snapshots
        self._pass = Pass(start=base, base=replace(base, tensors=entry_digests(snapshots.owner.entries())))
        self._updates = 0
        snapshots.paused = True
        self._watch_step()

    def _step(self, *, updated: bool, loss: float) -> TraceRecord:
        seen = self._end_watch()
        if not updated:
            return replace(self._record(), logged=seen)
        owner = self._loop.snapshots.owner
        state, _ = split_metadata(owner.metadata())
        if self._loop.api == "trainer":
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
        report = judge(passes, deterministic=is_repeatable(loop.device), by_script=loop.api == "loop")
        self._write(self._number, current.encode())
        if not self._earlier and (obstacle := self._obstacle()):
            report = DrillReport(outcome="skipped", difference=obstacle)
        if report.difference and session.withheld_doubt:
            report = replace(report, difference=f"{report.difference} ({session.withheld_doubt})")
        lost = (*(session.withheld_notes or ()), *report.lost)
        report = replace(report, lost=lost, is_intact=report.is_intact and not lost, starts_alike=self._starts_alike)
        self._report(replace(report, base_step=current.base.step, last_step=passes[0].steps[-1].step))
        if not session.fenced and current.steps and current.steps[-1].tensors:
            loop.snapshot()

    def _obstacle(self) -> str:
        """Why replacing the first process would change the job; empty if no reason is known."""
        if self._files is not None and (paths := self._files.databases(self._search)):
            return DATABASE.format(listed(paths))
        if code.is_outdated(loaded := code.files()):
            return "the script's code has changed on disk, and new processes would run that. Training continues"
        setup.remember(_CODE, loaded)
        return ""

    def _check_code(self) -> None:
        """Stop if the code has been edited since the first process was replaced."""
        first = setup.recalled(_CODE) or {}
        now = code.files(also_new=True)
        if edited := [code.shown(name) for name, digest in first.items() if now.get(name, digest) != digest]:
            self._session.refuse(ConfigError(EDITED.format(listed(edited))))

    def _report(self, report: DrillReport) -> None:
        """Returns only if this process is not replaced."""
        self._leave()
        if (watch := watched()) is not None:
            watch.close()
        if self._files is not None:
            self._files.flush()
            if report.outcome == "passed" and not self._session.identity.rank and (paths := self._files.unseen()):
                terminal.warning(f"the drill cannot undo what its steps have written to {listed(paths)}")
        if not self._session.report_drill(replace(report, api=self._loop.api)):
            return
        if self._files is not None:
            self._files.close()
            RehearsedFiles(os.environ).keep()
        if report.outcome == "passed":
            self._record_pass(())

    def _leave(self) -> None:
        if not self._number:
            return
        self._end_watch()
        self._stop_awaiting_forward()
        self._loop.snapshots.unpause()
        search_of(self._loop).on_trial = False
        self._session.withheld_notes = None
        self._number = 0
        self._updates = 0
        self._earlier = []
        self._pass = None

    def _read(self, number: int) -> Pass:
        return Pass.decode(self._path(number).read_text())

    def _write(self, number: int, text: str) -> None:
        try:
            self._path(number).write_text(text)
        except OSError as error:
            self._session.refuse(ConfigError(f"--drill cannot store its record in {error.filename}: {error.strerror}"))

    def _path(self, number: int) -> Path:
        return Path(os.environ[env.SETUP_RECORDS], f"drill-{self._session.identity.rank}-{number}")
