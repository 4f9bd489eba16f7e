"""Keeps a script's state from being snapshotted or reported as a success once it contains NaNs or infinities.

    copy thread: scan before each snapshot ──┐                ┌─ under `holdfast run`: report it, and wait to be ended
    main thread: each step of a redo, the end ┴─▶ non-finite ─┴─ otherwise: raise JobFailed

launcher/coordinator/script/redo.py decides whether the step is redone or skipped, or the job stops. Invariants:

* A step is snapshotted only if the state is finite, so the last sealed step and every checkpoint are finite.
* A healthy step adds no work for the main thread that grows with the state, and no synchronization of a device.
* A tensor that is not finite when training starts is so by design.
"""

from __future__ import annotations

import atexit
import math
import os
import sys
import threading
import time
from collections.abc import Callable
from dataclasses import replace
from itertools import filterfalse
from typing import Any, Final

import torch

from holdfast.proto.errors import ConfigError, JobFailed
from holdfast.proto.lease import Phase
from holdfast.proto.messages import Form
from holdfast.proto.nonfinite import NonFinite

from ...rank.session import Session
from ...snapshot.buffer import CopyJob
from ...snapshot.finite import ByDesign, Scanner, checks_finite, is_faulty, label, metadata_entries, must_be_finite
from ...state.dtensor import is_sharded
from ...state.owner import Entry
from ..data.epoch_loader import Epochs
from ..data.loader import Batches
from ..snapshot.checkpointing import fail_at_exit
from ..snapshot.retention import ScriptRetention
from ..state.registration import OWN_NAME
from ..state.script_state import ScriptState
from .corruption import Corruptions
from .skip_count import SkipCount
from .skipping import Skipper

END_S: Final = 600.0
"""How long a rank that has reported its state waits to be ended."""
POLL_S: Final = 0.05
_GRADIENTS: Final = "gradients."


class Guard:
    """Checks one rank's state. Main thread only, except for `_admits`."""

    def __init__(self, session: Session, *, skip: bool) -> None:
        """`skip` is the script's `skip_nonfinite`."""
        self.by_design: ByDesign | None = None
        """The tensors that were not finite when training started. Part of the state; None if that is not known."""
        self.interrupt: Callable[[], None] = lambda: None
        """Raises if this rank must rejoin the job instead of waiting to be ended."""
        self._session, self._may_skip = session, skip
        self._scanner = Scanner()
        self._enabled = False
        self._found: NonFinite | None = None
        self._finite_step = 0  # The newest step whose state was checked.
        self._updates = 0  # Steps with an update since then.
        self._redo_until = 0
        self._position: tuple[int, int] | None = None  # Epoch and batch of the current step's update.
        self._last = NonFinite(0, 0, "", 0)  # What a report would say about the last commit.
        self._sums: list[torch.Tensor] = []  # In a redo: of this rank's gradients since the last commit.
        self._hooks: list[Any] = []
        self._stepped = False  # Whether an optimizer has stepped since the last commit.

    def attach(self, state: ScriptState, retention: ScriptRetention, objects: list[Any]) -> None:
        """Begin to guard the state of these objects. Raises ConfigError."""
        modules = [one for one in objects if isinstance(one, torch.nn.Module)]
        bookkeeping = [name for name, one in state.others.items() if type(one).__module__.startswith("holdfast.")]
        self._scanner.logs = tuple(f"user.{name}." for name in bookkeeping)
        self._skips = SkipCount(self._session, objects)
        state.keep("skipped updates", self._skips)
        self._state = state
        self._retention = retention
        self._snapshots = snapshots = retention.snapshots
        self._enabled = checks_finite()
        self._can_redo = self._enabled and self._session.managed and snapshots.enabled
        self._parameters = [parameter for module in modules for parameter in module.parameters()]
        self._skipper = Skipper(state, by_gradients=self._may_skip and not self._can_redo)
        self._corruptions = Corruptions(self._session, state, modules)
        if self._enabled:
            snapshots.admits = self._admits

    def entered(self, formed: Form) -> None:
        """Follow the coordinator's orders for a generation, whose state has been restored."""
        self._finite_step, self._updates, self._sums = formed.resume_step, 0, []
        self._found = self._position = None
        self._skips.entered(formed.resume_step)
        self._skipper.skip([step for step in formed.skipped_steps if step > formed.resume_step])
        self._redo_until = max([formed.suspect_step, *formed.skipped_steps]) if self._enabled else 0
        if self._redo_until > formed.resume_step and not self._hooks:
            plain = [one for one in self._parameters if one.requires_grad and not is_sharded(one)]
            self._hooks = [one.register_hook(self._note_gradient) for one in plain]
        atexit.unregister(self._at_exit)
        atexit.register(self._at_exit, os.getpid())

    def detach(self) -> None:
        """Stop guarding a state whose training has ended."""
        atexit.unregister(self._at_exit)
        self._skipper.skip(())
        while self._hooks:
            self._hooks.pop().remove()

    def starts(self) -> None:
        """Note the tensors that are non-finite by design. See Scanner.by_design()."""
        fresh, known = not self._state.step, self.by_design
        if self._enabled:
            entries = self._entries()
            if known is None or fresh:
                self.by_design = self._scanner.by_design(entries, fresh=fresh)
            else:  # Earlier releases have recorded only the tensors that must be finite.
                self.by_design = self._scanner.by_design(filterfalse(must_be_finite, entries), fresh=False) | {**known}
        self._skips.starts()
        self._skipper.committed(updated=True)

    # ---- every step -----------------------------------------------------------------------------------

    def updating(self, batches: Batches | None) -> None:
        """Call when the previous state has been copied, and an optimizer is about to change it."""
        self._halt_if_found()
        self._position, self._stepped = _position(batches, used=False), True
        self._corruptions.before_update()

    def committing(self, loss: float, batches: Batches | None, *, updated: bool) -> None:
        """Call before a step is counted; after the fence if it has `updated`. Does not return in a bad state."""
        self._halt_if_found()
        step, (epoch, batch) = self._state.step + 1, self._position or _position(batches, used=True)
        overflowed, stepped, self._stepped = self._skips.overflowed(), self._stepped, False
        if overflowed or (updated and (stepped or not self._state.optimizers)):
            self._skips.count(step, skipped=overflowed or self._skipper.has_skipped)
        if updated and not overflowed and (stepped or not self._state.optimizers):
            self._session.look_for_forgotten(
                self._state.outside, self._state.others.values(), step, "pass it to protect()"
            )
        updated |= overflowed  # The forward pass that overflowed may have changed buffers.
        self._skipper.committed(updated=updated, overflowed=overflowed)
        if step == 1 and self._enabled:  # A loop that only calls commit() fills its memory after starts().
            self.by_design = self._scanner.by_design(self._memory_entries(), fresh=True) | {**(self.by_design or {})}
        computed = loss is not math.nan and not math.isfinite(loss)  # The default stands for an unknown loss.
        self._position = None
        if not updated:
            return
        self._updates += 1
        self._last = NonFinite(0, step, "", 0, epoch, batch, computed)
        if step <= self._redo_until:
            sums, self._sums = self._sums, []
            self._last = replace(self._last, computed=computed or not all(one.isfinite() for one in sums))
            self._check(step, self._entries())
            self._halt_if_found()
        while self._hooks and step >= self._redo_until:
            self._hooks.pop().remove()

    def ends(self) -> None:
        """Call after the last step. Does not return if the final state is non-finite."""
        self._check_last()
        self._halt_if_found()
        self._skips.ends()

    # ---- checking -------------------------------------------------------------------------------------

    def _entries(self) -> list[Entry]:
        state = self._state  # The rest of the loop's own state is left alone: reading it may start its loader.
        others = {name: one.state_dict() for name, one in state.others.items() if name != OWN_NAME}
        held = metadata_entries({"user": others, "extra": state.extra_states()})
        return [*state.entries(), *held, *self._memory_entries()]

    def _memory_entries(self) -> list[Entry]:
        return metadata_entries({"user": {OWN_NAME: {"memory": self._state.others[OWN_NAME].memory}}})

    def _note_gradient(self, gradient: torch.Tensor) -> None:
        self._sums.append(gradient.detach().sum())

    def _admits(self, job: CopyJob) -> bool:
        """Scan a state before its snapshot, in the copy thread. Replicas scan all of it, because they may differ."""
        if job.step > self._finite_step:
            others = [entry for entry in job.entries if entry.state in ("buffer", "extra")]
            self._check(job.step, [*self._state.listed, *others], job.mark)
        # The next update decides about NaNs in accumulated gradients: it may be skipped. Until then they are withheld.
        waiting = [entry for entry in job.entries if entry.state == "extra" and entry.name.startswith(_GRADIENTS)]
        trained = [entry for entry in waiting if entry.name.removeprefix(_GRADIENTS) not in self._state.untrained]
        return self._found is None and not any(map(is_faulty, trained))

    def _check_last(self) -> None:
        self._snapshots.wait_for_copy()
        if self._enabled and self._state.step > self._finite_step:
            self._check(self._state.step, self._entries())

    def _check(self, step: int, entries: list[Entry], mark: Any = None) -> None:
        if self._found is not None or step <= self._finite_step:
            return
        if not (found := self._scanner.nonfinite(entries, mark, self.by_design)):
            self._finite_step, self._updates = step, 0
            return
        self._found = replace(
            self._last,
            generation=self._session.generation,
            step=step,
            tensor=label(found[0]),
            since=step if self._updates <= 1 else self._finite_step + 1,
            sharded=found[0].whole is not None,
            can_redo=self._can_redo,
            may_skip=self._may_skip,
        )
        self._session.nonfinite(self._found)

    def _halt_if_found(self) -> None:
        """Under an agent, wait until this process is ended. Raises JobFailed."""
        if self._found is None:
            return
        self._retention.wait_before_update()
        until = time.monotonic() + END_S
        while self._session.managed and time.monotonic() < until:
            self._session.lease.renew(Phase.WAITING)
            self._session.stopping.border()
            self.interrupt()
            threading.Event().wait(POLL_S)
        kept = "; no snapshot or checkpoint contains that state" if self._snapshots.enabled else ""
        raise JobFailed(self._found.describe() + kept)

    def _at_exit(self, process: int) -> None:
        """Fail a script that exits normally with non-finite state, having left its loop early or caught the error."""
        if os.getpid() != process or hasattr(sys, "last_value"):
            return
        try:
            self.ends()
        except JobFailed as error:
            print(f"holdfast: error: {error}", file=sys.stderr)
            fail_at_exit()
        except (ConfigError, SystemExit):
            return  # The script has taken its model apart after training, or the agent fails the job.


def _position(batches: Batches | None, *, used: bool) -> tuple[int, int]:
    """The epoch and index of the current batch. A framework counts a batch only once it has been `used`."""
    if batches is None:
        return -1, -1
    return batches.epoch, batches.taken - (used or not isinstance(batches, Epochs))
