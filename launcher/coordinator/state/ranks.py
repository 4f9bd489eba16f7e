"""The coordinator's record of one rank. No I/O."""

from collections.abc import Mapping
from dataclasses import dataclass

from holdfast.proto.exit_codes import left_early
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
    in_loop: bool = False  # it has done so without finishing its training loop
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
            self.in_loop = False


def unfinished(ranks: Mapping[int, RankRecord], *, needed: bool = False) -> str:
    """Why the job is unfinished although a rank has exited with 0; empty if it may be finished.

    A script may leave its loop early, but only on all ranks at the same step. `needed` means that another rank has
    tried to reach one that has exited.
    """
    left = [(record.trainer, record.step, rank) for rank, record in ranks.items() if record.in_loop]
    if not left:
        return ""
    trainer, step, rank = min(left)
    if not needed and all((one.trainer, one.step) <= (trainer, step) for one in ranks.values() if one.ended):
        return ""
    return f"{left_early(rank, step)}, while other ranks went on training: the job is unfinished"
