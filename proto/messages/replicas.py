"""The report by which replicas are compared, and what to say if they differ. No I/O."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Final

DIFFER: Final = (
    "the replicas differ in their weights or optimizer state after step {step}. Unless the script means them to, as in "
    "local SGD, a rank has skipped a batch alone, or that is another bug or a hardware fault. Snapshots and "
    "checkpoints store each replica, and the model in a checkpoint is the first one's"
)


@dataclass(frozen=True, slots=True)
class ReplicaSums:
    """Complete checksums of a rank's state after `step`, by the name of the group that replicates those tensors."""

    generation: int
    step: int
    sums: Mapping[str, int]
    is_shared: bool = False
    """Whether each replica has snapshotted only its share of this state."""
    must_agree: bool = False
    """Whether a difference is a fault, from which the job goes back to an earlier snapshot."""
    trainer: int = 1
    """A restarted script passes through its finished trainings again."""


def disagree(ranks: Iterable[Mapping[str, object]]) -> bool:
    """Whether two of the ranks have different values for the same group."""
    first: dict[str, object] = {}
    return any(first.setdefault(group, value) != value for values in ranks for group, value in values.items())
