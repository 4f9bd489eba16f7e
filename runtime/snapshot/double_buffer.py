"""Which half of the double buffer a snapshot may overwrite, so that what recovery may need is never lost.

    sealed     newest step that every rank holds whole: what a lost process resumes from
    protected  newest step whose parity every host holds too: what a lost host resumes from

    due        step from which on a checkpoint is wanted: the first one kept since is the saver's until it is copied

    two halves    ── protected == sealed ──▶ the other half is free
    of every rank ── protected < sealed  ──▶ both are needed: this snapshot goes to a spare buffer

Spares serve only to recover from the loss of a process. Parity is never computed from them and the barrier does not
count them, so the rules for the halves hold whether or not a rank has memory for spares.

All ranks decide from the same numbers, so they leave out the same snapshots. If each went by its own halves, two ranks
could skip every second snapshot in turn, and no step would be held by both. The rules are functions; SaverReservation
reads the page of the saver. Invariant: a saver that is dead, or does not get done, holds up snapshots for a bounded
time, and training for none.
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
"""Longest that snapshots are left out for a saver that copies, before the allowance for the state's size."""
SILENT_NS: Final = 3_000_000_000
"""A saver that lives beats twice a second; nothing is kept for one that does not."""


def choose(steps: Sequence[int], step: int, durability: Durability, *, must: bool = False) -> int | None:
    """The half for a snapshot of `step`; None: leave it out. `must`: recovery or the job's end needs it."""
    if durability.placement:
        half = choose_protected_half(steps, step, sealed=durability.sealed, protected=durability.protected, must=must)
    else:
        half = choose_half(steps, durability.sealed)
    if half is None or must or steps[half] == NO_STEP:
        return half
    return None if steps[half] == reserved(steps, durability) else half


def choose_spare(spares: Mapping[int, int], durability: Durability) -> int | None:
    """The spare for a snapshot that got no half; None if there is none, or if parity is not the reason.

    `spares`: the step in each one. The first is reused unless it holds the newest step, so the second is allocated only
    when consecutive snapshots get no half.
    """
    if not durability.placement or durability.protected >= durability.sealed:
        return None
    return min(spares, key=lambda spare: (max(spares[spare], durability.sealed), spare), default=None)


def former(held: Sequence[tuple[int, int]], now: int, resumed: tuple[int, int], sealed: int) -> int | None:
    """The half that stays until all ranks hold a step under the partition `now`; None: they do, or there is none.

    `held`: step and partition of each half; `resumed`: of the state that the job goes on from. Where that was only in
    the memory of ranks it is what was kept before it.
    """
    if sealed != NO_STEP:
        return None
    if resumed[1] != now:
        return held.index(resumed) if resumed in held else None
    others = [(step, half) for half, (step, under) in enumerate(held) if under != now and step != NO_STEP]
    return min(others)[1] if others else None


def patient(*, beat_age_ns: int, held_ns: int, nbytes: int = 0) -> bool:
    """Whether a half is still kept for the saver, which beat so long ago and has `nbytes` to copy."""
    return beat_age_ns <= SILENT_NS and held_ns <= HOLD_NS + allowance_s(nbytes) * 1e9


def choose_half(steps: Sequence[int], keep: int) -> int:
    """The half to overwrite: never the one that holds `keep`, the newest step that every rank holds; else the older."""
    free = [half for half, step in enumerate(steps) if step == NO_STEP or step != keep]
    return min(free, key=lambda half: steps[half])


def choose_protected_half(
    steps: Sequence[int], step: int, *, sealed: int, protected: int, must: bool = False
) -> int | None:
    """The half for a snapshot of `step` in a job with parity; None: leave it out.

    `must`: the step that the job resumes from, or its last: rather lose a snapshot without parity than go without.
    """
    kept = needed(steps, step, sealed=sealed, protected=protected, must=must)
    free = [half for half, held in enumerate(steps) if held not in kept]
    return min(free, key=lambda half: steps[half]) if free else None


class SaverReservation:
    """What this rank leaves for the saver: the half of a due step until it is copied, for a bounded time.

    Reads two words of the saver's page a step; without a saver nothing. Main thread only.
    """

    def __init__(self, path: str) -> None:
        """`path` of the page; empty: there is no saver."""
        self._page: SaverPage | None = None
        self._since = (NO_STEP, 0)  # which due step is reserved, since when (ns)
        if path:
            try:
                self._page = SaverPage(path)
            except ConfigError as error:
                log.warning("no checkpoints: %s", error)

    def due(self, steps: Sequence[int], nbytes: int = 0) -> int:
        """From which step on a checkpoint is wanted; NO_STEP for none, or if `steps` were held for it long enough."""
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
        """Rank 0 says which step all ranks leave untouched, NO_STEP for none: savers of several hosts go by it."""
        if self._page is not None and rank == 0:
            self._page.reserved = reserved(steps, durability)

    def validated(self, step: int, loss: float) -> None:
        """The validation loss of `step`, for whoever picks the best checkpoint."""
        if self._page is not None:
            self._page.validated(step, loss)
