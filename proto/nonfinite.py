"""The report of a rank of a `protect()` script whose state contains NaNs or infinities."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class NonFinite:
    """The state after `step` is not finite. The rank has not snapshotted it, and commits no further step."""

    generation: int
    step: int
    tensor: str
    """The first such tensor."""
    since: int
    """The first step that may be the cause. It is before `step` if the steps in between were not checked."""
    epoch: int = -1
    batch: int = -1
    """The position of the step's last batch in that epoch; -1 if the loop has no loader."""
    computed: bool = False
    """Whether this rank's own loss or gradients were seen to be non-finite, before any exchange with other ranks."""
    sharded: bool = False
    """Whether its state is a shard, which the gradients of any rank may have reached."""
    can_redo: bool = True
    """Whether the job has snapshots to go back to."""
    may_skip: bool = False
    """The script's `skip_nonfinite`."""

    def describe(self, rank: int = -1) -> str:
        """Name the step, the batch and the tensor, and the `rank` that computed the value if that is known."""
        steps = f"step {self.step}" if self.since >= self.step else f"one of steps {self.since} to {self.step}"
        place = [f"epoch {self.epoch}, batch {self.batch}"] if self.batch >= 0 and self.since >= self.step else []
        place += [f"rank {rank}"] if rank >= 0 else []
        where = f" ({', '.join(place)})" if place else ""
        return f"{steps}{where} made {self.tensor} non-finite"
