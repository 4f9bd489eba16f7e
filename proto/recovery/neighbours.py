"""Plans how to rebuild a lost stage from its neighbours (CheckFree): the source of each layer. No I/O.

    layers   0 | 1 2 | 3 4 | 5 6 | 7        edges: 0 and 7;  blocks: 1..6, the longest run of layers of one kind
    stages        S1    S2    S3            S2 lost, even:   3 = (w1*1 + w3*5)/(w1+w3),  4 = (w1*2 + w3*6)/(w1+w3)
                                            S1 lost:         1 = copy of 3,  2 = copy of 4
                                            uneven, or a neighbour is lost too: by depth, between nearest live layers
    swapped stages (CheckFree+)             S1 and S2, and the last two, are copied from each other (pipeline/swap.py)

    plan_rebuild(layout, rank, live, norms) ──▶ Copy | Average per layer, carried out by the runtime

The method is from "All is Not Lost: LLM Recovery without Checkpoints" (Blagoev et al., 2025). The weight w is the norm
of a stage's last gradient, so the less converged neighbour contributes more. A layer that any live
rank hosts is copied from there with its optimizer state, which is exact. Everything else is an approximation.
Invariants:

* Only live ranks are sources, and every rank that hosts a layer gets the same recipe for it.
* The same arguments give the same recipes.
* A weight is never 0, so neither is a sum of weights.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from itertools import groupby
from typing import Final, Literal

from ..errors import ConfigError
from ..planning.plan import NO_STATE, longest_run

FLOOR: Final = 1e-4
"""Added to every weight, so that a stage whose gradient is 0 still contributes a little."""
STAGES_MIN: Final = 4
"""The fewest stages that can be swapped. With fewer, one stage would be in both pairs."""
SLICED: Final = "+sliced"
FROZEN: Final = "+frozen"
"""Marks in the kind of a layer that has such weights."""


@dataclass(frozen=True, slots=True, kw_only=True)
class NeighbourOptions:
    """Settings for rebuilding a lost stage. Except for `rebuild`, the defaults are the CheckFree paper's.

    Args:
        exponent: A neighbour's weight is its gradient norm raised to this power, from 0 to 2.
        clip: Whether the norm is taken "after" or "before" gradient clipping.
        lr_factor: Multiplies the learning rate of a rebuilt stage. It does not compound if the stage is lost again.
        lr_decay_steps: Number of steps over which that factor returns to 1. With None, it is permanent.
        partners: With swapped stages, whether the second and the second-to-last stage are rebuilt as a "copy" of the
            stage that they swap with, or as an "average" like the middle stages.
        rebuild: The weights of a lost stage. "average" is the paper's method. "older" takes the stage's own weights
            from the newest checkpoint, or else as the script built them. "best" tries both on the current batch, and
            keeps the average unless the older weights are clearly better.

    Raises:
        ConfigError: A value is out of range.
    """

    exponent: float = 1.0
    clip: Literal["after", "before"] = "after"
    lr_factor: float = 1.1
    lr_decay_steps: int | None = None
    partners: Literal["copy", "average"] = "copy"
    rebuild: Literal["best", "average", "older"] = "best"

    def __post_init__(self) -> None:
        if not 0 <= self.exponent <= 2:
            raise ConfigError(f"neighbours: exponent must be from 0 to 2, got {self.exponent}")
        if self.clip not in ("after", "before"):
            raise ConfigError(f"neighbours: clip must be 'after' or 'before', got {self.clip!r}")
        if not self.lr_factor > 0:
            raise ConfigError(f"neighbours: lr_factor must be above 0, got {self.lr_factor}")
        if self.lr_decay_steps is not None and self.lr_decay_steps < 1:
            raise ConfigError(f"neighbours: lr_decay_steps must be at least 1, got {self.lr_decay_steps}")
        if self.partners not in ("copy", "average"):
            raise ConfigError(f"neighbours: partners must be 'copy' or 'average', got {self.partners!r}")
        if self.rebuild not in ("best", "average", "older"):
            raise ConfigError(f"neighbours: rebuild must be 'best', 'average' or 'older', got {self.rebuild!r}")

    def factor(self, steps: int) -> float:
        """Return the learning rate multiplier when `steps` steps have passed since the rebuild."""
        if self.lr_decay_steps is None:
            return self.lr_factor
        return 1.0 + (self.lr_factor - 1.0) * max(0.0, 1.0 - steps / self.lr_decay_steps)

    def weight(self, norm: float) -> float:
        """Return the weight of a stage whose last gradient had this norm."""
        return float(norm**self.exponent) + FLOOR


@dataclass(frozen=True, slots=True)
class Copy:
    """`layer` is copied from `from_layer` on `from_rank`. If `exact`, it is the same one, with its optimizer state."""

    layer: int
    from_layer: int
    from_rank: int
    exact: bool


@dataclass(frozen=True, slots=True)
class Addend:
    """One term of an average: `layer` on `rank`, times `weight`."""

    layer: int
    rank: int
    weight: float


@dataclass(frozen=True, slots=True)
class Average:
    """`layer` becomes the sum of its terms, divided by the sum of their weights."""

    layer: int
    terms: tuple[Addend, ...]


Recipe = Copy | Average


@dataclass(frozen=True, slots=True)
class RebuildPlan:
    """The recipes for a rank's layers. The layers in `missing` have no source among the live ranks."""

    recipes: tuple[Recipe, ...]
    missing: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class LayerLayout:
    """The kind and the hosting ranks of each layer. Layers of one kind have tensors of the same names and shapes."""

    kinds: tuple[str, ...]
    holders: tuple[tuple[int, ...], ...]

    @staticmethod
    def of(
        kinds: Mapping[int, str], live: Mapping[int, Collection[int]], hosted: Mapping[int, Collection[int]]
    ) -> LayerLayout:
        """Combine the layers that the `live` ranks have with those that the other ranks are to host."""
        layers = range(max(kinds, default=-1) + 1)
        ranks: dict[int, list[int]] = {}
        for rank, own in sorted({**hosted, **live}.items()):
            for layer in own:
                ranks.setdefault(layer, []).append(rank)
        holders = tuple(tuple(ranks.get(layer, ())) for layer in layers)
        return LayerLayout(tuple(kinds.get(layer, NO_STATE) for layer in layers), holders)

    def seen_by(self, rank: int, degree: int) -> LayerLayout:
        """Leave out the holders that have other slices than `rank`, in tensor-parallel groups of `degree` ranks."""
        holders = (
            tuple(other for other in ranks if SLICED not in kind or other % degree == rank % degree)
            for kind, ranks in zip(self.kinds, self.holders, strict=True)
        )
        return LayerLayout(self.kinds, tuple(holders)) if degree > 1 else self

    @property
    def blocks(self) -> tuple[int, ...]:
        """The longest run of layers of one kind."""
        return longest_run(self.kinds)

    @property
    def segments(self) -> tuple[tuple[int, ...], ...]:
        """The blocks, grouped by the ranks that host them: one segment per stage, or per chunk with interleaving."""
        return tuple(tuple(run) for _, run in groupby(self.blocks, key=lambda layer: self.holders[layer]))

    def hosted(self, rank: int) -> tuple[int, ...]:
        """The layers with state that `rank` hosts."""
        return tuple(u for u, ranks in enumerate(self.holders) if rank in ranks and self.kinds[u] != NO_STATE)


def plan_rebuild(
    layout: LayerLayout,
    rank: int,
    live: Collection[int],
    norms: Mapping[int, float],
    options: NeighbourOptions | None = None,
    *,
    swapped: bool = False,
    layers: Collection[int] | None = None,
) -> RebuildPlan:
    """Plan how the lost `rank` gets its layers from the `live` ranks.

    `norms` maps each layer to the norm of its last gradient. A stage without one counts as the average of the others.
    If `layers` names those that the rank is to host, it may itself be live, with other layers.
    """
    if layers is None:
        layers = layout.hosted(rank)
        live = {*live} - {rank}
    planner = _Planner(layout, frozenset(live), norms, options or NeighbourOptions(), swapped)
    return planner.plan(rank, [layer for layer in sorted(layers) if layout.kinds[layer] != NO_STATE])


@dataclass(eq=False)
class _Planner:
    """The state of one call of `plan_rebuild`."""

    layout: LayerLayout
    live: frozenset[int]
    norms: Mapping[int, float]
    options: NeighbourOptions
    swapped: bool

    def __post_init__(self) -> None:
        self._segments = self.layout.segments
        self._depth = {layer: depth for depth, layer in enumerate(self.layout.blocks)}
        self._there = [self._holder(segment[0]) is not None for segment in self._segments]

    def plan(self, rank: int, layers: Sequence[int]) -> RebuildPlan:
        recipes: dict[int, Recipe] = {}
        for layer in layers:
            holder = rank if rank in self.live and rank in self.layout.holders[layer] else self._holder(layer)
            if holder is not None:
                recipes[layer] = Copy(layer, layer, holder, exact=True)
        for index, segment in enumerate(self._segments):
            if not self._there[index] and not {*segment}.isdisjoint(layers):
                recipes |= {recipe.layer: recipe for recipe in self._segment(index) if recipe.layer in layers}
        missing = tuple(layer for layer in layers if layer not in recipes)
        return RebuildPlan(tuple(recipes[layer] for layer in sorted(recipes)), missing)

    def _holder(self, layer: int) -> int | None:
        return min((rank for rank in self.layout.holders[layer] if rank in self.live), default=None)

    def _source(self, layer: int) -> int:
        holder = self._holder(layer)
        assert holder is not None
        return holder

    def _segment(self, index: int) -> list[Recipe]:
        """Rebuild a stage that no live rank hosts from the nearest live stages on either side."""
        mine = self._segments[index]
        other = partner(index, len(self._segments)) if self.swapped and self.options.partners == "copy" else None
        if other is not None and self._there[other]:
            return self._copies(mine, self._segments[other])
        left = max((i for i in range(index) if self._there[i]), default=None)
        right = min((i for i in range(index + 1, len(self._segments)) if self._there[i]), default=None)
        if left is None and right is None:
            return []
        if left is None or right is None:
            return self._copies(mine, self._segments[left if right is None else right])  # type: ignore[index]
        weights = self._weights(left, right)
        before, after = self._segments[left], self._segments[right]
        beside = (left, right) == (index - 1, index + 1)
        if beside and len(before) == len(mine) == len(after):
            pairs = zip(mine, before, after, strict=True)
            return [self._average(layer, ((a, weights[0]), (b, weights[1]))) for layer, a, b in pairs]
        return self._interpolated(mine, before[-1], after[0], weights)

    def _copies(self, mine: Sequence[int], theirs: Sequence[int]) -> list[Recipe]:
        """Copy layer j from layer j, or from the layer at the same relative depth if the stages differ in length."""
        pairs = [(layer, theirs[j * len(theirs) // len(mine)]) for j, layer in enumerate(mine)]
        return [Copy(layer, other, self._source(other), exact=False) for layer, other in pairs]

    def _interpolated(self, mine: Sequence[int], below: int, above: int, weights: tuple[float, float]) -> list[Recipe]:
        """Interpolate by depth, so that the nearer layer counts more. With one layer per stage, this is the average."""
        start, end = self._depth[below], self._depth[above]
        recipes: list[Recipe] = []
        for layer in mine:
            share = (self._depth[layer] - start) / (end - start)
            recipes.append(self._average(layer, ((below, weights[0] * (1 - share)), (above, weights[1] * share))))
        return recipes

    def _average(self, layer: int, terms: Sequence[tuple[int, float]]) -> Average:
        return Average(layer, tuple(Addend(other, self._source(other), weight) for other, weight in terms))

    def _weights(self, left: int, right: int) -> tuple[float, float]:
        found = [self._norm(index) for index in (left, right)]
        known = [norm for norm in found if norm is not None]
        default = sum(known) / len(known) if known else 1.0
        first, second = (self.options.weight(default if norm is None else norm) for norm in found)
        return first, second

    def _norm(self, index: int) -> float | None:
        """The gradient norm of a stage's blocks, or None if it is unknown."""
        norms = [self.norms.get(layer) for layer in self._segments[index]]
        if any(norm is None for norm in norms):
            return None
        return float(sum(norm**2 for norm in norms if norm is not None) ** 0.5)


def partner(stage: int, stages: int) -> int | None:
    """The stage that `stage` swaps with, numbered from 0; None for the middle stages."""
    pairs = {0: 1, 1: 0, stages - 1: stages - 2, stages - 2: stages - 1}
    return pairs.get(stage) if stages >= STAGES_MIN else None


def describe(recipes: Sequence[Recipe]) -> str:
    """Summarize for the operator which ranks supplied the layers, with their shares of an average."""
    parts: list[str] = []
    for recipe in recipes:
        if isinstance(recipe, Average):
            total = sum(term.weight for term in recipe.terms)
            shares = " and ".join(f"{term.weight / total:.3f} of rank {term.rank}" for term in recipe.terms)
            parts.append(f"averaged from {shares}")
        elif recipe.exact:
            parts.append(f"layer {recipe.layer} taken from rank {recipe.from_rank}")
        else:
            parts.append(f"copied from rank {recipe.from_rank}")
    return ", ".join(dict.fromkeys(parts))
