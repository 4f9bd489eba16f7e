"""Finds files that repeat a checkpoint's weights, as transformers saves them beside the files of FSDP or DeepSpeed."""

from pathlib import Path

from ..formats.registry import open_any
from ..formats.safetensors import INDEX, open_index
from ..formats.streams import parameters, stream, value_of
from ..universal.errors import CheckpointError
from ..universal.file_kinds import kinds_of
from ..universal.model import Checkpoint
from ..universal.read import Reader


def second_copies(reader: Reader) -> set[str]:
    """Return the weight files that the reader did not use and that add nothing to its weights. Reads those files."""
    checkpoint, root = reader.checkpoint, reader.checkpoint.root
    if not (checkpoint.foreign and isinstance(root, Path)):
        return set()
    unread = {name for name, kind in kinds_of(checkpoint.opaque).items() if kind == "tensors"}
    found: set[str] = set()
    for name in sorted({name.partition("/")[0] for name in unread}, key=lambda name: name != INDEX):
        if name in found:
            continue
        try:
            other = open_index(root) if name == INDEX else open_any(root / name)
            if _adds_nothing(other, reader):
                folder = "" if other.root == root else f"{name}/"
                found |= {folder + file for file in (*other.by_file(), *other.parsed)} & unread
        except CheckpointError:  # It is in an unknown format, or has a tensor that the reader lacks.
            continue
    return found


def _adds_nothing(other: Checkpoint, reader: Reader) -> bool:
    """Whether every tensor of `other` is a weight that `reader` has, at most rounded to a narrower dtype."""
    tensors = [value_of(other, name) for name in parameters(other)]
    if not tensors or len(tensors) != len(other.states):
        return False
    with Reader(other) as copy:
        for tensor in tensors:
            own = value_of(reader.checkpoint, reader.checkpoint.aliases.get(tensor.name, tensor.name))
            pieces = stream(reader, own.name, own.state, dtype=tensor.dtype), stream(copy, *tensor.key)
            if own.shape != tensor.shape or any(one != two for one, two in zip(*pieces, strict=True)):
                return False
    return True
