"""Reads byte ranges of zstd streams that other programs wrote, with bounded memory.

A stream can only be decompressed from its start. A cursor therefore stays open after a read, so that reading a tensor
block by block decompresses it once. Reading backwards starts the stream again.
"""

import threading
from collections.abc import Iterator
from typing import Any, Final

from .chunks import Buffer
from .errors import CorruptError
from .model import Span

STEP_BYTES: Final = 256 << 10
"""The unit in which compressed bytes are read and unwanted output is discarded."""
WINDOW_BYTES_MAX: Final = 8 << 20
"""The history that a stream may need. The format recommends this limit, and torch's streams use 2 MiB."""
IDLE_CURSORS_MAX: Final = 32


class _Source:
    """Presents blocks of bytes as the file that zstandard reads."""

    def __init__(self, blocks: Iterator[Buffer]) -> None:
        self._blocks = blocks
        self._rest = memoryview(b"")

    def read(self, nbytes: int) -> bytes:
        self._rest = self._rest or memoryview(next(self._blocks, b""))
        data, self._rest = self._rest[:nbytes], self._rest[nbytes:]
        return bytes(data)


class StreamCursor:
    """A position in the decompressed contents of `span`. `blocks` yields the span's stored bytes in order."""

    def __init__(self, span: Span, blocks: Iterator[Buffer]) -> None:
        import zstandard

        self.span: Final = span
        self.position = 0
        self._error = zstandard.ZstdError
        source: Any = _Source(blocks)
        decompressor = zstandard.ZstdDecompressor(max_window_size=WINDOW_BYTES_MAX)
        self._stream = decompressor.stream_reader(source, read_size=STEP_BYTES, read_across_frames=True, closefd=False)

    def read_some(self, out: memoryview) -> int:
        """Decompress the next bytes into `out` and return their number, which is 0 at the end of the stream."""
        try:
            count: int = self._stream.readinto(out)
        except self._error as error:
            raise self._corrupt("cannot decompress a zstd stream", reason=str(error)) from error
        self.position += count
        return count

    def read_at(self, offset: int, out: memoryview) -> None:
        """Fill `out` from `offset`, which must not be before the position."""
        assert offset >= self.position
        unwanted = memoryview(bytearray(min(STEP_BYTES, offset - self.position)))
        while self.position < offset + out.nbytes:
            ahead = offset - self.position
            if not self.read_some(unwanted[:ahead] if ahead > 0 else out[-ahead:]):
                raise self._corrupt("a zstd stream ends too early", bytes=self.position, wanted=offset + out.nbytes)

    def _corrupt(self, message: str, **fields: object) -> CorruptError:
        return CorruptError(message, file=self.span.file, range=(self.span.offset, self.span.stop), **fields)


class StreamCursors:
    """The idle cursors of one reader. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._idle: list[StreamCursor] = []

    def read(self, span: Span, blocks: Iterator[Buffer], offset: int, out: memoryview, *, last: bool) -> None:
        """Fill `out` from `offset` of the decompressed stream.

        Args:
            span: The location of the stream.
            blocks: Yields the span's stored bytes. It is used only if no idle cursor is at or before `offset`.
            offset: The position in the decompressed stream.
            out: A writable byte buffer.
            last: Whether nothing after these bytes is of use, so that the cursor can be freed.
        """
        cursor = self._take(span, offset) or StreamCursor(span, blocks)
        cursor.read_at(offset, out)
        if not last:
            with self._lock:
                self._idle = [*self._idle, cursor][-IDLE_CURSORS_MAX:]

    def _take(self, span: Span, offset: int) -> StreamCursor | None:
        with self._lock:
            usable = [cursor for cursor in self._idle if cursor.span == span and cursor.position <= offset]
            nearest = max(usable, key=lambda cursor: cursor.position, default=None)
            if nearest is not None:
                self._idle.remove(nearest)
            return nearest

    def close(self) -> None:
        with self._lock:
            self._idle.clear()
