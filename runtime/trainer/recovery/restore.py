"""Restores each rank's state at the start of a generation, exactly or, where permitted, approximately.

1. Roll forward: ranks that missed the end of the last barrier receive its result and apply the step.
2. Exact sources: each rank uses its own memory, a snapshot, parity, a checkpoint or a live replica.
3. Survey: all ranks exchange their layer shapes and gradient norms.
4. Transfer: the sources of each lost rank send it the job's progress, weights, and optimizer state of shared layers.
5. Load: a lost rank combines these, or merges the progress into its older snapshot.
6. Share: it takes tied weights from their best copy. candidates.py later chooses the weights of a rebuilt stage.

Phases 1, 3, 4 and 6 run only if the Form names a recovery source that needs them. Senders and receivers follow
from the Form and the plan, so ranks agree without negotiation. Transfers follow one global order, so they cannot
deadlock. proto/recovery/fallback.py chooses the sources, and proto/recovery/neighbours.py the rebuild recipes.

Invariant: a rank that is being rebuilt has no valid state until the rebuild is complete.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from typing import Any

import torch

from holdfast.proto.lease import Phase
from holdfast.proto.messages.rank import Fetched, Form, Restored
from holdfast.proto.recovery.choice import RebuildChoice
from holdfast.proto.recovery.durability import Holdings
from holdfast.proto.recovery.fallback import INEXACT, announce, stage_numbers
from holdfast.proto.recovery.known import Routes, layer_of, plan_routes
from holdfast.proto.recovery.neighbours import Average, Copy, LayerLayout, Recipe, describe, plan_rebuild

from ...comm.group import Group, allgather_json
from ...layers.state import LayerSpec, name_in_block
from ...layers.tied_weights import join_ties
from ...parallel.step_barrier import BarrierResult
from ...rank.heartbeat import Lease
from ...recovery.disk import Checkpoints
from ...recovery.memory import Memory
from ...recovery.peer import Parcel, receive_parcel, send_parcel, transfer_state
from ...state.owner import MODEL_STATES
from ..engine import Engine
from ..step import StepRunner
from .candidates import Candidates, Tensors
from .progress import merge_progress, progress_of

log = logging.getLogger(__name__)


def restore_state(
    runner: StepRunner,
    memory: Memory,
    checkpoints: Checkpoints,
    candidates: Candidates,
    group: Group | None,
    formed: Form,
    lease: Lease,
    moved: list[Fetched] | None = None,
) -> Restored:
    """Restore the state after `formed.resume_step`, unless a migration has already `moved` it to this rank.

    Raises Fenced, PeerLost or SnapshotError.
    """
    engine = runner.engine
    step, rolled = formed.resume_step, engine.roll_forward
    mine = formed.sources[engine.rank]
    gathered = None
    if group is not None and any(source.kind == "ready" for source in formed.sources.values()):
        gathered, born = _share_barrier_result(engine, group, step, lease)
        if mine.kind == "ready":
            runner.apply_pending(gathered, born)
    rolled.pending = None  # a step that no other rank applied is repeated
    lease.renew(Phase.RECOVERING)
    sources = moved or []
    if moved is None and mine.kind != "stale":
        sources = memory.restore(formed) + checkpoints.restore(formed)
    if group is None:
        return Restored(formed.generation, step, tuple(sources))
    lease.renew(Phase.WAITING)
    sources += transfer_state(engine, group, formed)
    note = ""
    if any(source.kind in INEXACT for source in formed.sources.values()):
        sources, note = _rebuild(engine, memory, candidates, group, formed, sources, lease)
    if formed.inexact_since:
        engine.lossy.began(formed.inexact_since)
    if gathered is not None:
        rolled.result, rolled.reported_step = gathered, step  # any survivor of another failure can share it again
    lease.renew(Phase.RECOVERING)
    return Restored(formed.generation, step, tuple(sources), note)


# ---- 1: roll forward ---------------------------------------------------------------------------------


def _share_barrier_result(engine: Engine, group: Group, step: int, lease: Lease) -> tuple[BarrierResult, int]:
    """Return the result of the barrier of `step`, and the generation in which the step was applied. Collective."""
    rolled, mine = engine.roll_forward, None
    if rolled.result is not None and rolled.reported_step == engine.step == step:
        mine = {"gathered": asdict(rolled.result), "born": engine.born}
    lease.renew(Phase.WAITING)
    rows = allgather_json(group, mine).values()
    row = next(row for row in rows if row is not None)
    holdings = tuple(Holdings(*rank) for rank in row["gathered"]["holdings"])
    return BarrierResult(**{**row["gathered"], "holdings": holdings}), row["born"]


# ---- 3 to 6: inexact recovery ------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class _Stages:
    """The result of the survey, which is the same on all ranks."""

    layout: LayerLayout
    live: tuple[int, ...]
    trains: frozenset[int]
    """Live ranks with an optimizer."""
    recipes: Mapping[int, tuple[Recipe, ...]]
    routes: Routes
    recent: list[float]
    """The losses of the latest steps."""

    def giver(self, rank: int) -> int:
        """Return the live rank that sends the job's progress to lost `rank`: the nearest one in the model."""
        mine = self.layout.hosted(rank)
        candidates = [other for other in self.live if other in self.trains] or list(self.live)

        def distance(other: int) -> int:
            return min((abs(u - v) for u in mine for v in self.layout.hosted(other)), default=0)

        return min(candidates, key=lambda other: (distance(other), other))

    def wanted(self, rank: int, source: int) -> list[tuple[int, bool]]:
        """Return the layers that `source` sends to lost `rank`, each with whether optimizer state is included."""
        found: dict[tuple[int, bool], None] = {}
        for recipe in self.recipes[rank]:
            if isinstance(recipe, Copy) and recipe.from_rank == source:
                found[recipe.from_layer, recipe.exact] = None
            elif isinstance(recipe, Average):
                found |= {(term.layer, False): None for term in recipe.terms if term.rank == source}
        return list(found)

    def sources(self, rank: int) -> list[int]:
        """Return the ranks that send anything to lost `rank`."""
        return [s for s in self.live if s == self.giver(rank) or self.wanted(rank, s)]


def _rebuild(
    engine: Engine,
    memory: Memory,
    candidates: Candidates,
    group: Group,
    formed: Form,
    exact: list[Fetched],
    lease: Lease,
) -> tuple[list[Fetched], str]:
    """Run phases 3 to 6. Returns this rank's sources and, if its state is not exact, how it was produced."""
    lossy = sorted(rank for rank, source in formed.sources.items() if source.kind in INEXACT)
    lease.renew(Phase.WAITING)
    stages = _survey(engine, group, formed, lossy)
    parcels: dict[int, Parcel] = {}
    for rank in lossy:
        for source in stages.sources(rank):
            if source == engine.rank:
                _send(engine, group, rank, stages.wanted(rank, source), giver=source == stages.giver(rank))
            elif rank == engine.rank:
                parcels[source] = receive_parcel(group, source)
    sources, note, own = exact, "", formed.sources[engine.rank]
    if engine.rank in lossy:
        candidates.unfinished = True
        present, number = parcels[stages.giver(engine.rank)].metadata["present"], _stage_numbers(engine, formed)
        if own.kind == "stale":
            sources = _load_stale(engine, memory, formed, present)
            note = announce({engine.rank: own}, number, formed.resume_step)
        else:
            sources = _load_combined(engine, candidates, formed, present, parcels, stages)
            note = f"stage {number[engine.rank]} is rebuilt: {describe(stages.recipes[engine.rank])}"
    engine.lossy.recent.clear()
    engine.lossy.recent.extend(stages.recent)
    candidates.share(group, formed, stages.routes)
    return sources, note


def choose_weights(engine: Engine, candidates: Candidates, formed: Form, restored: Restored) -> tuple[Restored, str]:
    """Finish an inexact recovery once the ranks are attached. Collective. Raises Fenced or PeerLost.

    Returns this rank's report and the description of the generation, both with the choices for the rebuilt stages.
    """
    choices, description = candidates.choose(formed), formed.inexact
    numbers = _stage_numbers(engine, formed) if choices else {}
    for stage, choice in {numbers[rank]: choice for rank, choice in choices.items()}.items():
        description = description.replace(RebuildChoice().line(stage), choice.line(stage))
    if (own := choices.get(engine.rank)) is not None:
        note = restored.note + own.measured if own.chosen == "average" else own.line(numbers[engine.rank])
        restored = replace(restored, note=note, choice=own)
    if restored.note:
        log.warning("step %d is not exact: %s", formed.resume_step, restored.note)
    return restored, description


def _stage_numbers(engine: Engine, formed: Form) -> dict[int, int]:
    return stage_numbers({rank: engine.plan.hosted(rank) for rank in formed.sources})


def _survey(engine: Engine, group: Group, formed: Form, lossy: list[int]) -> _Stages:
    """Exchange the layer shapes and gradient norms of all ranks, and plan the rebuild. Collective."""
    last = [engine.report.loss] if engine.report is not None and math.isfinite(engine.report.loss) else []
    mine: dict[str, Any] = {
        "kinds": {str(layer): kind for layer, kind in engine.kinds().items()},
        "norms": {str(layer): norm for layer, norm in engine.lossy.norms.items()},
        "trains": engine.state.optimizer is not None,
        "ties": [tie.places for tie in engine.ties],
        "names": [entry.name for entry in engine.entries() if entry.state in MODEL_STATES and engine.rank in lossy],
        "recent": [*engine.lossy.recent] or last,
    }
    rows = allgather_json(group, mine)
    kinds = {int(layer): str(kind) for row in rows.values() for layer, kind in row["kinds"].items()}
    layers = range(engine.plan.layers)
    layout = LayerLayout(tuple(kinds[layer] for layer in layers), tuple(engine.plan.holders(layer) for layer in layers))
    live = tuple(rank for rank, source in sorted(formed.sources.items()) if source.kind in ("live", "ready"))
    norms = {int(layer): float(norm) for rank in live for layer, norm in rows[rank]["norms"].items()}
    options = engine.config.neighbours
    recipes = {
        rank: plan_rebuild(layout, rank, live, norms, options, swapped=engine.layout.swap).recipes
        if formed.sources[rank].kind == "neighbours"
        else ()
        for rank in lossy
    }
    ties = join_ties([(layer, path) for layer, path in places] for row in rows.values() for places in row["ties"])
    exact = {rank: _exact_layers(recipes[rank]) for rank in lossy}
    inexact = {rank: {name for name in rows[rank]["names"] if layer_of(name) not in exact[rank]} for rank in lossy}
    routes = plan_routes(formed.sources, layout.holders, [tie.names for tie in ties], inexact)
    recent = max((rows[rank]["recent"] for rank in live), key=len)
    return _Stages(layout, live, frozenset(rank for rank in live if rows[rank]["trains"]), recipes, routes, recent)


def _exact_layers(recipes: Sequence[Recipe]) -> set[int]:
    return {recipe.layer for recipe in recipes if isinstance(recipe, Copy) and recipe.exact}


def _send(engine: Engine, group: Group, rank: int, wanted: list[tuple[int, bool]], *, giver: bool) -> None:
    """Send the weights of the `wanted` layers, and all other state of those that are restored exactly."""
    metadata = engine.metadata()
    moments = {layer for layer, exact in wanted if exact}
    layers = {layer for layer, _ in wanted}
    tensors = [
        (entry.name, entry.state, entry.tensor)
        for entry in engine.state.entries()
        if layer_of(entry.name) in (layers if entry.state in ("weight", "buffer") else moments)
    ]
    scalars = metadata.get("scalars", {})
    contents = {
        "present": progress_of(metadata) if giver else None,
        "scalars": {name: values for name, values in scalars.items() if layer_of(name) in moments},
        "rebuilt": {str(layer): since for layer, since in engine.lossy.boosts.since.items() if layer in moments},
    }
    send_parcel(group, rank, contents, tensors)


def _load_stale(engine: Engine, memory: Memory, formed: Form, present: Mapping[str, Any]) -> list[Fetched]:
    """Load this rank's older snapshot with its optimizer state, and merge the job's current progress into it."""
    groups = engine.state.metadata().get("groups", [])

    def over(own: Mapping[str, Any]) -> dict[str, Any]:
        since = present.get("lossy", {}).get("since", 0)
        rebuilt = own.get("lossy", {}).get("rebuilt", {})
        return {**merge_progress(own, groups, present), "lossy": {"since": since, "rebuilt": rebuilt}}

    return memory.restore(formed, over)


def _load_combined(
    engine: Engine,
    candidates: Candidates,
    formed: Form,
    present: Mapping[str, Any],
    parcels: Mapping[int, Parcel],
    stages: _Stages,
) -> list[Fetched]:
    """Load the first candidate. Optimizer state is reset, except in layers that were copied exactly."""
    step, recipes = formed.resume_step, stages.recipes[engine.rank]
    exact = _exact_layers(recipes)
    tensors: Tensors = {}
    for recipe in recipes:
        made = combine(recipe, lambda layer, rank: _of_layer(parcels[rank].tensors, layer, engine.layers[layer]))
        module = engine.state.modules[recipe.layer]
        paths = {name_in_block(module, path): path for path, _ in (*module.named_parameters(), *module.named_buffers())}
        for name, tensor in made.items():
            path, _, state = name.rpartition("@")
            if state in MODEL_STATES or recipe.layer in exact:
                tensors[f"{recipe.layer}.{paths[path]}", state] = tensor
    better = [rank for rank, source in formed.sources.items() if source.kind != "neighbours"]
    copied = {name for giver in better for name in stages.routes.get((giver, engine.rank), ())}
    tensors = candidates.offer(step, tensors, exact, copied)
    rebuilt = {layer: since for parcel in parcels.values() for layer, since in parcel.metadata["rebuilt"].items()}
    rebuilt |= {str(layer): step for layer in stages.layout.hosted(engine.rank) if layer not in exact}
    own = engine.metadata()
    meta = merge_progress(own, own.get("groups", []), present)
    meta["scalars"] = {name: v for parcel in parcels.values() for name, v in parcel.metadata["scalars"].items()}
    meta["lossy"] = {"since": present.get("lossy", {}).get("since", 0), "rebuilt": rebuilt}
    engine.load(step, tensors, meta)
    size = sum(parcel.nbytes for parcel in parcels.values())
    return [Fetched("neighbours", size, len(tensors))]


def combine(recipe: Recipe, fetch: Callable[[int, int], Mapping[str, Any]]) -> dict[str, Any]:
    """Compute the tensors of `recipe.layer`. `fetch(layer, rank)` returns a live rank's tensors of a layer, by name."""
    if isinstance(recipe, Copy):
        return dict(fetch(recipe.from_layer, recipe.from_rank))
    fetched = [fetch(term.layer, term.rank) for term in recipe.terms]
    weights = [term.weight for term in recipe.terms]
    return {name: blend([tensors[name] for tensors in fetched], weights) for name in fetched[0]}


def blend(tensors: Sequence[Any], weights: Sequence[float]) -> Any:
    """Return the weighted average or, for non-floating-point tensors such as counters, the most heavily weighted one.

    The sum is computed in the tensors' dtype, so pass 16-bit tensors as float32.
    """
    if not tensors[0].is_floating_point():
        return tensors[max(range(len(weights)), key=lambda i: weights[i])]
    total = tensors[0] * weights[0]
    for tensor, weight in zip(tensors[1:], weights[1:], strict=True):
        total = total + tensor * weight
    return total / sum(weights)


def _of_layer(tensors: Tensors, index: int, layer: LayerSpec) -> dict[str, torch.Tensor]:
    """Return a layer's tensors by "path@state". 16-bit floats are converted to float32 for averaging."""
    found: dict[str, torch.Tensor] = {}
    for (name, state), tensor in tensors.items():
        if layer_of(name) == index:
            small = tensor.is_floating_point() and tensor.element_size() < 4
            found[f"{name_in_block(layer, name.partition('.')[2])}@{state}"] = tensor.float() if small else tensor
    return found
