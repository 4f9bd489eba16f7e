"""Sends rows to the owners of the experts, and their results back.

    one exchange    all-gather the requests ▸ dispatch: all-to-all ▸ the owners compute ▸ combine: all-to-all

Before the replicas leave a layer with experts, each takes part in exchanges until no rank has a request. So a replica
without a microbatch, or whose microbatch skips the experts, still launches the same collectives as the others.

Invariant: requests travel over the sockets, because an aborted NCCL transfer must not leave a wrong index or size.
"""

from collections.abc import Mapping, Sequence

import torch

from holdfast.proto.errors import ConfigError

from ....base.device import rng
from ...parallel.collectives import InPass
from .model import RoutedModel
from .owner import ExpertOwner
from .requests import Request, served_next

BySlice = dict[int, list[torch.Tensor]]
_Messages = Mapping[tuple[int, int], list[torch.Tensor]]
"""By the other rank and the slice."""


class TokenExchange:
    """One run of the executor. Its methods are collective, and raise Fenced or PeerLost."""

    def __init__(self, model: RoutedModel, owner: ExpertOwner, running: InPass, ranks: Sequence[int]) -> None:
        self._model = model
        self._owner = owner
        self._running = running
        self._rank = running.group.rank
        self._peers = [rank for rank in ranks if rank != self._rank]
        self._differentiated: set[int] = set()  # the modules whose backward pass has run in this round
        self.number = 0
        """The number of the latest exchange, which is equal on all ranks."""

    def submit(self, request: Request, inputs: BySlice) -> BySlice:
        """Return the owners' results for this rank's rows."""
        while self._rank not in (served := self._agree(request)):
            self._exchange(served, {})
        return self._exchange(served, inputs)

    def serve(self) -> None:
        """Compute for the other replicas until all have finished their pass through the layer."""
        while served := self._agree(None):
            self._exchange(served, {})

    def end_round(self) -> None:
        """Forget the round's microbatches."""
        self._differentiated.clear()
        self._owner.end_round()

    def _agree(self, request: Request | None) -> dict[int, Request]:
        with self._running.waiting():
            rows = self._running.group.allgather_bytes(b"" if request is None else request.encoded())
        return served_next({rank: Request.decoded(row) for rank, row in rows.items() if row})

    def _exchange(self, served: Mapping[int, Request], inputs: BySlice) -> BySlice:
        self.number += 1
        first = next(iter(served.values()))
        self._check_order(first)
        direction = "backward" if first.is_backward else "forward"
        computing = self._owner.computing[first.module]
        experts = self._model.modules[first.module].experts
        own = [number for number in range(self._model.slices) if computing[number] == self._rank]
        calls = {
            (sender, number): counts
            for sender, request in served.items()
            for number, counts in request.by_slice(experts, self._model.slices, own).items()
        }
        sent = {(computing[number], number): tensors for number, tensors in inputs.items()}
        room = {call: self._room(served[call[0]], sum(counts.values()), reply=False) for call, counts in calls.items()}
        arrived = self._transfer(sent, room, f"dispatch-{direction}")
        results = {}
        with rng.preserved(self._model.device):
            for (sender, number), counts in calls.items():
                rows = arrived[sender, number]
                if first.is_backward:
                    results[sender, number] = self._owner.backward(served[sender], number, rows)
                else:
                    results[sender, number] = self._owner.forward(served[sender], self.number, number, counts, rows)
        room = {call: self._room(served[self._rank], len(tensors[0]), reply=True) for call, tensors in sent.items()}
        return {number: rows for (_, number), rows in self._transfer(results, room, f"combine-{direction}").items()}

    def _check_order(self, request: Request) -> None:
        """A second backward pass would add the gradients in an order that depends on the number of replicas."""
        if not request.is_backward:
            return
        if request.module in self._differentiated:
            raise ConfigError(
                f"microbatch {request.microbatch} uses {self._model.modules[request.module].region.path} more often or "
                "in another order than the first microbatch: train without expert_slices"
            )
        self._differentiated.add(request.module)

    def _room(self, request: Request, rows: int, *, reply: bool) -> list[torch.Tensor]:
        """Allocate one slice's message. Each tensor has its own memory, because rounding may depend on alignment."""
        module = self._model.modules[request.module]
        device = self._model.device
        if reply != request.is_backward:
            return [torch.empty(rows, module.features, dtype=module.dtype, device=device)]
        tokens = torch.empty(rows, request.features, dtype=getattr(torch, request.dtypes[0]), device=device)
        scores = torch.empty(rows, 1, dtype=getattr(torch, request.dtypes[2]), device=device)
        return [tokens, scores, *(weight.new_empty(weight.shape) for weight in module.trained_common() if reply)]

    def _transfer(self, sent: _Messages, room: _Messages, point: str) -> _Messages:
        """Return the filled `room`, with this rank's messages to itself in it."""
        self._running.wait(self._running.group.tensors.all_to_all(self._by_peer(sent), self._by_peer(room)), point)
        return {call: (sent if call[0] == self._rank else room)[call] for call in room}

    def _by_peer(self, messages: _Messages) -> dict[int, list[torch.Tensor]]:
        table: dict[int, list[torch.Tensor]] = {peer: [] for peer in self._peers}
        for (rank, _), tensors in messages.items():
            if rank != self._rank:
                table[rank] += tensors
        return table
