"""The format-independent data model of a checkpoint: immutable values that point to bytes but hold none.

    Checkpoint ─ states[("layers.0.w", "exp_avg")] = TensorState(F32, [4, 6], slabs)
                                                       │
        ┌──── Slab(box=((0, 4), (0, 3))) ──────────────┤        Span("optim/exp_avg-1.safetensors", 4096, 48)
        └──── or Slab(flat=(12, 24)) ──────────────────┘        Span("zero_pp_rank_0...pt", 812, 48)

Every format reader produces these values and every writer consumes them. Converting, slicing, comparing and verifying
depend on nothing else. The values may come from a malicious file, so the constructors check what can be checked
locally and geometry.validate() checks the rest. Neither opens a file. Invariants:

* a span's file is a relative path that lexically stays below the root;
* a slab's span has exactly the size that follows from its geometry, dtype, strides and codec;
* if a slab has digests, they cover all stored bytes of the span, in order.
"""

import math
from collections.abc import Callable, Mapping, Sized
from dataclasses import dataclass, field
from functools import lru_cache
from typing import TYPE_CHECKING, Any, Final, Literal

from ..dtypes import ITEM_BYTES
from .errors import CorruptError, IncompleteError, MappingError

if TYPE_CHECKING:
    from pathlib import Path

    from ..remote.location import Location, Place

RANK_MAX: Final = 16
"""The maximum number of dimensions. It exceeds what any framework stores and guards against malicious shapes."""
ELEMENTS_MAX: Final = 1 << 60
CHUNK_BYTES_CAP: Final = 64 << 20
"""The largest chunk that a file may declare, because a reader holds one chunk in memory."""

Box = tuple[tuple[int, int], ...]
"""For each dim [start, stop), in elements of the logical tensor."""
Flat = tuple[int, int]
"""Elements [start, stop) of the logical tensor in row-major order."""
Region = Box | Flat

Role = Literal["param", "buffer", "frozen", "optim", "opaque"]
Kept = Literal["exact", "remapped", "absent"]
Codec = Literal["raw", "zstd-planes", "zstd-stream"]
ROLES: Final = ("param", "buffer", "frozen", "optim", "opaque")
KEPT: Final = ("exact", "remapped", "absent")
CODECS: Final = ("raw", "zstd-planes", "zstd-stream")


def check_dimensions(shape: Sized, **where: Any) -> None:
    """Raise MappingError for a tensor that is valid, but has more dimensions than Holdfast handles."""
    if len(shape) > RANK_MAX:
        raise MappingError(f"a tensor has {len(shape)} dimensions, but Holdfast supports at most {RANK_MAX}", **where)


@lru_cache(maxsize=4096)  # a checkpoint repeats a file's name for every tensor in it
def safe_path(path: str) -> bool:
    """Whether `path` is relative, normalised and stays below its starting folder. The check is purely lexical."""
    if not path or len(path) > 4096 or "\0" in path or "\\" in path or path.startswith("/"):
        return False
    return all(part not in ("", ".", "..") and _storable(part) for part in path.split("/"))


def _storable(part: str) -> bool:
    """Whether a file system accepts this path component. Checking early avoids an OSError later."""
    try:
        return len(part) <= 255 and len(part.encode()) <= 255
    except UnicodeEncodeError:
        return False


@dataclass(frozen=True, slots=True)
class Span:
    """Bytes [offset, offset + nbytes) of a file; the path is relative to the checkpoint's root."""

    file: str
    offset: int
    nbytes: int

    def __post_init__(self) -> None:
        if not safe_path(self.file):
            raise CorruptError("a path points outside the checkpoint", file=repr(self.file))
        if self.offset < 0 or self.nbytes < 0:
            raise CorruptError("a byte range is negative", file=self.file, offset=self.offset, nbytes=self.nbytes)

    @property
    def stop(self) -> int:
        return self.offset + self.nbytes


@dataclass(frozen=True, slots=True)
class Slab:
    """One stored piece of a tensor: a box or a flat range, and the location of its bytes.

    Exactly one of `box` and `flat` is set. Elements are stored in row-major order unless a box has `strides`, as a
    transposed or sliced tensor in another framework's file does. There is one non-negative stride per dim, in elements,
    and element [0, ...] is at the start of the span.
    """

    span: Span
    dtype: str
    box: Box | None = None
    flat: Flat | None = None
    codec: Codec = "raw"
    chunk_bytes: int = 0
    """Uncompressed size of every chunk except the last. 0 means no chunks, and therefore no digests and no codec."""
    digests: tuple[str, ...] = ()
    """xxh3-128 of each chunk's stored bytes, as 32 lower-case hexadecimal digits."""
    strides: tuple[int, ...] | None = None
    stored: tuple[int, ...] = ()
    """With a codec, the stored size of each chunk. A chunk whose size equals its uncompressed size is stored raw."""
    skip: int = 0
    """With "zstd-stream", the span is one zstd stream of another framework, and the elements start after this many of
    its decompressed bytes. Chunks then divide the stored bytes."""

    def __post_init__(self) -> None:
        if self.dtype not in ITEM_BYTES:
            raise CorruptError("unknown dtype", file=self.span.file, dtype=self.dtype)
        if (self.box is None) == (self.flat is None):
            raise CorruptError("a slab must have either a box or a flat range", file=self.span.file)
        ranges = self.box if self.box is not None else (self.flat or (0, 0),)
        check_dimensions(ranges, file=self.span.file)
        possible = True
        for start, stop in ranges:
            possible = possible and 0 <= start <= stop
        if not possible:
            raise CorruptError("a slab has an invalid range", file=self.span.file, range=ranges)
        strides = self.strides
        if strides is not None and (self.box is None or len(strides) != len(self.box) or any(n < 0 for n in strides)):
            raise CorruptError("a slab's strides do not match its box", file=self.span.file, strides=strides)
        self._check_chunks()

    def _check_chunks(self) -> None:
        expected = self._chunked_bytes
        if not 0 <= self.chunk_bytes <= CHUNK_BYTES_CAP or self.chunk_bytes % ITEM_BYTES[self.dtype]:
            raise CorruptError("invalid chunk size", file=self.span.file, chunk=self.chunk_bytes)
        if self.codec not in CODECS or (self.chunk_bytes == 0 and self.digests):
            raise CorruptError("unknown codec or invalid chunk size", file=self.span.file, codec=self.codec)
        if self.skip < 0 or (self.skip and self.codec != "zstd-stream"):
            raise CorruptError("a slab has an invalid offset in its stream", file=self.span.file, skip=self.skip)
        if self.codec == "zstd-planes":
            if len(self.stored) != self.chunks or not self.chunk_bytes or self.strides is not None:
                raise CorruptError("the list of compressed chunks is incomplete", file=self.span.file)
            sizes = [min(self.chunk_bytes, expected - start) for start in range(0, expected, self.chunk_bytes)]
            if any(not 0 < n <= size for n, size in zip(self.stored, sizes, strict=True)):
                raise CorruptError("a compressed chunk has an invalid size", file=self.span.file)
            expected = sum(self.stored)
        elif self.stored:
            raise CorruptError("a slab lists stored sizes but has no codec", file=self.span.file)
        if self.span.nbytes != expected:
            raise CorruptError(
                "a span's size does not match its elements",
                file=self.span.file,
                nbytes=self.span.nbytes,
                expected=expected,
            )
        if self.digests and len(self.digests) != self.chunks:
            raise CorruptError("a slab's digests do not cover its span", file=self.span.file, digests=len(self.digests))

    @property
    def shape(self) -> tuple[int, ...]:
        """Lengths of the box, or the length of the flat range."""
        if self.box is not None:
            return tuple(stop - start for start, stop in self.box)
        assert self.flat is not None
        return (self.flat[1] - self.flat[0],)

    @property
    def elements(self) -> int:
        count = 1
        for start, stop in self.box if self.box is not None else (self.flat or (0, 0),):
            count *= stop - start
        return count

    @property
    def nbytes(self) -> int:
        """Bytes before compression; with strides, from the first element to the end of the last."""
        item = ITEM_BYTES[self.dtype]
        if self.strides is None or not self.elements:
            return self.elements * item
        return (sum((n - 1) * step for n, step in zip(self.shape, self.strides, strict=True)) + 1) * item

    @property
    def chunks(self) -> int:
        """The number of chunks, or 0 if the slab is not chunked."""
        return -(-self._chunked_bytes // self.chunk_bytes) if self.chunk_bytes else 0

    @property
    def _chunked_bytes(self) -> int:
        return self.span.nbytes if self.codec == "zstd-stream" else self.nbytes


@dataclass(frozen=True, slots=True)
class TensorState:
    """One state of one parameter: the logical tensor and the slabs that hold it.

    `state` is "weight" for the model's value in its compute dtype, "fp32" for the master copy, and "buffer" for a
    buffer.
    Any other value is the optimizer's name for the state, such as "exp_avg" or "momentum_buffer".
    """

    name: str
    state: str
    dtype: str
    shape: tuple[int, ...]
    slabs: tuple[Slab, ...] = ()
    """Empty for a tensor that is computed or has not been written yet."""
    role: Role = "param"

    def __post_init__(self) -> None:
        if self.dtype not in ITEM_BYTES:
            raise CorruptError("unknown dtype", name=self.name, state=self.state, dtype=self.dtype)
        if self.role not in ROLES:
            raise CorruptError("unknown tensor role", name=self.name, state=self.state, role=self.role)
        check_dimensions(self.shape, name=self.name)
        if any(n < 0 for n in self.shape) or math.prod(self.shape) > ELEMENTS_MAX:
            raise CorruptError("invalid tensor shape", name=self.name, state=self.state, shape=self.shape)

    @property
    def key(self) -> tuple[str, str]:
        return self.name, self.state

    @property
    def elements(self) -> int:
        return math.prod(self.shape)

    @property
    def nbytes(self) -> int:
        """The size of the logical tensor, regardless of how it is stored."""
        return self.elements * ITEM_BYTES[self.dtype]


@dataclass(frozen=True, slots=True)
class ParamGroup:
    index: int
    hyper: Mapping[str, Any]
    """Hyperparameters as JSON values, without "params"."""
    params: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class FileFacts:
    """What a manifest records about a file in addition to its slabs."""

    nbytes: int
    rest: str = ""
    """xxh3-128 of all bytes that no slab covers, in ascending order (for a file without slabs: of the file)."""
    probe: str = ""
    """xxh3-128 of the first and last 4 KiB, which identifies a file without a full read. Adopted files only."""


@dataclass(frozen=True, slots=True)
class Checkpoint:
    """A readable checkpoint in any format."""

    root: Place
    """The folder or URL that spans are relative to."""
    format: str
    """The format's display name: "holdfast", "deepspeed:zero3", "dcp", "safetensors", "torch", ..."""
    states: Mapping[tuple[str, str], TensorState]
    aliases: Mapping[str, str] = field(default_factory=dict)
    """Tied parameters: maps each additional name to the name that holds the states."""
    groups: tuple[ParamGroup, ...] = ()
    steps: Mapping[str, int | float] = field(default_factory=dict)
    """The optimizer step of each parameter. Parameters that were frozen or added later have different steps."""
    metadata: Mapping[str, Any] = field(default_factory=dict)
    """JSON values: trainer, scheduler, scaler, data, rng, source {framework, version, mesh}, ..."""
    completeness: Mapping[str, Kept] = field(default_factory=dict)
    """For "rng", "data", "scheduler" and "optimizer": whether the state is exact, remapped or absent."""
    copies: Mapping[tuple[str, str], tuple[Slab, ...]] = field(default_factory=dict)
    """Additional slabs that duplicate data in `states`, such as the replicas stored by tensor-parallel ranks. The
    tensor's value is well defined only if they agree, which duplicate_check.py verifies.
    """
    opaque: Mapping[str, Span] = field(default_factory=dict)
    """Files that are copied byte for byte and never executed, by their path in the source: a tokenizer, RNG states."""
    id: str = ""
    """A unique id that distinguishes saves, even of the same step. Only Holdfast's manifests have one."""
    home: Place | None = None
    """For an adopted checkpoint, the folder of MANIFEST.json, which differs from `root`."""
    files: Mapping[str, FileFacts] = field(default_factory=dict)
    """Files below `root`, if the format lists them."""
    own_files: Mapping[str, FileFacts] = field(default_factory=dict)
    """Files below `home`, if that is not `root`."""
    parsed: tuple[str, ...] = ()
    """Files below `root` that the reader used although they hold no tensor, such as an index. Not in a manifest."""
    skipped: Mapping[str, str] = field(default_factory=dict)
    """Files of the source that are neither read nor copied, each with the reason. Not in a manifest."""
    downloaded: Mapping[Location, Path] = field(default_factory=dict, compare=False, repr=False)
    """The objects that had to be downloaded to open the checkpoint. Their temporary files exist while this does."""

    def __post_init__(self) -> None:
        for key, tensor in self.states.items():
            if key != tensor.key:
                raise CorruptError(
                    "a tensor is stored under the wrong key", key=key, name=tensor.name, state=tensor.state
                )
        for index, group in enumerate(self.groups):
            if group.index != index:
                raise CorruptError("the parameter groups are not numbered in order", group=group.index, expected=index)
        for topic, kept in self.completeness.items():
            if kept not in KEPT:
                raise CorruptError("unknown completeness value", topic=topic, value=kept)

    def tensor(self, name: str, state: str) -> TensorState:
        """Return one state of a parameter. An alias resolves to its owner."""
        found = self.states.get((name, state)) or self.states.get((self.aliases.get(name, name), state))
        if found is None:
            raise IncompleteError("no such tensor", name=name, state=state, format=self.format)
        return found

    def topic(self, name: str) -> dict[str, Any]:
        """Return a metadata topic, or {} if it is absent or is not a dictionary."""
        found = self.metadata.get(name)
        return found if isinstance(found, dict) else {}

    @property
    def nbytes(self) -> int:
        """Bytes of all logical tensors."""
        return sum(tensor.nbytes for tensor in self.states.values())

    @property
    def foreign(self) -> bool:
        """Whether the files below `root` were written by another framework, adopted or not."""
        return self.format != "holdfast" or self.home is not None

    def by_file(self) -> dict[str, list[tuple[TensorState, Slab]]]:
        """The slabs in each file that has any, with their tensors."""
        found: dict[str, list[tuple[TensorState, Slab]]] = {}
        for tensor in self.states.values():
            for slab in tensor.slabs:
                found.setdefault(slab.span.file, []).append((tensor, slab))
        return found


BoxFilter = Callable[[str, str, tuple[int, ...], Box], bool]
"""Selects parts of tensors, given the tensor's name, state and full shape, and the box."""
