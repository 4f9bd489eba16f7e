"""Keeps a training from taking the state of another one that has used its checkpoint folder.

    described, before the restore ──▶ restored() ──▶ ends_at(): refuses the state of another pass of the script's loop
        ├──▶ trains(): lists what has changed, which is allowed while steps remain
        └──▶ idle(): refuses a finished state if the trainings differ

Only the loop shows whether steps remain. Invariant: an error in describing a training never reaches the script.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, replace
from typing import Any, Final, NoReturn

from holdfast.proto import env
from holdfast.proto.errors import ConfigError
from holdfast.proto.log import terminal

from ..rank.session import Session
from ..repeat import launch, setup
from . import objects, program
from .fingerprint import Fingerprint, changes, differences, has_other_content, other_position, shortened

log = logging.getLogger(__name__)

_NAMED_MAX: Final = 6
_LIMITS_MAX: Final = 16
FINISHED: Final = (
    "{folder} holds a finished training that differs from this one in {differences}. To train a new model, use another "
    "--checkpoint-dir. To use the finished one, pass --resume {folder}"
)
SKIPPED: Final = (
    "training {number} in {folder} differs from the script's in {differences}. Trainings are matched by order, so "
    "do not skip a finished one: it trains no step. Otherwise use another --checkpoint-dir, or pass --resume with its "
    "path to take that state anyway"
)


class ExperimentCheck:
    """Records the fingerprint of one training, and compares it with that of the restored state. Main thread only."""

    def __init__(self, session: Session, describe: Callable[[], Mapping[str, Any]]) -> None:
        """Create it before the restore. `describe` returns the fields of the Fingerprint that depend on the API."""
        self._session = session
        self._ours = Fingerprint(ranks=session.identity.world_size, part=str(session.identity.rank))
        self._saved: Fingerprint | None = None  # That of an earlier launch, until it has been judged.
        self._dataset_id = 0
        self._step = 0
        for part in (describe, program.inputs, lambda: {"position": program.position()}):
            self._add(part)

    def _add(self, describe: Callable[[], Mapping[str, Any]]) -> None:
        if not launch.has_record():
            return
        try:
            self._ours = replace(self._ours, **describe())
        except Exception as error:  # The script's objects may hold anything.
            log.info("a part of the training has no fingerprint: %r", error)
        launch.describe_training(asdict(self._ours))

    def has_settings(self, describe: Callable[[], Mapping[str, Any]]) -> None:
        """Add settings, such as a framework's."""
        self._add(lambda: {"settings": {**self._ours.settings, **describe()}})

    def reads(self, loader: Any) -> None:
        """Add the data, before its position is restored. The fingerprint has the loader of the newest epoch."""
        self.has_settings(lambda: objects.batch_settings(loader))
        dataset = objects.dataset_of(loader)
        self._add(lambda: {"samples": objects.sample_count(dataset)})
        if id(dataset) != self._dataset_id:
            self._dataset_id = id(dataset)
            self._add(lambda: {"data": objects.data_digest(dataset)})

    def ends_at(self, limit: float) -> None:
        """Add the number of steps or epochs at which a loop of this training ends."""
        self._add(lambda: {"limits": [*self._ours.limits[:_LIMITS_MAX], int(limit)]})
        self._check_position()

    def restored(self, step: int) -> None:
        """Call when the process has first joined the job with this training, at `step`."""
        if step <= 0 or not (stored := launch.restored_training()):
            return
        saved = Fingerprint.of(stored)
        self._step = step
        # A file that the job's first process has not seen may be an output.
        self._add(lambda: {"files": {name: file for name, file in self._ours.files.items() if name in saved.files}})
        if launch.is_new():
            self._saved = saved
            return
        self._add(lambda: {"files": saved.files, "options": saved.options})  # They may have been edited meanwhile.
        if found := other_position(saved, self._ours):
            self._refuse(SKIPPED, found)

    def _check_position(self) -> None:
        """The last of several trainings may have got new values, because a skip shows in an earlier one."""
        if self._saved is None or os.environ.get(env.RESUME_NAMED):
            return
        found = other_position(self._saved, self._ours)
        if found and (self._session.trainer == 1 or self._session.has_successor()):
            self._refuse(SKIPPED, found)

    def trains(self) -> None:
        """Call before each step counts."""
        self._check_position()
        if (saved := self._saved) is None:
            return
        found = differences(saved, self._ours, with_options=False)
        if found and not os.environ.get(env.RESUME_NAMED) and self._is_successor():
            self._refuse(SKIPPED, found)
        self._saved = None
        identity = self._session.identity
        is_first = not identity.rank and not identity.incarnation and not setup.starts_over()
        if is_first and (found := changes(saved, self._ours)):
            terminal.warning(f"changed since the checkpoint: {_listed(found)}")

    def idle(self, *, is_final: bool = False) -> None:
        """Call when a loop has no step left. Unless `is_final`, another loop over the same state may follow."""
        self._check_position()
        if (saved := self._saved) is None:
            return
        ours = self._ours
        if not is_final and ours.limits and self._has_later_loop(saved):
            return
        # An option may be meant for a later stage, whereas the passes of a loop share theirs.
        with_options = bool(ours.position) or not self._session.has_successor()
        found = differences(saved, ours, with_options=with_options) + shortened(saved, ours, self._step)
        if not found and with_options and has_other_content(saved, ours) and launch.changes():
            found = ["the code and the data"]
        if found and not os.environ.get(env.RESUME_NAMED):
            self._refuse(SKIPPED if self._is_successor() else FINISHED, found)
        self.trains()

    def _has_later_loop(self, saved: Fingerprint) -> bool:
        limits = self._ours.limits
        return len(limits) < len(saved.limits) or (len(saved.limits) > _LIMITS_MAX and limits[-1] < saved.limits[-1])

    def _is_successor(self) -> bool:
        """Whether this training was the script's next one in the earlier launch."""
        session = self._session
        if not session.has_successor():
            return False
        later = Fingerprint.of(launch.stored_training(session.identity.checkpoints, session.trainer + 1))
        return bool(later.ranks) and not differences(later, self._ours, with_options=False)

    def _refuse(self, text: str, found: Sequence[str]) -> NoReturn:
        session = self._session
        self._saved = None
        folder = session.identity.checkpoints or "the job's snapshots"
        error = ConfigError(text.format(folder=folder, number=session.trainer, differences=_listed(found)))
        session.refuse(error, fails_runs=text != FINISHED)  # The trackers have reopened the finished training's runs.


def _listed(phrases: Sequence[str]) -> str:
    more = len(phrases) - _NAMED_MAX
    return ", ".join(phrases[:_NAMED_MAX]) + (f" and {more} more" if more > 0 else "")
