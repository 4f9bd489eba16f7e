"""Decides whether a script's steps between automatic snapshots may pass without being held. No I/O.

    every rank proposes it (Holds) ──▶ Keep ──▶ a commit only counts its step
    a stop ──▶ the next commit takes a snapshot ──▶ a pause, in which the other ranks hear of it ──▶ one more step

A step that is not held cannot be saved later, so a planned end needs further commits. Invariant: a rank proposes it
only while nothing is known that could prevent them.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

STEP_MAX_S: Final = 0.5
"""Two more steps must fit in a stop. In a longer step, holding hardly counts."""
NEWS_S: Final = 0.25
"""The news of a stop reaches all ranks within this time."""


@dataclass(slots=True, kw_only=True)
class SuddenEnds:
    """The ways in which a loop may end as planned, but without another commit. Once seen, each stays possible."""

    resize: bool = False
    """An elastic job is interrupted at once."""
    leaving: bool = False
    """The script may leave its own loop anywhere, and a checkpoint should then have the last step."""
    handler: bool = False
    """The script's own signal handler may exit."""
    workers: bool = False
    """A signal to all processes kills those that load the next batch."""

    def __bool__(self) -> bool:
        return self.resize or self.leaving or self.handler or self.workers


@dataclass(frozen=True, slots=True)
class Lull:
    """A few unheld steps before `end`, about which there is nothing to decide or report unless the `news` changes."""

    end: int
    news: object

    def covers(self, step: int, stride: int, steps_left: int | None, news: object) -> bool:
        """Whether `step` is one of them. It is `stride` steps after the last update, with those left in its epoch."""
        return step < self.end and stride == 1 and (steps_left is None or steps_left > 1) and news == self.news


class UnheldSteps:
    """One rank's side of the agreement, in one generation."""

    def __init__(self) -> None:
        self.is_proposed = False
        self._was_proposed = False
        self._ending_commits = 0

    def committed(self, *, gains_time: bool, step_s: float, sudden: SuddenEnds, is_ending: bool) -> None:
        """Update the proposal at a commit that can be snapshotted."""
        self.is_proposed = gains_time and step_s <= STEP_MAX_S and not sudden and not is_ending
        self._was_proposed |= self.is_proposed
        self._ending_commits += is_ending

    @property
    def owes_step(self) -> bool:
        """Whether a stopped rank must continue, because another may have passed this commit without holding it."""
        return self._was_proposed and self._ending_commits < 2
