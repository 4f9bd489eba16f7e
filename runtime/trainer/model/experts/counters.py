"""Sums a model's counters over the replicas, so that a router's bias is balanced by the tokens of the entire step.

A counter is a buffer or tensor attribute that the traced forward pass adds to in place, and does not otherwise read.
Invariant: outside a run of the executor, all replicas have equal counters.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Final

import torch

from holdfast.proto.log import terminal

from ....base.state.digest import digest
from ...parallel.collectives import InPass
from ..traced_layout import ModelParts, join

_ADDITIONS: Final = frozenset({"add_", "__iadd__", "index_add_", "scatter_add_"})
_COMPARE_EVERY: Final = 64


class Counters:
    """The counters of one model on one rank."""

    def __init__(self, parts: ModelParts) -> None:
        self._parts = parts
        self._candidates = {
            id(value): (path, key, value)
            for path, module in parts.modules.items()
            if not hasattr(module, "track_running_stats")  # A batch norm counts for its own replica's statistics.
            for key, value in (vars(module) | module._buffers).items()
            if isinstance(value, torch.Tensor) and not (value.requires_grad or value.is_complex())
        }
        self._added: dict[int, tuple[str, str]] = {}
        self._has_warned = False

    def operation(self, name: str, read: Sequence[torch.Tensor]) -> None:
        """Record an operation of the trace."""
        for index, known in enumerate(map(id, read)):
            if index or name not in _ADDITIONS:
                self._candidates.pop(known, None)
                self._added.pop(known, None)
            elif known in self._candidates:
                self._added[known] = self._candidates[known][:2]

    def tensors(self) -> dict[str, torch.Tensor]:
        """The counters by name. The script may replace one when it resets it."""
        return {join(path, key): getattr(self._parts.modules[path], key) for path, key in self._added.values()}

    @contextmanager
    def summed(self, running: InPass, *, train: bool) -> Iterator[None]:
        """Wrap a run of the executor. A validation counts nothing. Collective. Raises Fenced or PeerLost."""
        counters = self.tensors()
        before = {name: counter.detach().clone() for name, counter in counters.items()}
        try:
            for counter in counters.values():
                counter.zero_()
            yield
            added = {name: counter.detach().to("cpu", copy=True) for name, counter in counters.items()}
        finally:
            for name, counter in counters.items():
                counter.detach().copy_(before[name])
        if train and counters:
            own = torch.cat([value.double().flatten() for value in added.values()])
            with running.waiting():
                totals = running.group.reduce(own, torch.add).split([value.numel() for value in added.values()])
            for (name, counter), total in zip(counters.items(), totals, strict=True):
                counter.add_(total.view(counter.shape).to(counter))
                if _may_be_rounded(total, counter.dtype):
                    self._warn(running, f"the sum in {name} is rounded")
        if train and (running.step.bit_count() == 1 or not running.step % _COMPARE_EVERY):
            self._compare_buffers(running)

    def _compare_buffers(self, running: InPass) -> None:
        """A bias differs between the replicas if the script keeps its counts where the trace cannot see them."""
        buffers = {name: getattr(*place) for name, place in self._parts.buffers.items()}
        if not buffers:
            return
        own = torch.tensor([digest(buffer.detach().cpu()) for buffer in buffers.values()])
        with running.waiting():
            rows = running.group.allgather(own)
        for name, differs in zip(buffers, (torch.stack(rows) != own).any(0).tolist(), strict=True):
            if differs:
                self._warn(running, f"the buffer {name} differs between the replicas")

    def _warn(self, running: InPass, what: str) -> None:
        ranks = running.group.ranks
        if not self._has_warned and len(ranks) > 1 and running.group.rank == ranks[0]:
            self._has_warned = True
            terminal.warning(
                "%s, so results may depend on the number of ranks. To balance a router, count its tokens with "
                "`buffer += counts` in an integer buffer that no forward pass reads, from a hook that is registered "
                "before the Trainer is created",
                what,
            )


def _may_be_rounded(total: torch.Tensor, dtype: torch.dtype) -> bool:
    if not dtype.is_floating_point:
        return False
    return bool(((total != total.round()) | (total.abs() > 2 / torch.finfo(dtype).eps)).any())
