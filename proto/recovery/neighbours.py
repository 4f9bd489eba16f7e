"""Plans how to rebuild a lost stage from its neighbours (CheckFree): the source of each layer. No I/O.

    layers   0 | 1 2 | 3 4 | 5 6 | 7        edges: 0 and 7;  blocks: 1..6, one family (kinds.py)
    stages        S1    S2    S3            S2 lost, even:   3 = (w1*1 + w3*5)/(w1+w3),  4 = (w1*2 + w3*6)/(w1+w3)
                                            S1 lost:         1 = copy of 3,  2 = copy of 4
                                            uneven, or a neighbour is lost too: by depth, between nearest live layers
    swapped stages (CheckFree+)             S1 and S2, and the last two, are copied from each other (swapped_plan.py)

    plan_rebuild(layout, rank, live, norms) ──▶ Copy | Average per layer, carried out by the runtime

Each family of a hybrid model is rebuilt as if it were the only one. Blocks with the lost one's role are preferred.

The method is from "All is Not Lost: LLM Recovery without Checkpoints" (Blagoev et al., 2025). The weight w is the norm
of a stage's last gradient, so the less converged neighbour contributes more. A layer that any live
rank hosts is copied from there with its optimizer state, which is exact. Everything else is an approximation.
Invariants:

* Only live ranks are sources, and every rank that hosts a layer gets the same recipe for it.
* The same arguments give the same recipes.
* A weight is never 0, so neither is a sum of weights.
"""

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from itertools import groupby
from typing import Final, Literal

from ..errors import ConfigError
from ..planning.plan import NO_STATE
from .kinds import SLICED, Kind, families_of

FLOOR: Final = 1e-4
"""Added to every weight, so that a stage whose gradient is 0 still contributes a little."""
STAGES_MIN: Final = 4
"""The fewest stages that can be swapped. With fewer, one stage would be in both pairs."""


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
    """The recipes for a rank's layers. The layers in `missing` have a tensor without a source on the live ranks."""

    recipes: tuple[Recipe, ...]
    missing: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class LayerLayout:
    """The kind and the hosting ranks of each layer."""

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

    def segments(self, blocks: Sequence[int]) -> list[tuple[int, ...]]:
        """Group blocks by the ranks that host them: one segment per stage, or per chunk with interleaving."""
        return [tuple(run) for _, run in groupby(blocks, key=lambda layer: self.holders[layer])]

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
    swapped: Sequence[int] = (),
    layers: Collection[int] | None = None,
) -> RebuildPlan:
    """Plan how the lost `rank` gets its layers from the `live` ranks.

    `norms` maps each layer to the norm of its last gradient. A stage without one counts as the average of the others.
    `swapped` lists the blocks of a plan with swapped stages. If `layers` names those that the rank is to host, it may
    itself be live, with other layers.
    """
    if layers is None:
        layers = layout.hosted(rank)
        live = {*live} - {rank}
    planner = _Planner(layout, frozenset(live), norms, options or NeighbourOptions(), swapped)
    return planner.plan(rank, [layer for layer in sorted(layers) if layout.kinds[layer] != NO_STATE])


def start_warning(mode: str, layout: LayerLayout, stages: Mapping[int, int]) -> str:
    """Name the stages that could not be rebuilt if only their ranks were lost. `stages` maps ranks to their numbers."""
    found = []
    for stage, rank in sorted({stage: rank for rank, stage in stages.items()}.items()):
        live = [other for other in stages if stages[other] != stage]
        if missing := plan_rebuild(layout, rank, live, {}).missing:
            found.append(f"stage {stage} ({named_layers(missing)})")
    if not found:
        return ""
    return (
        f"--recovery {mode} cannot rebuild {', '.join(found)} from neighbours: no other stage has such layers. If "
        f"no copy of such a stage is left, all ranks return to a checkpoint; without --checkpoint-dir, the job may end"
    )


def named_layers(layers: Sequence[int]) -> str:
    """List layers for the operator."""
    return f"layer{'s' if len(layers) > 1 else ''} {', '.join(map(str, layers))}"


@dataclass(eq=False)
class _Planner:
    """The state of one call of `plan_rebuild`."""

    layout: LayerLayout
    live: frozenset[int]
    norms: Mapping[int, float]
    options: NeighbourOptions
    swapped: Sequence[int]

    def __post_init__(self) -> None:
        self._kinds = [Kind.parse(kind) for kind in self.layout.kinds]
        self._families = families_of(self.layout.kinds)

    def plan(self, rank: int, layers: Sequence[int]) -> RebuildPlan:
        recipes: list[Recipe] = []
        missing: list[int] = []
        for layer in layers:
            holder = rank if rank in self.live and rank in self.layout.holders[layer] else self._holder(layer)
            recipe = self._estimate(layer) if holder is None else Copy(layer, layer, holder, exact=True)
            if recipe is not None:
                recipes.append(recipe)
            if recipe is None or not self._has_extras(recipe):
                missing.append(layer)
        return RebuildPlan(tuple(recipes), tuple(missing))

    def _has_extras(self, recipe: Recipe) -> bool:
        """Whether a source also uses the tensors that the layer has outside its block, if there are any."""
        sources = [recipe.from_layer] if isinstance(recipe, Copy) else [term.layer for term in recipe.terms]
        return self._kinds[recipe.layer].extras in ("", *(self._kinds[source].extras for source in sources))

    def _holder(self, layer: int) -> int | None:
        return min((rank for rank in self.layout.holders[layer] if rank in self.live), default=None)

    def _source(self, layer: int) -> int:
        holder = self._holder(layer)
        assert holder is not None
        return holder

    def _relatives(self, layer: int) -> Sequence[int]:
        """The blocks of a layer's family and role, or the entire family if no live rank has a block of that role.

        Settings that only one block has, such as a flag on the last one, are no role: that block fits every role.
        """
        family, own = self._families[layer], self._kinds[layer].role
        roles = {other: self._kinds[other].role for other in family}
        if not any(role == own and self._holder(other) is not None for other, role in roles.items()):
            return family
        counts = Counter(roles.values())
        return [other for other, role in roles.items() if role == own or counts[role] == 1]

    def _estimate(self, layer: int) -> Recipe | None:
        """Rebuild a block that no live rank hosts from the nearest live stages on either side that have relatives."""
        blocks = self._relatives(layer)
        segments = self.layout.segments(blocks)
        index, mine = next((index, segment) for index, segment in enumerate(segments) if layer in segment)
        if theirs := [other for other in self._partners(layer) if other in blocks]:
            return self._copy(layer, mine, theirs)
        there = [i for i, segment in enumerate(segments) if self._holder(segment[0]) is not None]
        if not there:
            return None
        if index < there[0]:
            return self._copy(layer, mine, segments[there[0]][: len(mine)])
        if index > there[-1]:
            return self._copy(layer, mine, segments[there[-1]][-len(mine) :])
        left = max(i for i in there if i < index)
        right = min(i for i in there if i > index)
        before, after = segments[left], segments[right]
        weights = self._weights(before, after)
        beside = (left, right) == (index - 1, index + 1)
        if beside and len(before) == len(mine) == len(after):
            j = mine.index(layer)
            return self._average(layer, ((before[j], weights[0]), (after[j], weights[1])))
        # The nearer block counts more. With one block per stage, this is the average.
        start, end = blocks.index(before[-1]), blocks.index(after[0])
        share = (blocks.index(layer) - start) / (end - start)
        return self._average(layer, ((before[-1], weights[0] * (1 - share)), (after[0], weights[1] * share)))

    def _partners(self, layer: int) -> Sequence[int]:
        """The live blocks of the stage that swaps with the layer's, if the layer is to be copied from them."""
        stages = self.layout.segments(self.swapped) if self.options.partners == "copy" else []
        for stage, blocks in enumerate(stages):
            if layer in blocks and (other := partner(stage, len(stages))) is not None:
                return [block for block in stages[other] if self._holder(block) is not None]
        return ()

    def _copy(self, layer: int, mine: Sequence[int], theirs: Sequence[int]) -> Copy:
        """Copy block j from block j, or from the block at the same relative depth if the stages differ in length."""
        other = theirs[mine.index(layer) * len(theirs) // len(mine)]
        return Copy(layer, other, self._source(other), exact=False)

    def _average(self, layer: int, terms: Sequence[tuple[int, float]]) -> Average:
        return Average(layer, tuple(Addend(other, self._source(other), weight) for other, weight in terms))

    def _weights(self, before: Sequence[int], after: Sequence[int]) -> tuple[float, float]:
        found = [self._norm(before), self._norm(after)]
        known = [norm for norm in found if norm is not None]
        default = sum(known) / len(known) if known else 1.0
        first, second = (self.options.weight(default if norm is None else norm) for norm in found)
        return first, second

    def _norm(self, blocks: Sequence[int]) -> float | None:
        """The gradient norm of a stage's blocks, or None if it is unknown."""
        norms = [self.norms.get(layer) for layer in blocks]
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
