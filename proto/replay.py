"""The request that `holdfast replay` passes to the Trainers of the script that it runs."""

import json
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from typing import NamedTuple

from .recovery.fallback import Mode


class Expected(NamedTuple):
    """The recorded values of one step. Runs of older releases recorded only the loss."""

    loss: float
    grad_norm: float | None = None
    ledger: int | None = None

    def differences(self, loss: float, grad_norm: float, ledger: int) -> list[str]:
        """Name the recorded values that are not bit-identical to these. All NaNs count as equal."""
        pairs = {"loss": (self.loss, loss), "gradient norm": (self.grad_norm, grad_norm), "data": (self.ledger, ledger)}
        return [name for name, (old, new) in pairs.items() if old is not None and repr(old) != repr(new)]


@dataclass(frozen=True, slots=True)
class TrainerRecord:
    """Where one of the script's trainers starts, and what the run recorded for its later steps."""

    start: int = 0
    checkpoint: str = ""
    """The checkpoint of step `start`; empty for the script's initial state."""
    numerics: str = ""
    inexact_since: int = 0
    """The first step after an inexact recovery; 0 if there was none."""
    steps: Mapping[int, Expected] = field(default_factory=dict)


@dataclass(frozen=True, slots=True, kw_only=True)
class ReplayRequest:
    """Run `step` of the last of `trainers`. The earlier trainers run to their end."""

    step: int
    trainers: Sequence[TrainerRecord]
    world_size: int
    recovery: Mode = "exact"
    debug: bool = False
    """Whether to enter the debugger at the first non-finite tensor."""
    scratch: str = ""
    """A temporary folder, which is removed when the replay ends."""
    doubts: Sequence[str] = ()
    """Known reasons why the result may differ from the record."""

    def encode(self) -> str:
        """Return the request as text."""
        return json.dumps(asdict(self))

    @staticmethod
    def decode(text: str) -> ReplayRequest:
        """The inverse of encode()."""
        fields = json.loads(text)
        trainers = [
            TrainerRecord(**one | {"steps": {int(step): Expected(*values) for step, values in one["steps"].items()}})
            for one in fields["trainers"]
        ]
        return ReplayRequest(**fields | {"trainers": trainers})
