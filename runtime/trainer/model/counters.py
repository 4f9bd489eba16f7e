"""Sums a model's counters over the replicas, so that a router's bias is balanced by the tokens of the entire step.

A counter is a buffer or tensor attribute that the traced forward pass adds to in place, and does not otherwise read.
Invariant: what a run of the executor adds to a counter is the same on every rank, and in every layout.

A block that is recomputed in the backward pass adds twice.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Final

import torch

from holdfast.proto.log import terminal

from ..parallel.collectives import InPass
from .traced_layout import ModelParts, join

_ADDITIONS: Final = frozenset({"add_", "__iadd__", "index_add_", "scatter_add_"})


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

    def operation(self, name: str, read: Sequence[torch.Tensor], *, train: bool) -> None:
        """Record an operation of a trace. What only a validation adds to is no counter."""
        for index, known in enumerate(map(id, read)):
            if index or name not in _ADDITIONS:
                self._candidates.pop(known, None)
                self._added.pop(known, None)
            elif train and known in self._candidates:
                self._added[known] = self._candidates[known][:2]

    def tensors(self) -> dict[str, torch.Tensor]:
        """The counters by name. The script may replace one when it resets it."""
        return {join(path, key): getattr(self._parts.modules[path], key) for path, key in self._added.values()}

    def saved(self) -> Callable[[], None]:
        """Return a function that takes back what is added from now on, as by the layers that a stage skips."""
        before = [(counter, counter.detach().clone()) for counter in self.tensors().values()]

        def restore() -> None:
            for counter, value in before:
                counter.data.copy_(value)  # Its version stays, by which a stage detects changes of a buffer.

        return restore

    @contextmanager
    def summed(self, running: InPass, *, train: bool, contributes: bool, has_replicas: bool) -> Iterator[None]:
        """Wrap a run of the executor. A validation counts nothing. Collective. Raises Fenced or PeerLost.

        Args:
            contributes: False on the members of a tensor-parallel group that repeat what the first one counts.
        """
        counters = self.tensors()
        restore = self.saved()
        try:
            for counter in counters.values():
                counter.zero_()
            yield
            added = [counter.detach().to("cpu", torch.float64, copy=True).flatten() for counter in counters.values()]
        finally:
            restore()
        if not (train and counters):
            return
        own = torch.cat(added) if contributes else torch.zeros(sum(map(len, added)), dtype=torch.float64)
        with running.waiting():
            totals = running.group.reduce(own, torch.add).split([len(values) for values in added])
        for (name, counter), total in zip(counters.items(), totals, strict=True):
            counter.add_(total.view(counter.shape).to(counter))
            if has_replicas and _may_be_rounded(total, counter.dtype):
                self._warn(running, name)

    def _warn(self, running: InPass, name: str) -> None:
        if not self._has_warned and running.group.rank == running.group.ranks[0]:
            self._has_warned = True
            terminal.warning(
                "the sum in %s is rounded, so it depends on the number of replicas: count in an integer buffer", name
            )


def _may_be_rounded(total: torch.Tensor, dtype: torch.dtype) -> bool:
    if not dtype.is_floating_point:
        return False
    return bool(((total != total.round()) | (total.abs() > 2 / torch.finfo(dtype).eps)).any())
