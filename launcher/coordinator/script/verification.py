"""Verifies a `protect()` recovery by comparing recomputed steps with what the lost processes computed. No I/O.

Ranks send a fingerprint of each step. After a restart, a step that was recorded before is compared when it arrives
again. If the newest snapshot would leave no such step, the job resumes from the snapshot before it.

A rank sends the fingerprint of step s+1 in the message that allows the snapshot before s to be overwritten, so the
record normally reaches one step further than the oldest snapshot. The record is lost if the coordinator dies; the
recovery is then reported as restored, not as verified.

Nondeterministic kernels change a step's result, but not its batch, settings or random numbers. Those must be equal,
and the result close. Later steps start from other weights, so they are not compared.
"""

import math
from collections.abc import Collection
from dataclasses import dataclass
from typing import Final

from holdfast.proto.ids import NO_STEP
from holdfast.proto.messages.fingerprint import (
    BATCH,
    COMPARED_STEPS,
    DIVERGED,
    GENERATORS,
    INDICES,
    OPTIMIZER_SETTINGS,
    OPTIMIZER_STATE,
    REPLICATED,
    SAMPLES,
    UNREPEATABLE,
    WEIGHTS,
    Fingerprint,
    likely_cause,
)

RECORDED_STEPS: Final = 32
UPDATE_TOLERANCE: Final = 0.1
"""The fraction of an update that the order of a kernel's sums may change. That is mostly below 1%, even in bfloat16."""
_REPEATABLE: Final = (BATCH, OPTIMIZER_SETTINGS, GENERATORS)


@dataclass(frozen=True, slots=True)
class Difference:
    """The first step after a restart that differs from an uninterrupted run."""

    step: int
    rank: int
    parts: tuple[str, ...]
    cause: str

    def __str__(self) -> str:
        return (
            f"step {self.step} differs from its first computation (rank {self.rank}: {', '.join(self.parts)}); "
            f"likely cause: {self.cause}. Run `holdfast check` to identify it"
        )

    def fields(self) -> dict[str, object]:
        """The difference as fields for the event log."""
        return {"step": self.step, "rank": self.rank, "parts": list(self.parts), "cause": self.cause}


@dataclass(frozen=True, slots=True)
class Noise:
    """A recomputed step whose result differs no more than nondeterministic kernels or an unseeded script explain."""

    step: int
    parts: tuple[str, ...]
    equal: tuple[str, ...]
    is_close: bool
    """False if the size of the difference is unknown."""

    def __str__(self) -> str:
        if UNREPEATABLE in self.parts:
            return f"step {self.step} differs in each process, as the steps of an unseeded script do"
        if self.is_close:
            result = f"its update differs by less than {UPDATE_TOLERANCE:.0%}, as nondeterministic kernels explain"
        else:
            result = "its update was not compared, because the kernels are not deterministic"
        return f"step {self.step} had the same {', '.join(self.equal)}; {result}"


def update_error(before: Fingerprint | None, old: Fingerprint, new: Fingerprint) -> float | None:
    """The distance between two results of a step, as a fraction of the first one's update. None if that is unknown."""
    if before is None or not len(before.sums) == len(old.sums) == len(new.sums):
        return None
    update = math.dist(before.sums, old.sums)
    error = math.dist(old.sums, new.sums) / update if update else math.nan
    return error if math.isfinite(error) else None


def judge(rank: int, before: Fingerprint | None, old: Fingerprint, new: Fingerprint) -> Difference | Noise | None:
    """Compare two computations of a step. `before` is the fingerprint of the update before it."""
    parts = tuple(sorted(_different_parts(old, new) - {REPLICATED}))
    if not parts:
        return None
    if UNREPEATABLE in new.parts:
        return Noise(new.step, (*parts, UNREPEATABLE), (), is_close=False)
    if not new.sums:
        return Difference(new.step, rank, parts, likely_cause(parts))
    if certain := tuple(part for part in parts if part in _REPEATABLE or part.startswith((INDICES, SAMPLES))):
        return Difference(new.step, rank, certain, likely_cause(certain))
    if WEIGHTS not in parts and OPTIMIZER_STATE not in parts:
        return Difference(new.step, rank, parts, "state that is not protected, because the update was the same")
    error = update_error(before, old, new)
    if error is not None and error > UPDATE_TOLERANCE:
        cause = f"state that is not protected, because kernels do not change an update by {error:.0%}"
        return Difference(new.step, rank, parts, cause)
    equal = tuple(part for part in _REPEATABLE if part in old.parts and part in new.parts)
    return Noise(new.step, parts, equal, is_close=error is not None)


def _different_parts(old: Fingerprint, new: Fingerprint) -> set[str]:
    return {part for part, digest in new.parts.items() if old.parts.get(part, digest) != digest}


class Verifier:
    """The fingerprints of a job's newest steps, and their comparison in the current generation."""

    def __init__(self) -> None:
        self.difference: Difference | None = None
        """The first difference in this generation."""
        self.noise: Noise | None = None
        """The first step of this generation that nondeterministic kernels have changed."""
        self.verified: list[int] = []
        """Steps that every rank has recomputed with the same result in this generation."""
        self.safe_step = NO_STEP
        """The ranks have been promised that no failure takes them back before this step."""
        self.retained: Collection[int] = ()
        """The steps of the snapshots that the ranks retain."""
        self.replicas_differ = False
        """Whether ranks that share their snapshots have had different states."""
        self.mixed: dict[int, int] = {}
        """The steps whose snapshots would combine shares of different states, with the generation that found that."""
        self._record: dict[int, dict[int, Fingerprint]] = {}
        self._ranks = 0
        self._awaited: dict[int, int] = {}  # step -> ranks that have not recomputed it yet
        self._redone = NO_STEP  # the newest step that was recomputed only to verify it
        self._invalid = 0  # this generation's first step whose state may not be finite; 0 for none

    @property
    def pending(self) -> bool:
        """Whether the outcome of this generation's recovery is still open."""
        return bool(self._awaited) and self.difference is None

    def wants_earlier(self, newest: int) -> bool:
        """Whether to resume before `newest`. Each step is redone only once, so frequent failures allow progress."""
        if any(one.passive for one in self._record.get(newest, {}).values()):
            return False
        return self._is_recorded(newest) and newest > self._redone and not self._comparable(newest)

    def avoided_step(self) -> int:
        """The newest recorded step if a recovery would rather resume before it, or else NO_STEP."""
        newest = max(filter(self._is_recorded, self._record), default=NO_STEP)
        return newest if self.wants_earlier(newest) and self.accepts(newest - 1) else NO_STEP

    def accepts(self, earlier: int) -> bool:
        """Whether resuming from `earlier` keeps the promises made to the ranks, and leads to a comparison."""
        return earlier >= max(1, self.safe_step) and bool(self._comparable(earlier))

    def formed(self, ranks: Collection[int], step: int, newest: int) -> None:
        """Begin a generation of these ranks that resumes from `step`, and could have resumed from `newest`."""
        self._invalid = 0
        if len(ranks) != self._ranks or not step:
            self._record = {}
        self._ranks = len(ranks)
        self.verified = []
        self.difference = None
        self.noise = None
        self._redone = newest if step < newest else self._redone
        self._awaited = dict.fromkeys(self._comparable(step)[:COMPARED_STEPS], len(ranks))

    def invalid_from(self, step: int) -> None:
        """Ignore `step` and all later ones in this generation. Their state is not finite, so a redo should differ."""
        self._invalid = first = min(self._invalid or step, step)
        self._record = {one: recorded for one, recorded in self._record.items() if one < first}
        self._awaited = {one: ranks for one, ranks in self._awaited.items() if one < first}
        if any(one >= first for one in self.mixed):
            self.mixed = {one: found for one, found in self.mixed.items() if one < first}
            self.replicas_differ = bool(self.mixed)

    def record(self, rank: int, new: Fingerprint) -> Difference | None:
        """Record a fingerprint of the current generation. Returns the difference, if this is the first to show one."""
        if new.step >= self._invalid > 0:
            return None
        recorded = self._record.setdefault(new.step, {})
        if len(self._record) > RECORDED_STEPS:
            del self._record[min(step for step in self._record if not self._follows_snapshot(step))]
        if DIVERGED in new.parts:
            self.note_mixed(new.generation, new.step)
            return None
        old = recorded.get(rank)
        recorded[rank] = new
        self._compare_replicas(new, recorded)
        if old is None or old.generation == new.generation or self.difference is not None:
            return None
        finding = judge(rank, self._before(new.step).get(rank), old, new)
        if isinstance(finding, Difference):
            self.difference = finding
            self._forget_before(new.generation)
            return finding
        if finding is not None and (self.noise is None or finding.step < self.noise.step):
            self.noise = finding
            self._awaited = {step: ranks for step, ranks in self._awaited.items() if step <= new.step}
            self._forget_before(new.generation, after=new.step)
        if REPLICATED in old.parts or REPLICATED in new.parts:  # Its result cannot be compared.
            self._awaited.pop(new.step, None)
        if new.step in self._awaited:
            self._awaited[new.step] -= 1
            if not self._awaited[new.step]:
                del self._awaited[new.step]
                is_equal = self.noise is None or new.step < self.noise.step
                self.verified += [new.step] if is_equal and self._shows_update(new.step) else []
        return None

    def _before(self, step: int) -> dict[int, Fingerprint]:
        """The ranks' fingerprints of the last recorded step before this one."""
        return self._record.get(max((earlier for earlier in self._record if earlier < step), default=NO_STEP), {})

    def _follows_snapshot(self, step: int) -> bool:
        """Whether a recovery from a retained snapshot would compare `step`, however long ago that snapshot was."""
        return any(0 <= step - one <= COMPARED_STEPS for one in self.retained)

    def _is_recorded(self, step: int) -> bool:
        return len(self._record.get(step, ())) == self._ranks > 0

    def _comparable(self, resume_step: int) -> list[int]:
        """The recorded steps that follow; none if the record starts much later, as it does after an old checkpoint."""
        later = [step for step in sorted(self._record) if step > resume_step and self._is_recorded(step)]
        follows = resume_step in self._record or (bool(later) and later[0] - resume_step <= COMPARED_STEPS)
        return later if follows else []

    def _shows_update(self, step: int) -> bool:
        """Equal fingerprints prove nothing if the samples missed the update, as they may for a sparse embedding."""
        before = self._before(step)
        return any(
            rank not in before or before[rank].parts.get(WEIGHTS) != now.parts.get(WEIGHTS)
            for rank, now in self._record.get(step, {}).items()
        )

    def _forget_before(self, generation: int, after: int = NO_STEP) -> None:
        """Drop older fingerprints, because the job now follows a different history and cannot be compared to them."""
        for recorded in [recorded for step, recorded in self._record.items() if step > after]:
            for rank in [rank for rank, one in recorded.items() if one.generation < generation]:
                del recorded[rank]

    def _compare_replicas(self, new: Fingerprint, recorded: dict[int, Fingerprint]) -> None:
        for peer in new.peers:
            other = recorded.get(peer)
            if other is None or other.generation != new.generation:
                continue
            if _different_parts(other, new) & {WEIGHTS, OPTIMIZER_STATE, REPLICATED}:
                self.note_mixed(new.generation, new.step)

    def note_mixed(self, generation: int, step: int) -> None:
        """Record that the replicas which share the snapshot of `step` differ."""
        self.replicas_differ = True
        self.mixed[step] = generation

    def forget_mixed_before(self, generation: int) -> None:
        """Call once `generation` trains, because it takes new snapshots of those steps."""
        self.mixed = {step: found for step, found in self.mixed.items() if found >= generation}
