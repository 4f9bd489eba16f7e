"""Finds the tensors in a source's files that its reader has not accounted for. Reads no tensor data.

Each file is listed by its container alone: a pickle, a safetensors header, or DCP's sequence of archives. Every byte of
every tensor must be in a slab, in a replica of one, or explained in the ledger. A layout that a reader misunderstands
leaves tensors over, instead of becoming a smaller model. Files that are copied or left out are inventory.py's concern.
"""

import math
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

from ..universal.accounting import with_unaccounted
from ..universal.errors import CheckpointError
from ..universal.geometry import united
from ..universal.model import Checkpoint, Flat
from ..universal.safetensors_header import read_header
from .ledger import Ledger, recording
from .torch_files.read import every_tensor, read_torch

_ALIGNMENT_BYTES: Final = 64
"""The archives in a DCP file may start at multiples of this."""


def accounted(checkpoint: Checkpoint, ledger: Ledger) -> Checkpoint:
    """Return the checkpoint with a list of the tensors that are left over, if there are any."""
    assert isinstance(checkpoint.root, Path)
    used = {file: list(ledger.explained.get(file, ())) for file in (*checkpoint.parsed, *ledger.tensors)}
    for slabs in (*(tensor.slabs for tensor in checkpoint.states.values()), *checkpoint.copies.values()):
        for slab in slabs:
            used.setdefault(slab.span.file, []).append((slab.span.offset, slab.span.stop))
    left: list[str] = []
    for file in sorted(used.keys() - {span.file for span in checkpoint.opaque.values()} - checkpoint.skipped.keys()):
        try:
            left += [f"{name} in {file}" for name in _left_over(checkpoint.root, file, united(used[file]), ledger)]
        except CheckpointError as error:
            left.append(f"all of {file} ({error.message})")
    return with_unaccounted(checkpoint, left)


def _left_over(root: Path, file: str, used: list[Flat], ledger: Ledger) -> Iterator[str]:
    if file in ledger.tensors or file.endswith(".pt"):
        yield from _in_pickle(root, file, used, ledger)
    elif file.endswith(".safetensors"):
        for entry in read_header(root / file).entries:
            if not _covers(used, entry.offset, entry.offset + entry.nbytes):
                yield f"{entry.name} {list(entry.shape)}"
    elif file.endswith(".distcp"):
        reached = 0
        for start, stop in (*used, ((root / file).stat().st_size, 0)):
            if start - reached >= _ALIGNMENT_BYTES:
                yield f"bytes {reached}-{start}"
            reached = stop


def _in_pickle(root: Path, file: str, used: list[Flat], ledger: Ledger) -> Iterator[str]:
    """The file is parsed again only if the reader has not opened it, or to name what is left over."""
    if file in ledger.tensors and all(_covers(used, *tensor) for tensor in ledger.tensors[file]):
        return
    with recording() as fresh:
        tensors = every_tensor(read_torch(root, file))
    names = {(t.offset, t.offset + t.nbytes): f"{name} {list(t.shape)}" for name, t in tensors}
    for place in dict.fromkeys(fresh.tensors[file]):
        if not _covers(used, *place):
            yield names.get(place, "an attribute of another tensor")


def _covers(ranges: Sequence[Flat], start: int, stop: int) -> bool:
    """Whether one of the sorted, separate ranges contains [start, stop)."""
    after = bisect_right(ranges, (start, math.inf))
    return start == stop or (after > 0 and ranges[after - 1][1] >= stop)
