"""Holds the weight gradients that a rank's backward passes have postponed, within the memory that its device has left.

The schedule says when a W is due. W does not communicate and changes no bit, so a rank that lacks memory runs it
earlier, or does not split the pass at all, without notifying any other rank.
"""

import math
import resource
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Final

import torch
from torch import nn

from holdfast.ckpt.memory.memfd import room
from holdfast.proto import linux

from ...base.device.backend import spare_bytes
from ...base.rank.layer_timer import LayerTimer
from .split_backward import Destinations, SplitBackward

_ROOM_MIN_BYTES: Final = 64 << 20
_WORTH_RETAINING_BYTES: Final = 8 << 20
_RETAINED_BYTES: Final = 1 << 30
_MEASURED_AFTER: Final = 2
"""The steps after which a device's spare memory is known, since the first update allocates the optimizer's state."""


@dataclass(frozen=True, slots=True)
class Visit:
    """A microbatch at one hop."""

    microbatch: int
    layers: tuple[int, ...]


class Room:
    """The memory that a rank can spend on a shorter step."""

    def __init__(self, device: torch.device, local_ranks: int = 1) -> None:
        self._device = device
        self._local_ranks = local_ranks
        self._steps = 0
        self.nbytes = math.inf if device.type == "cpu" else _ROOM_MIN_BYTES
        """For postponed weight gradients: half of what an accelerator would have left without them."""
        self.can_double = False
        """Whether the other half would hold the passes' activations once more."""

    def measure(self, used_bytes: int) -> None:
        """Call this after a step's passes, with the most that they have taken."""
        self._steps += 1
        if self._steps == _MEASURED_AFTER:
            self.can_double = self._can_double()
        if self._device.type == "cpu":
            if self._steps == 1 and used_bytes > _WORTH_RETAINING_BYTES:  # glibc would unmap the operands in each step.
                linux.retain_freed_memory(_RETAINED_BYTES)
        elif self._steps >= _MEASURED_AFTER:
            self.nbytes = max(_ROOM_MIN_BYTES, (spare_bytes(self._device) + used_bytes) // 2)

    def _can_double(self) -> bool:
        if self._device.type == "cpu":  # The process's peak is the only bound that the kernel records.
            peak_bytes = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss << 10
            return 2 * peak_bytes <= room().available_bytes // self._local_ranks
        module = torch.get_device_module(self._device)
        passes_bytes = int(module.max_memory_allocated(self._device) - module.memory_allocated(self._device))
        return 2 * passes_bytes <= spare_bytes(self._device)


class Backwards:
    """The backward passes of one step. `collecting` wraps the computation of a visit's weight gradients."""

    def __init__(
        self,
        collecting: Callable[[int, Collection[int]], AbstractContextManager[None]],
        modules: Mapping[int, nn.Module],
        timer: LayerTimer,
        room_bytes: float,
        destinations: Callable[[int, Collection[int]], Destinations] | None = None,
    ) -> None:
        self._destinations = destinations
        self._collecting = collecting
        self._modules = modules
        self._timer = timer
        self._room_bytes = room_bytes
        self._pending: dict[Visit, SplitBackward] = {}  # oldest first
        self.used_bytes = 0
        """The most that was pending."""

    def run(
        self,
        visit: Visit,
        roots: Sequence[torch.Tensor],
        gradients: Sequence[torch.Tensor],
        *,
        may_split: bool,
        has_hooks: bool,
    ) -> None:
        """B. `has_hooks` means that the script has hooks on tensors, which may modify a gradient in place."""
        split = SplitBackward.of(roots) if may_split else SplitBackward()
        if split.nodes and split.nbytes <= self._room_bytes:
            while self._pending_bytes() + split.nbytes > self._room_bytes:
                self.finish(next(iter(self._pending)))
            began = self._timer.begin()
            parameters = (parameter for layer in visit.layers for parameter in self._modules[layer].parameters())
            split.run(roots, gradients, parameters, has_hooks=has_hooks)
            self._pending[visit] = split
            self.used_bytes = max(self.used_bytes, self._pending_bytes())
        else:
            # A sum that is not a tree needs each layer's microbatches in the schedule's order.
            for earlier in [other for other in self._pending if not {*other.layers}.isdisjoint(visit.layers)]:
                self.finish(earlier)
            began = self._timer.begin()
            with self._collecting(visit.microbatch, visit.layers):
                torch.autograd.backward(roots, gradients)
        self._timer.backward(visit.layers, began)

    def finish(self, visit: Visit) -> None:
        """W, unless it has already run."""
        if (split := self._pending.pop(visit, None)) is not None:
            began = self._timer.begin()
            split.restore()
            destinations = self._destinations(visit.microbatch, visit.layers) if self._destinations else {}
            with self._collecting(visit.microbatch, visit.layers):
                split.finish(destinations)
            self._timer.backward(visit.layers, began)

    def _pending_bytes(self) -> int:
        return sum(split.nbytes for split in self._pending.values())
