"""Choose which buffer a snapshot may overwrite, so that no step needed for recovery is lost.

    sealed     newest step that is complete on every rank: a lost process resumes from it
    protected  newest step whose parity is also on every host: a lost host resumes from it
    due        a checkpoint is due from this step on: the first snapshot since is retained until the saver copies it

    a rank's two  ── protected == sealed ──▶ the other buffer is free
    buffers       ── protected < sealed  ──▶ both are needed, so this snapshot goes to a spare buffer

The code calls the two main buffers halves. Spares serve only to recover from the loss of a process. Parity is never
computed from them and the barrier does not count them, so the rules for the main buffers hold whether or not a rank has
memory for spares.

All ranks decide from the same numbers, so they skip the same snapshots. If each looked only at its own buffers, two
ranks could skip alternate steps and never hold a common one. The rules are pure functions; only SaverReservation reads
the saver's page. Invariant: a dead or stuck saver delays snapshots for a bounded time, and never delays training.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Mapping, Sequence
from typing import Final

from holdfast.ckpt.memory.deadlines import allowance_s
from holdfast.ckpt.saver.shared_page import SaverPage
from holdfast.proto.errors import ConfigError
from holdfast.proto.ids import NO_STEP
from holdfast.proto.recovery.durability import Durability, needed, reserved

log = logging.getLogger(__name__)

HOLD_NS: Final = 60_000_000_000
"""Longest time that snapshots are skipped while the saver copies, before the allowance for the state's size."""
SILENT_NS: Final = 3_000_000_000
"""A live saver sends two heartbeats a second. Nothing is retained for one that is silent for this long."""


def choose(steps: Sequence[int], step: int, durability: Durability, *, must: bool = False) -> int | None:
    """Return the buffer for a snapshot of `step`, or None to skip it. `must`: recovery or the job's end needs it."""
    if durability.placement:
        buffer = choose_protected_buffer(
            steps, step, sealed=durability.sealed, protected=durability.protected, must=must
        )
    else:
        buffer = choose_buffer(steps, durability.sealed)
    if buffer is None or must or steps[buffer] == NO_STEP:
        return buffer
    return None if steps[buffer] == reserved(steps, durability) else buffer


def choose_spare(spares: Mapping[int, int], durability: Durability) -> int | None:
    """Return the spare for a snapshot without a main buffer. None if there is none or parity lag is not the cause.

    `spares` has the step in each spare. The first is reused unless it holds the newest step, so the second is allocated
    only when consecutive snapshots get no main buffer.
    """
    if not durability.placement or durability.protected >= durability.sealed:
        return None
    return min(spares, key=lambda spare: (max(spares[spare], durability.sealed), spare), default=None)


def former(held: Sequence[tuple[int, int]], now: int, resumed: tuple[int, int], sealed: int) -> int | None:
    """Return the buffer to retain until all ranks hold a step under partition `now`, or None if none is needed.

    `held` has each buffer's (step, partition), and `resumed` is that of the state that the job resumes from. If that
    state existed only in the ranks' live memory, the snapshot before it is retained.
    """
    if sealed != NO_STEP:
        return None
    if resumed[1] != now:
        return held.index(resumed) if resumed in held else None
    others = [(step, buffer) for buffer, (step, under) in enumerate(held) if under != now and step != NO_STEP]
    return min(others)[1] if others else None


def patient(*, beat_age_ns: int, held_ns: int, nbytes: int = 0) -> bool:
    """Whether to keep retaining a buffer for a saver with this heartbeat age and `nbytes` to copy."""
    return beat_age_ns <= SILENT_NS and held_ns <= HOLD_NS + allowance_s(nbytes) * 1e9


def choose_buffer(steps: Sequence[int], keep: int) -> int:
    """Return the buffer to overwrite: the older one, unless it holds `keep`, the newest step that all ranks hold."""
    free = [buffer for buffer, step in enumerate(steps) if step == NO_STEP or step != keep]
    return min(free, key=lambda buffer: steps[buffer])


def choose_protected_buffer(
    steps: Sequence[int], step: int, *, sealed: int, protected: int, must: bool = False
) -> int | None:
    """Return the buffer for a snapshot of `step` in a job with parity, or None to skip it.

    `must` is set for the resume step and the last step, which may overwrite a snapshot that has no parity.
    """
    kept = needed(steps, step, sealed=sealed, protected=protected, must=must)
    free = [buffer for buffer, held in enumerate(steps) if held not in kept]
    return min(free, key=lambda buffer: steps[buffer]) if free else None


class SaverReservation:
    """Retains the buffer of a due step for the saver until it is copied, for a bounded time.

    Reads two words of the saver's page per step, and nothing if there is no saver. Main thread only.
    """

    def __init__(self, path: str) -> None:
        """`path` is the saver's page, or empty if there is no saver."""
        self._page: SaverPage | None = None
        self._since = (NO_STEP, 0)  # the reserved due step, and since when (ns)
        if path:
            try:
                self._page = SaverPage(path)
            except ConfigError as error:
                log.warning("no checkpoints will be written: %s", error)

    def due(self, steps: Sequence[int], nbytes: int = 0) -> int:
        """Return the first step due for a checkpoint. NO_STEP if none is, or if `steps` were retained too long."""
        if self._page is None:
            return NO_STEP
        due, now_ns = self._page.due, time.monotonic_ns()
        if due == NO_STEP:
            return due
        if max(steps) < due or self._since[0] != due:
            self._since = (due, now_ns)
        beat_age_ns, held_ns = now_ns - self._page.beat_ns, now_ns - self._since[1]
        return due if patient(beat_age_ns=beat_age_ns, held_ns=held_ns, nbytes=nbytes) else NO_STEP

    def tell(self, rank: int, steps: Sequence[int], durability: Durability) -> None:
        """On rank 0, publish the step that all ranks retain, or NO_STEP. Multi-host savers rely on it."""
        if self._page is not None and rank == 0:
            self._page.reserved = reserved(steps, durability)

    def validated(self, step: int, loss: float, trainer: int) -> None:
        """Publish the validation loss of `step`, by which the saver selects the best checkpoints."""
        if self._page is not None:
            self._page.validated(step, loss, trainer)
