"""A checkpoint that is computed as it is read. Mapping and merging are views, so any writer can store them.

    Reader of files ──▶ View: other names, shapes, values ──▶ any writer

A view's tensors have no slabs, and read() computes only the requested region. Invariants:

* the same region always yields the same bytes, regardless of earlier reads and of how it is split;
* memory use is a few times the region's size, so a caller that reads in blocks needs only a few blocks.
"""

from collections.abc import Callable, Iterable, Iterator
from functools import partial

from ..dtypes import ITEM_BYTES
from .files import BLOCK_BYTES
from .model import Checkpoint, Region, TensorState
from .read import Reader


class View(Reader):
    """A Reader whose tensors are computed from those of other readers, which it closes."""

    def __init__(self, checkpoint: Checkpoint, sources: Iterable[Reader]) -> None:
        super().__init__(checkpoint, verify=False)
        self._pool = None  # fill() need not be thread-safe
        self.sources: tuple[Reader, ...] = tuple(sources)

    def fill(self, tensor: TensorState, region: Region, out: memoryview) -> None:
        """Write the elements of `region` into `out` in row-major order. By default, read them from the first source."""
        self.sources[0].read(*tensor.key, region, out)

    @property
    def bytes_read(self) -> int:
        """Bytes read from the files of all sources."""
        return sum(source.bytes_read for source in self.sources)

    def _tasks(self, tensor: TensorState, region: Region | None, out: memoryview) -> list[Callable[[], None]]:
        part = (0, tensor.elements) if region is None or region == () else region
        return [partial(self.fill, tensor, part, out)] if out else []

    def opaque_blocks(self, name: str) -> Iterator[bytes]:
        """Yield the blocks of an opaque file from the first source that has it."""
        for source in self.sources:
            if name in source.checkpoint.opaque:
                return source.opaque_blocks(name)
        return super().opaque_blocks(name)

    def close(self) -> None:
        super().close()
        for source in self.sources:
            source.close()


def is_optimizer(tensor: TensorState) -> bool:
    """Whether the tensor is optimizer state, as opposed to a model value or its master copy."""
    model = tensor.role == "opaque" or tensor.state in ("weight", "buffer", "fp32", "rng")
    return tensor.role == "optim" or not model


def blocks(
    tensor: TensorState, low: int = 0, high: int | None = None, nbytes: int = BLOCK_BYTES
) -> Iterator[tuple[int, int]]:
    """Yield flat ranges of at most `nbytes`. The block boundaries do not depend on `low` and `high`."""
    step = max(1, nbytes // ITEM_BYTES[tensor.dtype])
    high = tensor.elements if high is None else high
    for start in range(low // step * step, high, step):
        yield max(start, low), min(start + step, high)
