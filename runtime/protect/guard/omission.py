"""Carries out --skip-bad-steps and --skip-steps in a script's or a framework's loop.

The loop runs a skipped step like any other, so it advances its own schedulers and counters, and accumulates gradients
as usual. The step's effects on the model are then removed:

    a batch that fails                 is replaced by other samples (data/substitutes.py)
    the optimizers                     see no gradients (skipping.py)
    buffers and gradient scalers       are put back
    the process's random generators    are put back after each batch, if the loop reads through a loader

If a script's own loop has no batch to replace, and a requested step fails, its body does not run again.
Invariant: no snapshot is taken between the first batch of an omitted update and its end.
"""

import os
import traceback
from collections.abc import Iterable
from dataclasses import replace
from typing import Any, Final

import torch
from torch.amp import GradScaler

from holdfast.proto.errors import ConfigError
from holdfast.proto.lineage import course_in
from holdfast.proto.messages.bad_steps import StepRedone
from holdfast.proto.messages.rank import Form
from holdfast.proto.messages.skips import Skip, StepFailed
from holdfast.proto.recovery.skips import SkipLedger

from ...base.device import rng
from ...base.rank.excepthook import OURS
from ...base.rank.session import Session
from ..data.loader import Batches
from ..data.substitutes import Origin, dataset_error
from ..state.adapters import Implicit
from ..state.script_state import ScriptState
from .skipping import Skipper

NO_LOADER: Final = "the loop does not get its batches from run.batches() or from a framework's DataLoader"
_MOVED: Final = {"what": "a batch that has failed before", "where": "moved", "trace": ""}
"""Stands for the error of a batch that belongs to another step than when it failed."""


class LoopExit(Exception):
    """Describes a script's exit from a step, in the form of an exception of that step."""


class StoredSkips(Implicit):
    """The ledger as a part of the state."""

    def __init__(self, ledger: SkipLedger) -> None:
        self._ledger = ledger

    def state_dict(self) -> dict[str, Any]:
        """Empty unless something is skipped."""
        return {"ledger": text} if (text := self._ledger.encoded()) else {}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the result of state_dict()."""
        self._ledger.load(state["ledger"])


class Omission:
    """Follows one rank's batches and updates. Main thread only."""

    def __init__(
        self, session: Session, state: ScriptState, skipper: Skipper, objects: Iterable[Any], *, can_redo: bool
    ) -> None:
        """Raises ConfigError."""
        identity = session.identity
        self.ledger = SkipLedger(identity.skip_bad_steps, identity.skip_steps)
        self.ledger.request(course_in(os.environ).skips_of(session.trainer))
        self.is_active = False
        """Whether the current update is omitted."""
        self.is_requested = False
        """Whether that is because of --skip-steps."""
        self._session = session
        self._state = state
        self._skipper = skipper
        self._watch = session.lease.batch_watch
        self._can_redo = can_redo
        self._scalers = [one for one in objects if isinstance(one, GradScaler) and one.is_enabled()]
        self._formed: tuple[Skip, ...] = ()
        self._is_resized = False
        self._batches: Batches | None = None
        self._obstacle = NO_LOADER  # Why no batch can be replaced.
        self._since = 1  # The first step of the current update.
        self._body_step = 0  # The last step that a script's own loop has begun.
        self._samples: list[int] = []  # Of its batches so far.
        self._origin: Origin | None = None  # Of the batch that is being computed.
        self._generators: Any = None
        self._buffers: dict[str, torch.Tensor] | None = None
        self._scales: list[dict[str, Any]] = []
        state.keep("skipped steps", StoredSkips(self.ledger))
        if (identity.skip_bad_steps or self.ledger.encoded()) and not state.optimizers:
            raise ConfigError("cannot skip steps: protect() has been given no optimizer, whose update would be omitted")
        if identity.skip_bad_steps and not can_redo:
            raise ConfigError("--skip-bad-steps needs snapshots to go back to, and HOLDFAST_CHECK_FINITE=on")

    # ---- before the first step ------------------------------------------------------------------------

    def entered(self, formed: Form, *, is_resized: bool) -> None:
        """Follow the coordinator's orders for a generation, whose state has been restored."""
        self._watch.abandon()
        self._formed = formed.skips
        self._is_resized = is_resized
        self._end_update(formed.resume_step)
        self._update_ledger()

    def _update_ledger(self) -> None:
        if self._is_resized:
            self.ledger.forget_after(self._state.step)
        self.ledger.add(self._formed)

    def follow(self, batches: Batches, obstacle: str = "") -> None:
        """The loop reads through `batches`. `obstacle` is why its framework cannot run a step with other samples."""
        self._batches = batches
        self._obstacle = obstacle or batches.why_no_substitutes()
        if self._can_redo and not self._obstacle:
            batches.substitute(self.ledger.failed_batches())
        self.check_loop()

    def check_loop(self) -> None:
        """End a script whose loop cannot pass over a batch that fails."""
        if self.ledger.limit and self._obstacle:
            advice = "remove it, or use --skip-steps or skip_nonfinite=True (see docs/guides/bad-steps.md)"
            self._session.refuse(ConfigError(f"--skip-bad-steps cannot work, because {self._obstacle}: {advice}"))

    def starts(self) -> None:
        """Call when the restored state is final. It may have been loaded again."""
        self._update_ledger()
        self._buffers = None
        self._step_begins(self._state.step + 1)

    # ---- every step -----------------------------------------------------------------------------------

    @property
    def is_idle(self) -> bool:
        """Whether no later step can be omitted or watched in this generation."""
        return self.ledger.is_empty and not self._watch.is_due(self._state.step)

    def _step_begins(self, step: int) -> None:
        self.is_requested |= self.ledger.is_requested(step)
        self.is_active = self.is_active or self.ledger.covers(step)
        if self.is_active:
            self._skipper.omit(True)
            if self._batches is None:
                self._remember()

    def _remember(self) -> None:
        if self._buffers is None:
            self._buffers = {entry.name: entry.tensor.clone() for entry in self._state.buffers()}
            self._scales = [scaler.state_dict() for scaler in self._scalers]

    def runs_body(self) -> bool:
        """Call before a step of a script's own loop. If False, the loop commits it as after `continue`."""
        self._body_step = self._state.step + 1
        return not (self.is_requested and self.ledger.passes_over(self._body_step))

    def batch_begins(self, devices: tuple[torch.device, ...]) -> dict[str, str] | None:
        """Call when the loop has read its next batch. Returns the error with which the step must fail, if any."""
        if self._origin is not None or self._batches is None:
            return None
        origin = self._origin = self._batches.origin()
        self._samples += origin.samples
        if self._watch.is_due(self._state.step + 1) and not origin.is_replaced:
            self._watch.begin(self._watched_batch(), devices)
        if self.is_active:
            self._remember()
            self._generators = (rng.capture(devices), devices)
        elif origin.error and not self.ledger.limit:
            raise dataset_error(origin)
        elif origin.is_replaced:
            return origin.error or _MOVED
        return None

    def batch_ends(self) -> None:
        """Call when the loop has computed that batch."""
        self._watch.end()
        self._origin = None
        if self._generators is not None:
            rng.restore(*self._generators)
            self._generators = None

    def updating(self) -> None:
        """Put the buffers back, before an update and whatever the loop does with its result."""
        self._watch.end()
        for entry in self._state.buffers() if self._buffers else ():
            before = (self._buffers or {}).get(entry.name)
            if before is not None and before.shape == entry.tensor.shape:
                entry.tensor.data.copy_(before)  # A graph that another optimizer needs may have saved it.

    def committing(self, step: int, *, stepped: bool, overflowed: bool) -> None:
        """Complete an omitted update, if `step` ends one."""
        if not (self.is_active and (stepped or overflowed)):
            return
        if overflowed:
            self.updating()
        elif not self._skipper.has_skipped:
            self._session.fail(f"cannot skip step {step}: its update has not called optimizer.step() in Python")
        for scaler, scale in zip(self._scalers, self._scales, strict=False):
            scaler.load_state_dict(scale)
        if self.is_requested and not self._session.identity.rank:
            self._session.redone(StepRedone(self._session.generation, step, "request", "user", "skipped"))

    def committed(self, step: int, *, ends_update: bool) -> None:
        """Call after the checks of a commit."""
        if ends_update or (self.is_requested and self.ledger.passes_over(step)):
            self._end_update(step)
        self._step_begins(step + 1)

    def _end_update(self, step: int) -> None:
        self.is_active = False
        self.is_requested = False
        self._skipper.omit(False)
        self._since = step + 1
        self._samples = []
        self._origin = None
        self._generators = None
        self._buffers = None

    # ---- failures -------------------------------------------------------------------------------------

    @property
    def can_skip_batch(self) -> bool:
        """Whether a batch is being computed, and may be skipped if it fails."""
        is_wanted = self.ledger.limit or self.is_requested
        has_batch = self._origin is not None and self._origin.number >= 0
        can_pass_over = self.is_requested and self._body_step == self._since == self._state.step + 1
        return bool(is_wanted and self._can_redo and (has_batch or can_pass_over))

    def failure_of_exit(self, error: SystemExit) -> Exception | None:
        """The failure that a script's exit or `break` stands for, as after its own check for a NaN. None for none.

        Success counts only in an omitted step whose batch can be replaced. If the script leaves again, it means to.
        The codes for a lost device and for a requeue keep their meaning.
        """
        origin = self._origin or Origin()
        if not self.can_skip_batch or origin.is_replaced or error.code in (os.EX_UNAVAILABLE, os.EX_TEMPFAIL):
            return None
        if error.code in (None, 0):
            return LoopExit("the script has left its loop") if self.is_active and origin.number >= 0 else None
        if traceback.extract_tb(error.__traceback__)[-1].filename.startswith(OURS):
            return None
        return LoopExit(f"the script has exited with {error.code!r}").with_traceback(error.__traceback__)

    def failed_batch(self, error: dict[str, str]) -> StepFailed:
        """The report of an exception in the current batch, given its describe_error()."""
        origin = self._origin or Origin()
        remedy = Skip(self._since, self._state.step + 1, origin.epoch, origin.number, self.is_requested)
        return self.ledger.failure(
            self._session.generation,
            remedy,
            trigger="error",
            what=error["what"],
            where=error["where"],
            samples=origin.samples,
        )

    def _watched_batch(self) -> StepFailed:
        """The report for a device's error in the current batch. It allows no skip unless the batch can be replaced."""
        report = self.failed_batch({"what": "", "where": ""})
        if self.can_skip_batch:
            return report
        return replace(report, remedy=replace(report.remedy, is_requested=False), limit=0)

    def failed_update(self, step: int, tensor: str) -> StepFailed | None:
        """The report of an update that has made the state non-finite. None without --skip-bad-steps (any thread)."""
        if not self.ledger.limit:
            return None
        remedy = Skip(min(self._since, step), step)
        what = f"non-finite {tensor}"
        return self.ledger.failure(self._session.generation, remedy, trigger="state", what=what, samples=self._samples)
