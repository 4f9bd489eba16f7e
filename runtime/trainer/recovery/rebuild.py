"""Gives a state to the ranks that have no exact source, as survey.py has planned.

1. Transfer: live ranks send the job's progress, weights for the recipes, and all state of the layers that are intact.
2. Load: a rank combines these, or merges the progress into its older snapshot.
3. Share: it takes tied weights from their best copy. candidates.py later chooses the weights of a rebuilt stage.

Transfers follow one global order, so they cannot deadlock. Invariants:

* A rank that is being rebuilt has no valid state until the rebuild is complete.
* All shards, slices and copies of a parameter have optimizer state of the same age, and the same learning rate.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import astuple
from typing import Any

import torch

from holdfast.ckpt.pieces import Piece
from holdfast.proto.lease import Phase
from holdfast.proto.messages.rank import Fetched, Form
from holdfast.proto.recovery.fallback import announce, stage_numbers
from holdfast.proto.recovery.known import layer_of
from holdfast.proto.recovery.neighbours import describe

from ...base.rank.heartbeat import Lease
from ...base.recovery.assemble import Keeper, Pieces
from ...base.recovery.averaging import combine
from ...base.recovery.memory import Memory
from ...base.state.owner import MODEL_STATES, Entry
from ...base.state.tensor_views import arena_entry
from ..comm.group import Group
from ..comm.peer import Parcel, receive_parcel, send_parcel
from ..engine import Engine
from ..layers.state import LayerSpec, ModelState, name_in_block
from ..weight_sync import refresh_weights
from .candidates import Candidates, Tensors
from .migration import piece_from
from .progress import merge_progress
from .survey import Survey, Survivor


class _Received(Keeper):
    """What one live rank has sent. The pieces are its state of the intact layers."""

    def __init__(self, source: int, weights: Parcel, intact: Parcel) -> None:
        super().__init__(source, [piece_from(row) for row in intact.metadata], None)
        self.weights = weights.tensors
        self.values: Mapping[str, Any] = weights.metadata
        self.nbytes = weights.nbytes + intact.nbytes
        self._tensors = intact.tensors

    def elements(self, piece: Piece, part: Piece) -> torch.Tensor:
        """See Keeper."""
        return self._tensors[piece.name, piece.state].reshape(-1)[part.start - piece.start : part.stop - piece.start]


def rebuild(
    engine: Engine,
    survivor: Survivor | None,
    *,
    memory: Memory,
    candidates: Candidates,
    group: Group,
    formed: Form,
    lease: Lease,
) -> tuple[list[Fetched], str]:
    """Returns this rank's sources and how its state was produced, if that is not exact. Collective."""
    lease.renew(Phase.WAITING)
    survey = Survey(engine, group, formed, survivor)
    received = _transfer(survivor, group, survey)
    sources: list[Fetched] = []
    note = ""
    if engine.rank in survey.takers:
        candidates.unfinished = True
        own = formed.sources[engine.rank]
        numbers = stages_by_rank(engine, formed)
        if own.kind == "stale":
            sources = memory.restore(formed, lambda older: _current(engine, older, received, survey))
            note = announce({engine.rank: own}, numbers, formed.resume_step)
        else:
            sources = _load_combined(engine, candidates, formed, received, survey)
            note = f"stage {numbers[engine.rank]} is rebuilt: {describe(survey.recipes[engine.rank])}"
    engine.lossy.recent.clear()
    engine.lossy.recent.extend(survey.recent)
    lease.renew(Phase.WAITING)
    refresh_weights(engine, group)
    if any(layer_of(name) in engine.state.modules for name in survey.restarted) or formed.kept.number:
        memory.discard(formed.resume_step)  # it would not fit the snapshots that the rebuilt ranks are about to take
        engine.lossy.began(formed.resume_step + 1)
        _restart_optimizer(engine.state, survey.restarted)
    engine.lossy.boosts.since |= dict.fromkeys(survey.rebuilt & engine.state.modules.keys(), formed.resume_step)
    candidates.share(group, formed, survey.routes)
    return sources, note


def stages_by_rank(engine: Engine, formed: Form) -> dict[int, int]:
    """Rank -> the number of its stage."""
    group = engine.tensor_group
    return stage_numbers({rank: engine.plan.hosted(group.members(rank)[group.index]) for rank in formed.sources})


def _transfer(survivor: Survivor | None, group: Group, survey: Survey) -> list[_Received]:
    """Send to each rank that is recovered inexactly, and return what this one has received."""
    received = []
    for taker in survey.takers:
        for source in survey.sources(taker):
            if source == group.rank:
                assert survivor is not None
                parcels = _parcels(survivor, survey, source, taker)
                if taker == source:
                    received.append(_Received(source, *parcels))
                    continue
                for parcel in parcels:
                    send_parcel(group, taker, parcel.metadata, [(*key, value) for key, value in parcel.tensors.items()])
            elif taker == group.rank:
                received.append(_Received(source, receive_parcel(group, source), receive_parcel(group, source)))
    return received


def _parcels(survivor: Survivor, survey: Survey, source: int, taker: int) -> tuple[Parcel, Parcel]:
    def parcel(metadata: Any, entries: list[Entry]) -> Parcel:
        return Parcel(metadata, {(entry.name, entry.state): entry.tensor for entry in entries}, 0)

    def of_layers(values: Mapping[str, Any], layers: Collection[int]) -> dict[str, Any]:
        return {name: value for name, value in values.items() if layer_of(name) in layers}

    intact = {layer for layer, ranks in survey.intact(taker).items() if source in ranks}
    wanted = survey.weights_for(taker).get(source, ())
    values = {
        "progress": survivor.progress,
        "scalars": of_layers(survivor.metadata.get("scalars", {}), intact),
        "extra": of_layers(survivor.metadata["extra"], survey.copied(taker)),
        "rebuilt": of_layers(survivor.metadata.get("lossy", {}).get("rebuilt", {}), survey.copied(taker)),
    }
    weights = [entry for entry in survivor.weights if layer_of(entry.name) in wanted]
    entries = [entry for entry in survivor.entries if layer_of(entry.name) in intact]
    return parcel(values, weights), parcel([astuple(arena_entry(entry)) for entry in entries], entries)


def _current(engine: Engine, own: Mapping[str, Any], received: Sequence[_Received], survey: Survey) -> dict[str, Any]:
    """Merge the job's current progress into this rank's initial or older metadata."""
    live = [source.values["progress"] for source in received if source.slot in survey.complete or source is received[0]]
    lossy = {"since": live[0].get("lossy", {}).get("since", 0), "rebuilt": own.get("lossy", {}).get("rebuilt", {})}
    return merge_progress(own, engine.lossy.initial, live, survey.ties) | {"lossy": lossy}


def _load_combined(
    engine: Engine, candidates: Candidates, formed: Form, received: Sequence[_Received], survey: Survey
) -> list[Fetched]:
    """Load the first candidate. Only the intact layers have optimizer state."""

    def united(topic: str) -> dict[str, Any]:
        return {name: value for source in reversed(received) for name, value in source.values[topic].items()}

    state = engine.state
    inexact = survey.inexact[engine.rank]
    # A tied weight is loaded under its first name, but may have survived only under another.
    aliases = {name: first for name, first in state.shared.items() if first in inexact and name not in inexact}
    known = {*aliases.values()}
    for giver, source in formed.sources.items():
        estimated = survey.inexact[giver] if source.kind == "neighbours" else ()
        known |= {name for name, its in survey.routes.get((giver, engine.rank), {}).items() if its not in estimated}
    made = _made(engine, received, survey)
    copied = survey.copied(engine.rank)
    restarts = any(layer_of(name) in copied for name in survey.restarted)
    tensors = candidates.offer(formed.resume_step, made, copied, known, restarts=restarts)
    for (layer, path), cut in state.shards.cuts.items() if state.shards is not None else ():
        key = f"{layer}.{path}", "weight"
        tensors[key] = tensors[key].reshape(-1)[slice(*cut.of(engine.rank))]
    pieces = Pieces(sorted(received, key=lambda source: source.slot != engine.rank))
    tensors |= {key: pieces.read(*key, engine.region(*key, pieces.shape(*key))) for key in pieces.names()}
    tensors |= {(aliases[name], kind): tensor for (name, kind), tensor in tensors.items() if name in aliases}
    meta = _current(engine, engine.metadata(), received, survey)
    scalars = united("scalars")
    meta["scalars"] = scalars | {first: scalars.get(name, {}) for name, first in aliases.items()}
    meta["extra"] = united("extra")
    meta["lossy"]["rebuilt"] = united("rebuilt")
    engine.load(formed.resume_step, tensors, meta)
    return [Fetched("neighbours", sum(source.nbytes for source in received), len(tensors))]


def _made(engine: Engine, received: Sequence[_Received], survey: Survey) -> Tensors:
    """Carry out the recipes of the layers that are not intact."""
    weights = {source.slot: source.weights for source in received}
    intact = survey.intact(engine.rank)
    tensors: Tensors = {}
    for recipe in (recipe for recipe in survey.recipes[engine.rank] if recipe.layer not in intact):
        made = combine(recipe, lambda layer, rank: _of_layer(weights[rank], layer, engine.layers[layer]))
        module = engine.state.modules[recipe.layer]
        paths = {name_in_block(module, path): path for path, _ in (*module.named_parameters(), *module.named_buffers())}
        for name, tensor in made.items():
            path, _, state = name.rpartition("@")
            if path in paths:  # A source may use tensors outside its block that this layer does not.
                tensors[f"{recipe.layer}.{paths[path]}", state] = tensor
    return tensors


def _restart_optimizer(state: ModelState, names: Collection[str]) -> None:
    """Discard the optimizer state of these parameters."""
    tensors = {(e.name, e.state): e.tensor for e in state.entries() if e.state in MODEL_STATES or e.name not in names}
    scalars = {name: values for name, values in state.metadata().get("scalars", {}).items() if name not in names}
    state.load_moments(tensors, {"scalars": scalars})


def _of_layer(tensors: Tensors, index: int, layer: LayerSpec) -> dict[str, torch.Tensor]:
    """Return a layer's tensors by "path@state". 16-bit floats are converted to float32 for averaging."""
    found: dict[str, torch.Tensor] = {}
    for (name, state), tensor in tensors.items():
        if layer_of(name) == index:
            small = tensor.is_floating_point() and tensor.element_size() < 4
            found[f"{name_in_block(layer, name.partition('.')[2])}@{state}"] = tensor.float() if small else tensor
    return found
