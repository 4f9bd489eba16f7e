"""The layers of a simulated job, and the invariants of repartitioning (--min-ranks).

    stages of the script ──▶ each rank's layers under a partition, the snapshots that it needs, and their sizes

Checked invariants: a partition assigns every layer and every microbatch exactly once. Its ranks are those of the
generation, number at least --min-ranks, and include rank 0.
"""

from functools import cache

from holdfast.proto.messages.rank import Form, LayerCost
from holdfast.proto.planning.plan import Partition, Stage, staged_plan

PER_STAGE = 2
PER_RANK = 2
LAYER_BYTES = 4_000


class Layers:
    """The layers of one job, which starts with the same number of ranks in each stage."""

    def __init__(self, size: int, replicas: int, *, zero: bool, most: int = 0) -> None:
        """With `zero`, replicas have different optimizer state. `most` is the size that the job may grow to."""
        self.places = max(size, most)
        stages, self.microbatches, self.zero, self.size = size // replicas, PER_RANK * size, zero, size
        dealt = (self.microbatches // replicas,) * replicas
        self.home = tuple(Stage(PER_STAGE, tuple(range(at, size, stages)), dealt) for at in range(stages))
        self.layers = PER_STAGE * stages
        self.hosted = cache(self._hosted)
        self.peers = cache(self._peers)
        self.keepers = cache(self._keepers)

    def costs(self, partition: Partition, rank: int) -> dict[int, LayerCost]:
        return dict.fromkeys(self.hosted(partition, rank), LayerCost(1.0, LAYER_BYTES))

    def image_bytes(self, partition: Partition, rank: int) -> int:
        return LAYER_BYTES * len(self.hosted(partition, rank)) + 512 * rank

    def ranks(self, partition: Partition) -> frozenset[int]:
        return frozenset(rank for stage in partition.stages or self.home for rank in stage.ranks)

    def _hosted(self, partition: Partition, rank: int) -> frozenset[int]:
        plan = staged_plan(self.places, partition.stages or self.home)
        return frozenset(plan.hosted(rank))

    def _peers(self, partition: Partition, rank: int) -> tuple[int, ...]:
        """The ranks that snapshot a rank's state under its own partition. Each replica stores one shard."""
        if self.zero or not self.hosted(partition, rank):
            return (rank,)
        mine = self.hosted(partition, rank)
        return tuple(other for other in range(self.places) if self.hosted(partition, other) == mine)

    def _keepers(self, kept: Partition, partition: Partition, rank: int) -> tuple[int, ...]:
        """The ranks that snapshotted, under `kept`, the state that a rank needs under `partition`."""
        if kept.number == partition.number:
            return self.peers(partition, rank)
        mine = self.hosted(partition, rank)
        return tuple(other for other in range(self.places) if not mine.isdisjoint(self.hosted(kept, other)))

    def stays(self, before: Partition, partition: Partition, rank: int) -> bool:
        """Whether a rank that switches to `partition` already has the state that it needs in its memory."""
        if self.hosted(before, rank) != self.hosted(partition, rank):
            return False
        return not self.zero or self._together(before, rank) == self._together(partition, rank)

    def _together(self, partition: Partition, rank: int) -> list[tuple[int, ...]]:
        return [stage.ranks for stage in partition.stages or self.home if rank in stage.ranks]

    def check(self, form: Form, least: int) -> None:
        """Check that a generation's members are those of its partition, and cover all layers and microbatches."""
        stages, ranks = form.partition.stages or self.home, [r for s in form.partition.stages for r in s.ranks]
        assert sum(stage.layers for stage in stages) == self.layers, f"layers are lost: {form}"
        assert all(sum(stage.microbatches) == self.microbatches for stage in stages), f"microbatches are lost: {form}"
        assert len(ranks) == len(set(ranks)), f"a rank is in two stages: {form}"
        if not form.solo:
            assert self.ranks(form.partition) == {*form.ranks}, f"not the ranks of its partition: {form}"
            assert 0 in form.ranks, f"rank 0 is missing: {form}"
            assert len(form.ranks) >= (least or self.size), f"fewer than --min-ranks: {form}"
