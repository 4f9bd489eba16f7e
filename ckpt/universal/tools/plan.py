"""Estimates a conversion before it starts: bytes, memory, time, and what would be lost.

    checkpoint + target ──▶ Estimate(bytes_read, bytes_written, memory, seconds, losses, free) ──▶ check()

Only headers are needed. The time is a rough estimate from assumed disk speeds. The losses are exact and come from
accounting.py. Invariant: check() rejects a conversion before its first byte is written.
"""

from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, Final

from ...dtypes import ITEM_BYTES
from ...model_parts import BY_RANK, weights_by_replica
from ...remote.location import Location, Place
from ..accounting import keeps_of, kept, left_out, strange, widened
from ..disk import free_bytes, refuse_existing
from ..dtype_conversion import lossless
from ..errors import LossyError, StorageError, UsageError
from ..export_dtypes import export_dtypes
from ..files import BLOCK_BYTES
from ..model import Checkpoint

READ_BYTES_S: Final = 1.0e9
WRITE_BYTES_S: Final = 0.3e9
"""Assumed speeds of buffered reads and durable writes on an ordinary disk."""
FIXED_BYTES: Final = 48 << 20
"""The memory of the interpreter with numpy loaded."""
PER_TENSOR_BYTES: Final = 2048
"""The memory for one tensor's names, slabs and digests."""
BLOCKS_PER_JOB: Final = 3
"""The block that is read, its converted form, and the writer's gather buffer."""


@dataclass(frozen=True, slots=True)
class Estimate:
    """The expected cost and losses of a conversion."""

    target: str
    tensors: int
    bytes_read: int
    bytes_written: int
    memory_bytes: int
    seconds: float
    free_bytes: int | None
    """Free space on the file system that receives the output, or None if it is streamed to an object store."""
    losses: tuple[str, ...] = ()
    unasked: tuple[str, ...] = ()
    """Changes that are reported but need no consent: state omitted by a weights-only request, and widened dtypes."""
    notes: tuple[str, ...] = ()

    def as_json(self) -> dict[str, Any]:
        return {**asdict(self), "seconds": round(self.seconds, 2)}


@dataclass(frozen=True, slots=True, kw_only=True)
class Wanted:
    """The options of a conversion that affect its cost and losses."""

    kind: str = "holdfast"
    dtype: str = ""
    """Convert floating-point weights to this."""
    masters: bool | None = None
    """The target's `masters` option: store the master copies as the parameters."""
    weights_only: bool = False
    """The user asked for weights only, so omitting everything else needs no consent."""
    memory_extra: int = 0
    """Additional memory in bytes, used by a mapping or by the sources of a merge."""
    losses: tuple[str, ...] = ()
    """Losses from earlier stages of the conversion."""


def estimate(checkpoint: Checkpoint, target: Path, wanted: Wanted, *, jobs: int, bytes_read: int = -1) -> Estimate:
    """Estimate the cost of writing everything that the target can store."""
    keeps = keeps_of(wanted.kind, wanted.masters)
    taken = kept(checkpoint, keeps)
    gone = left_out(checkpoint, keeps)
    dtype_of = export_dtypes(checkpoint, wanted.dtype)
    written = sum(tensor.elements * ITEM_BYTES[dtype_of(tensor)] for tensor in taken)
    read = sum(tensor.nbytes for tensor in taken) if bytes_read < 0 else bytes_read
    memory = FIXED_BYTES + len(checkpoint.states) * PER_TENSOR_BYTES + jobs * BLOCKS_PER_JOB * BLOCK_BYTES
    inexact = [tensor.name for tensor in taken if not lossless(tensor.dtype, dtype_of(tensor))]
    rounded = [f"{len(inexact)} tensors are rounded to {wanted.dtype}, such as {inexact[0]}"] if inexact else []
    odd = strange(checkpoint, weights_only=wanted.weights_only)
    gone += [line for line in strange(checkpoint) if line not in odd]
    if wanted.kind != "holdfast" and (differing := weights_by_replica(checkpoint)):
        gone.append(f"{differing[0]} differed between the ranks: the model gets only rank 0's weights")
    apart = []
    if wanted.kind != "holdfast" and checkpoint.topic("trainer").get(BY_RANK):
        apart = ["the ranks held different parts of a model, which are not assembled: the tensors are named rankN.NAME"]
    return Estimate(
        target=wanted.kind,
        bytes_read=read,
        bytes_written=written,
        memory_bytes=memory + wanted.memory_extra,
        seconds=max(read / READ_BYTES_S, written / WRITE_BYTES_S),
        free_bytes=free_bytes(target.absolute()),
        tensors=len(taken),
        losses=(*apart, *wanted.losses, *odd, *(() if wanted.weights_only else gone), *rounded),
        unasked=(*(gone if wanted.weights_only else ()), *widened(checkpoint, keeps)),
        notes=(*([keeps.about] if keeps.about else []), *still_quantized(checkpoint, wanted.dtype)),
    )


def still_quantized(checkpoint: Checkpoint, dtype: str) -> list[str]:
    """Describe the weights that a conversion to `dtype` leaves as they are, because only their library decodes them."""
    packed = ("I32", "U32", "I16", "U16") if "quantization_config" in checkpoint.topic("model_config") else ()
    weights = [tensor for tensor in checkpoint.states.values() if tensor.state == "weight"]
    found = [t for t in weights if t.dtype.startswith(("F8", "F4", "I8", "U8", *packed)) or t.name.endswith(".qweight")]
    if not dtype or not found:
        return []
    return [
        f"{len(found)} tensors stay quantized and are not converted to {dtype}, such as {found[0].name} "
        f"({found[0].dtype}): dequantize the model with the library that quantized it"
    ]


def check(found: Estimate, target: Place, *, allow_lossy: bool, max_memory: int) -> None:
    """Raise before anything is written if the conversion cannot succeed or would lose state without consent."""
    refuse_existing(target, parent=True)
    if found.losses and not allow_lossy:
        raise LossyError("; ".join(found.losses), target=found.target)
    memory, free, needed = found.memory_bytes, found.free_bytes, found.bytes_written
    if max_memory and memory > max_memory:
        raise UsageError(
            "the conversion needs more memory than --max-memory allows",
            expected=memory,
            max_memory=max_memory,
            try_="--jobs 1",
        )
    if free is None or needed <= free:
        return
    if isinstance(target, Location):
        message = "no space for the temporary copy of the output"
        raise StorageError(message, free=free, needed=needed, next="set TMPDIR to a larger folder")
    raise StorageError("no space for the output", folder=str(target.absolute().parent), free=free, needed=needed)
