"""Announces that a recovery must read a loader again from the start of its epoch, and what that will cost."""

import inspect
import os
from dataclasses import dataclass
from typing import Any, Final

from torch.utils.data import DataLoader

from holdfast.proto import env
from holdfast.proto.log import terminal

from .loaders import has_state, is_map_style, is_torchdatas, length_of, name_of

MEASURED: Final = (8, 512, 8192)
"""The cost is projected after these numbers of batches, without the first, which includes the loader's start.

A shuffle buffer or a batched map() does the work for hundreds of batches at once, which the first few do not show.
"""
CORRECTED_AT: Final = 2
"""A projection is logged again if it has grown by this factor."""
FEW_FILES: Final = "a worker has a single file or generator, or shuffle() reads all of its files at once"
PROJECTED: Final = 100_000
SHORT_EPOCH: Final = 1000
"""An epoch with fewer batches is not announced if it can be read within a second."""


def projection(batch_s: float, length: int | None) -> str:
    """The time to read the epoch again, in words; empty if it is negligible."""
    total_s = batch_s * (length or PROJECTED)
    if length and length < SHORT_EPOCH and total_s < 1:
        return ""
    duration = f"{total_s:.0f} s" if total_s < 120 else f"{total_s / 60:,.0f} min"
    return f"{duration} after {length or PROJECTED:,} batches"


def why_state_rereads(loader: Any) -> str:
    """Why the loader's own load_state_dict() reads the epoch again, as torchdata's may; empty if it does not."""
    if not is_torchdatas(loader) or is_map_style(loader) or has_state(dataset := loader.dataset):
        return ""
    is_stateless = inspect.isgeneratorfunction(dataset.__iter__)  # Any other iterator may have a state of its own.
    return f"{name_of(dataset)} has no state_dict() and load_state_dict()" if is_stateless else ""


def _declared_length(loader: Any) -> int | None:
    """The batches in an epoch, also if only a stream's own `__len__` tells."""
    length = length_of(loader)
    if length is None and isinstance(loader, DataLoader) and (samples := length_of(loader.dataset)):
        return -(-samples // (loader.batch_size or 1))
    return length


@dataclass(slots=True)
class _Timing:
    batches: int = 0
    total_s: float = 0.0
    announced_s: float = 0.0


class RereadCost:
    """Times a loader's batches, and logs the projection on rank 0."""

    def __init__(self, loader: Any) -> None:
        self._name = name_of(loader)
        self._length = _declared_length(loader)
        self._timings: dict[str, _Timing] = {}

    def add(self, read_s: float, reason: str, *, bound: str = "about") -> None:
        """Note a batch that a recovery would read again, and why. `bound` qualifies the time."""
        timing = self._timings.get(reason)
        if timing is None:
            self._timings[reason] = _Timing()
            return
        timing.batches += 1
        timing.total_s += read_s
        if timing.batches not in MEASURED or os.environ.get("RANK", "0") != "0":
            return
        batch_s = timing.total_s / timing.batches
        if batch_s >= CORRECTED_AT * timing.announced_s and (cost := projection(batch_s, self._length)):
            timing.announced_s = batch_s
            what = f"the data of this {self._name} again from the start of the epoch"
            if reason == FEW_FILES:
                what = f"the files of this {self._name} again up to its position"
            is_repeated = timing.batches == MEASURED[0] and os.environ.get(env.INCARNATION, "0") != "0"
            log = terminal.debug if is_repeated else terminal.warning
            log(f"a recovery reads {what}, because {reason}: that will take {bound} {cost}")
