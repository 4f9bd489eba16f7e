"""Detect tensors that a script modifies in place between a commit and the next optimizer step, during their copy.

Real scripts do this: they clamp a critic, update a momentum encoder in the forward, or take SAM's ascent step. torch
counts such writes in the tensor's version, which is cheap to read. Writes through `.data` are not counted, so some
steps also compare checksums of the weights. The same check finds what a restarted script changes before its loop.
protect/snapshot/snapshotter.py acts on the result.
"""

import copy
from collections.abc import Iterable
from itertools import compress
from operator import attrgetter
from typing import Any, Final

import torch

from ..state.digest import checksum, hash_of
from ..state.subclasses import parts_of

FIRST_STEPS: Final = 16
PERIOD_STEPS: Final = 251
"""A prime, so that the check eventually coincides with anything a script does every 10 or 100 steps."""


class Watch:
    """Records the current state of tensors. Any thread may ask which have changed since."""

    def __init__(self, step: int, tensors: Iterable[tuple[str, torch.Tensor]], *, sums: bool | None = None) -> None:
        """`tensors` pairs each tensor with the name of its parameter. By default, `step` decides on `sums`."""
        self._named = [(name, tensor) for name, tensor in tensors if not tensor.is_inference()]
        self._tensors = [tensor for _, tensor in self._named]
        self._record(step, sums)

    def again(self, step: int, *, sums: bool | None = None) -> Watch:
        """Return a new watch of the same tensors, which is cheaper than listing them again."""
        watch = copy.copy(self)
        watch._record(step, sums)
        return watch

    def _record(self, step: int, sums: bool | None) -> None:
        self.versions = self.versions_now(slice(None))
        self._seen: set[str] = set()
        is_due = step <= FIRST_STEPS or step % PERIOD_STEPS == 0
        summed = self._named if sums or (sums is None and is_due) else []
        parameters = [(name, tensor) for name, tensor in summed if isinstance(tensor, torch.nn.Parameter)]
        weights = [(name, part.detach()) for name, parameter in parameters for part in parts_of(parameter).values()]
        self._sums = [(name, weight, checksum(weight)) for name, weight in weights]

    def versions_now(self, some: slice) -> list[int]:
        """How often some of the tensors have been written to."""
        return list(map(attrgetter("_version"), self._tensors[some]))

    def digest(self) -> int:
        """A digest of the recorded checksums. It waits for the devices."""
        return hash_of([repr([int(value) for _, _, value in self._sums]).encode()])

    def look(self) -> None:
        """Remember what has changed by now, even if the change is undone."""
        self._seen = self.changed()

    def written(self, versions: list[int]) -> set[str]:
        """Return the names of the tensors that do not have these versions."""
        now = self.versions_now(slice(None))
        pairs = zip(self._named, now, versions, strict=True) if now != versions else ()
        return {name for (name, _), version, before in pairs if version != before}

    def changed(self) -> set[str]:
        """Return the names of the parameters whose weights or optimizer state were modified."""
        counted = self.written(self.versions) | self._seen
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
