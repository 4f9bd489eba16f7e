"""Find the tensors of a training state that contain NaNs or infinities.

One reduction per tensor decides the common case. Only a tensor whose norm is not finite is examined by element, because
the norm of finite values can overflow. Buffers other than batch norm statistics are not examined: masks and the ranges
of observers are infinite by design.
"""

from __future__ import annotations

import math
import os
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

import torch

from holdfast.proto import env
from holdfast.proto.errors import ConfigError

from ..device import streams
from ..state.owner import Entry

STATISTICS: Final = ("running_mean", "running_var")
"""The buffers of batch norm and instance norm layers."""
_FIRST_MOMENTS: Final = ("exp_avg", "momentum_buffer")
"""A non-finite value in these reaches the weights in the same update. An infinite second moment does not."""
_DTYPES: Final = (torch.float32, torch.bfloat16, torch.float16, torch.float64, torch.complex64, torch.complex128)
ByDesign = Mapping[str, bool]
"""The tensors that were not finite when training started, by name, each with whether it had NaNs.

Such a tensor and its optimizer state, which may include a copy of it, can be infinite. They can be NaN only if it was.
"""


def checks_finite() -> bool:
    """Whether the user has left the check on. Raises ConfigError."""
    if (value := os.environ.get(env.CHECK_FINITE) or "on") not in ("on", "off"):
        raise ConfigError(f"{env.CHECK_FINITE} must be on or off, got {value!r}")
    return value == "on"


def must_be_finite(entry: Entry) -> bool:
    """Whether the entry is a trainable weight, a batch norm statistic, or optimizer state that needs its own check."""
    if entry.frozen or entry.tensor.dtype not in _DTYPES or not entry.tensor.numel():
        return False
    if entry.state == "buffer":
        return entry.name.rpartition(".")[2] in STATISTICS
    return entry.state == "weight" or (entry.state not in ("extra", *_FIRST_MOMENTS) and entry.tensor.dim() > 0)


def label(entry: Entry) -> str:
    """The entry's name in messages."""
    return entry.name if entry.state in ("weight", "buffer") else f"{entry.state} of {entry.name}"


class Scanner:
    """Scans entries on the devices that hold them. Any thread."""

    def __init__(self) -> None:
        self._streams: dict[torch.device, torch.Stream] = {}

    def by_design(self, entries: Iterable[Entry], *, fresh: bool) -> dict[str, bool]:
        """Return the ByDesign of the state that training starts from. NaNs count only in a script's `fresh` state."""
        return {entry.name: fresh and _has_nan(entry.tensor) for entry in self.nonfinite(entries)}

    def nonfinite(self, entries: Iterable[Entry], mark: Any = None, by_design: ByDesign | None = None) -> list[Entry]:
        """Return those entries that must be finite and are not, in their order.

        With the device's `mark`, the scan runs on a side stream after it, so only the calling thread waits. Without
        one it runs on the current stream.
        """
        exempt = by_design or {}
        watched = [entry for entry in entries if must_be_finite(entry) and not exempt.get(entry.name)]
        alike: dict[tuple[torch.device, torch.dtype], list[Entry]] = defaultdict(list)
        for entry in watched:
            alike[entry.tensor.device, entry.tensor.dtype].append(entry)
        found: set[int] = set()
        for (device, _), some in alike.items():
            if mark is None or device not in mark:
                found.update(map(id, _nonfinite(some, exempt)))
                continue
            if device not in self._streams:
                self._streams[device] = torch.Stream(device)
            with streams.using(stream := self._streams[device]):
                stream.wait_event(mark[device])
                found.update(map(id, _nonfinite(some, exempt)))
        return [entry for entry in watched if id(entry) in found] if found else []


@torch.no_grad()
def _nonfinite(entries: Sequence[Entry], exempt: ByDesign) -> list[Entry]:
    norms = torch.stack(torch._foreach_norm([entry.tensor for entry in entries])).tolist()
    doubtful = [entry for entry, norm in zip(entries, norms, strict=True) if not math.isfinite(norm)]
    return [
        one for one in doubtful if (_has_nan(one.tensor) if one.name in exempt else not one.tensor.isfinite().all())
    ]


def _has_nan(tensor: torch.Tensor) -> bool:
    return bool(tensor.isnan().any())
