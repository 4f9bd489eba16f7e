"""Records what a training was started with, and names what has changed since its checkpoint.

Whether the launch is refused for that is decided when it has ended (ending.py). Invariant: an error in describing a
training never reaches the script.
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
from .ending import LaunchNotes, file_digests
from .fingerprint import Fingerprint, argument_digests, listed, other_inputs, other_loops

log = logging.getLogger(__name__)

SKIPPED: Final = (
    "training run {number} of this script gets the state of one that differs in {differences}. Runs are matched by "
    "order, so do not skip a finished one: it trains no step"
)


class ExperimentCheck:
    """Records the fingerprint of one training, and compares it with that of the restored state. Main thread only."""

    def __init__(self, rank: ObservedRank, describe: Callable[[], Mapping[str, Any]]) -> None:
        """Create it before the restore. `describe` returns the fields of the Fingerprint that depend on the API."""
        self._rank = rank
        self._ours = Fingerprint(ranks=rank.identity.world_size, part=str(rank.identity.rank))
        self._paths: Mapping[str, list[str]] = {}
        self._notes: LaunchNotes | None = None  # Only on rank 0, once it has joined.
        for part in (describe, self._inputs, lambda: {"loops": objects.recorded(program.loop_variables())}):
            self._add(part)

    def _inputs(self) -> dict[str, Any]:
        self._paths = program.configuration_files()
        return {"arguments": argument_digests(program.arguments()), "files": file_digests(self._paths)}

    def _add(self, describe: Callable[[], Mapping[str, Any]]) -> None:
        if not launch.has_record():
            return
        before = self._ours
        try:
            self._ours = replace(before, **describe())
        except Exception as error:  # The script's objects may hold anything.
            log.info("a part of the training has no fingerprint: %s", type(error).__name__)
        launch.describe_training(asdict(self._ours))
        if self._ours != before:
            self._write_notes()

    def _write_notes(self) -> None:
        if self._notes is not None:
            self._notes.ours[str(self._rank.trainer)] = asdict(self._ours)
            self._notes.write(os.environ[env.SETUP_RECORDS])

    def has_settings(self, describe: Callable[[], Mapping[str, Any]]) -> None:
        """Add settings, such as a framework's. Only numbers and strings count."""
        self._add(lambda: {"settings": {**self._ours.settings, **objects.recorded(describe())}})

    def reads(self, loader: Any) -> None:
        """Add the loader's settings. The fingerprint has those of the newest epoch."""
        self.has_settings(lambda: objects.batch_settings(loader))

    def restored(self, step: int) -> None:
        """Call when the process has first joined the job with this training, at `step`."""
        stored = launch.restored_training() if step > 0 else {}
        identity = self._rank.identity
        if not identity.rank and env.SETUP_RECORDS in os.environ:
            self._begin_notes(stored)
        saved = Fingerprint.of(stored)
        loops = other_loops(saved, self._ours)
        skipped = SKIPPED.format(number=self._rank.trainer, differences=listed(loops))
        if stored and not launch.is_new():
            self._add(lambda: {"files": saved.files})  # They may have been edited meanwhile.
            if loops and self._rank.solo:  # The job has finished this training, so the recovery may have skipped it.
                if self._is_later_training():
                    self._rank.refuse(ConfigError(skipped))
                if not identity.rank:
                    terminal.warning(f"warning: {skipped}")
        elif not identity.rank and not identity.incarnation:
            if found := other_inputs(saved, self._ours):
                terminal.warning(f"changed since the checkpoint: {listed(found)}")
            if loops and not os.environ.get(env.RESUME_NAMED):
                terminal.warning(f"warning: {skipped}")

    def _is_later_training(self) -> bool:
        """Whether rank 0's notes show these loop variables in a later run. A seed may also be new in each process."""
        notes = LaunchNotes.read(os.environ[env.SETUP_RECORDS]) if env.SETUP_RECORDS in os.environ else LaunchNotes()
        later = (Fingerprint.of(one) for number, one in notes.ours.items() if int(number) > self._rank.trainer)
        return any(other.loops == self._ours.loops for other in later)

    def _begin_notes(self, stored: Mapping[str, Any]) -> None:
        identity = self._rank.identity
        self._notes = notes = LaunchNotes.read(os.environ[env.SETUP_RECORDS])
        is_first = not notes.folder and (launch.is_new() or not identity.incarnation)
        notes.folder = identity.checkpoints
        notes.paths = self._paths
        notes.restored.setdefault(str(self._rank.trainer), stored)
        if is_first and notes.folder:
            notes.take_finished()
        self._write_notes()

    def trains(self) -> None:
        """Call before each step counts."""
        if self._notes is not None and not self._notes.has_trained:
            self._notes.has_trained = True
            self._write_notes()
