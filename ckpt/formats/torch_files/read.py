"""Reads torch.save archives as trees of plain values in which each tensor is a byte range of the file.

    {"module": {"w": Stored(file, offset=1088, nbytes=2600, "BF16", (13, 10), (10, 1), key="0")}, "step": 3}

Neither torch nor the framework that saved the file is needed: pickles/unpickle.py parses the pickle, and storages stay
on disk. Tensors that share a storage (tied parameters, views) have the same `key`. Invariants:

* a Stored is within its storage, and the storage within the file;
* strides are never negative, and a tensor's last element is within its storage;
* opening an archive reads no tensor data.
"""

import contextlib
import math
import os
import re
import struct
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final, NoReturn, cast

from ...dtypes import FROM_TORCH, ITEM_BYTES
from ...universal.disk import explained
from ...universal.errors import CorruptError, UnsafeError, UnsupportedError
from ...universal.model import ELEMENTS_MAX, Box, Flat, Slab, Span, check_dimensions
from ..ledger import explain_bytes, record
from ..pickles.inert import STANDARD, Data, Global, Instance, Make, PathText
from ..pickles.unpickle import loads
from .containers import Sequential, Zipped, is_sequence, refuse_other_formats
from .zipfiles import Archive

_MEMBER: Final = re.compile(r"_?[A-Za-z]\w{0,200}|__(call|contains|getitem|iter|len|next)__")
_CLASS: Final = re.compile(r"_?[A-Za-z]\w{0,200}(\.\w{1,200}){0,4}")
STORAGES: Final[Mapping[str, str]] = {
    "DoubleStorage": "F64",
    "FloatStorage": "F32",
    "HalfStorage": "F16",
    "BFloat16Storage": "BF16",
    "LongStorage": "I64",
    "IntStorage": "I32",
    "ShortStorage": "I16",
    "CharStorage": "I8",
    "ByteStorage": "U8",
    "BoolStorage": "BOOL",
    "ComplexFloatStorage": "C64",
    "UntypedStorage": "U8",
}
ODD_STORAGES: Final[Mapping[str, tuple[str, int]]] = {
    "ComplexDoubleStorage": ("F64", 2),
    "QInt8Storage": ("I8", 1),
    "QInt32Storage": ("I32", 1),
    "QUInt8Storage": ("U8", 1),
    "QUInt4x2Storage": ("U8", 1),
    "QUInt2x4Storage": ("U8", 1),
}
"""Storages with no matching Holdfast dtype -> the dtype in the file, and how many of those make one element."""
WRAPPER: Final = Global("torch._utils", "_rebuild_wrapper_subclass")
"""The class of the stand-in for a tensor subclass that holds other tensors. Its state has the attributes."""


@dataclass(frozen=True, slots=True)
class Storage:
    """A contiguous range of elements in a file. `dtype` is the storage's declared type."""

    dtype: str
    key: str
    offset: int
    elements: int
    odd: bool = False
    """Whether its tensors are of an unsupported kind."""
    file: str = ""

    def as_tensor(self) -> Stored:
        """Return all its elements as one flat tensor."""
        return Stored(self.file, self.offset, self.dtype, (self.elements,), (1,), self.key)


@dataclass(frozen=True, slots=True)
class Stored:
    """A tensor stored in a file. `offset` is in bytes from the start of the file; strides are in elements."""

    file: str
    offset: int
    dtype: str
    shape: tuple[int, ...]
    strides: tuple[int, ...]
    key: str = ""

    @property
    def elements(self) -> int:
        return math.prod(self.shape)

    @property
    def contiguous(self) -> bool:
        expected = 1
        for length, stride in zip(reversed(self.shape), reversed(self.strides), strict=True):
            if length != 1 and stride != expected:
                return False
            expected *= max(length, 1)
        return True

    @property
    def nbytes(self) -> int:
        """The bytes from the first element to the end of the last."""
        return extent(self.shape, self.strides) * ITEM_BYTES[self.dtype]

    def slab(self, box: Box | None = None) -> Slab:
        """Return the tensor as one slab. `box` is its position within a larger tensor."""
        box = tuple((0, length) for length in self.shape) if box is None else box
        strides = None if self.contiguous or not self.elements else self.strides
        return Slab(Span(self.file, self.offset, self.nbytes), self.dtype, box=box, strides=strides)

    def slabs(self) -> tuple[Slab, ...]:
        """Return the slabs that hold the complete tensor."""
        return (self.slab(),)

    def flat_slab(self, start: int, stop: int, at: int) -> Slab:
        """Return this contiguous tensor's elements from `at` on as elements [start, stop) of a logical tensor."""
        if not self.contiguous or not 0 <= at <= at + stop - start <= self.elements:
            raise CorruptError(
                "a piece is outside the tensor that should contain it", file=self.file, start=at, of=self.elements
            )
        item = ITEM_BYTES[self.dtype]
        return Slab(Span(self.file, self.offset + at * item, (stop - start) * item), self.dtype, flat=(start, stop))


def subclass_of(value: Any) -> str:
    """Return the class name of a tensor subclass that holds other tensors, or "" for any other value."""
    is_wrapper = isinstance(value, Instance) and value.cls == WRAPPER and len(value.args) > 2
    return value.args[0].name if is_wrapper and isinstance(value.args[0], Global) else ""


def is_shard(value: Any) -> bool:
    """Whether the value is one rank's part of a distributed tensor."""
    return subclass_of(value) in ("DTensor", "ShardedTensor")


def inner_tensors(value: Any) -> dict[str, Any]:
    """Return the tensors that a tensor subclass consists of. A shard has none, because it is incomplete."""
    attributes = value.state if subclass_of(value) and not is_shard(value) and isinstance(value.state, dict) else {}
    return {name: item for name, item in attributes.items() if isinstance(item, Stored) or subclass_of(item)}


def extent(shape: tuple[int, ...], strides: tuple[int, ...]) -> int:
    """Return the number of storage elements from a tensor's first element to its last, inclusive."""
    last = 0
    for length, step in zip(shape, strides, strict=True):
        if not length:
            return 0
        last += (length - 1) * step
    return last + 1


_INT: Final = frozenset((int,))


def is_counts(value: object) -> bool:
    if not isinstance(value, tuple) or not _INT.issuperset(map(type, value)):
        return False
    return not value or (min(value) >= 0 and max(value) <= ELEMENTS_MAX)


def read_torch(root: Path, file: str, *, names: frozenset[tuple[str, str]] = frozenset()) -> Any:
    """Return the value that torch.save wrote to `root/file`, with tensors as Stored.

    `names` are additional globals that may appear; they become inert stand-ins.
    """
    with opened(root / file) as fd:
        if is_sequence(fd):
            return _read_sequence(Sequential(fd, file), file, names)
        refuse_other_formats(fd, file)
        value, reader = _read_archive(Archive(fd, file, 0, None), file, names)
    record(file, reader.tensor_bytes())
    return value


def _read_sequence(container: Sequential, file: str, names: frozenset[tuple[str, str]]) -> Any:
    """Read the pickle twice, because a storage's offset depends on the dtypes of the others."""
    survey = _Reader(lambda key, nbytes: 0, file)
    survey.value(container.pickle, names)
    offsets = container.offsets(survey.sizes)
    reader = _Reader(lambda key, nbytes: offsets[key], file)
    value = reader.value(container.pickle, names)
    record(file, reader.tensor_bytes())
    return value


def read_region(
    fd: int,
    file: str,
    region: tuple[int, int] | None = None,
    *,
    names: frozenset[tuple[str, str]] = frozenset(),
) -> Any:
    """Like read_torch(), for a region of an open file. `file` is the name used in Stored and in errors."""
    start, stop = region if region is not None else (0, None)
    return _read_archive(Archive(fd, file, start, stop), file, names)[0]


def _read_archive(archive: Archive, file: str, names: frozenset[tuple[str, str]]) -> tuple[Any, _Reader]:
    container = Zipped(archive)
    reader = _Reader(container.locate, file)
    value = reader.value(container.pickle, names)
    container.check_overlaps()
    return value, reader


def every_tensor(value: Any, path: str = "") -> Iterator[tuple[str, Stored]]:
    """Yield each tensor in a value with its path, including those inside objects, keys and sets."""
    if isinstance(value, (Stored, Storage)):
        yield path.removeprefix(".") or "a tensor", value if isinstance(value, Stored) else value.as_tensor()
    elif isinstance(value, Instance):
        for part in (value.args, value.state, value.items):
            yield from every_tensor(part, path)
    elif isinstance(value, (dict, list, tuple, set, frozenset)):
        for key, item in value.items() if isinstance(value, dict) else enumerate(value):
            if isinstance(key, Instance):
                yield from every_tensor(key, path)
            if not isinstance(item, (str, int, float)):
                yield from every_tensor(item, f"{path}.{key}")


def explain(value: Any) -> None:
    """Record that the tensors in a value need no slab (see ledger.explain_bytes)."""
    for _, tensor in every_tensor(value):
        explain_bytes(tensor.file, tensor.offset, tensor.offset + tensor.nbytes)


def is_torch(path: Path) -> bool:
    """Whether the file starts like one that torch.save writes."""
    with opened(path) as fd:
        return os.pread(fd, 4, 0) == b"PK\3\4" or is_sequence(fd)


@contextlib.contextmanager
def opened(path: Path) -> Iterator[int]:
    with explained(path, "reading a checkpoint"):
        fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        yield fd
    finally:
        os.close(fd)


class _Reader:
    """Reads one pickle, turning persistent ids and tensor rebuild calls into Stored."""

    def __init__(self, locate: Callable[[str, int], int], file: str) -> None:
        self.locate = locate
        self.file = file
        self.sizes: dict[str, tuple[int, int]] = {}
        """The elements and bytes of each storage, as torch counts them."""
        self.storages: dict[str, Storage] = {}
        self.tensors: list[Stored] = []
        # torch's tensor rebuild functions -> their replacements.
        self.rebuilds: dict[tuple[str, str], Make] = {
            ("torch._utils", "_rebuild_tensor"): self._tensor,
            ("torch._utils", "_rebuild_tensor_v2"): self._tensor,
            ("torch._utils", "_rebuild_tensor_v3"): self._tensor_v3,
            ("torch._utils", "_rebuild_parameter"): self._first,
            ("torch._utils", "_rebuild_parameter_with_state"): self._first,
            ("torch._tensor", "_rebuild_from_type_v2"): self._from_type,
            ("torch.nn.parameter", "Parameter"): self._old_parameter,
            ("__builtin__", "getattr"): self._member,
            ("builtins", "getattr"): self._member,
            ("__builtin__", "print"): self._print,
            ("builtins", "print"): self._print,
        }

    def value(self, data: bytes, names: frozenset[tuple[str, str]]) -> Any:
        allowed = Data(names)  # objects that jobs save next to their tensors become stand-ins
        value = loads(data, allowed=allowed, persistent=self._persistent, make=self.rebuilds, where=self.file)
        is_unknown = isinstance(value, Instance) and (value.cls.module, value.cls.name) not in self.rebuilds
        if is_unknown and any(isinstance(arg, Storage) for arg in value.args):
            raise CorruptError("a tensor is built by an unknown function", file=self.file, by=str(value.cls))
        return value

    def tensor_bytes(self) -> list[Flat]:
        """Return the byte range of each tensor, and of each storage that no plain tensor uses."""
        bare = [self.storages[key].as_tensor() for key in self.storages.keys() - {t.key for t in self.tensors}]
        return [(tensor.offset, tensor.offset + tensor.nbytes) for tensor in (*self.tensors, *bare)]

    def _persistent(self, pid: Any) -> Storage | Global:
        """Before torch 1.6, an id may also be a class with its source, or a storage that is a range of another."""
        match pid:
            case ("module", Global() as cls, _, _):
                return cls
            case ("storage", _, _, _, _, None):
                return self._storage(pid[:5])
            case ("storage", _, _, _, _, (_, start, elements)):
                storage = self._storage(pid[:5])
                view = self._stored(storage, storage.dtype, start, (elements,), (1,))
                return replace(storage, offset=view.offset, elements=elements)
        return self._storage(pid)

    def _storage(self, pid: object) -> Storage:
        """Locate the storage with the id ("storage", Global FloatStorage, key, location, elements)."""
        if not (isinstance(pid, tuple) and len(pid) == 5 and pid[0] == "storage" and isinstance(pid[1], Global)):
            raise CorruptError("a persistent id does not describe a storage", file=self.file)
        dtype, times = ODD_STORAGES.get(pid[1].name, (STORAGES.get(pid[1].name), 1))
        key, elements = pid[2], pid[4] * times if type(pid[4]) is int else None
        if dtype is None or elements is None or not isinstance(key, str) or not is_counts((elements,)):
            raise CorruptError("a storage has an unknown type or invalid length", file=self.file, kind=str(pid[1]))
        known = self.storages.get(key)
        if known is not None and (elements or known.elements):  # torch lets an empty storage have several dtypes
            if (known.dtype, known.elements) != (dtype, elements):
                raise CorruptError("one storage is described in two different ways", file=self.file, storage=key)
            return known
        nbytes = elements * ITEM_BYTES[dtype]
        self.sizes[key] = (pid[4], nbytes)
        odd = pid[1].name in ODD_STORAGES
        self.storages[key] = Storage(dtype, key, self.locate(key, nbytes), elements, odd, self.file)
        return self.storages[key]

    def _unsupported(self, name: str, args: tuple[Any, ...]) -> Instance:
        """Return a stand-in with the arguments of a tensor of an unsupported kind."""
        return Instance(Global("torch._utils", name), args)

    def _tensor(self, args: tuple[Any, ...]) -> Stored | Instance:
        """_rebuild_tensor_v2(storage, offset, shape, strides, requires_grad, hooks, metadata)."""
        if len(args) < 4 or not isinstance(args[0], Storage):
            raise CorruptError("a tensor has no storage", file=self.file)
        if args[0].odd or (len(args) > 6 and args[6]):  # a lazy conjugation or negation flag is set
            return self._unsupported("_rebuild_tensor_v2", args)
        return self._stored(args[0], args[0].dtype, args[1], args[2], args[3])

    def _tensor_v3(self, args: tuple[Any, ...]) -> Stored | Instance:
        """_rebuild_tensor_v3(storage, offset, shape, strides, requires_grad, hooks, dtype, metadata)."""
        if len(args) < 7 or not isinstance(args[0], Storage) or not isinstance(args[6], Global):
            raise CorruptError("a tensor has no storage or no dtype", file=self.file)
        dtype = FROM_TORCH.get(args[6].name)
        if dtype is None or (len(args) > 7 and args[7]):
            return self._unsupported("_rebuild_tensor_v3", args)
        return self._stored(args[0], dtype, args[1], args[2], args[3])

    def _stored(self, storage: Storage, dtype: str, start: Any, shape: Any, strides: Any) -> Stored:
        if not is_counts((start,)) or not is_counts(shape) or not is_counts(strides) or len(shape) != len(strides):
            raise CorruptError("a tensor has an invalid shape", file=self.file, storage=storage.key)
        item = ITEM_BYTES[dtype]
        room = storage.elements * ITEM_BYTES[storage.dtype]
        check_dimensions(shape, file=self.file, storage=storage.key)
        if (start + extent(shape, strides)) * item > room:
            raise CorruptError("a tensor extends beyond its storage", file=self.file, storage=storage.key, shape=shape)
        if math.prod(shape) > ELEMENTS_MAX:  # expand() makes a valid tensor of any size
            raise UnsupportedError("a tensor exceeds Holdfast's limit", file=self.file, shape=shape, limit=ELEMENTS_MAX)
        self.tensors.append(Stored(self.file, storage.offset + start * item, dtype, shape, strides, storage.key))
        return self.tensors[-1]

    def _first(self, args: tuple[Any, ...]) -> Any:
        if not args or not isinstance(args[0], (Stored, Instance)):
            raise CorruptError("a parameter has no tensor", file=self.file)
        return args[0]

    def _old_parameter(self, args: tuple[Any, ...]) -> Any:
        """torch 0.4 calls Parameter(tensor, requires_grad). Earlier releases set the tensor as a state."""
        return self._first(args) if args else self._unsupported("_rebuild_parameter", args)

    def _from_type(self, args: tuple[Any, ...]) -> Any:
        """_rebuild_from_type_v2(function, type, arguments, state): the tensor inside, or else a stand-in."""
        if len(args) < 3 or not isinstance(args[0], Global) or not isinstance(args[2], tuple):
            raise CorruptError("a tensor subclass is malformed", file=self.file)
        rebuild = self.rebuilds.get((args[0].module, args[0].name))
        if rebuild is not None and args[0].name != "_rebuild_from_type_v2":  # nesting would exhaust the stack
            return rebuild(args[2])
        found = self._unsupported(args[0].name, args[2])
        found.state = args[3] if len(args) > 3 and subclass_of(found) else None
        match found.state:
            case (dict() | None as attributes, dict(slots)):
                found.state = {**(attributes or {}), **slots}
        match [*inner_tensors(found).values()], found.args[1:3]:
            case [Stored() as inner], (Global(name=dtype), shape):
                return inner if (inner.dtype, inner.shape) == (FROM_TORCH.get(dtype), shape) else found
        return found

    def _member(self, args: tuple[Any, ...]) -> Global | Instance:
        """getattr() names a nested class, a method, and in early Python 3.11 an enum's member. Other uses are code."""
        match args:
            case (Global(module=module, name=name), str(member)) if _may_be_class(name) and _MEMBER.fullmatch(member):
                return Global(module, f"{name}.{member}")
            case (owner, str(member)) if not isinstance(owner, Global) and _MEMBER.fullmatch(member):
                return Instance(Global("builtins", "getattr"), args)
        raise UnsafeError("a pickle names something that is not data", name="__builtin__.getattr", file=self.file)

    def _print(self, args: tuple[Any, ...]) -> NoReturn:
        """A job may keep `print` as its logger, but only a program calls it while it is loaded."""
        raise UnsafeError("a pickle names something that is not data", name="__builtin__.print", file=self.file)


def _may_be_class(name: str) -> bool:
    """A class may have any name, but `os` in `torch.os` is the standard library under another module's name."""
    return _CLASS.fullmatch(name) is not None and STANDARD.isdisjoint(name.split("."))


def number(root: Path, value: Any) -> int | float | None:
    """Return a number, or the value of a one-element tensor. Return None for anything else."""
    if isinstance(value, Stored) and value.elements == 1:
        form = {"F64": "<d", "F32": "<f", "F16": "<e", "I64": "<q", "I32": "<i"}.get(value.dtype)
        if form is None:
            return None
        explain(value)
        with opened(root / value.file) as fd:
            return cast(float, struct.unpack(form, os.pread(fd, value.nbytes, value.offset))[0])
    return value if isinstance(value, (int, float)) and not isinstance(value, bool) else None


def plain(value: Any) -> Any:
    """Convert `value` to JSON values. Stored and other stand-ins become {"$...": description}."""
    if value is None or isinstance(value, (bool, int, float, str)):
        return str(value) if isinstance(value, PathText) else value
    if isinstance(value, dict):
        return {key if isinstance(key, str) else f"$key:{key!r}": plain(item) for key, item in value.items()}
    if isinstance(value, (list, tuple)):
        return [plain(item) for item in value]
    if isinstance(value, (set, frozenset)):
        return sorted((plain(item) for item in value), key=repr)
    if isinstance(value, bytes):
        return {"$bytes": value.hex()}
    if isinstance(value, Stored):
        return {"$tensor": [value.file, value.offset, value.dtype, list(value.shape), list(value.strides)]}
    if isinstance(value, Instance):
        items = {"items": plain(value.items)} if value.items else {}
        return {"$object": str(value.cls), "args": plain(value.args), "state": plain(value.state), **items}
    return {"$global": str(value)}
