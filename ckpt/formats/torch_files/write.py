"""Streams files that torch.load(weights_only=True) reads, using one buffer however large the tensors are.

    value with Tensor(dtype, shape, fill) inside ──▶ | data.pkl | byteorder | data/0 | data/1 | ... | directory |

Each tensor's `fill` is called when the tensor is written, and yields its bytes in order. Sizes are known in advance, so
every member's position is fixed from the start. Its checksum is written into its header after its data. Invariants:

* data starts at multiples of 64 bytes, so that the file can be memory-mapped;
* a `fill` that yields the wrong number of bytes is an error, and the file must not be used;
* a Tensor object that appears twice is written as one storage, so tied tensors stay tied.
"""

import math
import os
import struct
import zlib
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from ...dtypes import ITEM_BYTES, TORCH_NAMES
from ...universal.disk import Disk, explained
from ...universal.errors import CorruptError, UsageError
from ...universal.geometry import row_major
from ..pickles.inert import Global, Ordered
from ..pickles.pickling import Construct, Persistent, dumps
from .read import STORAGES
from .zipfiles import CENTRAL, END, END64, FULL16, FULL32, LOCAL, LOCATOR64

Bytes = bytes | bytearray | memoryview
Fill = Callable[[], Iterable[Bytes]]

ALIGNMENT: Final = 64
TYPED: Final = {dtype: name for name, dtype in STORAGES.items() if name != "UntypedStorage"}
"""The dtypes for which torch has a typed storage class."""


@dataclass(frozen=True, slots=True, eq=False)
class Tensor:
    """A contiguous tensor whose bytes are produced on demand. Each object is one storage."""

    dtype: str
    shape: tuple[int, ...]
    fill: Fill

    @property
    def nbytes(self) -> int:
        return math.prod(self.shape) * ITEM_BYTES[self.dtype]


def scalar(value: float) -> Tensor:
    """Return a 0-dimensional tensor, as torch's optimizers use for their step."""
    return Tensor("F32", (), lambda: (struct.pack("<f", value),))


def write_torch(path: Path, value: Any, *, disk: Disk | None = None) -> int:
    """Write `value` durably to a new file. Return the file's size."""
    disk = disk or Disk()
    with explained(path, "writing a checkpoint"), disk.writing(path) as fd:
        nbytes = archive_into(disk, fd, path, 0, value)
        os.ftruncate(fd, nbytes)
    return nbytes


def archive_into(disk: Disk, fd: int, path: Path, offset: int, value: Any) -> int:
    """Write an archive into an open file at `offset`, without syncing. Return its length."""
    target = _File(disk, path, fd, offset)
    data = dumps(value, convert=target.convert)
    target.member("data.pkl", len(data), (data,))
    target.member("byteorder", 6, (b"little",))
    for key, tensor in target.tensors.values():
        target.member(f"data/{key}", tensor.nbytes, tensor.fill())
    target.member("version", 2, (b"3\n",))
    target.directory()
    return target.at - offset


@dataclass(slots=True)
class _Written:
    name: bytes
    header: int
    nbytes: int
    crc32: int = 0


class _File:
    """An archive that is being written."""

    def __init__(self, disk: Disk, path: Path, fd: int, base: int) -> None:
        self.disk = disk
        self.path = path
        self.fd = fd
        self.base = base
        self.at = base
        self.written: list[_Written] = []
        self.tensors: dict[int, tuple[int, Tensor]] = {}

    def convert(self, value: Any) -> Any:
        if not isinstance(value, Tensor):
            raise UsageError("cannot save a value of this type", kind=type(value).__name__)
        key, _ = self.tensors.setdefault(id(value), (len(self.tensors), value))
        elements = math.prod(value.shape)
        strides = row_major(value.shape)
        if value.dtype in TYPED:
            storage = Persistent(("storage", Global("torch", TYPED[value.dtype]), str(key), "cpu", elements))
            args: tuple[Any, ...] = (storage, 0, value.shape, strides, False, Ordered())
            return Construct(Global("torch._utils", "_rebuild_tensor_v2"), args)
        untyped = Global("torch.storage", "UntypedStorage")
        storage = Persistent(("storage", untyped, str(key), "cpu", value.nbytes))
        args = (storage, 0, value.shape, strides, False, Ordered(), Global("torch", TORCH_NAMES[value.dtype]))
        return Construct(Global("torch._utils", "_rebuild_tensor_v3"), args)

    def put(self, data: Bytes) -> None:
        view = memoryview(data).cast("B")
        self.disk.pwrite(self.fd, view, self.at)
        self.at += view.nbytes

    def member(self, short: str, nbytes: int, pieces: Iterable[Bytes]) -> None:
        name = f"archive/{short}".encode()
        member = _Written(name, self.at, nbytes)
        head = LOCAL.size + len(name)
        padding = -(self.at - self.base + head + 24) % ALIGNMENT
        self.put(self.local(member, padding))
        expected = self.at + nbytes
        for piece in pieces:
            member.crc32 = zlib.crc32(piece, member.crc32)
            self.put(piece)
            if self.at > expected:
                break
        if self.at != expected:
            raise CorruptError(
                "a tensor produced more or fewer bytes than its shape requires", file=str(self.path), member=short
            )
        self.disk.pwrite(self.fd, memoryview(self.local(member, padding)), member.header)
        self.written.append(member)

    def local(self, member: _Written, padding: int) -> bytes:
        """Build the local header: always zip64 sizes, then padding in an "FB" field, as torch does."""
        extra = struct.pack("<HHQQ", 1, 16, member.nbytes, member.nbytes)
        extra += struct.pack("<2sH", b"FB", padding) + b"Z" * padding
        header = LOCAL.pack(b"PK\3\4", 45, 0, 0, 0, 0, member.crc32, FULL32, FULL32, len(member.name), len(extra))
        return header + member.name + extra

    def directory(self) -> None:
        start = self.at
        for member in self.written:
            extra = struct.pack("<HHQQQ", 1, 24, member.nbytes, member.nbytes, member.header - self.base)
            fields = (b"PK\1\2", 45, 45, 0, 0, 0, 0, member.crc32, FULL32, FULL32, len(member.name), len(extra))
            self.put(CENTRAL.pack(*fields, 0, 0, 0, 0, FULL32) + member.name + extra)
        nbytes, count = self.at - start, len(self.written)
        end64 = self.at - self.base
        self.put(END64.pack(b"PK\6\6", 44, 45, 45, 0, 0, count, count, nbytes, start - self.base))
        self.put(LOCATOR64.pack(b"PK\6\7", 0, end64, 1))
        few = min(count, FULL16)
        self.put(END.pack(b"PK\5\6", 0, 0, few, few, min(nbytes, FULL32), FULL32, 0))
