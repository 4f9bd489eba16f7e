"""The candidates for a rebuilt stage: collects them, tries each on the current batch, and keeps the best.

    offer()     on a rebuilt rank: the neighbours' average, and the stage's own older weights
    share()     tensors of which another rank has a better copy are taken from there (proto/recovery/known.py)
    choose()    once the ranks are attached: one forward pass for each candidate (proto/recovery/choice.py)

Stages that are lost together choose together, so a recovery has at most two passes. Invariants:

* Frozen weights are never averaged, and all copies of a weight are equal in every candidate.
* A rank whose recovery is `unfinished` has no valid state. It retains its initial weights for the next attempt.
"""

from collections.abc import Collection, Mapping
from dataclasses import astuple, dataclass

import torch
from torch import nn

from holdfast.proto.errors import PeerLost, SnapshotIncomplete
from holdfast.proto.ids import NO_STEP
from holdfast.proto.lease import Phase
from holdfast.proto.messages.rank import Form
from holdfast.proto.recovery.choice import RebuildChoice, loss_limit, prefers_older
from holdfast.proto.recovery.known import Routes, layer_of

from ...base.rank.heartbeat import Lease
from ...base.recovery.disk import Checkpoints
from ...base.state.owner import MODEL_STATES, Entry
from ..comm.group import Group, allgather_json
from ..comm.peer import receive_parcel, send_parcel
from ..engine import Engine
from ..layers.state import build_layer
from ..parameters.slicing import slicing_of
from .trial import trial_loss

Tensors = dict[tuple[str, str], torch.Tensor]


@dataclass(frozen=True, slots=True)
class _Offer:
    """What a rebuilt rank can choose from."""

    has_average: bool
    has_older: bool
    checkpoint_step: int
    unmatched: list[int]
    """The layers that have an estimated tensor without an average."""
    copy: str
    """If live ranks have all its weights: "live", or "replica" if optimizer state is lost. Otherwise empty."""

    def chosen(self, *, takes_older: bool) -> str:
        if self.copy:
            return self.copy
        return self.older if self.has_older and (takes_older or not self.has_average) else "average"

    @property
    def older(self) -> str:
        return "initial" if self.checkpoint_step == NO_STEP else "checkpoint"


class Candidates:
    """One rank's part in choosing the weights of rebuilt stages. Main thread only."""

    def __init__(self, engine: Engine, checkpoints: Checkpoints, lease: Lease) -> None:
        self._engine, self._checkpoints, self._lease = engine, checkpoints, lease
        self._rebuild = engine.config.neighbours.rebuild
        self.unfinished = False
        """Whether this rank has loaded a state that is not final yet."""
        self.rejected: RebuildChoice | None = None
        """Set if the loss was too high with this rank's initial weights."""
        self._initial: Tensors = {}
        self._average: Tensors = {}
        self._older: Tensors = {}
        self._offer: _Offer | None = None
        self._offers: dict[int, _Offer] = {}
        self._routes: Routes = {}

    @property
    def has_initial(self) -> bool:
        """Whether this rank may continue with the initial weights of a layer that no other layer resembles."""
        return self._rebuild != "average" and self.rejected is None and (self._can_build or bool(self._initial))

    @property
    def _can_build(self) -> bool:
        return self._engine.deterministic_start or not self._engine.begun

    # ---- collecting -----------------------------------------------------------------------------------

    def offer(
        self, step: int, made: Tensors, exact: Collection[int], copied: Collection[str], *, restarts: bool
    ) -> Tensors:
        """Record this rank's candidates, and return the tensors of the first one.

        Args:
            step: The step that the job resumes from.
            made: The tensors that the neighbours' recipes have produced.
            exact: The layers that were copied exactly.
            copied: The tensors that share() will replace with a copy that is not rebuilt.
            restarts: Whether a layer that was copied has lost optimizer state.
        """
        engine = self._engine
        own = {(e.name, e.state): e for e in engine.state.entries(gathered=True) if e.state in MODEL_STATES}
        lost = {key: e for key, e in own.items() if layer_of(e.name) not in exact and e.name not in copied}
        fixed = {key for key, entry in lost.items() if _is_fixed(entry, engine.state.modules)}
        estimated = {key for key, entry in lost.items() if key not in fixed and not entry.shared}
        current = {key: entry.tensor for key, entry in own.items()}
        saved, older = self._older_weights(step, fixed if self._rebuild == "average" else lost.keys())
        if engine.partition and any(lost[key].frozen for key in fixed - older.keys()):
            raise SnapshotIncomplete("the frozen weights of a lost layer are in no readable checkpoint", step=step)
        known = {key: older.get(key, current[key]) for key in fixed if key in older or engine.begun}
        self._average = {key: made[key] for key in estimated & made.keys()}
        self._older = {key: older[key] for key in estimated} if estimated <= older.keys() else {}
        unmatched = sorted({layer_of(name) for name, _ in estimated - made.keys()})
        copy = "replica" if restarts else "live"
        self._offer = _Offer(bool(self._average), estimated <= older.keys(), saved, unmatched, "" if lost else copy)
        return current | older | made | known

    def _older_weights(self, step: int, keys: Collection[tuple[str, str]]) -> tuple[int, Tensors]:
        """Return the step of the newest readable checkpoint and these tensors in it, or else their initial values."""
        for saved in reversed(self._checkpoints.steps()) if keys else ():
            if saved <= step and (found := self._checkpoints.weights(saved, keys)) is not None:
                return saved, _own_slices(self._engine, found)
        if not self._initial.keys() >= {*keys} and self._can_build:
            self._lease.renew(Phase.USER)  # initialisers are user code
            self._initial = _initial_weights(self._engine)
            self._lease.renew(Phase.RECOVERING)
        return NO_STEP, {key: self._initial[key] for key in keys if key in self._initial}

    def share(self, group: Group, formed: Form, routes: Routes) -> None:
        """Make all copies of each tensor equal, and exchange what the rebuilt ranks offer. Collective."""
        self._lease.renew(Phase.WAITING)
        copy_known(self._engine, group, routes)
        rebuilt = {rank for rank, source in formed.sources.items() if source.kind == "neighbours"}
        self._routes = {ends: names for ends, names in routes.items() if ends[0] in rebuilt}
        own = astuple(self._offer) if self._offer is not None and group.rank in rebuilt else None
        rows = allgather_json(group, own) if rebuilt else {}
        self._offers = {rank: _Offer(*rows[rank]) for rank in sorted(rebuilt)}
        self.unfinished = group.rank in rebuilt

    # ---- choosing -------------------------------------------------------------------------------------

    def choose(self, formed: Form) -> dict[int, RebuildChoice]:
        """Install the best candidate, and return the choice of each rebuilt rank. Collective.

        Raises:
            Fenced, PeerLost: As in a step. PeerLost also means that the loss is too high with layers that have only
                their older weights. The next generation then finds no source for them.
        """
        offers = self._offers if any(source.kind == "neighbours" for source in formed.sources.values()) else {}
        takes_older, losses = self._compare(offers.values(), formed.resume_step) if offers else (False, {})
        recent = self._engine.lossy.recent
        limit = loss_limit(recent) if recent and losses and any(one.unmatched for one in offers.values()) else None
        choices = {
            rank: RebuildChoice(
                one.chosen(takes_older=takes_older),
                {one.older if older else "average": loss for older, loss in losses.items() if not one.copy},
                one.checkpoint_step,
                tuple(one.unmatched),
                limit,
            )
            for rank, one in offers.items()
        }
        too_high = limit is not None and not losses[takes_older] <= limit
        if too_high or any(one.unmatched and not one.has_older for one in offers.values()):
            own = choices.get(self._engine.rank)
            self.rejected = own if own is not None and own.unmatched else None
            raise PeerLost("a lost layer cannot continue from its older weights")
        self._initial, self._average, self._older, self._offers, self.unfinished = {}, {}, {}, {}, False
        return choices

    def _compare(self, offers: Collection[_Offer], step: int) -> tuple[bool, dict[bool, float]]:
        """Install a candidate. Returns whether it is the older weights, and the losses by that same flag."""
        engine, lease = self._engine, self._lease
        both = self._rebuild != "average" and any(one.has_average and one.has_older for one in offers)
        if both and self._rebuild == "best" and step:
            losses = {False: trial_loss(engine, lease)}
            self._install(self._older)
            losses[True] = trial_loss(engine, lease)
            if not (takes_older := prefers_older(losses[False], losses[True])):
                self._install(self._average)
            return takes_older, losses
        if both:
            self._install(self._older)
        takes_older = both or not any(one.has_average for one in offers)
        checked = step and any(one.unmatched for one in offers)
        return takes_older, {takes_older: trial_loss(engine, lease)} if checked else {}

    def _install(self, tensors: Tensors) -> None:
        """Switch the rebuilt ranks to another candidate. None of its tensors has optimizer state yet. Collective."""
        for entry in self._engine.state.entries(gathered=True) if self.unfinished else ():
            if (entry.name, entry.state) in tensors:
                entry.tensor.copy_(tensors[entry.name, entry.state])
        self._lease.renew(Phase.WAITING)
        copy_known(self._engine, self._engine.group, self._routes)


def copy_known(engine: Engine, group: Group, routes: Routes) -> None:
    """Send and receive the routes' tensors, each with its optimizer state. Raises Fenced or PeerLost."""
    state = engine.state
    for (giver, taker), names in routes.items():
        if engine.rank not in (giver, taker):
            continue
        scalars, theirs = state.metadata().get("scalars", {}), {*names.values()}
        if engine.rank == giver:
            sent = [
                (entry.name, entry.state, entry.tensor)
                for entry in state.entries(gathered=True)
                if entry.name in theirs
            ]
            send_parcel(group, taker, {name: scalars.get(name, {}) for name in theirs}, sent)
            continue
        parcel = receive_parcel(group, giver)
        received: dict[str, dict[str, torch.Tensor]] = {}
        for (name, kind), tensor in parcel.tensors.items():
            received.setdefault(name, {})[kind] = tensor
        tensors = {(name, kind): tensor for name in names for kind, tensor in received[names[name]].items()}
        for entry in state.entries(gathered=True):
            if entry.name not in names:
                tensors[entry.name, entry.state] = entry.tensor
            elif entry.state in MODEL_STATES:
                entry.tensor.copy_(tensors[entry.name, entry.state])
        state.load_moments(tensors, {"scalars": scalars | {name: parcel.metadata[names[name]] for name in names}})


def _is_fixed(entry: Entry, modules: Mapping[int, nn.Module]) -> bool:
    """Whether training leaves it unchanged: a frozen weight, or a buffer of a module that stays in evaluation mode."""
    owner = entry.name.partition(".")[2].rpartition(".")[0]
    return entry.frozen or (entry.state == "buffer" and not modules[layer_of(entry.name)].get_submodule(owner).training)


def _initial_weights(engine: Engine) -> Tensors:
    """Copy the hosted weights and buffers as the script builds them. A replacement has skipped their initialisation."""
    modules, absent = dict(engine.state.modules), set[str]()
    complete: dict[str, torch.Tensor] = {}
    if engine.model is not None:
        weights = engine.model.weights
        weights.host(weights.hosted, filled=True)
        engine.state.share_tied_memory()
        if weights.divided:
            complete = weights.complete_values(weights.hosted)
        absent = weights.hosted - weights.filled  # an earlier Trainer has left them on another rank
    for layer in (layer for layer in modules if not isinstance(engine.layers[layer], nn.Module)):
        modules[layer] = build_layer(engine.layers[layer], layer, engine.config.seed, engine.device.device)
    found: Tensors = {}
    for entry in engine.entries():
        module, path = modules[layer_of(entry.name)], entry.name.partition(".")[2]
        if entry.state == "weight" and path in complete:
            found[entry.name, entry.state] = complete[path].to("cpu", entry.tensor.dtype)
        elif entry.state in MODEL_STATES and path not in absent:
            tensor = module.get_parameter(path) if entry.state == "weight" else module.get_buffer(path)
            found[entry.name, entry.state] = tensor.detach().to("cpu", copy=True)
    return _own_slices(engine, found)


def _own_slices(engine: Engine, complete: Tensors) -> Tensors:
    """Return this rank's part of each tensor under tensor parallelism."""
    slicings = {(f"{layer}.{path}", "weight"): slicing_of(p) for (layer, path), p in engine.state.weights.items()}
    return {key: cut.take(tensor).clone() if (cut := slicings.get(key)) else tensor for key, tensor in complete.items()}
