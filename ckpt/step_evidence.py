"""Decides how many steps a script had completed, from the counters in its checkpoint. No I/O.

A script's own counter may be an index, count within an epoch, or count updates where the loop counts batches. The
optimizer's count and a scheduler's position may confirm it. What the file cannot show is checked against the resuming
script: the epoch by epoch_conflict(), and the rate of the counts by runtime/protect/resume_check.py.

File names are never evidence. infer_step() tries these in order: a counter that equals such a count or is one less; a
counter in a whole ratio to the optimizer's count; the only counter beside bare weights, which stays unconfirmed; a
counter that ends the saved epoch; and the count of the optimizer, or else of a scheduler that does not count epochs. A
checkpoint without any count is at step 0, and any other is refused.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

from .universal.errors import UsageError

ADVICE: Final = "Pass --resume-step N, the number of steps that the loop has completed"


@dataclass(frozen=True, slots=True)
class Counters:
    """The whole numbers in a checkpoint, by their keys."""

    steps: Mapping[str, int] = field(default_factory=dict)
    epochs: Mapping[str, int] = field(default_factory=dict)
    updates: Mapping[str, int] = field(default_factory=dict)
    """How often each optimizer has stepped, or 0 if it does not count."""
    positions: Mapping[str, int] = field(default_factory=dict)
    """How often each scheduler has stepped."""
    others: Mapping[str, int] = field(default_factory=dict)
    """Numbers whose keys do not show what they count."""

    def __str__(self) -> str:
        found = [f"{key}={count}" for key, count in {**self.steps, **self.epochs, **self.others}.items()]
        found += [f"{count} updates of {key}" for key, count in self.updates.items() if count]
        return ", ".join([*found, *(f"{count} steps of {key}" for key, count in self.positions.items())])


@dataclass(frozen=True, slots=True)
class SavedStep:
    """The number of completed steps, and the evidence for it."""

    step: int
    source: str
    counters: Counters | None = None
    """What it was inferred from. None if a framework has recorded it, or the user has given it."""
    key: str = ""
    """The script's own counter of it, if there is one."""
    is_confirmed: bool = False
    """Whether an optimizer or scheduler has the same count."""
    needs_epoch: bool = False
    """Whether only the saved epoch can show that the counter is not the index of the last step."""


def infer_step(counters: Counters) -> SavedStep:
    """Return the step that the counters show. Raises UsageError if they allow several."""
    updates = {count: f"the update count of {key!r}" for key, count in counters.updates.items() if count}
    by_epoch = {epoch + offset for epoch in counters.epochs.values() for offset in (-1, 0, 1)}
    positions = {count: f"the position of {key!r}" for key, count in counters.positions.items() if count}
    positions = {count: name for count, name in positions.items() if count not in by_epoch}
    counts = positions | updates
    own = {key: count for key, count in counters.steps.items() if _is_global(key)} or counters.steps
    for offset in (0, 1):  # Many loops save the index of their last step.
        confirmed = {count + offset: key for key, count in own.items() if count + offset in counts}
        if len(confirmed) == 1:
            ((step, key),) = confirmed.items()
            source = f"the key {key!r}{' plus one' * offset}, which equals {counts[step]}"
            return SavedStep(step, source, counters, key, is_confirmed=True)
    outermost = {count: key for key, count in own.items() if key.count(".") == min(name.count(".") for name in own)}
    if len(outermost) == 1:
        ((step, key),) = outermost.items()
        if _is_in_ratio(step, key, most := max(updates, default=0), counters):
            return SavedStep(step, f"the key {key!r}, in a whole ratio to {updates[most]}", counters, key)
        if not (counters.epochs or counters.updates or counters.positions):  # Weights alone continue no run exactly.
            source = f"the key {key!r}, unconfirmed; pass --resume-step {step + 1} if it is the index of the last step"
            return SavedStep(step, source, counters, key)
        if not counters.epochs:
            raise UsageError(_index_or_count(step, key, counters))
        if step > max(updates or positions, default=0):
            return SavedStep(step, f"the key {key!r}, if it ends the saved epoch", counters, key, needs_epoch=True)
    if len(updates or positions) == 1 and (counters.epochs or not own):
        ((step, source),) = (updates or positions).items()
        if all(count < step for count in own.values()):  # These count within the epoch.
            return SavedStep(step, source, counters, is_confirmed=True)
    if own or counts or counters.epochs or (counters.updates and counters.others):
        per_epoch = " (completed epochs times the steps in an epoch)" * bool(counters.epochs)
        raise UsageError(
            f"the checkpoint does not show its step: it has {counters}. {ADVICE}{per_epoch}, or 0 to start the loop "
            "from its beginning"
        )
    return SavedStep(0, "the absence of any counter; --resume-step sets another")


def _is_global(key: str) -> bool:
    return "global" in key.lower()


def _is_in_ratio(step: int, key: str, updates: int, counters: Counters) -> bool:
    """Whether each of `step` steps has made several `updates`, or the reverse, and one more step would not fit."""
    if not step or not updates:
        return False
    if step < updates:
        return updates % step == 0 and updates % (step + 1) != 0 and (_is_global(key) or not counters.epochs)
    return step % updates == 0 and updates > 1


def _index_or_count(step: int, key: str, counters: Counters) -> str:
    earlier = ". If it restarts in each epoch, add the steps of the earlier epochs" * bool(counters.epochs)
    return (
        f"the checkpoint does not show its step: it has {counters}. {ADVICE}: {step} if {key!r} counts them, or "
        f"{step + 1} if it is the index of the last one{earlier}"
    )


def epoch_conflict(saved: SavedStep, epoch_steps: int) -> str:
    """Return the refusal if the step is not in the checkpoint's epoch, or "". The script's epoch has `epoch_steps`."""
    counters = saved.counters
    if counters is not None and saved.needs_epoch:
        # As an index, this number would belong to a later epoch, however the script numbers them.
        ends_epoch = any(saved.step == (epoch + 1) * epoch_steps for epoch in counters.epochs.values())
        return "" if ends_epoch else _index_or_count(saved.step, saved.key, counters)
    if counters is None or not counters.epochs or not epoch_steps:
        return ""
    if any(_is_in_epoch(saved, counters, epoch, epoch_steps) for epoch in counters.epochs.values()):
        return ""
    epoch = next(iter(counters.epochs.values()))
    return (
        f"the checkpoint does not show its step: it has {counters}, and an epoch of the script has {epoch_steps} "
        f"steps. {ADVICE}: {epoch * epoch_steps} after {epoch} epochs or {(epoch + 1) * epoch_steps} after "
        f"{epoch + 1}, plus those of an unfinished epoch"
    )


def _is_in_epoch(saved: SavedStep, counters: Counters, epoch: int, epoch_steps: int) -> bool:
    """Scripts number their epochs from 0 or from 1."""
    completed, rest = divmod(saved.step, epoch_steps)
    if not saved.is_confirmed:
        may_be_within = epoch > 0 and saved.step <= epoch_steps and not _is_global(saved.key)
        if may_be_within or rest == epoch_steps - 1 > 0:  # The latter may be the index of an epoch's last step.
            return False
    if not rest:
        return epoch in (completed - 1, completed, completed + 1 if saved.key else completed)
    is_counted = bool(saved.key or {rest, rest - 1} & {*counters.steps.values(), *counters.others.values()})
    return is_counted and epoch in (completed, completed + 1)
