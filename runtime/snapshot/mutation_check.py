"""Finds tensors that a script changes in place between a commit and the next optimizer step, while they are copied.

Scripts do that: a critic is clamped, a momentum encoder is updated in the forward, SAM climbs before it steps. Torch
counts such changes in a tensor's version, which is cheap to read. Changes through `.data` are not counted, so
in some steps the weights' checksums are compared too. The same finds what a script that starts again changes on the way
to its loop. Not here: what follows from a change (snapshots.py, run.py).
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final

import torch

from holdfast.ckpt.memory import metadata as blob

from ..data.digest import digest
from ..state.dtensor import local_of

FIRST_STEPS: Final = 16
PERIOD_STEPS: Final = 251
"""A prime, so that it meets every phase of what a script does each tenth or hundredth step."""
_WORDS: Final = {1: torch.int8, 2: torch.int16}


class Watch:
    """Tensors as they are now. Any thread may ask what has changed since."""

    def __init__(self, step: int, tensors: Iterable[tuple[str, torch.Tensor]]) -> None:
        """`step`: the one that was committed; `tensors`: each with the name of its parameter."""
        self._versions = [(name, tensor, tensor._version) for name, tensor in tensors if not tensor.is_inference()]
        summed = self._versions if step <= FIRST_STEPS or step % PERIOD_STEPS == 0 else []
        weights = [(name, local_of(one).detach()) for name, one, _ in summed if isinstance(one, torch.nn.Parameter)]
        self._sums = [(name, weight, _checksum(weight)) for name, weight in weights]

    def changed(self) -> set[str]:
        """Names of the parameters whose weights or optimizer state were written to."""
        counted = {name for name, tensor, version in self._versions if tensor._version != version}
        return counted | {name for name, weight, before in self._sums if not torch.equal(_checksum(weight), before)}


def _checksum(tensor: torch.Tensor) -> torch.Tensor:
    word = _WORDS.get(tensor.element_size(), torch.int32)
    return tensor.contiguous().view(-1).view(word).sum(dtype=word)


def fingerprint(value: Any) -> Any:
    """Equal for two values of metadata if they hold the same; it stays as it is when the value changes."""
    encoded, tensors = blob.encode(value, is_tensor=lambda each: isinstance(each, torch.Tensor))
    return repr(encoded), digest([(path, "", tensor) for path, tensor in tensors])


def refill(there: Any, kept: Any, *, inner: bool = False) -> Any:
    """`kept`, in the list, dictionary or tensor `there` where it fits: the script may have a name for that."""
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
