"""The phases of a step in which a rank can be slow, and how to report one that is. No I/O."""

from collections.abc import Mapping
from typing import Any, Final

DATA: Final = "data"
OPTIMIZER: Final = "optimizer"
SCRIPT: Final = "script"
COMPUTE: Final = "compute"
PHASES: Final = {
    DATA: "loading data",
    OPTIMIZER: "in its optimizer",
    SCRIPT: "in the script's other code",
    COMPUTE: "in its forward and backward passes",
}
"""Where a rank can be slow. The later a phase, the likelier it is to include a wait for a rank that is."""


def describe_straggler(row: Mapping[str, Any]) -> str:
    """Describe a `straggler` event. Those of earlier releases have no phase."""
    who = f"rank {row['rank']} on {row['host']}"
    if row["slowdown"] == 1:
        return f"{who} is no longer slow"
    return f"{who} takes {row['slowdown']} times as long as expected, {PHASES[row.get('phase', COMPUTE)]}"
