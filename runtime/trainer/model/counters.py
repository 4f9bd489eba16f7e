"""Sums a model's counters over the replicas, so that a router's bias is balanced by the tokens of the entire step.

A counter is a buffer or tensor attribute that the traced forward pass adds to in place, and does not otherwise read.
Another step may still read or reset it. Invariant: a forward pass sees the counter's real value, and the other ranks'
increments are added only after the passes.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Final

import torch

from holdfast.proto.log import terminal

from ...base.state.inspection import is_of
from ..parallel.collectives import InPass
from .traced_layout import ModelParts, join

_ADDITIONS: Final = frozenset({"add_", "__iadd__", "index_add_", "scatter_add_"})
_ROUNDED: Final = "the sum in %s is rounded, so it depends on the number of replicas: count in an integer buffer"
_NOT_ONLY_COUNTED: Final = (
    "a forward pass has changed %s other than by counting, so each replica keeps its own value, and results depend on "
    "their number: reset it in the optimizer's register_step_post_hook()"
)


class Counters:
    """The counters of one model on one rank."""

    def __init__(self, parts: ModelParts) -> None:
        self._parts = parts
        self._candidates = {
            id(value): (path, key, value)
            for path, module in parts.modules.items()
            if "track_running_stats" not in vars(module)  # A batch norm counts for its own replica's statistics.
            for key, value in (vars(module) | module._buffers).items()
            if value is not None and is_of(value, torch.Tensor) and not (value.requires_grad or value.is_complex())
        }
        self._additions: dict[int, None] = {}  # the candidates that a trace has added to, in order
        self._overwritten: set[str] = set()  # in this run
        self._warned: set[str] = set()

    def tracer(self, *, train: bool) -> Callable[[str, Sequence[torch.Tensor]], None]:
        """Return a function that records the operations of one trace. What only a validation adds to is no counter."""

        def operation(name: str, read: Sequence[torch.Tensor]) -> None:
            for index, known in enumerate(map(id, read)):
                if index or name not in _ADDITIONS:
                    self._candidates.pop(known, None)
                    self._additions.pop(known, None)
                elif train and known in self._candidates:
                    self._additions[known] = None

        return operation

    def tensors(self) -> dict[str, torch.Tensor]:
        """The counters by name. The script may replace one when it resets it."""
        places = (self._candidates[known] for known in self._additions)
        return {join(path, key): getattr(self._parts.modules[path], key) for path, key, _ in places}

    def saved(self) -> Callable[[], None]:
        """Return a function that takes back what is added from now on, as by the layers that a stage skips."""
        before = [(counter, counter.detach().clone()) for counter in self.tensors().values()]

        def restore() -> None:
            for counter, value in before:
                counter.data.copy_(value)  # Its version stays, by which a stage detects changes of a buffer.

        return restore

    @contextmanager
    def watched(self) -> Iterator[None]:
        """Wrap a forward pass, and note the counters that it replaces."""
        before = self.tensors()
        try:
            yield
        finally:
            self._overwritten.update(name for name, now in self.tensors().items() if now is not before[name])

    @contextmanager
    def summed(self, running: InPass, *, train: bool, contributes: bool, has_replicas: bool) -> Iterator[None]:
        """Wrap a run of the executor. A validation changes no state. Collective. Raises Fenced or PeerLost.

        Args:
            contributes: False on the members of a tensor-parallel group that repeat what the first one counts.
        """
        self._overwritten.clear()
        if not train:
            restore = self.saved()
            try:
                yield
            finally:
                restore()
        elif self._additions and len(running.group.ranks) > 1:
            before = {name: _widened(counter) for name, counter in self.tensors().items()}
            yield
            self._combine(running, before, contributes=contributes, has_replicas=has_replicas)
        else:
            yield

    def _combine(
        self, running: InPass, before: dict[str, torch.Tensor], *, contributes: bool, has_replicas: bool
    ) -> None:
        """A message has this rank's increments, whether it has done more than add, and whether a value is signed."""
        counters = self.tensors()
        messages = []
        for name, counter in counters.items():
            now = _widened(counter) if counter.shape == before[name].shape else before[name]
            added = (now - before[name]).where(now != before[name], 0).flatten()  # An infinity may stay.
            is_signed = bool(added.frac().any() or (now < 0).any() or (before[name] < 0).any())
            messages.append(torch.cat([added, added.new_tensor([name in self._overwritten, is_signed])]))
        own = torch.cat(messages) if contributes else torch.zeros(sum(map(len, messages)), dtype=torch.float64)
        with running.waiting():
            totals = running.group.reduce(own, torch.add).split([len(message) for message in messages])
        for (name, counter), total in zip(counters.items(), totals, strict=True):
            result = before[name] + total[:-2].view(before[name].shape)
            was_reset = not total[-1] and bool((result < 0).any())  # Each replica has subtracted the old count.
            if has_replicas and (total[-2] or was_reset):
                self._warn(running, _NOT_ONLY_COUNTED, name)
            elif counter.shape == before[name].shape:
                counter.copy_(result)
                if has_replicas and _may_be_rounded(result, counter.dtype):
                    self._warn(running, _ROUNDED, name)

    def _warn(self, running: InPass, message: str, name: str) -> None:
        if name not in self._warned and running.group.rank == running.group.ranks[0]:
            self._warned.add(name)
            terminal.warning(message, name)


def _widened(counter: torch.Tensor) -> torch.Tensor:
    return counter.detach().to("cpu", torch.float64, copy=True)


def _may_be_rounded(total: torch.Tensor, dtype: torch.dtype) -> bool:
    if not dtype.is_floating_point:
        return False
    return bool(((total != total.round()) | (total.abs() > 2 / torch.finfo(dtype).eps)).any())
