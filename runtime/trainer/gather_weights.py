"""Collects a model's weights on the lowest rank, for `trainer.state_dict()` and `trainer.save_pretrained()`.

This is not a collective. The lowest rank requests one layer at a time, and a thread on each of its ranks responds. A
script may therefore call it on every rank or on rank 0 only, and a replacement that never reaches the call cannot block
the other ranks.

Invariant: weights do not change while they are sent, because the next update needs the requesting rank at its barrier.
Buffers do change in the next forward pass, so they are copied at each commit.
"""

import contextlib
import copy
import logging
import threading
from concurrent.futures import Future
from contextlib import AbstractContextManager
from functools import partial
from typing import Final

import torch

from holdfast.proto.errors import ConfigError, Fenced, PeerLost
from holdfast.proto.ids import NO_STEP
from holdfast.proto.units import format_size

from ..base.background import in_background
from ..base.device.streams import adopt, current_stream, new_stream
from ..base.recovery.memory import Memory
from ..base.state.owner import MODEL_STATES, Region, view_of
from .comm.group import Group
from .comm.peer import receive_parcel, send_parcel
from .comm.tags import WEIGHTS
from .engine import Engine
from .model.split import Collected, SplitModel
from .parameters.placeholders import stand_in
from .parameters.registered import tensors_of
from .weight_spool import Spool

log = logging.getLogger(__name__)

LINGER_S: Final = 60.0
"""How long a rank whose script broke out of the loop waits at exit for the lowest rank to request its weights."""


class WeightGatherer:
    """One rank's side of the collection. Call it from the main thread only; it manages the responding thread."""

    def __init__(self, engine: Engine, model: SplitModel) -> None:
        self._engine, self._model = engine, model
        self._changed = threading.Condition()
        self._group: Group | None = None
        self._published = NO_STEP, Collected()
        self._serving: Future[None] | None = None
        self._sending = threading.Lock()
        device = engine.device.device
        # The training stream may already wait for the requesting rank, in a collective of the next step.
        self._stream = None if device.type == "cpu" else new_stream(device)
        self.asks = engine.rank == 0
        """Whether this rank is the one that collects."""
        self._regions: dict[str, Region] = {}
        self._providers: dict[int, list[int]] = {}  # by layer
        self._ranks: set[int] = set()  # all providers
        self._spool: Spool | None = None
        self._no_space = ""
        self._layer_of: dict[str, int] = {}
        for index, layer in enumerate(model.layers):
            for name in tensors_of(layer):
                self._layer_of.setdefault(name, index)

    def reading(self) -> AbstractContextManager[None]:
        """Wrap the use of the collected weights. Raises ConfigError if there was no room for them."""
        if self._no_space:
            raise ConfigError(self._no_space)
        return contextlib.nullcontext() if self._spool is None else self._spool.trimmed()

    def attach(self, group: Group) -> None:
        """Start serving a new generation. Call it after this rank's state is restored."""
        self._providers = {layer: self._providers_of(layer) for layer in sorted({*self._layer_of.values()})}
        self._ranks = {rank for ranks in self._providers.values() for rank in ranks}
        with self._changed:
            self._group, self._serving, self.asks = group, None, group.rank == group.ranks[0]
            self.publish()
        if not self.asks and group.rank in self._ranks:
            self._serving = in_background(partial(self._serve, group), "holdfast-weights")

    def _providers_of(self, layer: int) -> list[int]:
        """The ranks that together have a layer's weights."""
        engine = self._engine
        if not self._model.weights.divided:
            return [engine.plan.workers(layer)[0]]
        replicas = engine.plan.workers(layer)[: None if engine.config.shards_weights else 1]
        return [member for rank in replicas for member in engine.tensor_group.members(rank)]

    def publish(self) -> None:
        """Make the state after the engine's current step available to requests."""
        state = self._engine.state
        found = Collected(extra={name.partition(".")[2]: copy.deepcopy(one) for name, one in state.extra().items()})
        # Complete weights of the collecting rank are in the model already.
        provides = self._model.weights.divided or (not self.asks and self._engine.rank in self._ranks)
        for entry in state.entries(gathered=True) if provides else ():
            layer, _, name = entry.name.partition(".")
            if entry.state not in MODEL_STATES or self._layer_of.get(name) != int(layer):
                continue
            if entry.region is not None or self._engine.rank == self._providers[int(layer)][0]:
                found.tensors[name] = entry.tensor.clone() if entry.early else entry.tensor
                self._regions[name] = entry.region
        if self._stream is not None:
            self._stream.wait_stream(current_stream(self._stream.device))
        with self._changed:
            self._published = self._engine.step, found
            self._changed.notify_all()

    def _serve(self, group: Group) -> None:
        adopt(self._stream)
        asker, request = group.ranks[0], torch.zeros(2, dtype=torch.int64)
        with contextlib.suppress(Fenced, PeerLost):
            while True:
                group.wait(group.irecv(request, asker, WEIGHTS[0]), forever=True)
                if int(request[0]) == NO_STEP:
                    return
                with self._changed:
                    self._changed.wait_for(lambda: self._group is not group or self._published[0] == int(request[0]))
                    current, found = self._group is group, self._published[1]
                if not current:
                    return
                with self._sending:
                    parts = self._parts(found, int(request[1]))
                    contents = found.extra, [region for _, _, region in parts]
                    send_parcel(group, asker, contents, [(name, "weight", tensor) for name, tensor, _ in parts])

    def _parts(self, found: Collected, layer: int) -> list[tuple[str, torch.Tensor, Region]]:
        return [(name, t, self._regions[name]) for name, t in found.tensors.items() if self._layer_of[name] == layer]

    def collect(self) -> Collected:
        """Fetch the other ranks' tensors after the current step. Lowest rank only. Raises Fenced or PeerLost."""
        group = self._group
        own = self._published[1]
        assert group is not None
        spooled = self._new_spool()
        if self._no_space:
            return Collected()
        found = Collected({**spooled})
        for layer, providers in self._providers.items():
            for rank in reversed(providers):  # The first replica's values come last, and stay.
                parts = self._parts(own, layer)
                if rank != group.rank:
                    self._ask(group, rank, self._engine.step, layer)
                    parcel = receive_parcel(group, rank)
                    extra, regions = parcel.metadata
                    parts = [(n, t, at) for ((n, _), t), at in zip(parcel.tensors.items(), regions, strict=True)]
                    found.extra |= {path: state for path, state in extra.items() if path not in own.extra}
                for name, tensor, region in parts:
                    if name in spooled:
                        (target := view_of(spooled[name], region)).copy_(tensor.reshape(target.shape))
                    else:
                        found.tensors[name] = tensor
                if self._spool is not None:
                    self._spool.trim()
        return found

    def _new_spool(self) -> dict[str, torch.Tensor]:
        """Return room for the parameters, if the ranks have only parts of them.

        A job that has trained must not fail for the sake of weights that the script may never ask for.
        """
        self._spool = None
        self._no_space = ""
        if not self._model.weights.divided:
            return {}
        shapes, parameters = self._model.weights.shapes, self._model.parts.parameters
        like = {name: stand_in(shapes[name], one.dtype, torch.device("cpu")) for name, one in parameters.items()}
        try:
            self._spool = Spool(like)
        except OSError as error:
            self._no_space = (
                f"cannot assemble the model's {format_size(sum(one.nbytes for one in like.values()))} in a temporary "
                f"file: {error}; set TMPDIR to a larger disk, or export a checkpoint with `holdfast ckpt export`"
            )
            log.warning("%s", self._no_space)
            return {}
        return self._spool.tensors

    def _ask(self, group: Group, rank: int, step: int, layer: int = 0) -> None:
        group.wait(group.isend(torch.tensor([step, layer]), rank, WEIGHTS[0]))

    def recall(self, memory: Memory) -> Collected:
        """Like collect(), after the other ranks have exited: read whatever the snapshots on this host contain."""
        spooled = self._new_spool()
        if self._no_space:
            return Collected()
        is_divided = self._model.weights.divided
        places: dict[str, str] = {}
        found: dict[str, torch.Tensor] = {}
        for index, layer in enumerate(self._model.layers):
            for name, tensor in (
                tensors_of(layer).items() if is_divided or index not in self._engine.state.modules else ()
            ):
                if name not in places:
                    places[name] = f"{index}.{name}"
                    found[name] = spooled[name] if name in spooled else torch.empty(tensor.shape, dtype=tensor.dtype)
        with self.reading():
            lost = {*memory.fill(self._engine.step, {places[name]: tensor for name, tensor in found.items()})}
        if lost and is_divided:
            return Collected()
        return Collected({name: tensor for name, tensor in found.items() if places[name] not in lost})

    def detach(self, collected: Collected | None) -> None:
        """Stop serving. If `collected` is passed, complete the script's model with it, on the CPU."""
        with self._changed:
            self._group, self._published = None, (NO_STEP, Collected())
            self._changed.notify_all()
        if collected is not None:
            self._model.finish(collected)

    def linger(self) -> None:
        """Wait at exit if the loop was not finished, as in a job that is being stopped: rank 0 may save the model."""
        if self._group is not None and self.asks:
            with contextlib.suppress(Fenced, PeerLost):
                for rank in self._ranks - {self._group.rank}:
                    self._ask(self._group, rank, NO_STEP)
        elif self._group is not None and self._serving is not None:
            with contextlib.suppress(TimeoutError):
                self._serving.result(LINGER_S)
            with self._sending:
                pass
