"""Rolls back the side effects of a step that was interrupted before its commit.

    compute():   before = Undo(...) ▸ forward, backward, barrier ──▶ commit: `before` is dropped
                                       └─ Fenced or PeerLost ──▶ before.restore()

Parameters and optimizer state change only in the commit, so they are not copied, and data/stream.py caches the data by
step. Buffers (such as batch-norm statistics), modules' extra state, the user's objects and the RNG state change as soon
as a microbatch runs. Without a rollback, a surviving rank would repeat the step with different results from an
uninterrupted run. These copies are made once per step and are small compared with the parameters. If a forward pass
replaces a buffer or weight with another tensor, the original is restored too.
"""

import copy
import math
from collections.abc import Mapping
from typing import Any

import torch

from holdfast.ckpt.memory.history import expanded

from ..base.device import rng
from .layers.state import ModelState


class Undo:
    """A copy of the state that a step can modify before its commit."""

    def __init__(self, state: ModelState, device: torch.device) -> None:
        self._state = state
        self._device = device
        inventory = state.inventory()
        self._places = inventory.places
        self._weights = inventory.weights
        self._buffers = [(buffer, buffer.clone()) for buffer in inventory.buffers.union(state.counters().values())]
        # A state_dict may refer to values that its object continues to modify.
        self._user = {name: state.histories[name].copied(value.state_dict()) for name, value in state.user.items()}
        self._extra = copy.deepcopy(state.extra())
        self._generators = rng.capture(device)

    def restore(self) -> None:
        """Restore the state from before the step."""
        for kept, registered in self._places:
            kept.update(registered)
        for weight, data in self._weights:
            weight.data = data
        for tensor, before in self._buffers:
            _put_back(tensor, before)
        for name, before in self._user.items():
            self._state.user[name].load_state_dict(expanded(copy.deepcopy(before)))  # a step may be undone again
        self._state.load_extra(copy.deepcopy(self._extra))
        rng.restore(self._generators, self._device)

    def restore_nonfinite(self) -> None:
        """Restore only what the step has made non-finite, such as batch-norm statistics in a step that is skipped."""
        saved = {id(tensor): before for tensor, before in self._buffers}
        for kept, registered in self._places:
            for name, tensor in registered.items():
                if id(tensor) in saved and _nonfinite(kept.get(name)) > _nonfinite(saved[id(tensor)]):
                    kept[name] = _put_back(tensor, saved[id(tensor)])
        for name, before in self._user.items():
            if _nonfinite(self._state.user[name].state_dict()) > _nonfinite(earlier := expanded(before)):
                self._state.user[name].load_state_dict(earlier)
        extra = self._state.extra()
        self._state.load_extra({n: old for n, old in self._extra.items() if _nonfinite(extra[n]) > _nonfinite(old)})


def _put_back(buffer: torch.Tensor, before: torch.Tensor) -> torch.Tensor:
    if buffer.shape != before.shape:  # observers of quantization-aware training resize theirs
        buffer.data = torch.empty_like(before)
    return buffer.copy_(before)


def _nonfinite(value: Any) -> int:
    """Count the NaNs and infinities in a tensor, a number, or nested containers of these."""
    if isinstance(value, torch.Tensor):
        return int(value.isfinite().logical_not().sum()) if value.is_floating_point() or value.is_complex() else 0
    if isinstance(value, (Mapping, list, tuple)):
        return sum(map(_nonfinite, value.values() if isinstance(value, Mapping) else value))
    return isinstance(value, float) and not math.isfinite(value)
