"""Checks that replicated tensors agree, such as the layer norm that every tensor-parallel rank stores.

    Checkpoint.copies ──▶ differing(reader) ──▶ the copies whose bytes differ from the tensor's

Diverged replicas indicate a bug in the run that saved them. Only a comparison reveals this, because a normal read
silently uses one replica. Memory use is one block per side, regardless of the tensor's size.
"""

import contextlib
from collections.abc import Iterable, Iterator
from dataclasses import replace
from itertools import groupby

from ..dtypes import ITEM_BYTES
from .errors import LossyError
from .files import BLOCK_BYTES, AnyFiles, open_files
from .geometry import full_box, lengths_of, pieces_of
from .model import Box, Checkpoint, Slab, TensorState
from .read import Reader
from .view import View


def differing(reader: Reader) -> Iterator[tuple[TensorState, Slab]]:
    """Yield every copy that differs from its tensor, in `reader` or in the sources of a view."""
    if isinstance(reader, View):
        for source in reader.sources:
            yield from differing(source)
    elif reader.checkpoint.copies:
        yield from _differing(reader.checkpoint)


def agree(reader: Reader, *, allow_lossy: bool = False) -> None:
    """Raise LossyError if any copies differ, unless `allow_lossy` permits using the first rank's."""
    found = None if allow_lossy else next(differing(reader), None)
    if found is not None:
        tensor, slab = found
        raise LossyError(
            "a replicated parameter differs between ranks; only the first rank's values would be used",
            name=tensor.name,
            state=tensor.state,
            file=slab.span.file,
            range=(slab.span.offset, slab.span.stop),
        )


def _differing(checkpoint: Checkpoint) -> Iterator[tuple[TensorState, Slab]]:
    """Each block of a tensor is read once for all of its copies."""
    with (
        contextlib.closing(open_files(checkpoint.root, links=True, downloaded=checkpoint.downloaded)) as files,
        Reader(checkpoint, verify=False) as reference,
    ):
        for (name, state), slabs in sorted(checkpoint.copies.items()):
            tensor = checkpoint.tensor(name, state)
            if tensor.nbytes <= BLOCK_BYTES and all(slab.strides is None and slab.codec == "raw" for slab in slabs):
                yield from ((tensor, slab) for slab in _differing_small(reference, files, tensor, slabs))
                continue
            for box, group in groupby(sorted(slabs, key=_box), key=_box):
                yield from ((tensor, slab) for slab in _differing_in_box(reference, tensor, box, list(group)))


def _differing_small(reference: Reader, files: AnyFiles, tensor: TensorState, slabs: Iterable[Slab]) -> Iterator[Slab]:
    """Compare the copies of a small tensor, reading it only once. There may be a copy per layer on a thousand ranks."""
    import numpy

    item = numpy.dtype((numpy.void, ITEM_BYTES[tensor.dtype]))
    full = numpy.frombuffer(reference.read(tensor.name, tensor.state), item).reshape(tensor.shape)
    for slab in slabs:
        data = bytearray(slab.nbytes)
        files.read_into(slab.span.file, slab.span.offset, data)
        if full[tuple(slice(start, stop) for start, stop in _box(slab))].tobytes() != data:
            yield slab


def _box(slab: Slab) -> Box:
    assert slab.box is not None, "copies are boxes"
    return slab.box


def _differing_in_box(reference: Reader, tensor: TensorState, box: Box, slabs: list[Slab]) -> list[Slab]:
    """Return those copies of one box whose bytes differ from the same box of the tensor."""
    shape = lengths_of(box)
    as_tensors = {
        (str(at), tensor.state): TensorState(
            str(at), tensor.state, slab.dtype, shape, (replace(slab, box=full_box(shape)),)
        )
        for at, slab in enumerate(slabs)
    }
    checkpoint = reference.checkpoint
    found: dict[int, Slab] = {}
    with Reader(
        Checkpoint(checkpoint.root, checkpoint.format, as_tensors, downloaded=checkpoint.downloaded), verify=False
    ) as replicas:
        for part in pieces_of(full_box(shape), BLOCK_BYTES // ITEM_BYTES[tensor.dtype]):
            source_box = tuple((a + low, a + high) for (a, _), (low, high) in zip(box, part, strict=True))
            data = bytes(reference.read(tensor.name, tensor.state, source_box))  # memoryviews compare per element
            for at, slab in enumerate(slabs):
                if at not in found and bytes(replicas.read(str(at), tensor.state, part)) != data:
                    found[at] = slab
    return [found[at] for at in sorted(found)]
