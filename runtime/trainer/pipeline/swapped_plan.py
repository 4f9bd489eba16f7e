"""The CheckFree+ plan: every second microbatch visits the first two and the last two stages in reverse. No I/O.

    even microbatches   E S1 ▸ S2 ▸ S3 ▸ ... ▸ S(s-1) ▸ Ss H       E, H: the layers before and after the blocks,
    odd microbatches    E ▸ S2 ▸ S1 ▸ S3 ▸ ... ▸ Ss ▸ S(s-1) ▸ H   which stay on the first and the last rank
    shadows             E on the rank of S2, H on the rank of S(s-1)

S2 thus learns the role of S1, and S(s-1) that of Ss, so a lost end stage can be replaced by a copy of its partner. No
other stage learns the roles of E and H, so the partners hold shadow copies of them. Alternating the two orders
(swapped_schedule.py) takes less time than switching once in the middle of a step. Validation runs a plain chain.

Invariants:

- Layers are on the same ranks as in a chain with the same split. Only the visiting order and the shadows differ.
- Swapping depends on a microbatch's number in the step, so the same microbatches are swapped in every layout.
"""

from collections.abc import Sequence

from holdfast.proto.errors import ConfigError
from holdfast.proto.planning.plan import Hop, Path, Plan, ScheduleKind, Shadow
from holdfast.proto.planning.planner import grid_plan, partition
from holdfast.proto.recovery.neighbours import STAGES_MIN


def swapped_plan(
    *,
    layers: int,
    blocks: Sequence[int],
    stages: int,
    replicas: int,
    microbatches: int,
    schedule: ScheduleKind = "1f1b",
    split: Sequence[int] | None = None,
    shadows: bool = False,
) -> Plan:
    """Return the swapped plan for `replicas` pipelines. Blocks are spread evenly unless `split` is passed."""
    _check(stages, blocks, microbatches // max(replicas, 1))
    begin, end = blocks[0], blocks[-1] + 1
    split = swap_split(layers, blocks, stages, split)
    chain = grid_plan(
        layers=layers, stages=stages, replicas=replicas, microbatches=microbatches, schedule=schedule, split=split
    )
    hops = chain.paths[0].hops
    if hops[0].layers[-1] < begin or hops[1].layers[0] < begin:
        raise ConfigError(f"swapped stages: the first stage needs layers {begin - 1} and {begin}", split=split)
    if hops[-1].layers[0] >= end or hops[-2].layers[-1] >= end:
        raise ConfigError(f"swapped stages: the last stage needs layers {end - 1} and {end}", split=split)
    ways = {path: _swapped(path, begin, end) for path in dict.fromkeys(chain.paths)}
    kept: tuple[Shadow, ...] = ()
    if shadows:
        kept = tuple(
            Shadow(layer, rank)
            for path in ways
            for rank, edge in ((path.hops[1].rank, range(begin)), (path.hops[-2].rank, range(end, layers)))
            for layer in edge
        )
    paths = tuple(ways[path] if number % 2 else path for number, path in enumerate(chain.paths))
    return Plan(chain.world_size, layers, paths, schedule, kept)


def alone(plan: Plan) -> Plan:
    """Return a single-rank plan with the same layer order for each microbatch. It is the bit-exact reference."""
    paths = {
        path: Path((Hop(0, tuple(layer for hop in path.hops for layer in hop.layers)),))
        for path in dict.fromkeys(plan.paths)
    }
    return Plan(1, plan.layers, tuple(paths[path] for path in plan.paths), plan.schedule)


def swap_costs(layers: int, blocks: Sequence[int]) -> tuple[float, ...]:
    """Estimate layer costs in advance: 1 for a block, and 0 for other layers so that they fit anywhere."""
    alike = set(blocks)
    return tuple(1.0 if layer in alike else 0.0 for layer in range(layers))


def swap_split(layers: int, blocks: Sequence[int], stages: int, split: Sequence[int] | None = None) -> tuple[int, ...]:
    """Return the layers per stage: `split`, or else equal shares of the blocks, with the other layers at the ends."""
    if split is not None:
        return tuple(split)
    begin, end = blocks[0], blocks[-1] + 1
    cuts = partition(swap_costs(layers, blocks)[begin:end], stages)
    sizes = [high - low for low, high in cuts]
    sizes[0] += begin
    sizes[-1] += layers - end
    return tuple(sizes)


def _check(stages: int, blocks: Sequence[int], each: int) -> None:
    if stages < STAGES_MIN:
        raise ConfigError(f"swapped stages: {STAGES_MIN} stages are needed (two at each end), got {stages}")
    if len(blocks) < stages:
        raise ConfigError(
            f"swapped stages: {stages} stages need at least as many consecutive layers with identical tensor names, "
            f"shapes and dtypes, but the model has {len(blocks)}"
        )
    if each < 2:
        raise ConfigError("swapped stages: every replica needs 2 microbatches per step, one for each order")


def _swapped(path: Path, begin: int, end: int) -> Path:
    """Return the swapped version of a chain whose blocks are layers begin..end-1."""
    first, second, *inner, before, last = path.hops
    hops = (
        Hop(first.rank, tuple(layer for layer in first.layers if layer < begin)),
        second,
        Hop(first.rank, tuple(layer for layer in first.layers if layer >= begin)),
        *inner,
        Hop(last.rank, tuple(layer for layer in last.layers if layer < end)),
        before,
        Hop(last.rank, tuple(layer for layer in last.layers if layer >= end)),
    )
    return Path(tuple(hop for hop in hops if hop.layers))
