"""Choose which buffer a snapshot may overwrite, so that no step needed for recovery is lost.

    sealed     newest step that is complete on every rank: a lost process resumes from it
    protected  newest step whose parity is also on every host: a lost host resumes from it
    due        a checkpoint is due from this step on: the first snapshot since is retained until the saver has read it

    a rank's two  ── protected == sealed ──▶ the other buffer is free
    buffers       ── protected < sealed  ──▶ both are needed, so this snapshot goes to a spare buffer

Spares serve only to recover from the loss of a process. Parity is never computed from them and the barrier does not
count them, so the rules for the main buffers hold whether or not a rank has memory for spares.

All ranks decide from the same numbers, so they skip the same snapshots. If each looked only at its own buffers, two
ranks could skip alternate steps and never hold a common one. The rules are pure functions; only SaverReservation reads
the saver's page. Invariant: a dead or stuck saver delays snapshots for a bounded time, and never delays training.
"""

import logging
import os
import time
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Final

from holdfast.ckpt.memory.arena import BUFFERS, SPARES
from holdfast.ckpt.saver.shared_page import Generation, SaverPage
from holdfast.proto.errors import ConfigError
from holdfast.proto.ids import NO_STEP
from holdfast.proto.messages.rank import Form, RetentionDecision
from holdfast.proto.recovery.durability import STEP_MAX, Durability, decide_retention, reserved
from holdfast.proto.recovery.interval import Tally

log = logging.getLogger(__name__)

HOLD_NS: Final = 30_000_000_000
"""Longest time that snapshots are skipped for a saver that makes no progress, as while its storage pauses."""
SILENT_NS: Final = 3_000_000_000
"""A live saver sends two heartbeats a second. Nothing is retained for one that is silent for this long."""


def barrier_decision(
    steps: Sequence[int], step: int, durability: Durability, *, must: bool = False, former: int | None = None
) -> RetentionDecision:
    """What to retain for a snapshot of `step` after a barrier, at which no rank is ahead and every step is decided.

    `must`: recovery or the job's end needs the snapshot, which then comes before the saver. While a `former` buffer is
    retained, recovery needs no other.
    """
    if former is not None:
        return RetentionDecision(decided=STEP_MAX)
    decision = decide_retention(steps, step - 1, replace(durability, due=NO_STEP) if must else durability, must=must)
    return RetentionDecision(decided=STEP_MAX, steps=decision.steps)


def free_buffer(steps: Sequence[int], decision: RetentionDecision, former: int | None = None) -> int | None:
    """Return the main buffer to overwrite next, given each one's step, or None if all may still be needed."""
    free = [
        i for i, step in enumerate(steps) if i != former and step <= decision.decided and step not in decision.steps
    ]
    return min(free, key=lambda buffer: steps[buffer], default=None)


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


def patient(*, beat_age_ns: int, held_ns: int) -> bool:
    """Whether to keep retaining a buffer for a saver with this heartbeat age, which has not advanced for `held_ns`."""
    return beat_age_ns <= SILENT_NS and held_ns <= HOLD_NS


def handed_over(held: Sequence[tuple[int, int]], now: int, step: int, otherwise: int | None) -> int | None:
    """Return the buffer with `Form.handover_step` under an earlier partition than `now`, or else `otherwise`."""
    found = (buffer for buffer, (own, under) in enumerate(held) if own == step != NO_STEP and under != now)
    return next(found, otherwise)


def buffer_for_stop(steps: Sequence[int], decided: int, keep: int) -> int | None:
    """Return the buffer that a stop overwrites with the last step: the older one, unless it holds `keep`.

    None until both steps are `decided`. The other ranks could otherwise choose a different step to keep.
    """
    if max(steps) > decided:
        return None
    free = [buffer for buffer, step in enumerate(steps) if step == NO_STEP or step != keep]
    return min(free, key=lambda buffer: steps[buffer])


class BufferTable:
    """The complete step in each of a rank's buffers, or NO_STEP. No I/O."""

    def __init__(self) -> None:
        self.main = dict.fromkeys(BUFFERS, NO_STEP)
        self.spares = dict.fromkeys(SPARES, NO_STEP)
        """Without the spares that got no memory."""
        self.former: int | None = None
        """The buffer from which the job entered this partition, retained until all ranks have a snapshot under it."""
        self._partitions = dict.fromkeys(BUFFERS, 0)

    def contents(self) -> list[tuple[int, int]]:
        """Return each main buffer's (step, partition)."""
        return [(step, self._partitions[buffer]) for buffer, step in self.main.items()]

    def record(self, index: int, step: int, partition: int | None = None) -> None:
        """Note which step a buffer holds, and its partition if that changes."""
        if index in self.main:
            self.main[index] = step
        elif index in self.spares:
            self.spares[index] = step
        if partition is not None:
            self._partitions[index] = partition

    def clear(self) -> None:
        """Forget all steps, and which spares got no memory."""
        self.main = dict.fromkeys(BUFFERS, NO_STEP)
        self.spares = dict.fromkeys(SPARES, NO_STEP)

    def forget_after(self, step: int) -> list[int]:
        """Stop counting main buffers newer than `step`, whose steps will be recomputed. Returns those buffers."""
        newer = [buffer for buffer, held in self.main.items() if held > step]
        self.main.update(dict.fromkeys(newer, NO_STEP))
        return newer

    def give_up(self, spare: int) -> None:
        """Stop using this empty spare, and any empty ones after it, until clear()."""
        self.spares = {index: step for index, step in self.spares.items() if index < spare or step != NO_STEP}

    def unneeded_at_end(self) -> list[int]:
        """Return the buffers that a late replacement does not need, because it restores only the last step."""
        last = max(self.main.values())
        older = [buffer for buffer, step in self.main.items() if step != last]
        return older + [spare for spare in SPARES if self.spares.get(spare, NO_STEP) <= last]


class SaverReservation:
    """Retains the buffer of a due step for the saver for as long as its write makes progress.

    Reads three words of the saver's page per step, and nothing if there is no saver. Main thread only.
    """

    def __init__(self, path: str) -> None:
        """`path` is the saver's page, or empty if there is no saver."""
        self._page: SaverPage | None = None
        self._since = (NO_STEP, 0)  # the reserved due step, and since when (ns)
        self.is_waived = False
        """Whether the job's last step needs the buffer, and comes first."""
        if path:
            try:
                self._page = SaverPage(path)
            except ConfigError as error:
                log.warning("no checkpoints will be written: %s", error)

    def due(self, steps: Sequence[int]) -> int:
        """Return the first step due for a checkpoint. NO_STEP if none is, or if `steps` were retained too long."""
        if self._page is None or self.is_waived:
            return NO_STEP
        due, now_ns = self._page.due, time.monotonic_ns()
        if due == NO_STEP:
            return due
        if max(steps) < due or self._since[0] != due:
            self._since = (due, now_ns)
        held_ns = now_ns - max(self._since[1], self._page.busy_ns)
        return due if patient(beat_age_ns=now_ns - self._page.beat_ns, held_ns=held_ns) else NO_STEP

    @property
    def busy_s(self) -> float:
        """The monotonic time at which a checkpoint's write has last made progress, or 0."""
        return self._page.busy_ns / 1e9 if self._page is not None else 0.0

    def may_want(self, step: int, durability: Durability) -> bool:
        """Whether a snapshot of `step` may become a periodic checkpoint (any thread)."""
        return self._page is not None and (self._page.due <= step or NO_STEP < durability.due <= step)

    def fallback(self, steps: Sequence[int], durability: Durability) -> int:
        """Return the step that a stop must not overwrite (any thread).

        A checkpoint in progress comes before the newest complete step, because the final one may not fit in the time.
        """
        step = reserved(steps, durability)
        return step if self._page is not None and self._page.reading == step != NO_STEP else durability.sealed

    def publish(self, rank: int, steps: Sequence[int], durability: Durability) -> None:
        """On rank 0, publish the step that all ranks retain, or NO_STEP. Multi-host savers rely on it."""
        if self._page is not None and rank == 0:
            self._page.reserved = reserved(steps, durability)

    def formed(self, form: Form, *, failures: int, lease_fd: int) -> None:
        """On rank 0, publish a generation that follows so many `failures` of this launch."""
        if self._page is not None:
            seen = self._page.generation
            is_loss = failures > seen.failures and any(source.kind == "disk" for source in form.sources.values())
            self._page.generation = Generation(os.getpid(), lease_fd, form.placement, failures, seen.losses + is_loss)

    @property
    def earlier(self) -> Tally:
        """The failures of the experiment's earlier launches."""
        return Tally() if self._page is None else self._page.earlier

    def validated(self, step: int, loss: float, trainer: int) -> None:
        """Publish the validation loss of `step`, by which the saver selects the best checkpoints."""
        if self._page is not None:
            self._page.validated(step, loss, trainer)
