"""Decides what a commit does with the state, for `protect()`, the frameworks and `Trainer`. No I/O.

    action       the commit                                     a failure in the next step repeats
    COPY         starts a snapshot, which overlaps that step    that step, once all ranks have their copy
    DEFER        keeps references to the state, and sends the   that step, if a replica survives and has not begun its
                 small rank-local part to the replicas          update; otherwise all steps since the last snapshot
    COUNT_ONLY   advances the step number                       all steps since the last snapshot

A lost host also needs the snapshot's parity, or a replica on another host. A copy that gets no free buffer before the
next update is skipped. With a fixed interval, a script also repeats one finished step to verify the recovery.

schedule.py measures the costs, from which it chooses the interval and whether deferring pays. just_in_time.py copies a
deferred state after a failure or at a stop.
"""

from dataclasses import dataclass
from enum import Enum, auto
from typing import Final, NamedTuple


class Action(Enum):
    """What a commit does with the state."""

    COPY = auto()
    DEFER = auto()
    COUNT_ONLY = auto()
    COPY_AND_DEFER = auto()
    """A replica can then complete the snapshot of a rank that dies during its copy."""
    SKIP = auto()
    """No recovery could resume here, so a snapshot that is due moves to the next step."""


COPIES: Final = (Action.COPY, Action.COPY_AND_DEFER)
DEFERS: Final = (Action.DEFER, Action.COPY_AND_DEFER)


class Commit(NamedTuple):
    """All that the decision depends on."""

    can_snapshot: bool = True
    """False with snapshots off, and after a step that only accumulates gradients or leaves the state incomplete."""
    keeps_last_step: bool = False
    """See Schedule."""
    is_scheduled: bool = False
    """The interval has passed, or a checkpoint is due."""
    is_required: bool = False
    """The training ends or resumes here."""
    is_stopping: bool = False
    """A stop or a planned change of the ranks is about to end the generation."""
    needs_nan_check: bool = False
    """A sample of a deferred state had a NaN, and only a snapshot checks all values."""
    is_too_large: bool = False
    """At the last attempt, deferring would have had to clone too much."""
    count_only_agreed: bool = False
    """See CountOnlyProposal. A Trainer sets neither this field nor those below."""
    precedes_redo: bool = False
    """The next step was not finite before, so the job may stop there."""
    follows_epoch: bool = False
    """The newest snapshot is of the previous epoch's last step."""
    steps_left: int | None = None
    """In this epoch, if that is known."""
    stride: int = 1
    """The steps since the previous update."""


def decide(commit: Commit) -> Action:
    """Choose whether the step is copied, deferred or only counted."""
    if not commit.can_snapshot:
        return Action.SKIP
    if _needs_copy(commit):
        return Action.COPY_AND_DEFER if wants_deferral(commit) else Action.COPY
    if wants_deferral(commit) and not commit.is_too_large:
        return Action.DEFER
    return Action.COUNT_ONLY


def _needs_copy(commit: Commit) -> bool:
    if commit.is_scheduled or commit.is_required or commit.needs_nan_check:
        return True
    if not commit.keeps_last_step:
        return False
    # A recovery avoids an epoch's last step, so the updates before and after it get a snapshot.
    precedes_epoch_end = commit.steps_left is not None and 0 < commit.steps_left <= commit.stride
    return commit.is_stopping or commit.precedes_redo or precedes_epoch_end or commit.follows_epoch


def wants_deferral(commit: Commit) -> bool:
    """Whether the step is deferred, if its size allows that. An epoch's last step is copied when the epoch ends."""
    return commit.keeps_last_step and (not commit.count_only_agreed or commit.steps_left == 0)


@dataclass(slots=True, kw_only=True)
class SuddenEnds:
    """The ways in which a loop may end as planned, but without another commit. Once seen, each stays possible."""

    resize: bool = False
    """An elastic job is interrupted at once."""
    leaving: bool = False
    """The script may leave its own loop anywhere, and a checkpoint should then have the last step."""
    handler: bool = False
    """The script's own signal handler may exit, and cannot be postponed."""
    workers: bool = False
    """A signal to all processes kills those that load the next batch."""
    pause: bool = False
    """The next commit may come too late for a stop."""

    def __bool__(self) -> bool:
        return self.resize or self.leaving or self.handler or self.workers or self.pause


class CountOnlyProposal:
    """One rank's proposal to stop deferring steps in this generation. It applies once all ranks make it.

    A step that is only counted cannot be saved later, so a planned end needs further commits. Invariant: a rank makes
    the proposal only while nothing is known that could prevent them.
    """

    def __init__(self) -> None:
        self.is_proposed = False
        self._was_proposed = False
        self._ending_commits = 0

    def committed(self, *, gains_time: bool, sudden: SuddenEnds, is_ending: bool) -> None:
        """Update the proposal at a commit that can be snapshotted."""
        self.is_proposed = gains_time and not sudden and not is_ending
        self._was_proposed |= self.is_proposed
        self._ending_commits += is_ending

    @property
    def owes_step(self) -> bool:
        """Whether a stopped rank must continue, because another may have only counted this step."""
        return self._was_proposed and self._ending_commits < 2
