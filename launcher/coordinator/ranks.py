"""The coordinator's record of one rank. No I/O."""

from __future__ import annotations

from dataclasses import dataclass

from holdfast.proto.ids import NO_STEP


@dataclass(slots=True)
class RankRecord:
    """A rank and the process that runs it. `incarnation` is the newest one that an agent has started."""

    incarnation: int = 0
    pid: int = 0
    host: int = 0
    alive: bool = False
    connected: bool = False
    finished: bool = False
    ended: bool = False  # the process has exited with code 0
    trainer: int = 1  # number of the script's trainer that the rank is in, or has finished
    step: int = NO_STEP
    fired: int = 0  # the scripted faults that have fired in it, one bit each

    def has_left(self, trainer: int) -> bool:
        """Whether the rank has passed the final barrier of `trainer`."""
        return self.finished and self.trainer == trainer

    def advance_to(self, incarnation: int) -> None:
        """Switch to `incarnation` if it is newer. A new process runs the script from the top."""
        if incarnation > self.incarnation:
            self.incarnation, self.finished, self.ended, self.trainer = incarnation, False, False, 1
