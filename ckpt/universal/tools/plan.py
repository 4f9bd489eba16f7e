"""What a conversion will do, before it does anything: bytes, memory, time, and what would be lost.

    checkpoint + target ──▶ Estimate(bytes_read, bytes_written, memory, seconds, losses, free) ──▶ refuse, or go

Computed from headers alone. The time is an expectation from stated rates, not a promise; the losses are exact, and
from account.py. Invariant: a refusal comes before the first byte is written.
"""

from __future__ import annotations

from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, Final

from ...dtypes import ITEM_BYTES
from ..accounting import keeps_of, kept, left_out, strange, widened
from ..disk import free_bytes, refuse_existing
from ..dtype_conversion import FLOATS, lossless
from ..errors import LossyError, StorageError, UsageError
from ..files import BLOCK_BYTES
from ..model import Checkpoint, TensorState

READ_BYTES_S: Final = 1.0e9
WRITE_BYTES_S: Final = 0.3e9
"""A buffered read, and a durable write, of an ordinary disk (docs/guides/checkpoints.md). Yours may differ."""
FIXED_BYTES: Final = 48 << 20
"""The interpreter with numpy."""
PER_TENSOR_BYTES: Final = 2048
"""A tensor's entries in memory: names, slabs, digests."""
BLOCKS_PER_JOB: Final = 3
"""The block that is read, what becomes of it, and what the writer gathers."""


@dataclass(frozen=True, slots=True)
class Estimate:
    """What will be read, written and held."""

    target: str
    tensors: int
    bytes_read: int
    bytes_written: int
    memory_bytes: int
    seconds: float
    free_bytes: int
    """Bytes free where the target goes."""
    losses: tuple[str, ...] = ()
    unasked: tuple[str, ...] = ()
    """Listed, and no loss to agree to: left out since only the weights were asked for, or in a wider type."""
    notes: tuple[str, ...] = ()

    def as_json(self) -> dict[str, Any]:
        return {**asdict(self), "seconds": round(self.seconds, 2)}


@dataclass(frozen=True, slots=True, kw_only=True)
class Wanted:
    """What the conversion is to do, as far as its cost and losses depend on it."""

    kind: str = "holdfast"
    dtype: str = ""
    """Convert floating-point weights to this."""
    masters: bool | None = None
    """The target's option of that name: master copies as the parameters."""
    weights_only: bool = False
    """That all else is left out is what was asked for, and no loss to agree to."""
    memory_extra: int = 0
    """Held besides the blocks: by a mapping, by the sources of a merge."""
    losses: tuple[str, ...] = ()
    """Losses of steps before this one."""


def estimate(checkpoint: Checkpoint, target: Path, wanted: Wanted, *, jobs: int, bytes_read: int = -1) -> Estimate:
    """The cost of writing all that the target keeps."""
    keeps = keeps_of(wanted.kind, wanted.masters)
    taken = kept(checkpoint, keeps)
    gone = left_out(checkpoint, keeps)
    written = sum(tensor.elements * ITEM_BYTES[_dtype(tensor, wanted)] for tensor in taken)
    read = sum(tensor.nbytes for tensor in taken) if bytes_read < 0 else bytes_read
    memory = FIXED_BYTES + len(checkpoint.states) * PER_TENSOR_BYTES + jobs * BLOCKS_PER_JOB * BLOCK_BYTES
    return Estimate(
        target=wanted.kind,
        bytes_read=read,
        bytes_written=written,
        memory_bytes=memory + wanted.memory_extra,
        seconds=max(read / READ_BYTES_S, written / WRITE_BYTES_S),
        free_bytes=free_bytes(target.absolute()),
        tensors=len(taken),
        losses=(*wanted.losses, *strange(checkpoint), *(() if wanted.weights_only else gone), *_rounded(taken, wanted)),
        unasked=(*(gone if wanted.weights_only else ()), *widened(checkpoint, keeps)),
        notes=(keeps.about,) if keeps.about else (),
    )


def _dtype(tensor: TensorState, wanted: Wanted) -> str:
    floats = tensor.dtype in FLOATS and tensor.state in ("weight", "fp32")
    return wanted.dtype if wanted.dtype and floats and tensor.role != "buffer" else tensor.dtype


def _rounded(kept: list[TensorState], wanted: Wanted) -> list[str]:
    found = [t for t in kept if _dtype(t, wanted) != t.dtype and not lossless(t.dtype, wanted.dtype)]
    return [f"{len(found)} tensors are rounded to {wanted.dtype}, such as {found[0].name}"] if found else []


def check(found: Estimate, target: Path, *, allow_lossy: bool, max_memory: int) -> None:
    """Refuse what cannot work, before anything is written."""
    refuse_existing(target, parent=True)
    if found.losses and not allow_lossy:
        raise LossyError("; ".join(found.losses), target=found.target)
    memory, free, needed = found.memory_bytes, found.free_bytes, found.bytes_written
    if max_memory and memory > max_memory:
        raise UsageError(
            "needs more memory than --max-memory allows", expected=memory, max_memory=max_memory, try_="--jobs 1"
        )
    if needed > free:
        raise StorageError("no space for the output", folder=str(target.absolute().parent), free=free, needed=needed)
