"""How a writer of a format asks for bytes: in order, in pieces, within one buffer, converted where it says so.

    Reader (of any checkpoint) ──▶ stream(reader, name, state, start, stop) ──▶ 4 MiB, 4 MiB, rest

Invariants:

* a stream yields exactly the bytes of its range;
* memory is one buffer per stream, whatever the size of the tensor; a piece is valid until the next is asked for.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from dataclasses import replace
from functools import partial
from typing import Final

from ..dtypes import ITEM_BYTES
from ..universal.accounting import FRAMEWORK, Keeps, copied, evened, framework_of, framework_parts, is_unnamed
from ..universal.disk import explained
from ..universal.dtype_conversion import FLOATS, overflows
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
    """Bytes of elements [start, stop) of a tensor, row-major, as `dtype`. LossyError if a value overflows it."""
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
        if largest := overflows(partial(reader.read, tensor.name, state, (at, end)), tensor.dtype, piece, dtype):
            raise LossyError(
                f"values overflow the range of {dtype} and would become infinite",
                name=tensor.name,
                value=largest,
                next="choose a type with a wider range, such as bf16 in place of fp16",
            )
        yield piece


def box_stream(reader: Reader, tensor: TensorState, box: Box) -> Iterator[memoryview]:
    """Bytes of a box of a tensor in its dtype, row-major, in boxes of at most a piece (or of one row)."""
    item = ITEM_BYTES[tensor.dtype]
    for part in pieces_of(box, PIECE_BYTES // item):
        piece = memoryview(bytearray(volume(part) * item))
        reader.read(tensor.name, tensor.state, part, piece, dtype=tensor.dtype)
        yield piece


def zeros(nbytes: int) -> Iterator[bytes]:
    """Padding."""
    while nbytes > 0:
        piece = min(nbytes, PIECE_BYTES)
        yield bytes(piece)
        nbytes -= piece


def parameters(checkpoint: Checkpoint) -> list[str]:
    """Names of parameters and buffers, each once, in the order of the checkpoint; no optimizer-only names."""
    names = dict.fromkeys(name for (name, _), tensor in checkpoint.states.items() if tensor.role != "opaque")
    return [name for name in names if not is_unnamed(name)]


def copy_files(reader: Reader, folder: Folder, *, rewritten: Collection[str] = ()) -> None:
    """Copy the checkpoint's opaque files into a target, except those that the writer has `rewritten` itself.

    Raises:
        UsageError: The writer has already used one of the names.
    """
    for name in reader.checkpoint.opaque:
        if name in rewritten:
            continue
        if (folder.path / name).exists():
            raise UsageError("a file of the source has a name that the target needs", name=name, next="rename it")
        if "/" in name:
            folder.folder(name.rpartition("/")[0])
        with explained(folder.path / name, "copying a file"):
            folder.disk.write_blocks(folder.path / name, reader.opaque_blocks(name))


def value_of(checkpoint: Checkpoint, name: str) -> TensorState:
    """The model's own value of a parameter or buffer; the master copy where nothing else was saved."""
    for state in (WEIGHT, BUFFER, MASTER):
        found = checkpoint.states.get((name, state))
        if found is not None:
            return found
    raise IncompleteError("a parameter without a value", name=name)


def master_of(checkpoint: Checkpoint, name: str) -> TensorState:
    """What the optimizer steps on: the master copy, or the weight itself."""
    return checkpoint.states.get((name, MASTER)) or value_of(checkpoint, name)


class Presented(View):
    """A checkpoint as writers of foreign formats expect it: parameters, buffers and optimizer states, told by role.

    Generators' states belong to no parameter and have no place there; the account lists them as left out. Groups are
    even if the target `keeps` them so: states that a parameter did not have are zeros, its master copy is its weight.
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
    """`trained`: what the optimizer has, if there is one; a reader may not have known what it has not."""
    if tensor.role == "opaque" or (tensor.role == "frozen" and tensor.name not in trained):
        return tensor.role
    if is_optimizer(tensor):
        return "optim"
    if trained and tensor.name not in trained:
        return "frozen" if tensor.dtype in FLOATS and tensor.state != BUFFER else "buffer"
    return "buffer" if tensor.state == BUFFER else "param"
