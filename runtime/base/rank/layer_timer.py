"""Measures how long each layer computes in a step, for balancing stages and finding stragglers.

On an accelerator the host only launches kernels, so the time is taken from events in the stream. They are read once the
device has passed them, and the host never waits for them.
"""

import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager

import torch

from ..device.streams import timed_mark

Instant = float | torch.Event
"""A reading of the host's clock on a CPU, or a timed event on an accelerator."""


class LayerTimer:
    """The times of one step. Main thread only."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._forwards: list[tuple[Mapping[int, float], Instant, Instant]] = []
        self._backwards: list[tuple[Sequence[int], Instant, Instant]] = []
        self._pauses: list[tuple[Instant, Instant]] = []
        self._timed_pauses = 0  # how many of them lie in a pass that has ended
        self._last: torch.Event | None = None

    def now(self) -> Instant:
        """The point that the computation has reached."""
        if self._device.type == "cpu":
            return time.perf_counter()
        self._last = timed_mark(self._device)
        return self._last

    def begin(self) -> Instant:
        """Start a pass. Pauses since the previous one were not part of any."""
        del self._pauses[self._timed_pauses :]
        return self.now()

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Leave out time that says nothing about this device, because it depends on other ranks or on a router."""
        began = self.now()
        yield
        self._pauses.append((began, self.now()))

    def forward(self, weights: Mapping[int, float], began: Instant) -> None:
        """End a forward pass through some layers. Its time is divided in proportion to their `weights`."""
        self._forwards.append((weights, began, self.now()))
        self._timed_pauses = len(self._pauses)

    def measured(self, seconds: Mapping[int, float]) -> None:
        """Add forward times that were measured elsewhere."""
        self._forwards.append((seconds, 0.0, sum(seconds.values(), 0.0)))
        self._timed_pauses = len(self._pauses)

    def backward(self, layers: Sequence[int], began: Instant) -> None:
        """End a backward pass through `layers`. Its time is divided in proportion to their forward times."""
        self._backwards.append((layers, began, self.now()))
        self._timed_pauses = len(self._pauses)

    def seconds(self) -> dict[int, float] | None:
        """Each layer's total time in the step, or None if the device has not finished the step."""
        if self._last is not None and not self._last.query():
            return None
        totals: dict[int, float] = {}
        for weights, began, ended in self._forwards:
            _divide(_between(began, ended), weights, totals)
        forwards = dict(totals)
        for layers, began, ended in self._backwards:
            _divide(_between(began, ended), {layer: forwards[layer] for layer in layers}, totals)
        _divide(-sum(_between(*pause) for pause in self._pauses[: self._timed_pauses]), dict(totals), totals)
        return totals


def _between(began: Instant, ended: Instant) -> float:
    if isinstance(began, float) and isinstance(ended, float):
        return ended - began
    assert isinstance(began, torch.Event) and isinstance(ended, torch.Event)
    return began.elapsed_time(ended) / 1e3


def _divide(seconds: float, weights: Mapping[int, float], totals: dict[int, float]) -> None:
    whole = sum(weights.values()) or 1.0
    for layer, weight in weights.items():
        totals[layer] = totals.get(layer, 0.0) + seconds * weight / whole
