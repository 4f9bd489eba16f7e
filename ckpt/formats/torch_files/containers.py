"""Finds the pickle and the storages in a torch.save file, and names the files that only look like one.

    since torch 1.6   a zip of NAME/data.pkl and NAME/data/KEY
    before            pickles of a magic number, a version, the platform, the value and the storages' keys;
                      then each storage, after its number of elements

Invariant: a storage is within the file and overlaps no other.
"""

import mmap
import os
import re
from collections.abc import Mapping
from typing import Final

from ...universal.errors import CUT_SHORT, CorruptError, UnsupportedError
from ..pickles.unpickle import BYTES_MAX, loads, pickle_at
from .zipfiles import END, Archive

_SEQUENCE: Final = re.compile(rb"\x80[\x02-\x05](\x95.{8})?\x8a\x0a\x6c\xfc\x9c\x46\xf9\x20\x6a\xa8\x50\x19", re.DOTALL)
_OTHERS: Final = (
    (rb"\x80[\x02\x03][}\](c]|\x80[\x04\x05]\x95", "a plain pickle, which torch.save did not write", "pickle.load"),
    (rb"\(dp[01]\n|\}q[\0\1]|ccollections\nOrderedDict\n", "a plain pickle of protocol 0 or 1", "pickle.load"),
    (rb"L119547037146038801333356L\n", "from before torch 1.6 with pickle protocol 0 or 1", "torch.load"),
    (rb"\x93NUMPY", "a NumPy array, which torch.save did not write", "numpy.load"),
    (rb"(.{1024})?sys_info\0.{248}ustar", "in the tar format of torch 0.1, which is not supported", "torch.load"),
    (rb".{4}\0{4}\{\"", "in the safetensors format, but its name does not end with .safetensors", ""),
)
"""The first bytes of another kind of file, its description, and its loader."""
_HEAD_BYTES: Final = 2048
_COUNT_BYTES: Final = 8
_BIG_ENDIAN: Final = "checkpoints from big-endian machines are not supported"


def is_sequence(fd: int) -> bool:
    """Whether the file is in the format from before torch 1.6."""
    return _SEQUENCE.match(os.pread(fd, _HEAD_BYTES, 0)) is not None


def refuse_other_formats(fd: int, file: str) -> None:
    """Raise UnsupportedError if the file begins like another format that is often given a name such as model.pt."""
    if os.pread(fd, 4, max(0, os.fstat(fd).st_size - END.size)) == b"PK\5\6":
        return
    head = os.pread(fd, _HEAD_BYTES, 0)
    for sign, description, loader in _OTHERS:
        if re.match(sign, head, re.DOTALL):
            raise UnsupportedError(
                f"the file is {description}", file=file, next=_resave(loader) if loader else "rename it"
            )


def _resave(loader: str) -> str:
    return f"if you trust it, load it with {loader} and write its state dict with torch.save"


class Zipped:
    """The format since torch 1.6."""

    def __init__(self, archive: Archive) -> None:
        self._archive = archive
        file = archive.label
        inner = {name.partition("/")[2] for name in archive.members}
        if "constants.pkl" in inner or {"model.json", "version"} <= inner:
            message = "the file is a TorchScript program, not a torch.save checkpoint"
            raise UnsupportedError(message, file=file, next=_resave("torch.jit.load"))
        pickles = [name for name in archive.members if name.rpartition("/")[2] == "data.pkl"]
        if len(pickles) != 1:
            first = list(archive.members.values())[:3]
            if first and not first[0].compressed:
                archive.data_offset(first[0])  # torch writes data.pkl first, so this finds damage to its name
            message = "the zip is not a torch.save file: expected exactly one data.pkl"
            raise UnsupportedError(message, file=file, first_members=[member.name for member in first])
        self._prefix = pickles[0].removesuffix("data.pkl")
        order = archive.members.get(self._prefix + "byteorder")
        if order is not None and (text := archive.read(order, 16)) != b"little":
            if text == b"big":
                raise UnsupportedError(_BIG_ENDIAN, file=file)
            raise CorruptError("the byte order is neither little nor big", file=file)
        self.pickle: Final = archive.read(archive.members[pickles[0]], BYTES_MAX)
        self._used: set[str] = set()

    def locate(self, key: str, nbytes: int) -> int:
        """Return the offset of a storage."""
        file = self._archive.label
        member = self._archive.members.get(f"{self._prefix}data/{key}")
        if member is None:
            raise CorruptError("a storage is missing from the file", file=file, storage=key)
        offset = self._archive.data_offset(member)
        if nbytes > member.nbytes:
            raise CorruptError(
                "a storage is larger than its data in the file", file=file, storage=key, nbytes=member.nbytes
            )
        self._used.add(member.name)
        return offset

    def check_overlaps(self) -> None:
        """Raise CorruptError if two of the located storages overlap."""
        used = [self._archive.members[name] for name in self._used]
        self._archive.check_room(sorted(used, key=lambda member: member.header))


class Sequential:
    """The format before torch 1.6."""

    def __init__(self, fd: int, file: str) -> None:
        self._fd = fd
        self._file = file
        pickles: list[bytes] = []
        with mmap.mmap(fd, 0, flags=mmap.MAP_PRIVATE, prot=mmap.PROT_READ) as data:
            while len(pickles) < 5:
                pickles.append(pickle_at(data, sum(map(len, pickles)), file))
        _, _, platform, self.pickle, keys = pickles
        self._start = sum(map(len, pickles))
        self._keys = loads(keys, allowed=frozenset(), where=file)
        match loads(platform, allowed=frozenset(), where=file):
            case {"little_endian": False}:
                raise UnsupportedError(_BIG_ENDIAN, file=file)

    def offsets(self, sizes: Mapping[str, tuple[int, int]]) -> dict[str, int]:
        """Return the offset of each storage, given the elements and bytes that the pickle declares for it."""
        keys = self._keys
        if not isinstance(keys, list) or not all(isinstance(key, str) for key in keys) or sorted(keys) != sorted(sizes):
            raise CorruptError("the list of storages differs from those in the pickle", file=self._file)
        found = {}
        at = self._start
        end = os.fstat(self._fd).st_size
        for key in keys:
            elements, nbytes = sizes[key]
            found[key] = at + _COUNT_BYTES
            if found[key] + nbytes > end:
                raise CorruptError("the file ends too early", file=self._file, storage=key, next=CUT_SHORT)
            if int.from_bytes(os.pread(self._fd, _COUNT_BYTES, at), "little") != elements:
                raise CorruptError("a storage's length differs from that in the pickle", file=self._file, storage=key)
            at = found[key] + nbytes
        return found
