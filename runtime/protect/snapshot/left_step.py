"""Between two snapshots, saves the step in which a script has left its loop after the update, as with `break`.

The update has overwritten the last committed step. If that step was only counted, the same is done before the update:
the loop has no visible exit then, but a library may end the script.

Invariant: the step is snapshotted only when the script has ended successfully, or has begun its next training. A
recovery from it would continue the loop.
"""

import os
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from holdfast.proto.errors import ConfigError

from ...base.repeat import setup
from ...base.snapshot.deferred import DeferredSnapshot
from ...base.snapshot.writer import Snapshots
from ..state.registration import OWN_NAME
from ..state.script_state import ScriptState
from .deferral import ScriptDeferrer

SAVED: Final = "step {} was not committed, and is saved as the loop has left it: call run.commit() before `break`"
LEFT: Final = "step {} is saved with what the next has done so far, so a resume is not exact: leave with `break`"


class LeftStep:
    """The context of a loop's body."""

    def __init__(
        self, state: ScriptState, snapshots: Snapshots, deferrer: ScriptDeferrer, notify: Callable[[str], None]
    ) -> None:
        self._state = state
        self._deferrer = deferrer
        self._snapshots = snapshots
        self._notify = notify
        self._runner: tuple[int, int] | None = None  # The garbage collector may close a loop anywhere.
        self._began = 0
        self._line = SAVED
        self._deferred: DeferredSnapshot | None = None
        self._snapshots.on_exit = self._at_exit

    def __enter__(self) -> None:
        self._runner = os.getpid(), threading.get_ident()
        self._began = self._state.step

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if kind is GeneratorExit:
            self.defer()
        else:
            self.forget()

    def defer(self) -> None:
        """Call when the loop is left."""
        state = self._state
        is_own = self._runner == (os.getpid(), threading.get_ident())
        self._runner = None
        is_behind = self._snapshots.enabled and self._snapshots.submitted != state.step
        is_updated = state.gradients.has_uncommitted_update
        if is_own and is_behind and (is_updated or not self._snapshots.schedule.is_deferring):
            step = state.step
            progress = state.others[OWN_NAME]
            self._line = SAVED if is_updated else LEFT
            if not is_updated and step == self._began:  # A batch may have been read, or computed in part.
                progress.inexact_since = progress.inexact_since or step + 1
            state.step += is_updated
            try:
                with suppress(RuntimeError, ConfigError):  # An exception also leaves the loop, in any state.
                    self._deferred = self._deferrer.take_uncommitted()
            finally:
                state.step = step

    def forget(self) -> None:
        """Call when the loop continues."""
        self._deferred = self._runner = None

    def _at_exit(self) -> None:
        if not self._snapshots.schedule.is_deferring:  # A variable may have kept the loop's iterator open.
            self.defer()
        if setup.has_succeeded():
            self.save()

    def save(self) -> None:
        """Call when the loop cannot continue any more."""
        deferred = self._deferred
        self.forget()
        if deferred is not None and deferred.step >= self._state.step and self._snapshots.save(deferred):
            self._notify(self._line.format(deferred.step))
