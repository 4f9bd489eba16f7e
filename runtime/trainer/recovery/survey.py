"""Finds out what the live ranks have, and plans an inexact recovery from that. rebuild.py carries it out.

A rank that had the current state is a source, even if a repartition gives it other layers and so makes it a receiver
too. Invariant: the plan is the same on all ranks, so senders and receivers agree without negotiation.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass, replace
from statistics import fmean
from typing import Any

from holdfast.proto.messages.rank import Form
from holdfast.proto.recovery.fallback import INEXACT
from holdfast.proto.recovery.known import layer_of, plan_routes
from holdfast.proto.recovery.neighbours import Average, Copy, LayerLayout, Recipe, plan_rebuild

from ...base.state.owner import MODEL_STATES, Entry
from ..comm.group import Group, allgather_json
from ..engine import Engine
from ..layers.tied_weights import join_ties
from ..parameters.slicing import slicing_of
from .progress import progress_of


@dataclass(frozen=True, slots=True)
class Survivor:
    """The state that a rank had at the resume step, before any repartition."""

    entries: list[Entry]
    weights: list[Entry]
    """The weights and buffers, without ZeRO's sharding."""
    metadata: Mapping[str, Any]
    progress: Mapping[str, Any]
    report: Mapping[str, Any]

    @staticmethod
    def of(engine: Engine, *, moves: bool, is_partial: bool) -> Survivor:
        """If the rank `moves` to other layers, its tensors are copied to host memory.

        `is_partial` means that the last update is incomplete, so that only the weights are usable.
        """

        def retained(entries: list[Entry]) -> list[Entry]:
            return [replace(e, tensor=e.tensor.to("cpu", copy=True)) for e in entries] if moves else entries

        state = engine.state
        entries = retained(state.entries())
        weights = [entry for entry in entries if entry.state in MODEL_STATES]
        sharers: dict[int, tuple[int, ...]] = dict.fromkeys(state.modules, (engine.rank,))
        if state.shards is not None:
            weights = retained([entry for entry in state.entries(gathered=True) if entry.state in MODEL_STATES])
            sharers |= {layer: cut.holders for (layer, _), cut in state.shards.cuts.items()}
        last = [engine.report.loss] if engine.report is not None and math.isfinite(engine.report.loss) else []
        report = {
            "sharers": [*sharers.items()],
            "norms": [*engine.lossy.norms.items()],
            "partial": is_partial,
            "trains": state.optimizer is not None,
            "recent": [*engine.lossy.recent] or last,
        }
        metadata = engine.metadata()
        return Survivor(entries, weights, metadata, progress_of(metadata, engine.lossy.initial), report)


class Survey:
    """The plan of one inexact recovery."""

    def __init__(self, engine: Engine, group: Group, formed: Form, survivor: Survivor | None) -> None:
        """Collective. Raises Fenced or PeerLost."""
        self.takers = sorted(rank for rank, source in formed.sources.items() if source.kind in INEXACT)
        rows = allgather_json(group, _row(engine, survivor, takes=engine.rank in self.takers))
        self._live = {rank: row["survivor"] for rank, row in sorted(rows.items()) if row["survivor"]}
        self._sharers: dict[int, dict[int, list[int]]] = {r: dict(row["sharers"]) for r, row in self._live.items()}
        """Live rank -> each layer that it had -> the ranks that together had the layer's optimizer state."""
        self.complete = {rank for rank, row in self._live.items() if not row["partial"]}
        """The live ranks that have completed the last update."""
        self._hosted = {rank: [layer for layer, _ in row["kinds"]] for rank, row in rows.items()}
        self._degree = engine.tensor_group.degree
        self.recent: list[float] = max((row["recent"] for row in self._live.values()), key=len)
        """The losses of the latest steps."""
        places = ([(layer, path) for layer, path in tie] for row in rows.values() for tie in row["ties"])
        self.ties = [tie.names for tie in join_ties(places)]
        kinds = {layer: kind for row in rows.values() for layer, kind in row["kinds"]}
        layout = LayerLayout.of(kinds, self._sharers, self._hosted)
        norms = self._norms()
        self.recipes: dict[int, tuple[Recipe, ...]] = dict.fromkeys(self.takers, ())
        self.rebuilt: set[int] = set()
        """The layers with estimated weights."""
        for rank in (rank for rank in self.takers if formed.sources[rank].kind == "neighbours"):
            plan = plan_rebuild(
                layout.seen_by(rank, self._degree),
                rank,
                self._live,
                norms,
                engine.config.neighbours,
                swapped=engine.layout.blocks,
                layers=self._hosted[rank],
            )
            self.recipes[rank] = plan.recipes
            self.rebuilt |= {*plan.missing, *(recipe.layer for recipe in plan.recipes)} - self.copied(rank)
        self.inexact = {rank: _outside(rows[rank]["names"], self.copied(rank)) for rank in self.takers}
        """Rank -> the tensors of which no recipe gives it the current value."""
        sliced = {name for row in rows.values() for name in row["sliced"]}
        self.restarted = self._restarted(rows, sliced)
        """The parameters that have lost a part of their optimizer state. All ranks discard the rest."""
        holders = [[rank for rank in rows if layer in self._hosted[rank]] for layer in range(engine.plan.layers)]
        # After an interrupted all-gather, the copies of a weight may have a lost shard from different steps.
        shadowed = {shadow.layer for shadow in engine.plan.shadows}
        partial = {layer for rank in self._live.keys() - self.complete for layer in self._sharers[rank]}
        tied = {name for names in self.ties for name in names}
        unsure = [name for name in self.restarted if name in tied or layer_of(name) in shadowed | partial]
        self.routes = plan_routes(
            formed.sources, holders, self.ties, self.inexact, unsure=unsure, sliced=sliced, degree=self._degree
        )

    def _norms(self) -> dict[int, float]:
        """The gradient norm of each layer. Ranks that have a part of a gradient have each estimated it from that."""
        estimates: dict[int, set[float]] = {}
        for layer, norm in (pair for row in self._live.values() for pair in row["norms"]):
            estimates.setdefault(layer, set()).add(norm)
        return {layer: math.sqrt(fmean(norm * norm for norm in norms)) for layer, norms in estimates.items()}

    def _restarted(self, rows: Mapping[int, Any], sliced: set[str]) -> set[str]:
        lost = {name for rank in self.takers for name in _outside(rows[rank]["names"], {*self.intact(rank)})}
        was_sharded = any(len(ranks) > 1 for sharers in self._sharers.values() for ranks in sharers.values())
        if self.complete == self._live.keys() and not was_sharded and not any(row["sharded"] for row in rows.values()):
            lost &= sliced
        return lost.union(*(names for names in self.ties if not lost.isdisjoint(names)))

    def copied(self, rank: int) -> set[int]:
        """The layers of `rank` whose weights a live rank has."""
        return {recipe.layer for recipe in self.recipes[rank] if isinstance(recipe, Copy) and recipe.exact}

    def intact(self, rank: int) -> dict[int, list[int]]:
        """The layers of `rank` of which live ranks also have all optimizer state, each with those ranks."""
        copies = [recipe for recipe in self.recipes[rank] if isinstance(recipe, Copy) and recipe.exact]
        sharers = {copy.layer: self._sharers[copy.from_rank][copy.layer] for copy in copies}
        return {layer: ranks for layer, ranks in sharers.items() if self.complete >= {*ranks}}

    def weights_for(self, rank: int) -> dict[int, set[int]]:
        """Live rank -> the layers of which it sends only the weights to `rank`."""
        found: dict[int, set[int]] = {}
        intact = self.intact(rank)
        for recipe in self.recipes[rank]:
            if isinstance(recipe, Average):
                for term in recipe.terms:
                    found.setdefault(term.rank, set()).add(term.layer)
            elif recipe.layer not in intact:
                found.setdefault(recipe.from_rank, set()).add(recipe.from_layer)
        return found

    def sources(self, rank: int) -> list[int]:
        """The ranks that send anything to `rank`, beginning with the nearest in the model that has an optimizer."""
        hosted = self._hosted[rank]

        def distance(other: int) -> tuple[bool, bool, int, bool, int]:
            layers = min((abs(ours - theirs) for ours in hosted for theirs in self._sharers[other]), default=0)
            return (
                not self._live[other]["trains"],
                other not in self.complete,
                layers,
                hosted != [*self._sharers[other]],
                other,
            )

        tied = {layer_of(name) for names in self.ties if {*map(layer_of, names)} & {*hosted} for name in names}
        found = {min(self._live, key=distance), *self.weights_for(rank)}.union(*self.intact(rank).values())
        for layer in tied:  # for the settings of its groups
            found.update([other for other in self._live if layer in self._sharers[other]][:1])
        return sorted(found, key=distance)


def _outside(names: list[str], layers: set[int]) -> set[str]:
    return {name for name in names if layer_of(name) not in layers}


def _row(engine: Engine, survivor: Survivor | None, *, takes: bool) -> dict[str, Any]:
    divided = engine.state.weights.items() if takes and engine.tensor_group.degree > 1 else ()
    return {
        "survivor": survivor.report if survivor is not None else None,
        "kinds": [*engine.kinds().items()],
        "ties": [tie.places for tie in engine.ties],
        "names": [entry.name for entry in engine.entries() if takes and entry.state in MODEL_STATES],
        "sliced": [f"{layer}.{path}" for (layer, path), weight in divided if slicing_of(weight)],
        "sharded": engine.state.shards is not None,
    }
