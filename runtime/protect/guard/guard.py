"""Keeps a script's state from being snapshotted or reported as a success once it contains NaNs or infinities.

    copy thread: scan before each snapshot ──┐                ┌─ under `holdfast run`: report it, and wait to be ended
    main thread: each step of a redo, the end ┴─▶ non-finite ─┴─ otherwise: raise JobFailed

launcher/coordinator/script/redo.py decides whether the step is redone or skipped, or the job stops. Under
--skip-bad-steps, it also gets the exceptions of a batch, and omission.py skips the step. Invariants:

* A step is snapshotted only if the state is finite, so the last sealed step and every checkpoint are finite.
* A healthy step adds no work for the main thread that grows with the state, and no synchronization of a device.
* A tensor that is not finite when training starts is so by design.

Without snapshots, NaNs are found only at the end. In that case, and without `holdfast run`, `skip_nonfinite` checks the
gradients with an extra all-reduce instead, which synchronizes a GPU and also skips transient faults.
"""

from __future__ import annotations

import atexit
import math
import os
import sys
import threading
import time
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import replace
from itertools import filterfalse
from typing import TYPE_CHECKING, Any, Final

import torch

from holdfast.proto.errors import ConfigError, JobFailed
from holdfast.proto.lease import Phase
from holdfast.proto.log import print_verbatim, terminal
from holdfast.proto.messages.rank import Form, NonFinite

from ...base.guard.finite import FiniteCheck, is_faulty, label, metadata_entries, must_be_finite
from ...base.guard.skips import may_be_data
from ...base.rank.excepthook import describe_error
from ...base.rank.session import Session
from ...base.repeat import setup
from ...base.snapshot.buffer import CopyJob
from ...base.snapshot.writer import Snapshots
from ...base.state.dtensor import is_sharded
from ...base.state.owner import Entry
from ..data.epoch_loader import Epochs
from ..data.loader import Batches
from ..data.loop_state import LoopState
from ..snapshot.checkpointing import fail_at_exit
from ..snapshot.snapshotter import Snapshotter
from ..state.registration import OWN_NAME
from ..state.script_state import ScriptState
from .corruption import Corruptions
from .omission import Omission
from .skip_count import SkipCount
from .skipping import Skipper

if TYPE_CHECKING:
    from .audit import ScriptAudit

END_S: Final = 600.0
"""How long a rank that has reported its state waits to be ended."""
POLL_S: Final = 0.05
_GRADIENTS: Final = "gradients."


class _RedoWatch:
    """Watches this rank's own gradients in redone steps, to show whether a non-finite value was computed here."""

    def __init__(self, parameters: Iterable[torch.Tensor] = (), until: int = 0) -> None:
        self.until = until
        self._sums: list[torch.Tensor] = []
        plain = [one for one in parameters if one.requires_grad and not is_sharded(one)]
        self._hooks = [one.register_hook(lambda gradient: self._sums.append(gradient.detach().sum())) for one in plain]

    def were_finite(self) -> bool:
        """Whether all gradients since the last call were finite."""
        finite = all(one.isfinite() for one in self._sums)
        self._sums.clear()
        return finite

    def close(self) -> None:
        while self._hooks:
            self._hooks.pop().remove()


class Guard:
    """Checks one rank's state. Main thread only, except for `_admits`."""

    def __init__(
        self,
        session: Session,
        state: ScriptState,
        snapshots: Snapshots,
        snapshotter: Snapshotter,
        objects: list[Any],
        *,
        skip: bool,
    ) -> None:
        """Begin to guard the state of these objects. `skip` is the script's `skip_nonfinite`. Raises ConfigError."""
        self._session = session
        self._state = state
        self._snapshots = snapshots
        self._snapshotter = snapshotter
        self._loop: LoopState = state.others[OWN_NAME]
        bookkeeping = [name for name, one in state.others.items() if type(one).__module__.startswith("holdfast.")]
        self._finite = FiniteCheck(self._describe, logs=tuple(f"user.{name}." for name in bookkeeping))
        self._skips = SkipCount(session, objects)
        state.keep("skipped updates", self._skips)
        can_redo = self._finite.enabled and session.managed and snapshots.enabled
        modules = [one for one in objects if isinstance(one, torch.nn.Module)]
        self._parameters = [parameter for module in modules for parameter in module.parameters()]
        self._skipper = Skipper(state, by_gradients=skip and not can_redo)
        self.omission = Omission(session, state, self._skipper, objects, can_redo=can_redo)
        self.audit = _audit_if_wanted(session, state, can_redo=snapshots.enabled)
        self._redone_since = 0
        self._corruptions = Corruptions(session, state, modules)
        self._redo = _RedoWatch()
        self._updates = 0  # Steps with an update since the last check.
        self._position: tuple[int, int] | None = None  # Epoch and batch, once an optimizer has stepped in this step.
        self._template = NonFinite(0, 0, "", 0, can_redo=can_redo, may_skip=skip)
        self._last_position = self._template.epoch, self._template.batch  # For a report about the last commit.
        self._was_computed = False
        self._is_idle = False  # Whether nothing is skipped, redone, audited or watched from now on.
        if self._finite.enabled:
            snapshots.admits = self._admits
        if can_redo:
            session.explains_error = self._explains_error
            setup.at_exit(self.left)

    def entered(self, formed: Form) -> None:
        """Follow the coordinator's orders for a generation, whose state has been restored."""
        self._finite.reset(formed.resume_step)
        self._is_idle = False
        self._updates = 0
        self._position = None
        self._skips.entered(formed.resume_step)
        self._skipper.skip([step for step in formed.skipped_steps if step > formed.resume_step])
        self.omission.entered(formed, is_resized=self._loop.ranks_before not in (0, self._session.identity.world_size))
        self._redone_since = formed.suspect_step
        until = max([formed.suspect_step, *formed.skipped_steps]) if self._finite.enabled else 0
        self._redo.close()
        self._redo = _RedoWatch(self._parameters if until > formed.resume_step else (), until)
        if self.audit:
            self.audit.entered(formed)
        atexit.unregister(self._at_exit)
        atexit.register(self._at_exit, os.getpid())

    def detach(self) -> None:
        """Stop guarding a state whose training has ended."""
        atexit.unregister(self._at_exit)
        self._session.explains_error = lambda error: False
        setup.at_exit(lambda error: None)
        self._skipper.omit(False)
        self._skipper.skip(())
        self.pause_audit()
        self._redo.close()

    def starts(self) -> None:
        """Note the tensors that are non-finite by design. See FiniteCheck.by_design()."""
        fresh = not self._state.step
        self._is_idle = False
        if self._finite.enabled and (fresh or self._loop.by_design is None):
            self._loop.by_design = self._finite.by_design(self._entries(), fresh=fresh)
        elif self._finite.enabled:  # Earlier releases have recorded only the tensors that must be finite.
            self._exempt(filterfalse(must_be_finite, self._entries()), fresh=False)
        self._skips.starts()
        self._skipper.committed(updated=True)
        self.omission.starts()
        if self.audit:
            self.audit.between_steps()

    # ---- every step -----------------------------------------------------------------------------------

    def batch_begins(self, devices: tuple[torch.device, ...]) -> None:
        """Call before the loop computes a batch. Does not return if its read has failed, unless it is skipped."""
        if self._is_idle:
            return
        if (error := self.omission.batch_begins(devices)) is not None:
            if not self._has_bad_state():
                self._report_batch(error)
            self._session.await_end()
        if self.audit:
            self.audit.begin()

    def batch_ends(self) -> None:
        """Call when it has been computed, unless a commit follows at once."""
        if not self._is_idle:
            self.pause_audit()
            self.omission.batch_ends()

    def pause_audit(self) -> None:
        """Call when the script leaves a batch or its loop."""
        if self.audit:
            self.audit.pause()

    @property
    def is_amid_omission(self) -> bool:
        """Whether the current step only accumulates gradients for an update that is omitted."""
        return self.omission.is_active and self._position is None

    def updating(self) -> None:
        """Call when the previous state has been copied, and an optimizer is about to change it."""
        self._halt_if_found()
        self._position = _position(self._loop.batches, used=False)
        if not self._is_idle:
            self.omission.updating()
        self._corruptions.before_update()

    def committing(self, loss: float, *, updated: bool) -> bool:
        """Call before a step is counted, and after the previous copy if it has `updated`.

        Returns whether an optimizer has applied an update. Does not return in a bad state.
        """
        self._halt_if_found()
        step = self._state.step + 1
        overflowed = self._skips.overflowed()
        if self._is_idle and updated and self._position is not None and not overflowed:
            self._check_update(step, loss, self._position)
            self._position = None
            return True
        if self.audit:
            self.audit.passed()
        self.omission.check_loop()
        self.omission.batch_ends()
        stepped = updated and (self._position is not None or not self._state.optimizers)
        has_update = self._position is not None
        position = self._position or _position(self._loop.batches, used=True)
        self._position = None
        is_omitted = self.omission.is_active
        self.omission.committing(step, stepped=has_update, overflowed=overflowed)
        if is_omitted:
            self._skips.starts()  # The scalers have been put back.
        if (overflowed or stepped) and not self.omission.is_requested:
            self._skips.count(step, skipped=overflowed or self._skipper.has_skipped)
        updated |= overflowed  # The forward pass that overflowed may have changed buffers.
        self._skipper.committed(updated=updated, overflowed=overflowed)
        if step == 1 and self._finite.enabled:  # A loop that only calls commit() fills its memory after starts().
            self._exempt(self._memory_entries(), fresh=True)
        if updated:
            self._check_update(step, loss, position)
        self.omission.committed(step, ends_update=has_update or overflowed)
        is_applied = stepped and not (overflowed or is_omitted)
        if is_applied or overflowed:
            is_plain = self.omission.is_idle and self._skipper.is_idle and not self.audit
            self._is_idle = is_applied and is_plain and step >= self._redo.until
        return is_applied

    def _check_update(self, step: int, loss: float, position: tuple[int, int]) -> None:
        computed = loss is not math.nan and not math.isfinite(loss)  # The default stands for an unknown loss.
        computed |= step <= self._redo.until and not self._redo.were_finite()
        self._updates += 1
        self._last_position = position
        self._was_computed = computed
        if step <= self._redo.until:
            self._check(step, self._entries())
            self._halt_if_found()
        if step >= self._redo.until > 0:
            self._redo.close()

    def ends(self) -> None:
        """Call after the last step. Does not return if the final state is non-finite."""
        self.pause_audit()
        self._snapshots.wait_for_copy()
        if self._finite.enabled and self._state.step > self._finite.finite_step:
            self._check(self._state.step, self._entries())
        self._halt_if_found()
        self._skips.ends()

    # ---- checking -------------------------------------------------------------------------------------

    def _entries(self) -> list[Entry]:
        state = self._state  # The rest of the loop's own state is left alone: reading it may start its loader.
        others = {name: state.objects.state_of(name) for name in state.others if name != OWN_NAME}
        held = metadata_entries({"user": others, "extra": state.extra_states()})
        return [*state.entries(), *held, *self._memory_entries()]

    def _memory_entries(self) -> list[Entry]:
        return metadata_entries({"user": {OWN_NAME: {"memory": self._loop.memory}}})

    def _exempt(self, entries: Iterable[Entry], *, fresh: bool) -> None:
        self._loop.by_design = {**self._finite.by_design(entries, fresh=fresh), **(self._loop.by_design or {})}

    def _admits(self, job: CopyJob) -> bool:
        """Scan a state before its snapshot, in the copy thread. Replicas scan all of it, because they may differ."""
        if job.step > self._finite.finite_step:
            others = [entry for entry in job.entries if entry.state in ("buffer", "extra")]
            self._check(job.step, [*self._state.listed, *others], job.mark)
        # The next update decides about NaNs in accumulated gradients: it may be skipped. Until then they are withheld.
        waiting = [entry for entry in job.entries if entry.state == "extra" and entry.name.startswith(_GRADIENTS)]
        trained = [entry for entry in waiting if entry.name.removeprefix(_GRADIENTS) not in self._state.untrained]
        return self._finite.found is None and not any(map(is_faulty, trained))

    def _check(self, step: int, entries: list[Entry], mark: Any = None, *, partial: bool = False) -> None:
        if self._finite.found is not None or step <= self._finite.finite_step:
            return
        if (found := self._finite.scan(step, entries, self._loop.by_design, mark, partial=partial)) is None:
            self._updates = self._updates if partial else 0
        else:
            self._snapshots.just_in_time.give_up()
            self._session.send(found)

    def _describe(self, step: int, entry: Entry) -> NonFinite:
        since = step if self._updates <= 1 else self._finite.finite_step + 1
        epoch, batch = self._last_position
        report = replace(self._template, generation=self._session.generation, step=step, since=since)
        report = replace(report, epoch=epoch, batch=batch, computed=self._was_computed)
        failure = self.omission.failed_update(step, label(entry))
        return replace(report, tensor=label(entry), sharded=entry.whole is not None, failure=failure)

    def _halt_if_found(self) -> None:
        """Under an agent, wait until this process is ended. Raises JobFailed."""
        if self.audit and (mismatch := self.audit.check()):
            finding = mismatch.line()
        elif self._finite.found is not None:
            finding = self._finite.found.describe()
        else:
            return
        self._snapshotter.wait_before_update()
        until = time.monotonic() + END_S
        while self._session.managed and time.monotonic() < until:
            self._session.lease.renew(Phase.WAITING)
            self._session.stopping.border()
            threading.Event().wait(POLL_S)
        kept = "; no snapshot or checkpoint contains that state" if self._snapshots.enabled else ""
        raise JobFailed(finding + kept)

    def _explains_error(self, error: BaseException) -> bool:
        """Report a cause of an uncaught exception: the state, or a batch whose update has not begun."""
        if self._session.over or self._session.fenced:
            return False
        if self._has_bad_state():
            return True
        is_unchanged = self._position is None or self.omission.is_active
        is_skippable = self.omission.can_skip_batch and is_unchanged and may_be_data(error)
        if is_skippable:
            self._report_batch(describe_error(error))
        return is_skippable

    def left(self, error: SystemExit) -> None:
        """The script has exited, or left its loop. Does not return if that counts as the failure of a batch."""
        if (cause := self.omission.failure_of_exit(error)) and self._explains_error(cause):
            self._session.await_end()

    def _report_batch(self, error: dict[str, str]) -> None:
        failure = self.omission.failed_batch(error)
        if failure.remedy.since != self._redone_since:
            print_verbatim(error["trace"])
        self._session.send(failure)

    def _has_bad_state(self) -> bool:
        """A script that uses non-finite weights may raise before any snapshot has shown them."""
        self.pause_audit()
        if self.audit and self.audit.check():
            return True
        self._snapshots.wait_for_copy()
        is_updated = self._state.gradients.has_uncommitted_update
        self._updates += is_updated
        if is_updated and self._position is not None:
            self._last_position = self._position
        with suppress(RuntimeError):  # The exception may have left tensors without their memory.
            # The step that has raised may have changed the buffers, so they are left to the check of a snapshot.
            self._check(self._state.step + is_updated, self._state.listed, partial=True)
        if self._finite.found is None:
            self._snapshots.just_in_time.save_own()
            self._snapshots.wait_for_copy()
        return self._finite.found is not None

    def _at_exit(self, process: int) -> None:
        """Fail a script that exits normally with non-finite state, having left its loop early or caught the error."""
        if os.getpid() != process or hasattr(sys, "last_value"):
            return
        try:
            self.ends()
        except JobFailed as error:
            terminal.error(f"error: {error}")
            fail_at_exit()
        except ConfigError, SystemExit:
            return  # The script has taken its model apart after training, or the agent fails the job.


def _audit_if_wanted(session: Session, state: ScriptState, *, can_redo: bool) -> ScriptAudit | None:
    if not session.identity.audit_every:
        return None
    from .audit import ScriptAudit

    return ScriptAudit(session, state, can_redo=can_redo)


def _position(batches: Batches | None, *, used: bool) -> tuple[int, int]:
    """The epoch and index of the current batch. A framework counts a batch only once it has been `used`."""
    if batches is None:
        return -1, -1
    return batches.epoch, batches.taken - (used or not isinstance(batches, Epochs))
