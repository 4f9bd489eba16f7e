"""Records what a training was started with, and keeps a state from going to another training.

    a new launch that has steps left    continues, and names what has changed
    one that has none                   is refused if anything has changed, before the code after its loop
    a recovery                          stops the job if a configuration file has changed
    a script that skips a training      is refused, because the next one has got that state

Invariant: an error in describing a training never reaches the script.
"""

import logging
import os
from collections.abc import Callable, Mapping
from dataclasses import asdict, replace
from typing import Any, Final

from holdfast.proto import env
from holdfast.proto.errors import ConfigError
from holdfast.proto.log import terminal

from ...base.observer import ObservedRank
from ...base.repeat import launch
from . import objects, program
from .fingerprint import Fingerprint, argument_digests, differences, listed, other_inputs, other_loops

log = logging.getLogger(__name__)

REFUSAL: Final = (
    "{folder} holds a finished training that differs from this one in {differences}. To train a new model, use "
    "another folder. To use the finished one, pass --resume {folder}"
)
SKIPPED: Final = (
    "training {number} of this script would get the state of one that differs in {differences}. Trainings are matched "
    "by order, so do not skip a finished one: it trains no step. If this is the same training, pass --resume PATH"
)
EDITED: Final = (
    "a recovery would read other settings, because {files} has changed during the job. Undo that change, or keep it, "
    "and launch the job again"
)


class ExperimentCheck:
    """Records the fingerprint of one training, and compares it with that of the restored state. Main thread only."""

    def __init__(self, rank: ObservedRank, describe: Callable[[], Mapping[str, Any]]) -> None:
        """Create it before the restore. `describe` returns the fields of the Fingerprint that depend on the API."""
        self._rank = rank
        self._ours = Fingerprint(ranks=rank.identity.world_size, part=str(rank.identity.rank))
        self._saved: Fingerprint | None = None  # That of the restored state, until this process trains.
        for part in (describe, self._inputs, self._place):
            self._add(part)

    def _place(self) -> dict[str, Any]:
        return {"loops": objects.of_loops(program.loop_variables()), "calls": program.calls()}

    def _inputs(self) -> dict[str, Any]:
        return {"arguments": argument_digests(program.arguments()), "files": program.configuration_digests()}

    def _add(self, describe: Callable[[], Mapping[str, Any]]) -> None:
        if not launch.has_record():
            return
        try:
            self._ours = replace(self._ours, **describe())
        except Exception as error:  # The script's objects may hold anything.
            log.info("a part of the training has no fingerprint: %s", type(error).__name__)
        launch.describe_training(asdict(self._ours))

    def has_settings(self, describe: Callable[[], Mapping[str, Any]]) -> None:
        """Add settings, such as a framework's. Only numbers and strings count."""
        self._add(lambda: {"settings": {**self._ours.settings, **objects.recorded(describe())}})

    def reads(self, loader: Any) -> None:
        """Add the loader's settings. The fingerprint has those of the newest epoch."""
        self.has_settings(lambda: objects.batch_settings(loader))

    def restored(self, step: int) -> None:
        """Call when the process has first joined the job with this training, at `step`."""
        stored = launch.restored_training() if step > 0 else {}
        if not stored:
            return
        self._saved = saved = Fingerprint.of(stored)
        self._rank.at_success(self.has_no_step)  # A loop that only calls commit() need not report its end.
        identity = self._rank.identity
        if (saved.ranks, saved.part) == (self._ours.ranks, self._ours.part):  # Each rank may loop over its own values.
            self._refuse_other_call(saved, is_later=program.has_passed(saved.calls))
        if not launch.is_new():
            if files := other_inputs(replace(saved, arguments=None), self._ours):
                self._rank.fail(EDITED.format(files=listed(files)))
            return
        found = [*other_inputs(saved, self._ours), *other_loops(saved, self._ours)]
        if found and not identity.rank and not identity.incarnation:
            terminal.warning(f"changed since the checkpoint: {listed(found)}")
            self._rank.changed_settings(step, [f"other arguments: {listed(found)}"])

    def _refuse_other_call(self, saved: Fingerprint, *, is_later: bool) -> None:
        if _is_named():
            return
        found = other_loops(saved, self._ours)
        if is_later and not launch.changed_files():
            found.append("the line that starts it")
        if found:
            self._rank.refuse(ConfigError(SKIPPED.format(number=self._rank.trainer, differences=listed(found))))

    def trains(self) -> None:
        """Call before a step counts."""
        self._saved = None

    def has_no_step(self) -> None:
        """Call when the loop has no step left. Ends the script if it would get another training's finished state."""
        saved = self._saved
        if saved is None or _is_named():
            return
        self._refuse_other_call(saved, is_later=False)
        if launch.is_new() and (found := [*differences(saved, self._ours), *launch.changed_files()]):
            folder = os.environ.get(env.CHECKPOINTS) or self._rank.identity.checkpoints
            self._rank.refuse(ConfigError(REFUSAL.format(folder=folder, differences=listed(found))))


def _is_named() -> bool:
    """Whether the user has chosen the restored checkpoint by its path."""
    return launch.is_new() and bool(os.environ.get(env.RESUME_NAMED))
