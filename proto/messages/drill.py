"""The messages of `holdfast run --drill`, between runtime/base/drill/ and launcher/coordinator/recovery/drill.py."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, Literal

WARM_UP_UPDATES: Final = 4
"""The updates before the snapshot that a drill returns to. They give the script's state time to change."""
REPEATED_UPDATES: Final = 3
GUIDE: Final = "docs/guides/exactness.md#act-on-a-failed-drill"


@dataclass(frozen=True, slots=True, kw_only=True)
class DrillReport:
    """A rank has finished a pass over the drill's steps, and waits for a DrillOrder."""

    generation: int = 0
    base_step: int = 0
    """The step that the drill returns to."""
    last_step: int = 0
    outcome: Literal["repeat", "passed", "failed"]
    """ "repeat" asks for another pass, by new processes."""
    difference: str = ""
    """What differs from the first pass, if the drill has failed."""
    lost: tuple[str, ...] = ()
    """What the new process has not got back, most likely cause first."""
    equal: tuple[str, ...] = ()
    unrepeatable: tuple[str, ...] = ()
    """What could not be compared, because the job does not compute it deterministically."""
