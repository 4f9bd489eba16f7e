"""Streams a checkpoint's data to the format writers, in order and in blocks of 4 MiB, converting dtypes on request.

Invariants:

* a stream yields exactly the bytes of its range;
* a stream uses one buffer however large the tensor is, so a block is valid only until the next one is requested.
"""

from collections.abc import Collection, Iterator, Mapping
from dataclasses import replace
from functools import partial
from typing import Final

from ..dtypes import ITEM_BYTES
from ..universal.accounting import FRAMEWORK, Keeps, copied, evened, framework_of, framework_parts, is_unnamed
from ..universal.disk import explained
from ..universal.dtype_conversion import FLOATS, settle_overflows
from ..universal.errors import IncompleteError, LossyError, UsageError
from ..universal.geometry import pieces_of, volume
from ..universal.model import Box, Checkpoint, Region, Role, TensorState
from ..universal.read import Reader
from ..universal.view import View, is_optimizer
from ..universal.write.output import Folder

PIECE_BYTES: Final = 4 << 20
MASTER: Final = "fp32"
WEIGHT: Final = "weight"
BUFFER: Final = "buffer"


def stream(
    reader: Reader, name: str, state: str, start: int = 0, stop: int | None = None, *, dtype: str = ""
) -> Iterator[memoryview]:
    """Yield elements [start, stop) of a tensor in row-major order as `dtype`. Raises LossyError on overflow."""
    tensor = reader.checkpoint.tensor(name, state)
    dtype = dtype or tensor.dtype
    item = ITEM_BYTES[dtype]
    stop = tensor.elements if stop is None else stop
    step = PIECE_BYTES // item
    buffer = memoryview(bytearray(max(min(step, stop - start), 0) * item))
    for at in range(start, stop, step):
        end = min(at + step, stop)
        piece = buffer[: (end - at) * item]
        reader.read(tensor.name, state, (at, end), piece, dtype=dtype)
        original = partial(reader.read, tensor.name, state, (at, end))
        if largest := settle_overflows(original, tensor.dtype, piece, dtype):
            raise LossyError(
                f"values overflow the range of {dtype} and would become infinite",
                name=tensor.name,
                value=largest,
                next="choose a type with a wider range, such as bf16 in place of fp16",
            )
        yield piece


def box_stream(reader: Reader, tensor: TensorState, box: Box) -> Iterator[memoryview]:
    """Yield a box of a tensor in row-major order, in blocks of at most PIECE_BYTES (or one row)."""
    item = ITEM_BYTES[tensor.dtype]
    for part in pieces_of(box, PIECE_BYTES // item):
        yield reader.read(*tensor.key, part, bytearray(volume(part) * item), dtype=tensor.dtype)


def zeros(nbytes: int) -> Iterator[bytes]:
    """Yield `nbytes` of zero padding."""
    for start in range(0, nbytes, PIECE_BYTES):
        yield bytes(min(nbytes - start, PIECE_BYTES))


def parameters(checkpoint: Checkpoint) -> list[str]:
    """Return the names of parameters and buffers in checkpoint order, without names used only by the optimizer."""
    names = dict.fromkeys(name for (name, _), tensor in checkpoint.states.items() if tensor.role != "opaque")
    return [name for name in names if not is_unnamed(name)]


def copy_files(
    reader: Reader, folder: Folder, *, rewritten: Collection[str] = (), renamed: Mapping[str, str] | None = None
) -> None:
    """Copy the checkpoint's opaque files into a target, except those that the writer has `rewritten` itself.

    Raises:
        UsageError: The writer has already used one of the names.
    """
    for source in reader.checkpoint.opaque:
        name = (renamed or {}).get(source, source)
        if name in rewritten:
            continue
        if (folder.path / name).exists():
            raise UsageError("a source file has the same name as a file of the target", name=name, next="rename it")
        if "/" in name:
            folder.folder(name.rpartition("/")[0])
        with explained(folder.path / name, "copying a file"):
            folder.disk.write_blocks(folder.path / name, reader.opaque_blocks(source))


def value_of(checkpoint: Checkpoint, name: str) -> TensorState:
    """Return a parameter's weight or a buffer's value, or the master copy if nothing else was saved."""
    for state in (WEIGHT, BUFFER, MASTER):
        found = checkpoint.states.get((name, state))
        if found is not None:
            return found
    raise IncompleteError("the parameter has no weight or master copy", name=name)


def master_of(checkpoint: Checkpoint, name: str) -> TensorState:
    """Return the tensor that the optimizer updates: the master copy, or else the weight."""
    return checkpoint.states.get((name, MASTER)) or value_of(checkpoint, name)


class Presented(View):
    """A view of a checkpoint for the format writers, with roles that separate parameters, buffers and optimizer state.

    RNG states belong to no parameter and are omitted; the loss accounting lists them. If the target needs all
    parameters of a group to have the same states, a missing state reads as zeros and a missing master copy as the
    weight.
    """

    def __init__(self, reader: Reader, keeps: Keeps) -> None:
        source = reader.checkpoint if keeps.apart else evened(reader.checkpoint)
        trained = {name for group in source.groups for name in group.params}
        unnamed = keeps.unnamed and keeps.optimizer
        states = {
            key: replace(tensor, role=_role(tensor, trained), slabs=())
            for key, tensor in source.states.items()
            if tensor.state != "rng" and (unnamed or not is_unnamed(tensor.name))
        }
        steps = {name: step for name, step in source.steps.items() if unnamed or not is_unnamed(name)}
        opaque = {name: source.opaque[name] for name in copied(source, keeps)}
        metadata = dict(source.metadata)
        if framework_of(source) and not unnamed:
            entries = framework_parts(source, "optimizers")
            entries = [{"key": entry.get("key")} if "numbered" in entry else entry for entry in entries]
            metadata[FRAMEWORK] = {**metadata[FRAMEWORK], "optimizers": entries}
        super().__init__(replace(source, states=states, steps=steps, opaque=opaque, metadata=metadata), [reader])

    def fill(self, tensor: TensorState, region: Region, out: memoryview) -> None:
        reader = self.sources[0]
        if tensor.key in reader.checkpoint.states:
            reader.read(*tensor.key, region, out, dtype=tensor.dtype)
        elif tensor.state == MASTER:
            reader.read(tensor.name, WEIGHT, region, out, dtype=tensor.dtype)
        else:
            out[:] = bytes(len(out))


def _role(tensor: TensorState, trained: set[str]) -> Role:
    """Return the tensor's role. `trained` lists the optimizer's parameters, which the reader may not have known."""
    if tensor.role == "opaque" or (tensor.role == "frozen" and tensor.name not in trained):
        return tensor.role
    if is_optimizer(tensor):
        return "optim"
    if trained and tensor.name not in trained:
        return "frozen" if tensor.dtype in FLOATS and tensor.state != BUFFER else "buffer"
    return "buffer" if tensor.state == BUFFER else "param"
