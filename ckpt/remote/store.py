"""The operations that Holdfast needs from an object store. s3.py and gcs.py implement them.

Every operation is thread-safe, bypasses fsspec's caches, and raises only OSError: FileNotFoundError for a missing
object, PermissionError, UnavailableError once the retries are used up, and plain OSError otherwise. An object appears
with its complete content or not at all.
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Final, Protocol

PART_BYTES: Final = 16 << 20
"""The size of an upload's parts. S3 needs at least 5 MiB, and Google Cloud Storage a multiple of 256 KiB."""
PARTS_MAX: Final = 10_000
PAGE_KEYS: Final = 1000
STREAMS_MAX: Final = 64
"""The most uploads that one process runs at once."""


@dataclass(frozen=True, slots=True)
class ListedObject:
    """An object in a listing, or a common prefix, whose key ends with a slash."""

    key: str
    nbytes: int = 0


class Store(Protocol):
    """One process's client of one service."""

    def get(self, bucket: str, key: str, span: tuple[int, int] | None) -> bytes:
        """Return the object, or those of its bytes [start, stop) that exist."""

    def size(self, bucket: str, key: str) -> int:
        """Return the object's size."""

    def entries(self, bucket: str, prefix: str, *, recursive: bool) -> Iterator[ListedObject]:
        """Yield what is under a prefix, requesting one page at a time."""

    def put(self, bucket: str, key: str, data: bytes, *, exclusive: bool) -> None:
        """Write an object in one request. With `exclusive`, raise FileExistsError instead of replacing one."""

    def put_parts(self, bucket: str, key: str, parts: Iterable[bytes], nbytes: int) -> None:
        """Write an object of `nbytes` from its parts. If `parts` raises, no object appears."""

    def delete(self, bucket: str, key: str) -> None:
        """Remove an object if it exists."""

    def uploads(self, bucket: str, prefix: str) -> Iterator[tuple[str, str]]:
        """Yield the key and id of each unfinished multipart upload under a prefix."""

    def abort(self, bucket: str, key: str, upload: str) -> None:
        """Discard an unfinished multipart upload if it exists."""


def regrouped(blocks: Iterable[bytes | bytearray | memoryview], nbytes: int) -> Iterator[bytes]:
    """Yield blocks of any size as the parts of an upload. Raises ValueError unless they have `nbytes` in total."""
    size = PART_BYTES * max(1, -(-nbytes // (PART_BYTES * PARTS_MAX)))  # the smallest multiple within PARTS_MAX parts
    total = 0
    part = bytearray()
    for block in blocks:
        rest = memoryview(block)
        total += len(rest)
        if total > nbytes:
            break
        while rest:
            if len(part) == size:  # held back until more data follows, so the last part follows the size check
                yield bytes(part)
                part.clear()
            room = size - len(part)
            part += rest[:room]
            rest = rest[room:]
    if total != nbytes:
        raise ValueError(f"an upload of {nbytes} bytes was given {total}")
    yield bytes(part)
