"""The messages of --drill, between runtime/heuristics/drill/ and launcher/coordinator/recovery/drill.py."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from enum import IntEnum
from typing import Final, Literal

from ..ids import NO_STEP

WARM_UP_UPDATES: Final = 4
"""The updates before the snapshot that a drill returns to. They give the script's state time to change."""
REPEATED_UPDATES: Final = 3
GUIDE: Final = "docs/guides/exactness.md#act-on-a-failed-drill"
NAMES_SHOWN: Final = 6
Api = Literal["loop", "framework", "trainer"]


class DrillPhase(IntEnum):
    """How far the drill is. It never goes back."""

    OFF = 0
    WANTED = 1
    RECORDING = 2
    """The drill has not replaced any process yet. No periodic checkpoint is written."""
    REPEATING = 3
    """It has, so no checkpoint of the ranks' state is written at all."""
    STARTING_OVER = 4
    """The hosts drop their snapshots, and new processes begin as the launch's first ones did."""
    DONE = 5


@dataclass(frozen=True, slots=True, kw_only=True)
class DrillState:
    """The drill's part of the cluster state."""

    phase: DrillPhase = DrillPhase.OFF
    version: int = 0
    number: int = 0
    """The pass of the newest generation, from 1; 0 if it only trains."""
    base_step: int = NO_STEP
    hosts: int = 0
    """While ranks are replaced for the next pass: the step that it needs, and a digest of the ranks' hosts."""
    passed: bool = False
    lost: tuple[str, ...] = ()
    """What every restart loses, although the drill has passed."""


@dataclass(frozen=True, slots=True, kw_only=True)
class DrillReport:
    """A rank has finished a pass over the drill's steps, and waits for a DrillOrder."""

    generation: int = 0
    base_step: int = 0
    """The step that the drill returns to."""
    last_step: int = 0
    outcome: Literal["repeat", "passed", "failed", "skipped"]
    """ "repeat" asks for another pass, by new processes. "skipped" means that the steps cannot be repeated."""
    api: Api = "loop"
    is_intact: bool = False
    """Whether nothing is known to be lost, not even inside a library's objects."""
    starts_alike: bool = True
    """Whether this process could have begun with the weights that the launch began with."""
    difference: str = ""
    """What differs from the first pass, if the drill has failed. Why it is skipped, unless training has ended."""
    lost: tuple[str, ...] = ()
    """What the new process has not got back, most likely cause first."""
    equal: tuple[str, ...] = ()
    unrepeatable: tuple[str, ...] = ()
    """What could not be compared, because the job does not compute it deterministically."""


def listed(names: Sequence[str], most: int = NAMES_SHOWN) -> str:
    """The first few names, for a message."""
    more = f" and {len(names) - most} more" if len(names) > most else ""
    return ", ".join(names[:most]) + more
