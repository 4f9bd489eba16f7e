"""The saver's part of `holdfast save`: make a step due, retain its checkpoint, and answer.

A request stays in the folder until it is answered, so it outlives a saver or a host. Invariant: the checkpoint in an
answer is newer than any snapshot at the time of the request, or is the job's last.
"""

import logging
from collections.abc import Collection, Mapping
from typing import Any, Final

from holdfast.proto.ids import NO_STEP

from ..remote.location import Place
from ..remote.retry import within
from ..universal.errors import CheckpointError
from ..universal.manifest import RETAINED
from ..universal.own_files import write_record
from . import mailbox
from .interval import DueStep
from .step_selection import BRIEF_S

log = logging.getLogger("holdfast.saver")

KIND: Final = "save"


class SaveRequests:
    """The requests in an experiment's folder. Main thread only."""

    def __init__(self, folder: Place) -> None:
        self._folder = folder
        self._newest = NO_STEP
        self._served: set[str] = set()
        self._due: DueStep | None = None
        self._noted: set[str] = set()
        """The requests for which `_due` has been brought forward."""

    def note(self, names: Collection[str], due: DueStep, newest: int) -> None:
        """Take the requests of the newest listing. A new one makes the step after `newest` due."""
        self._served.intersection_update(names)
        if due is not self._due:
            self._due = due
            self._noted.clear()
        if fresh := set(names) - self._served - self._noted:
            self._noted |= fresh
            due.bring_forward(newest)
            self._newest = newest

    def written(self, step: int, path: Place, *, is_last: bool) -> None:
        """Call when a checkpoint has been committed, and before any is pruned."""
        if not (self._noted and (is_last or step > self._newest)):
            return
        try:
            write_record(path / RETAINED, b"by holdfast save; remove this file to let the checkpoint be pruned\n")
        except OSError as error:
            self.failed(f"step {step} is saved, but cannot be retained: {error.strerror or error}")
        self._answer({"step": step, "path": str(path)})

    def failed(self, reason: str) -> None:
        """Call when a checkpoint could not be written."""
        self._answer({"error": reason})

    def _answer(self, reply: Mapping[str, Any]) -> None:
        while self._noted:
            name = self._noted.pop()
            self._served.add(name)
            try:
                with within(BRIEF_S):
                    mailbox.answer(self._folder / name, reply)
            except (OSError, CheckpointError) as error:
                log.info("cannot answer %s: %s", name, error)
