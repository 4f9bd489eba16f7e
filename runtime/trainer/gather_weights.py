"""Collects a model's weights on the lowest rank, for `trainer.state_dict()` and `trainer.save_pretrained()`.

This is not a collective. The lowest rank sends a request, and a thread on the first replica of each stage responds. A
script may therefore call it on every rank or on rank 0 only, and a replacement that never reaches the call cannot block
the other ranks.

Invariant: weights do not change while they are sent, because the next update needs the requesting rank at its barrier.
Buffers do change in the next forward pass, so they are copied at each commit.
"""

from __future__ import annotations

import contextlib
import copy
import threading
from concurrent.futures import Future
from contextlib import AbstractContextManager
from functools import partial
from typing import Final

import torch

from holdfast.proto.errors import Fenced, PeerLost
from holdfast.proto.ids import NO_STEP

from ..background import in_background
from ..comm.group import Group
from ..comm.tags import WEIGHTS
from ..device.streams import adopt, current_stream, new_stream
from ..model.split import Collected, SplitModel
from ..recovery.memory import Memory
from ..recovery.peer import receive_parcel, send_parcel
from ..state.registered import tensors_of
from .engine import Engine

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
        self._names: dict[int, list[str]] = {}
        """Rank -> names of the tensors that it provides."""
        self._layer_of: dict[str, int] = {}
        for index, layer in enumerate(model.layers):
            for name in tensors_of(layer):
                self._layer_of.setdefault(name, index)

    def _providers(self, layer: int) -> list[int]:
        return [self._engine.plan.workers(layer)[0]]

    def reading(self) -> AbstractContextManager[None]:
        """Wrap the use of the collected weights."""
        return contextlib.nullcontext()

    def attach(self, group: Group) -> None:
        """Start serving a new generation. Call it after this rank's state is restored."""
        providers = [self._providers(layer) for layer in range(len(self._model.layers))]
        self._names = {}
        for name, layer in self._layer_of.items():
            for rank in providers[layer]:
                self._names.setdefault(rank, []).append(name)
        with self._changed:
            self._group, self._serving, self.asks = group, None, group.rank == group.ranks[0]
            self.publish()
        if not self.asks and group.rank in self._names:
            self._serving = in_background(partial(self._serve, group), "holdfast-weights")

    def publish(self) -> None:
        """Make the state after the engine's current step available to requests."""
        state, names = self._engine.state, {*self._names.get(self._engine.rank, ())}
        found = Collected(extra={name.partition(".")[2]: copy.deepcopy(one) for name, one in state.extra().items()})
        for entry in state.entries(gathered=True) if names and not self.asks else ():
            if entry.state in ("weight", "buffer") and (name := entry.name.partition(".")[2]) in names:
                found.tensors[name] = entry.tensor.clone() if entry.early else entry.tensor
        self._offer(found)

    def _offer(self, found: Collected) -> None:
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
                    self._send(group, found, int(request[1]))

    def _send(self, group: Group, found: Collected, layer: int) -> None:
        send_parcel(group, group.ranks[0], found.extra, [(name, "weight", t) for name, t in found.tensors.items()])

    def collect(self) -> Collected:
        """Fetch the other ranks' tensors after the current step. Lowest rank only. Raises Fenced or PeerLost."""
        group, found = self._group, Collected()
        assert group is not None
        own = self._published[1].extra
        for rank in self._names.keys() - {group.rank}:
            self._ask(group, rank, self._engine.step)
            parcel = receive_parcel(group, rank)
            found.tensors |= {name: tensor for (name, _), tensor in parcel.tensors.items()}
            found.extra |= {path: state for path, state in parcel.metadata.items() if path not in own}
        return found

    def _ask(self, group: Group, rank: int, step: int, layer: int = 0) -> None:
        group.wait(group.isend(torch.tensor([step, layer]), rank, WEIGHTS[0]))

    def recall(self, memory: Memory) -> Collected:
        """Like collect(), after the other ranks have exited: read whatever the snapshots on this host contain."""
        places: dict[str, str] = {}
        for index, layer in enumerate(self._model.layers):
            for name in tensors_of(layer) if index not in self._engine.state.modules else ():
                places.setdefault(name, f"{index}.{name}")
        like = {name: tensor for layer in self._model.layers for name, tensor in tensors_of(layer).items()}
        targets = {places[name]: torch.empty(like[name].shape, dtype=like[name].dtype) for name in places}
        lost = {*memory.fill(self._engine.step, targets)}
        return Collected({name: targets[place] for name, place in places.items() if place not in lost})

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
                for rank in self._names.keys() - {self._group.rank}:
                    self._ask(self._group, rank, NO_STEP)
        elif self._group is not None and self._serving is not None:
            with contextlib.suppress(TimeoutError):
                self._serving.result(LINGER_S)
            with self._sending:
                pass
