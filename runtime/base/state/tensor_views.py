"""Conversions between torch and arenas: safetensors dtype names, arena entries, and tensors over arena memory."""

from collections.abc import Iterable
from typing import Any, Final

import torch

from holdfast.ckpt.dtypes import TORCH_NAMES
from holdfast.ckpt.memory.table import HEADER_BYTES, ArenaEntry, aligned, arena_bytes, entry_of, layout
from holdfast.ckpt.universal.read import Reader

from .owner import Entry

KEPT: Final = ("F64", "F32", "F16", "BF16", "I64", "I32", "I16", "I8", "U8", "BOOL")
"""The dtypes that a state may have. Sums, digests and optimizer state are untested for the others."""
DTYPES: dict[torch.dtype, str] = {getattr(torch, TORCH_NAMES[kind]): kind for kind in KEPT}
TORCH = {name: dtype for dtype, name in DTYPES.items()}
STORED: Final = {stored: getattr(torch, name) for stored, name in TORCH_NAMES.items() if hasattr(torch, name)}
"""Every dtype that a checkpoint can have, including those that no snapshot has."""


def arena_entry(entry: Entry) -> ArenaEntry:
    """Describe a state tensor, or its local range, as an arena entry."""
    tensor = entry.tensor
    shape = tuple(tensor.shape) if entry.whole is None else entry.whole
    start = entry.start if entry.whole is not None else 0
    stop = start + tensor.numel()
    return entry_of(entry.name, entry.state, DTYPES[tensor.dtype], shape, start, stop, selection=entry.selection)


def tensor_of(view: memoryview, dtype: str, shape: tuple[int, ...]) -> torch.Tensor:
    """Return a tensor that shares the arena's memory."""
    if not view.nbytes:
        return torch.empty(shape, dtype=TORCH[dtype])
    return torch.frombuffer(view, dtype=TORCH[dtype]).view(shape)


def bytes_of(tensor: torch.Tensor) -> Any:
    """Return a numpy byte array that shares the memory of a contiguous CPU tensor."""
    return flat_bytes(tensor).numpy()


def flat_bytes(tensor: torch.Tensor) -> torch.Tensor:
    """Return a byte tensor that shares the memory of a contiguous tensor on any device."""
    assert tensor.is_contiguous(), "the memory of a non-contiguous tensor includes other elements"
    return tensor.detach().as_strided((tensor.numel(),), (1,)).view(torch.uint8)


def as_cpu(tensor: Any) -> torch.Tensor:
    """Return a copy in host memory."""
    assert isinstance(tensor, torch.Tensor)
    return tensor.detach().cpu().clone()


def whole_sizes(
    entries: Iterable[Entry], future: Iterable[Entry], metadata: Any, *, replicated: bool
) -> tuple[int, int]:
    """Return the image and arena sizes in bytes of `entries` plus the optimizer state in `future`.

    The image of replicated state ends before the extra tensors. It may be empty, because a small model can have fewer
    parameters than holders. It is still protected, so it counts as one page.
    """
    shapes = [arena_entry(entry) for entry in entries]
    known = {(entry.name, entry.state) for entry in shapes}
    owned = {entry.name for entry in shapes}
    for entry in future:
        if entry.name in owned and (entry.name, entry.state) not in known:
            shapes.append(arena_entry(entry))
    inside = [shape for shape in shapes if not replicated or shape.state != "extra"]
    image = aligned(layout(inside)[1], HEADER_BYTES) - HEADER_BYTES
    return max(image, HEADER_BYTES), arena_bytes(shapes, metadata)


def read_tensor(reader: Reader, name: str, state: str) -> torch.Tensor:
    """Read a complete tensor of a checkpoint."""
    found = reader.checkpoint.tensor(name, state)
    tensor = torch.empty(found.shape, dtype=STORED[found.dtype])
    reader.read(name, state, None, bytes_of(tensor))
    return tensor
