"""Acts on the comparison of a repeated step, for both APIs: continue, have it computed once more, or stop the job.

proto/recovery/disputes.py has the rule. A stop leaves the wrong digests in the checkpoint folder, so that a launch
which computes them again stops too. Invariant: a step that differs is in no snapshot.
"""

import contextlib
import json
from collections.abc import Callable, Mapping
from typing import Final

from holdfast.ckpt.remote.location import Place, locate
from holdfast.proto.errors import HoldfastError
from holdfast.proto.lease import StepNote
from holdfast.proto.messages.fingerprint import likely_cause
from holdfast.proto.messages.rank import ReplayDiffers
from holdfast.proto.recovery.disputes import Level, Verdict

from ..rank.session import Session
from ..repeat import launch, setup
from ..snapshot.step_notes import StepNotes

DISPUTES: Final = ".holdfast-differs-{trainer}-{rank}.json"
_DIFFERENT: Final = (Verdict.UNCLEAR, Verdict.LOST, Verdict.NOISE)


class Judge:
    """One rank's verdicts in one training. Main thread only, while no other thread uses the notes."""

    def __init__(self, session: Session, notes: StepNotes) -> None:
        self.abandon: Callable[[], None] = lambda: None
        """Keeps the current step, and its earlier computation, from being resumed or saved."""
        self._session = session
        self._notes = notes
        self._memory_key = f"noise of loop {session.trainer}"
        self.noise = Level(setup.recalled(self._memory_key) or Level.END)
        """From this level on, the script's steps are known not to be repeatable."""
        self._counted = Level.END
        self._origin = 0

    def resume(self, step: int) -> None:
        """Begin a generation after `step`. Call it after StepNotes.resume()."""
        self._origin = step
        self._counted = Level.SETTINGS if self._session.allows("all") else self.noise
        if step and launch.is_new() and (path := self._path()) is not None:
            with contextlib.suppress(OSError, ValueError, TypeError, HoldfastError):
                self._notes.inherit([StepNote(*map(int, note)) for note in json.loads(path.read_bytes())])

    def excuse_data(self) -> None:
        """The job continues with other data, so only the optimizers' settings can be compared."""
        self._counted = min(self._counted, Level.INDICES)

    def decide(self, step: int, verdicts: Mapping[str, Verdict]) -> None:
        """Return only if the job may continue with `step`, which is in progress."""
        parts = sorted(part for part, verdict in verdicts.items() if verdict in _DIFFERENT)
        level = min(map(Level.of, parts), default=Level.END)
        if level >= self._counted:
            return
        session = self._session
        causes = [part for part in parts if Level.of(part) == level]
        found = {verdicts[part] for part in causes}
        if Verdict.NOISE in found:
            self.noise = self._counted = level
            setup.remember(self._memory_key, int(level), at_once=True)
            return
        if session.allows(level.loss):
            self.excuse_data()
            return
        self.abandon()
        disputed = self._notes.dispute(step, causes if Verdict.LOST in found else parts)
        if Verdict.LOST not in found:
            session.send(ReplayDiffers(session.generation, step))
            session.await_end()
        if (path := self._path()) is not None:
            with contextlib.suppress(OSError, HoldfastError):
                path.write_bytes(json.dumps(disputed).encode())
        why = (
            f"step {step} differs from its first computation in the same way in each new process "
            f"(rank {session.identity.rank}: {', '.join(causes)}); likely cause: {likely_cause(causes)}"
        )
        session.require(self._origin, why, level.loss)

    def _path(self) -> Place | None:
        identity = self._session.identity
        name = DISPUTES.format(trainer=self._session.trainer, rank=identity.rank)
        return locate(identity.checkpoints) / name if identity.checkpoints else None
