"""Decides what follows a bad step, for `protect()` and `Trainer`. No I/O.

    a NaN or an exception ─▶ retry ─┬─ it passes ──▶ transient
                                    └─ the same ───▶ the data or the model: skip the update if allowed, or else stop

The coordinator decides for a script, and for the exceptions of both APIs (launcher/coordinator/script/redo.py). The
ranks of a Trainer decide alike about their state, because they need no new processes for a retry.
"""

from collections.abc import Iterable
from enum import Enum, auto


class Remedy(Enum):
    """What the job does about a bad step."""

    RETRY = auto()
    SKIP = auto()
    STOP_WITHOUT_RETRY = auto()
    """There is no state to return to, so the cause stays unknown."""
    STOP_AFTER_RETRY = auto()
    STOP_AFTER_SKIP = auto()
    """The step has failed although it was skipped, so its samples are not the cause."""


def remedy_for(
    *, is_repeated: bool, can_retry: bool = True, may_skip: bool = False, was_skipped: bool = False
) -> Remedy:
    """Choose the remedy. `is_repeated` means that a retry has failed in the same way."""
    if was_skipped:
        return Remedy.STOP_AFTER_SKIP
    if not is_repeated:
        return Remedy.RETRY if can_retry else Remedy.STOP_WITHOUT_RETRY
    return Remedy.SKIP if may_skip else Remedy.STOP_AFTER_RETRY


def unequal_replica[Group](
    first: dict[Group, tuple[int, int]], rank: int, checksums: Iterable[tuple[Group, int]]
) -> tuple[Group, int] | None:
    """Compare a rank's checksums with the `first` (rank, checksum) of each group of replicas, and add new groups to it.

    Returns the first group that differs, with the other rank.
    """
    for group, checksum in checksums:
        other, expected = first.setdefault(group, (rank, checksum))
        if checksum != expected:
            return group, other
    return None
