"""What ranks record for `holdfast chaos` and `holdfast bench script`: each step, and the final state. No I/O.

    HOLDFAST_PROBE ──▶ each process appends JSON lines to FOLDER/RANK.PID.jsonl

The format is private to one version of Holdfast, and the records are not kept.
"""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass, field
from typing import Final

HELD: Final = "held"
RELEASED: Final = "released"
"""Files in the folder. If it `holds`, a rank creates the first after its last step, and waits for the second."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ProbeRequest:
    """The value of HOLDFAST_PROBE."""

    folder: str
    steps: int = 0
    """The step after which the script is ended, and its changes to files are undone. 0 lets it run."""
    holds: bool = False

    def encode(self) -> str:
        """The text of the variable."""
        return json.dumps(asdict(self))

    @staticmethod
    def decode(text: str) -> ProbeRequest:
        """Inverse of encode()."""
        return ProbeRequest(**json.loads(text))


@dataclass(frozen=True, slots=True, kw_only=True)
class ProbeRecord:
    """A committed step of one rank, or with `tensors`, its state at the end of a training."""

    rank: int
    step: int
    time_s: float
    """The machine's monotonic clock."""
    trainer: int = 1
    generation: int = 0
    world_size: int = 0
    """Of a script. It is 0 for a Trainer, whose ranks have one loss and whose results do not depend on their number."""
    loss: float | None = None
    updated: bool = True
    is_unmodified: bool = False
    """Whether --protect has found the loop, so that the script alone would record nothing."""
    tensors: dict[str, int] = field(default_factory=dict)
    """Checksums of all bits of the weights, buffers, optimizer state and the other objects' tensors."""

    def encode(self) -> bytes:
        """One line."""
        return json.dumps({name: getattr(self, name) for name in self.__slots__}).encode() + b"\n"

    @staticmethod
    def decode(line: str) -> ProbeRecord:
        """Inverse of encode()."""
        return ProbeRecord(**json.loads(line))
