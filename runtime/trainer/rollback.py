"""Takes an unfinished step back: what a forward may change although nothing was committed.

    compute():   before = Undo(...) ▸ forward, backward, barrier ──▶ commit: `before` is dropped
                                       └─ fence or lost peer ──▶ before.restore()

The optimizer changes parameters and its state only in the commit, so they are not copied; data that was read is kept
by step (steps.py). Buffers (batch statistics), what modules and the user's objects keep, and the process' generators
change as soon as a microbatch runs: a survivor that kept them would do the step again with other numbers than an
unbroken run. The copies are made once a step, and are small next to the parameters. A forward may also put another
tensor in the place of a buffer or a weight: the one before is put back.
"""

from __future__ import annotations

import copy
from typing import Any

import torch

from ..device import rng
from ..layers.state import ModelState


class Undo:
    """The state between two steps, as far as a step can change it before its commit."""

    def __init__(self, state: ModelState, device: torch.device) -> None:
        self._state = state
        self._device = device
        parts = [part for module in state.modules.values() for part in module.modules()]
        registered: list[Any] = [kept for part in parts for kept in (part._parameters, part._buffers) if kept]
        self._places = [(kept, dict(kept)) for kept in registered]
        self._weights = [(weight, weight.data) for module in state.modules.values() for weight in module.parameters()]
        self._buffers = [(buffer, buffer.clone()) for unit in state.modules for buffer in state.buffers(unit)]
        # A state_dict may hold what the object goes on changing.
        self._user = {name: copy.deepcopy(value.state_dict()) for name, value in state.user.items()}
        self._extra = copy.deepcopy(state.extra())
        self._generators = rng.capture(device)

    def restore(self) -> None:
        """Be as if the step had not begun."""
        for kept, registered in self._places:
            kept.update(registered)
        for weight, data in self._weights:
            weight.data = data
        for tensor, before in self._buffers:
            tensor.copy_(before)
        for name, before in self._user.items():
            self._state.user[name].load_state_dict(before)
        self._state.load_extra(self._extra)
        rng.restore(self._generators, self._device)
