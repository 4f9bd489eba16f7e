"""Find the tensors of a training state that contain NaNs or infinities.

One reduction per tensor decides the common case. Only a tensor whose norm is not finite is examined by element, because
the norm of finite values can overflow. Trainable weights, optimizer state and batch norm statistics must be finite. All
other tensors are examined only for NaNs: masks and the ranges of observers are infinite by design.

A corrupted weight, or one replica's copy of a reduced gradient, is found only if it makes the state or a later step
non-finite. If a huge but finite update causes NaNs only in a later step, the data of that step is blamed.
"""

import math
import os
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, Final

import torch

from holdfast.ckpt.snapshot_metadata import SCRIPT_VARIABLES
from holdfast.proto import env
from holdfast.proto.errors import ConfigError
from holdfast.proto.ids import NO_STEP

from ..device import streams
from ..state.owner import Entry

STATISTICS: Final = ("running_mean", "running_var")
"""The buffers of batch norm and instance norm layers."""
_FIRST_MOMENTS: Final = ("exp_avg", "momentum_buffer")
"""A non-finite value in these reaches the weights in the same update. An infinite second moment does not."""
_TOPICS: Final = ("user", "extra")
"""The parts of the metadata that hold the tensors of other objects, and the extra state of modules."""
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


def is_watched(entry: Entry) -> bool:
    """Whether training can put a NaN into the entry that no other entry would show."""
    if entry.frozen or entry.tensor.dtype not in _DTYPES or not entry.tensor.numel():
        return False
    if entry.state == "extra":
        return entry.name.partition(".")[0] in _TOPICS and not entry.name.startswith(f"user.{SCRIPT_VARIABLES}.")
    return entry.state not in _FIRST_MOMENTS and entry.state != "step"


def must_be_finite(entry: Entry) -> bool:
    """Whether an infinity in a watched entry is a fault too."""
    if entry.state == "buffer":
        return entry.name.rpartition(".")[2] in STATISTICS
    return entry.state == "weight" or (entry.state != "extra" and entry.tensor.dim() > 0)


def is_faulty(entry: Entry) -> bool:
    """Whether the entry has a value that it must not have."""
    return not entry.tensor.isfinite().all() if must_be_finite(entry) else _has_nan(entry.tensor)


def metadata_entries(metadata: Mapping[str, Any]) -> list[Entry]:
    """The watched tensors in a state's metadata, under the names that they have in a snapshot."""
    return [entry for topic in _TOPICS for entry in _entries_in(metadata.get(topic), topic)]


def _entries_in(value: Any, path: str) -> Iterator[Entry]:
    if isinstance(value, torch.Tensor) and value.layout == torch.strided:
        yield Entry(path, "extra", value.detach())
    elif isinstance(value, (dict, list, tuple)):
        for key, item in value.items() if isinstance(value, dict) else enumerate(value):
            yield from _entries_in(item, f"{path}[{key}]" if type(key) is int else f"{path}.{key}")


def label(entry: Entry) -> str:
    """The entry's name in messages."""
    if entry.state == "extra":
        return entry.name.removeprefix("user.")
    return entry.name if entry.state in ("weight", "buffer") else f"{entry.state} of {entry.name}"


class FiniteCheck[Finding]:
    """Scans a rank's state on the devices that hold it, and remembers the outcome. One thread at a time."""

    def __init__(self, describe: Callable[[int, Entry], Finding], logs: tuple[str, ...] = ()) -> None:
        """`describe` makes a finding from a step and its first faulty entry. Raises ConfigError.

        `logs` has the prefixes of entries whose scalars are only logged, like a skipped step's loss, and may be NaN.
        """
        self.enabled = checks_finite()
        self.found: Finding | None = None
        self.finite_step = NO_STEP
        """The step of the latest state that was found to be finite."""
        self._describe = describe
        self._logs = logs
        self._streams: dict[torch.device, torch.Stream] = {}

    def reset(self, finite_step: int = NO_STEP) -> None:
        """Forget the outcome, because the state is replaced."""
        self.found = None
        self.finite_step = finite_step

    def scan(
        self,
        step: int,
        entries: Iterable[Entry],
        by_design: ByDesign | None,
        mark: Any = None,
        *,
        partial: bool = False,
    ) -> Finding | None:
        """Scan the state after `step`, and record and return a finding. A `partial` scan cannot prove it finite."""
        if faulty := self.nonfinite(entries, mark, by_design):
            self.found = self._describe(step, faulty[0])
            return self.found
        if not partial:
            self.finite_step = step
        return None

    def by_design(self, entries: Iterable[Entry], *, fresh: bool) -> dict[str, bool]:
        """Return the ByDesign of the state that training starts from.

        In a tensor that must be finite, NaNs count only if this is a script's `fresh` state.
        """
        found = self.nonfinite(entries)
        return {entry.name: (fresh or not must_be_finite(entry)) and _has_nan(entry.tensor) for entry in found}

    def nonfinite(self, entries: Iterable[Entry], mark: Any = None, by_design: ByDesign | None = None) -> list[Entry]:
        """Return the faulty entries, in their order.

        With the device's `mark`, the scan runs on a side stream after it, so only the calling thread waits. Without
        one it runs on the current stream.
        """
        exempt = by_design or {}
        watched = [entry for entry in entries if is_watched(entry) and not exempt.get(entry.name)]
        watched = [entry for entry in watched if entry.tensor.dim() or not entry.name.startswith(self._logs)]
        alike: dict[tuple[torch.device, torch.dtype], list[Entry]] = defaultdict(list)
        for entry in watched:
            alike[entry.tensor.device, entry.tensor.dtype].append(entry)
        found: set[int] = set()
        for (device, _), some in alike.items():
            if mark is None or device not in mark:
                found.update(map(id, _nonfinite(some, exempt)))
                continue
            if device not in self._streams:
                self._streams[device] = streams.new_stream(device)
            with streams.using(stream := self._streams[device]):
                stream.wait_event(mark[device])
                found.update(map(id, _nonfinite(some, exempt)))
        return [entry for entry in watched if id(entry) in found] if found else []


@torch.no_grad()
def _nonfinite(entries: Sequence[Entry], exempt: ByDesign) -> list[Entry]:
    norms = torch.stack(torch._foreach_norm([entry.tensor for entry in entries])).tolist()
    pairs = zip(entries, norms, strict=True)
    doubtful = [entry for entry, norm in pairs if math.isnan(norm) or (math.isinf(norm) and must_be_finite(entry))]
    return [one for one in doubtful if (_has_nan(one.tensor) if one.name in exempt else is_faulty(one))]


def _has_nan(tensor: torch.Tensor) -> bool:
    return bool(tensor.isnan().any())
