"""Brute-force reference implementations that tests compare the real algorithms with."""

from collections.abc import Collection, Iterator
from itertools import combinations, pairwise, product

from holdfast.ckpt.parity.placement.redundancy import Placement
from holdfast.proto.planning.plan import Stage
from holdfast.proto.planning.planner import share


def lost_slots(placement: Placement, lost_hosts: Collection[int]) -> tuple[int, ...]:
    """Return the slots of lost hosts that cannot be rebuilt from parity, in ascending order."""
    gone = frozenset(lost_hosts)
    host_of = {slot.slot: slot.host for slot in placement.slots}
    absent = {slot for slot, host in host_of.items() if host in gone}
    if not placement.stripes:
        return tuple(sorted(absent))
    dead: set[int] = set()
    for stripe in placement.stripes:
        touched = {chunk.slot for chunk in stripe.data} & absent
        if touched and len(touched) + sum(host in gone for host in stripe.parity) > placement.m:
            dead |= touched
    return tuple(sorted(dead))


def every_plan(full: tuple[Stage, ...], members: frozenset[int]) -> Iterator[tuple[Stage, ...]]:
    """Yield every layer partition for every assignment of ranks to stages, with microbatches shared evenly."""
    layers, microbatches = sum(stage.layers for stage in full), sum(full[0].microbatches)
    for stages in range(1, min(layers, len(members)) + 1):
        cuts = [tuple(pairwise((0, *cut, layers))) for cut in combinations(range(1, layers), stages - 1)]
        for places in product(range(stages), repeat=len(members)):
            groups = [
                tuple(rank for rank, at in zip(sorted(members), places, strict=True) if at == stage)[:microbatches]
                for stage in range(stages)
            ]
            if all(groups):
                dealt = [tuple(len(block) for block in share(microbatches, len(group))) for group in groups]
                for cut in cuts:
                    parts = zip(cut, groups, dealt, strict=True)
                    yield tuple(Stage(end - begin, group, counts) for (begin, end), group, counts in parts)
