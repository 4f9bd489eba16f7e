"""What the ranks of a `protect()` script report under `--keep-ranks`."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class CanStay:
    """This process can keep running when another rank is lost. Sent before each Join."""

    generation: int
    patience_s: float
    """How long the coordinator waits for it to rejoin."""
    store: str = ""
    """From a process that ran its setup alone: HOST:PORT of the new store, through which all ranks connect."""


@dataclass(frozen=True, slots=True)
class CannotStay:
    """This process must be restarted if another rank is lost."""

    generation: int
    reason: str
    waits: bool = False
    """Whether it cannot continue at all, and waits to be ended."""
