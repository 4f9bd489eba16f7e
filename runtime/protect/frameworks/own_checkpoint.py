"""Chooses which of a framework's own checkpoints a restarted process loads before the snapshot is restored.

A script that resumes from its newest checkpoint now finds one that this job has written. That may be partial, or
unloadable, and the snapshot replaces it anyway. So the process begins as the first one did, mostly with none. The
checkpoint that the job began with is loaded again, because it may have changed more than the protected state.
"""

import contextlib
import os
from collections.abc import Callable
from typing import Any

import torch.distributed as dist

from holdfast.proto import env

from ...base.rank.session import Session
from ...base.repeat import setup
from ..refusal import refuse
from ..restart.groups.registry import ProcessGroups
from .driver import may_restore


class OwnCheckpoint:
    """The choice for the script's next training. `last_file` is the one that completes a checkpoint's folder."""

    def __init__(self, last_file: str = "") -> None:
        self._key = f"own checkpoint of loop {Session.latest.trainer + 1 if Session.latest else 1}"
        self._last_file = last_file
        self._first: list[str] | None = None
        self.is_newer = False
        """Whether choose() has returned one of this launch, because training has pruned or replaced the first."""
        self.offered = ""
        """Identifies the checkpoint that the script has asked for, even if another one is loaded."""
        self._error: Exception | None = None
        self._is_replaceable = may_restore()

    def choose(self, asked: str | None) -> str | None:
        """The checkpoint to load in place of the script's. All ranks must call this together."""
        self.offered = self._stamp(str(asked)) if asked else ""
        if env.AGENT not in os.environ:
            return asked
        self._first = _known_to_any_rank(setup.recalled(self._key))
        if self._first is None:
            return asked
        path, stamp = self._first
        if not path:
            return None
        if stamp and stamp == self._stamp(path):
            return path
        self.is_newer = bool(stamp) or str(asked) != path
        return asked

    def try_loading(self, load: Callable[..., None], *given: Any, **named: Any) -> bool:
        """Returns whether `load` has succeeded. See failed()."""
        try:
            load(*given, **named)
        except Exception as error:
            self.failed(error)
            return False
        return True

    def failed(self, error: Exception) -> None:
        """Raise an error from reading or applying the checkpoint, unless a restored state may replace that."""
        if not self._is_replaceable:
            raise error
        self._error = error

    @property
    def has_failed(self) -> bool:
        """Whether the checkpoint could not be loaded completely."""
        return self._error is not None

    def began_with(self, path: str | None, *, is_restored: bool) -> None:
        """Record the choice for later processes, once the training has begun with it."""
        if self._error is not None and not is_restored:
            raise self._error
        if self.is_newer and not path and not is_restored:
            refuse("the checkpoint that the job began with is gone, and there is no snapshot yet: launch the job again")
        self._error = None
        self._is_replaceable = is_restored
        setup.remember(self._key, self._first or [path or "", self._stamp(path) if path else ""])

    def _stamp(self, path: str) -> str:
        with contextlib.suppress(OSError):
            status = os.stat(os.path.join(path, self._last_file) if self._last_file else path)
            return f"{status.st_size} {status.st_mtime_ns}"
        return ""


def _known_to_any_rank(own: list[str] | None) -> list[str] | None:
    """A rank on a new host may know nothing of earlier processes, and loading a sharded checkpoint is a collective."""
    groups = ProcessGroups.installed
    if not dist.is_initialized() or (groups is not None and groups.alone):
        return own
    records = [own] * dist.get_world_size()
    with contextlib.nullcontext() if groups is None else groups.unrecorded():
        dist.all_gather_object(records, own)
    return own or next(filter(None, records), None)
