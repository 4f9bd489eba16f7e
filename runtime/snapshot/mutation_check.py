"""Detect tensors that a script modifies in place between a commit and the next optimizer step, during their copy.

Real scripts do this: they clamp a critic, update a momentum encoder in the forward, or take SAM's ascent step. torch
counts such writes in the tensor's version, which is cheap to read. Writes through `.data` are not counted, so some
steps also compare checksums of the weights. The same check finds what a restarted script changes before its loop.
protect/snapshot/retention.py and protect/api.py act on the result.
"""

from __future__ import annotations

import copy
from collections.abc import Iterable
from itertools import compress
from typing import Any, Final

import torch

from ..state.digest import checksum
from ..state.dtensor import local_of

FIRST_STEPS: Final = 16
PERIOD_STEPS: Final = 251
"""A prime, so that the check eventually coincides with anything a script does every 10 or 100 steps."""


class Watch:
    """Records the current state of tensors. Any thread may ask which have changed since."""

    def __init__(self, step: int, tensors: Iterable[tuple[str, torch.Tensor]]) -> None:
        """`step` is the committed step. `tensors` pairs each tensor with the name of its parameter."""
        self._named = [(name, tensor) for name, tensor in tensors if not tensor.is_inference()]
        self._tensors = [tensor for _, tensor in self._named]
        self._record(step)

    def again(self, step: int) -> Watch:
        """Return a new watch of the same tensors, which is cheaper than listing them again."""
        watch = copy.copy(self)
        watch._record(step)
        return watch

    def _record(self, step: int) -> None:
        self._versions = [tensor._version for tensor in self._tensors]
        summed = self._named if step <= FIRST_STEPS or step % PERIOD_STEPS == 0 else []
        weights = [(name, local_of(one).detach()) for name, one in summed if isinstance(one, torch.nn.Parameter)]
        self._sums = [(name, weight, checksum(weight)) for name, weight in weights]

    def changed(self) -> set[str]:
        """Return the names of the parameters whose weights or optimizer state were modified."""
        now = [tensor._version for tensor in self._tensors]
        pairs = zip(self._named, now, self._versions, strict=True) if now != self._versions else ()
        counted = {name for (name, _), version, before in pairs if version != before}
        for device in {weight.device for _, weight, _ in self._sums}:  # One read for each device, not for each weight.
            flags = [(name, checksum(one) != before) for name, one, before in self._sums if one.device == device]
            counted.update(compress((name for name, _ in flags), torch.stack([flag for _, flag in flags]).tolist()))
        return counted


def refill(there: Any, kept: Any, *, inner: bool = False) -> Any:
    """Restore `kept` into the list, dict or tensor `there` if possible, since the script may refer to that object."""
    if isinstance(there, dict) and isinstance(kept, dict):
        filled = {key: refill(there.get(key), value, inner=True) for key, value in kept.items()}
        there.clear()
        there.update(filled)
    elif isinstance(there, list) and isinstance(kept, list):
        there[:] = kept
    elif isinstance(there, torch.Tensor) and isinstance(kept, torch.Tensor) and not inner:
        there.data = kept.to(there.device)
    else:
        return kept
    return there
