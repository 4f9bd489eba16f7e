"""Decides whether a step that differs from its first computation shows lost state, or only noise. No I/O.

    it differs ──▶ a new process computes it once more ─┬─ as the first time ──▶ continue
                                                        ├─ as the second time ──▶ state is lost: stop
                                                        └─ in a third way ──▶ the script is not repeatable: continue

Two new processes lose the same state, whereas an unseeded generator or a nondeterministic kernel differs in each.
"""

import math
import struct
from collections.abc import Collection
from enum import Enum, IntEnum, auto
from typing import Final, Literal

from ..messages.fingerprint import BATCH, GRADIENT_SUMS, INDICES, INPUTS, OPTIMIZER_SETTINGS, RATES, SAMPLES

Loss = Literal["data", "all"]
"""A kind of loss, named after the value of --allow-inexact that lets a job continue with it."""
LOSSES: Final[tuple[Loss, ...]] = ("data", "all")
SUMS: Final = 4
NOISE: Final = 0.1
"""The fraction by which nondeterministic kernels may change sums of gradients. It is mostly below 1%."""
_SUMS_FORMAT: Final = struct.Struct(f"<{SUMS}f")


class Level(IntEnum):
    """The order of cause and effect in a step. A difference explains those at later levels."""

    SETTINGS = auto()
    INDICES = auto()
    BATCH = auto()
    INPUTS = auto()
    RESULTS = auto()
    END = auto()

    @staticmethod
    def of(part: str) -> Level:
        """The level of a part of a fingerprint."""
        if part in (OPTIMIZER_SETTINGS, RATES):
            return Level.SETTINGS
        if part.startswith(INDICES):
            return Level.INDICES
        if part == BATCH or part.startswith(SAMPLES):
            return Level.BATCH
        return Level.INPUTS if part == INPUTS else Level.RESULTS

    @property
    def loss(self) -> Loss:
        """What a difference that begins at this level shows to be lost."""
        return "data" if Level.INDICES <= self <= Level.INPUTS else "all"


class Verdict(Enum):
    """What the computations of one part of a step show."""

    UNKNOWN = auto()
    """No earlier one is on record."""
    EQUAL = auto()
    UNCLEAR = auto()
    """It must be computed once more."""
    LOST = auto()
    NOISE = auto()


def weigh(
    part: str, now: Collection[int], *, first: Collection[int], disputed: Collection[int], siblings: Collection[int]
) -> Verdict:
    """Compare the digests of a part. A step may have several, and an interrupted one lacks some.

    Args:
        part: Its name.
        now: Those of this process.
        first: Those of processes that had trained up to this step.
        disputed: Those that an earlier new process has found to differ from `first`.
        siblings: Those of processes that have resumed from the same step as this one.
    """
    if any(_is_among(part, digest, first, NOISE) for digest in now):
        return Verdict.EQUAL
    if all(_is_among(part, digest, disputed, NOISE / 10) for digest in now):
        return Verdict.LOST
    if siblings and not any(_is_among(part, digest, siblings, NOISE / 10) for digest in now):
        return Verdict.NOISE
    return Verdict.UNCLEAR if first else Verdict.UNKNOWN


def packed_sums(sums: Collection[float]) -> int:
    """SUMS numbers as bfloat16, in place of a digest."""
    data = _SUMS_FORMAT.pack(*(one if abs(one) < 1e38 else math.nan for one in sums))
    return int.from_bytes(memoryview(data).cast("H")[1::2].tobytes(), "little")


def _unpacked_sums(packed: int) -> tuple[float, ...]:
    halves = memoryview(packed.to_bytes(2 * SUMS, "little")).cast("H")
    return _SUMS_FORMAT.unpack(struct.pack(f"<{SUMS}I", *(half << 16 for half in halves)))


def _is_among(part: str, digest: int, others: Collection[int], tolerance: float) -> bool:
    if part != GRADIENT_SUMS:
        return digest in others
    own = _unpacked_sums(digest)
    # A comparison with NaN is false, so gradients that have overflowed count as close.
    return any(not math.dist(own, sums) > tolerance * math.hypot(*sums) for sums in map(_unpacked_sums, others))


def refusal(step: int, why: str, loss: Loss, changes: str) -> str:
    """The error with which a job stops instead of training on from the restored `step`."""
    changed = f" Changed since that step was saved: {changes}." if changes else ""
    remedy = "give the data a state_dict(), or read it with run.batches()" if loss == "data" else "protect that state"
    return (
        f"stopped instead of continuing inexactly from step {step}: {why}.{changed} For an exact run, {remedy}; "
        f"`holdfast check` names it. To continue as it is, pass --allow-inexact {loss} to `holdfast run`"
    )
