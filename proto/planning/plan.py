"""The plan: which rank hosts which layers, and which path each microbatch takes. No I/O.

    layers       0 1 2 3 4 5 6 7          the elements of the user's ordered list
    rank 0..3   [0 1|2 3|4 5|6 7]         replica 0: path of microbatches 0..M/2-1
    rank 4..7   [0 1|2 3|4 5|6 7]         replica 1: path of microbatches M/2..M-1

A Partition is a compact form of a plan in which all microbatches have the same stages. The coordinator makes one when
ranks are lost and not replaced, or when they return (elastic_planner.py).

A rank hosts the layers that it works on, which are those that its paths visit, and the layers that it shadows. A shadow
runs no microbatch. It receives the layer's final gradient each step and applies the same update, so it stays
bit-identical.

A plan is the same on every rank and is compared by hash. It is the only description of the layout: 1F1B, GPipe,
interleaving, swapped orders, rerouting and uneven replicas are all just paths. These invariants are checked at
construction:

* Every path visits each of the layers 0..layers-1 once, in the order in which that path trains the model.
* Every microbatch 0..M-1 has exactly one path.
* Every rank in a path or shadow is in 0..world_size-1.
* No rank shadows a layer that it works on, or one that no rank works on.
"""

import hashlib
import json
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import accumulate, groupby, pairwise
from typing import Final, Literal

ScheduleKind = Literal["zero_bubble", "1f1b", "gpipe"]
NO_STATE: Final = ""
"""The kind of a layer without parameters or buffers. It is not a block, and does not interrupt a run of blocks."""


@dataclass(frozen=True, slots=True)
class Hop:
    """One visit of a microbatch at a rank: it runs layers[0], layers[1], ... there, in this order."""

    rank: int
    layers: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class Path:
    """The hops of a microbatch from input to loss. The last hop's rank computes the loss."""

    hops: tuple[Hop, ...]


@dataclass(frozen=True, slots=True, order=True)
class Shadow:
    """`rank` holds a copy of `layer` without running it."""

    layer: int
    rank: int


@dataclass(frozen=True, slots=True)
class Plan:
    """Layout of one step. `paths[m]` is the path of microbatch m; len(paths) == M."""

    world_size: int
    layers: int
    paths: tuple[Path, ...]
    schedule: ScheduleKind = "1f1b"
    shadows: tuple[Shadow, ...] = ()

    def __post_init__(self) -> None:
        for microbatch, path in enumerate(self.paths):
            visited = sorted(layer for hop in path.hops for layer in hop.layers)
            if visited != list(range(self.layers)):
                raise ValueError(f"path of microbatch {microbatch} visits layers {visited}, not 0..{self.layers - 1}")
            for hop in path.hops:
                if not 0 <= hop.rank < self.world_size:
                    raise ValueError(f"path of microbatch {microbatch} names rank {hop.rank} of {self.world_size}")
        if len(set(self.shadows)) < len(self.shadows):
            raise ValueError(f"a shadow is listed twice: {self.shadows}")
        for shadow in self.shadows:
            workers = self.workers(shadow.layer)
            if not 0 <= shadow.rank < self.world_size or not workers or shadow.rank in workers:
                raise ValueError(f"invalid {shadow}: of {self.world_size} ranks, {workers} work on that layer")

    @property
    def microbatches(self) -> int:
        """M: microbatches per step, over all replicas."""
        return len(self.paths)

    def worked(self, rank: int) -> tuple[int, ...]:
        """The layers that `rank` runs microbatches through, in ascending order."""
        return tuple(sorted({u for path in self.paths for hop in path.hops if hop.rank == rank for u in hop.layers}))

    def hosted(self, rank: int) -> tuple[int, ...]:
        """The layers whose state `rank` has, in ascending order: those that it works on or shadows."""
        shadowed = {shadow.layer for shadow in self.shadows if shadow.rank == rank}
        return tuple(sorted(shadowed.union(self.worked(rank)))) if shadowed else self.worked(rank)

    def workers(self, layer: int) -> tuple[int, ...]:
        """The ranks that compute and exchange the gradients of `layer`, in ascending order."""
        return tuple(sorted({hop.rank for path in self.paths for hop in path.hops if layer in hop.layers}))

    def holders(self, layer: int) -> tuple[int, ...]:
        """The ranks with identical copies of the state of `layer`, in ascending order: its workers and its shadows."""
        return tuple(sorted({*self.workers(layer), *(shadow.rank for shadow in self.shadows if shadow.layer == layer)}))

    def microbatches_at(self, rank: int, layer: int) -> tuple[int, ...]:
        """Microbatches whose gradient of `layer` is computed at `rank`, ascending."""
        return tuple(
            m for m, path in enumerate(self.paths) if any(hop.rank == rank and layer in hop.layers for hop in path.hops)
        )

    def digest(self) -> str:
        """SHA-256 of the canonical JSON of this plan, hex. Equal digests mean equal layouts."""
        value = [
            self.world_size,
            self.layers,
            self.schedule,
            [[[hop.rank, list(hop.layers)] for hop in path.hops] for path in self.paths],
            *([[[shadow.layer, shadow.rank] for shadow in self.shadows]] if self.shadows else []),
        ]
        return hashlib.sha256(json.dumps(value, separators=(",", ":")).encode()).hexdigest()


@dataclass(frozen=True, slots=True)
class Stage:
    """Consecutive layers, and the ranks that each host all of them."""

    layers: int
    """Number of layers. They begin where those of the previous stage end."""
    ranks: tuple[int, ...]
    microbatches: tuple[int, ...]
    """How many of a step's microbatches each rank takes. The first rank takes the first ones, and so on."""


@dataclass(frozen=True, slots=True)
class Partition:
    """How layers and microbatches are divided over the available ranks."""

    number: int = 0
    """The generation in which it began, which snapshots use to identify it; 0 for the job's first partition."""
    stages: tuple[Stage, ...] = ()
    """Empty for the stages that follow from the script's arguments."""


INITIAL_PARTITION: Final = Partition()
"""The partition that every job begins with."""


def grouped(stages: Sequence[Stage], size: int) -> tuple[Stage, ...]:
    """The stages with each tensor-parallel group of `size` ranks as one rank, which is how plans are made."""
    return tuple(Stage(s.layers, tuple(r // size for r in s.ranks[::size]), s.microbatches[::size]) for s in stages)


def ungrouped(stages: Sequence[Stage], size: int) -> tuple[Stage, ...]:
    """Undo grouped()."""
    return tuple(
        Stage(
            stage.layers,
            tuple(group * size + index for group in stage.ranks for index in range(size)),
            tuple(count for count in stage.microbatches for _ in range(size)),
        )
        for stage in stages
    )


def staged_plan(world_size: int, stages: Sequence[Stage], schedule: ScheduleKind = "1f1b") -> Plan:
    """The plan for these stages. Raises ValueError if a rank has no microbatch, or the stages' totals differ."""
    edges = [0, *accumulate(stage.layers for stage in stages)]
    blocks = [
        [rank for rank, n in zip(stage.ranks, stage.microbatches, strict=True) for _ in range(n)] for stage in stages
    ]
    if not stages or any(min(stage.microbatches, default=0) < 1 for stage in stages):
        raise ValueError(f"every stage needs ranks, and each of them a microbatch: {stages}")
    layers = [tuple(range(*edge)) for edge in pairwise(edges)]
    paths: dict[tuple[int, ...], Path] = {}
    found = []
    for ranks in zip(*blocks, strict=True):
        if ranks not in paths:
            paths[ranks] = Path(tuple(map(Hop, ranks, layers)))
        found.append(paths[ranks])
    return Plan(world_size, edges[-1], tuple(found), schedule)


def stages_of(plan: Plan) -> tuple[Stage, ...]:
    """The stages of a plan; empty if it cannot be expressed as stages, as with differing layer orders or shadows."""
    cuts = {tuple(hop.layers for hop in path.hops) for path in dict.fromkeys(plan.paths)}
    if len(cuts) != 1 or plan.shadows:
        return ()
    (cut,) = cuts
    stages = []
    for place, layers in enumerate(cut):
        runs = [(rank, len(list(run))) for rank, run in groupby(path.hops[place].rank for path in plan.paths)]
        stages.append(Stage(len(layers), tuple(rank for rank, _ in runs), tuple(n for _, n in runs)))
    straight = [layer for layers in cut for layer in layers] == list(range(plan.layers))
    return tuple(stages) if straight and all(len(set(s.ranks)) == len(s.ranks) for s in stages) else ()


def longest_run(kinds: Sequence[str]) -> tuple[int, ...]:
    """The blocks of swapped stages: the first longest run of layers of one kind. Empty if no adjacent layers match.

    A kind identifies the names, shapes and dtypes of a layer's tensors. Such blocks can run in each other's
    place. The layers before and after them, the *edges*, are not.
    """
    listed = [layer for layer, kind in enumerate(kinds) if kind != NO_STATE]
    runs = [tuple(run) for _, run in groupby(listed, key=lambda layer: kinds[layer])]
    longest: tuple[int, ...] = max(runs, key=len, default=())
    return longest if len(longest) > 1 else ()
