"""Finds the origin of a wrong value in the evidence of all ranks. No I/O.

A NaN spreads along a microbatch's path, then to all replicas and tied weights. Its origin is the first place, in the
order of computation, at which the evidence is wrong.
"""

import math
from collections import defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Final

from holdfast.proto.planning.plan import Hop, Path, Plan

from ..pipeline.evidence import HUGE, Checked, Checksums, Details, Measured

GROSS: Final = 2.0
"""Values that differ by this factor do not differ by rounding."""


@dataclass(frozen=True, slots=True)
class Culprit:
    """Where a wrong value first appeared; -1 for what is unknown."""

    rank: int = -1
    microbatch: int = -1
    layer: int = -1
    operator: str = ""


def differs(one: float, other: float, *, repeatable: bool) -> bool:
    """Whether two results of one computation disagree. Kernels that are not `repeatable` may round differently."""
    if repeatable or not (math.isfinite(one) and math.isfinite(other)):
        return one != other and not (math.isnan(one) and math.isnan(other))
    return abs(one - other) > GROSS * max(1.0, min(abs(one), abs(other)))


def first_difference(
    plan: Plan, wrong: Mapping[int, Checksums], right: Mapping[int, Checksums], *, repeatable: bool
) -> Culprit | None:
    """Compare each rank's checksums of two passes. Returns None if they agree."""
    if (owner := _wrong_experts(wrong, right, repeatable=repeatable)) is not None:
        return owner
    found = [
        (_causal_order(*key[:3]), rank, key)
        for rank, checksums in wrong.items()
        for key, value in checksums.items()
        if key[0] != Checked.EXPERTS and differs(value, right[rank].get(key, value), repeatable=repeatable)
    ]
    if not found:
        return None
    first, rank, (what, microbatch, place, _) = min(found)
    if what <= Checked.BACKWARD and any(order == first and other != rank for order, other, _ in found):
        rank = -1  # The sum over the slices has spread the value through a tensor-parallel group.
    if what <= Checked.BACKWARD:
        layer_ids = plan.paths[microbatch].hops[place].layers
        return Culprit(rank, microbatch, layer_ids[0] if len(layer_ids) == 1 else -1)
    if what > Checked.SHARE and len(plan.workers(place)) > 1:
        return Culprit()  # every replica's share was right, and any of them may have added the shares wrongly
    layers = {key[2] for _, _, key in found if key[0] >= Checked.TIED}.intersection(plan.worked(rank))
    return Culprit(rank, layer=layers.pop() if len(layers) == 1 else -1)


def _wrong_experts(
    wrong: Mapping[int, Checksums], right: Mapping[int, Checksums], *, repeatable: bool
) -> Culprit | None:
    """Find a rank whose experts have returned another result for a microbatch, from the same inputs."""
    for rank, checksums in wrong.items():
        spoiled = set()
        for key in sorted((key for key in checksums if key[0] == Checked.EXPERTS), key=lambda key: key[3]):
            _, microbatch, layer, index = key
            if key not in right[rank] or differs(checksums[key], right[rank][key], repeatable=repeatable):
                if index % 2 and microbatch not in spoiled:
                    return Culprit(rank, microbatch, layer)
                spoiled.add(microbatch)
    return None


def _causal_order(what: int, microbatch: int, place: int) -> tuple[int, int, int]:
    return what, place if what == Checked.FORWARD else -place, microbatch


def first_nonfinite(plan: Plan, details: Details, trigger: str) -> Culprit:
    """Find the first microbatch whose "loss" or "gradient" is not finite, and the first such value on its path."""
    for limit in (math.inf, HUGE):
        results = _results(details, trigger)
        if bad := [microbatch for microbatch, value in results.items() if value >= limit]:
            return next(origin for key, origin in _walk(plan, min(bad)) if details.get(key, 0.0) >= limit)
    return Culprit()


def suspect(plan: Plan, details: Details, trigger: str) -> Culprit:
    """Locate the cause of a result that repeats. For a spike, that is the microbatch with the largest gradient."""
    if trigger != "spike":
        return first_nonfinite(plan, details, trigger)
    results = _results(details, trigger)
    return Culprit(microbatch=max(sorted(results), key=results.__getitem__, default=-1))


def faulty_device(plan: Plan, here: Details, elsewhere: Details, trigger: str, microbatch: int) -> Culprit | None:
    """Return where `microbatch` went wrong under `plan`, if its result was good when other ranks computed it."""
    result, other = (_results(details, trigger).get(microbatch, math.inf) for details in (here, elsewhere))
    if other >= HUGE or result <= GROSS * other:
        return None
    larger = (at for key, at in _walk(plan, microbatch) if here.get(key, 0.0) > GROSS * elsewhere.get(key, math.inf))
    return next(larger, None)


def differing_bits(plan: Plan, one: Details, other: Details) -> list[Culprit]:
    """For each microbatch in which two passes differ, the first such place under `plan`."""
    walks = (_walk(plan, microbatch) for microbatch in range(plan.microbatches))
    found = (
        next((at for key, at in walk if key in one and one[key] != other.get(key, one[key])), None) for walk in walks
    )
    return [at for at in found if at is not None]


def outvoted(plan: Plan, here: Details, elsewhere: Details) -> Culprit | None:
    """The only rank that is part of every disagreement with the rotated plan's pass. It takes three replicas."""
    ours = differing_bits(plan, here, elsewhere)
    theirs = differing_bits(rotated(plan), here, elsewhere)
    ranks = set.intersection(*({one.rank, other.rank} for one, other in zip(ours, theirs, strict=True)))
    return next(at for at in (*ours, *theirs) if at.rank in ranks) if len(ranks) == 1 else None


def _results(details: Details, trigger: str) -> dict[int, float]:
    """Return each microbatch's loss, or the largest element of its gradients."""
    wanted = Measured.LOSS if trigger == "loss" else Measured.WEIGHT_GRADIENT
    results: dict[int, float] = defaultdict(float)
    for (what, microbatch, *_), value in details.items():
        if what == wanted:
            results[microbatch] = max(results[microbatch], value)
    return results


def _walk(plan: Plan, microbatch: int) -> Iterator[tuple[tuple[int, ...], Culprit]]:
    """Yield the keys of a microbatch's details in the order of computation, each with the layer that computes it."""
    route = [Culprit(hop.rank, microbatch, layer) for hop in plan.paths[microbatch].hops for layer in hop.layers]

    def experts(what: Measured, layer: int) -> Iterator[tuple[tuple[int, ...], Culprit]]:
        return (((what, microbatch, layer, rank), Culprit(rank, microbatch, layer)) for rank in plan.workers(layer))

    for at in route:
        yield from experts(Measured.EXPERT_OUTPUT, at.layer)
        yield (Measured.OUTPUT, microbatch, at.layer), at
    yield (Measured.LOSS, microbatch, route[-1].layer), route[-1]
    for at, after in reversed(list(zip(route, [*route[1:], route[-1]], strict=True))):
        yield (Measured.OUTPUT_GRADIENT, microbatch, at.layer), after
        yield from experts(Measured.EXPERT_GRADIENT, at.layer)
        yield (Measured.WEIGHT_GRADIENT, microbatch, at.layer), at


def rotated(plan: Plan) -> Plan:
    """Return the plan in which each rank's microbatches run on the next rank that works on the same layers."""
    replicas: dict[tuple[int, ...], list[int]] = defaultdict(list)
    for rank in range(plan.world_size):
        replicas[plan.worked(rank)].append(rank)
    after = {rank: ranks[(index + 1) % len(ranks)] for ranks in replicas.values() for index, rank in enumerate(ranks)}
    paths = (Path(tuple(Hop(after[hop.rank], hop.layers) for hop in path.hops)) for path in plan.paths)
    return replace(plan, paths=tuple(paths))
