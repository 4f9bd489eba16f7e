"""A checkpoint's tensors, which are read in batches while the owner copies them into its state.

Invariant: this holds one batch and the tensor that was looked up last, and no tensor that has not been verified.
"""

import math
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, Final

import torch

from holdfast.ckpt.dtypes import ITEM_BYTES
from holdfast.ckpt.selection import shape_of, tiles_of
from holdfast.ckpt.universal.geometry import lengths_of
from holdfast.ckpt.universal.model import TensorState
from holdfast.ckpt.universal.read import Reader

from ..state.owner import Region, is_selection
from ..state.tensor_views import STORED, bytes_of

BATCH_BYTES: Final = 256 << 20
Key = tuple[str, str]


@dataclass(frozen=True, slots=True)
class SavedRegion:
    """The owner's part of a saved tensor."""

    tensor: TensorState
    region: Region
    dtype: torch.dtype | None = None
    """The dtype that the owner needs, if it is not the stored one."""

    @property
    def shape(self) -> tuple[int, ...]:
        """The shape of the part."""
        if is_selection(self.region):
            return shape_of(self.region)
        return self.tensor.shape if self.region is None else (self.region[1] - self.region[0],)

    @property
    def nbytes(self) -> int:
        """Its size as it is stored."""
        return math.prod(self.shape) * ITEM_BYTES[self.tensor.dtype]


class BatchedTensors(Mapping[Key, torch.Tensor]):
    """A lookup reads its tensor together with the next ones that are still unread. It may raise CheckpointError.

    Args:
        reader: Must stay open while tensors are looked up.
        saved: What to read, in the order in which it is expected to be looked up.
        given: Further tensors, which need no reading.
        progress: Called before each batch.
    """

    def __init__(
        self,
        reader: Reader,
        saved: Mapping[Key, SavedRegion],
        given: Mapping[Key, torch.Tensor],
        progress: Callable[[], None],
    ) -> None:
        self._reader = reader
        self._saved = saved
        self._given = given
        self._progress = progress
        self._keys = dict.fromkeys([*saved, *given])
        self._unread = dict(saved)
        self._ahead: dict[Key, torch.Tensor] = {}
        self._last: dict[Key, torch.Tensor] = {}

    def __getitem__(self, key: Key) -> torch.Tensor:
        if key in self._given:
            return self._given[key]
        if key not in self._last:
            dtype = self._saved[key].dtype
            self._last.clear()
            if key not in self._ahead:
                self._read(self._batch_for(key))
            tensor = self._ahead.pop(key)
            self._last[key] = tensor.to(dtype or tensor.dtype)
        return self._last[key]

    def __contains__(self, key: object) -> bool:
        return key in self._keys

    def __iter__(self) -> Iterator[Key]:
        return iter(self._keys)

    def __len__(self) -> int:
        return len(self._keys)

    def _batch_for(self, first: Key) -> list[Key]:
        self._unread.pop(first, None)
        room_bytes = BATCH_BYTES - self._saved[first].nbytes - sum(tensor.nbytes for tensor in self._ahead.values())
        batch = [first]
        for key, part in self._unread.items():
            room_bytes -= part.nbytes
            if room_bytes < 0:
                break
            batch.append(key)
        for key in batch[1:]:
            del self._unread[key]
        return batch

    def _read(self, batch: list[Key]) -> None:
        self._progress()
        made = {}
        reads: list[Any] = []
        scattered = []
        for key in batch:
            part = self._saved[key]
            name = part.tensor.name
            state = part.tensor.state
            made[key] = tensor = torch.empty(part.shape, dtype=STORED[part.tensor.dtype])
            if not is_selection(part.region):
                reads.append((name, state, part.region, bytes_of(tensor)))
                continue
            tiles = tiles_of(part.region)
            for tile in tiles:
                box = tensor if len(tiles) == 1 else tensor.new_empty(lengths_of(tile.box))
                reads.append((name, state, tile.box, bytes_of(box)))
                if box is not tensor:
                    scattered.append((tensor.as_strided(box.shape, tile.strides, tile.offset), box))
        self._reader.read_many(reads)
        for place, box in scattered:
            place.copy_(box)
        self._ahead |= made
