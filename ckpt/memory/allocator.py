"""The source of a manager's buffers. It allocates several at once, and on a spare host before they are requested.

Invariant: allocations run side by side only if all of them fit, so none is admitted to memory that another will take.
"""

import contextlib
import itertools
import logging
import os
import threading
from collections.abc import Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from typing import Final

from holdfast.proto.errors import SnapshotError
from holdfast.proto.linux import memory_file, seal_size

from ..util.parallel import usable_cpus
from .memfd import RESERVE_BYTES, numa_nodes, require_room, resize, room

log = logging.getLogger("holdfast.smp")

_SLACK_BYTES: Final = 8 << 20


@dataclass(frozen=True, slots=True)
class Prepared:
    """Memory for a buffer that has not been requested yet."""

    nbytes: int
    node: int | None
    descriptor: Future[int]


def best_match(prepared: Sequence[Prepared], nbytes: int, node: int | None) -> Prepared | None:
    """Choose the memory that needs the least allocation. A small request leaves far larger memory to a later one."""
    suitable = [memory for memory in prepared if memory.nbytes <= 4 * nbytes + _SLACK_BYTES]
    return min(
        suitable, key=lambda memory: (max(0, nbytes - memory.nbytes), memory.nbytes, memory.node != node), default=None
    )


class Allocator:
    """Thread-safe."""

    def __init__(self) -> None:
        self.awaited_bytes = 0
        """The memory that was allocated while a caller waited for it, apart from optional buffers."""
        self._changed = threading.Condition()
        self._pending_bytes = 0
        self._prepared: list[Prepared] = []
        self._pool = ThreadPoolExecutor(usable_cpus(), thread_name_prefix="smp-prepare")

    @property
    def prepared_bytes(self) -> int:
        """The memory that is ready, and that no buffer has taken yet."""
        with self._changed:
            done = [memory for memory in self._prepared if memory.descriptor.done()]
            return sum(memory.nbytes for memory in done if memory.descriptor.exception() is None)

    def prepare(self, sizes: Sequence[int]) -> None:
        """Start to allocate buffers of these sizes, in this order and as far as they fit, instead of earlier ones."""
        with self._changed:
            if [memory.nbytes for memory in self._prepared] == list(sizes):
                return
            self.release()
            for nbytes, node in zip(sizes, itertools.cycle(numa_nodes() or [None])):
                self._prepared.append(Prepared(nbytes, node, self._pool.submit(self._prepare, nbytes, node)))

    def release(self) -> list[Future[None]]:
        """Free the prepared memory in the background."""
        with self._changed:
            unused = self._prepared
            self._prepared = []
            return [self._pool.submit(_close, memory) for memory in unused if not memory.descriptor.cancel()]

    def allocate(self, nbytes: int, *, reserve_bytes: int, node: int | None) -> int:
        """Return a descriptor like memfd.create(). Raises SnapshotError or OSError."""
        fd, ready_bytes = self._take(nbytes, node)
        try:
            missing = max(0, nbytes - ready_bytes)
            if missing and missing > room().available_bytes - reserve_bytes:
                for freed in self.release():
                    freed.result()
            with self._admitted(missing, reserve_bytes):
                resize(fd, ready_bytes, nbytes, node=node)
            seal_size(fd)
        except BaseException:
            os.close(fd)
            raise
        with self._changed:
            self.awaited_bytes += missing if reserve_bytes <= RESERVE_BYTES else 0
        return fd

    def _take(self, nbytes: int, node: int | None) -> tuple[int, int]:
        """Return a descriptor, and the number of its bytes that are allocated."""
        with self._changed:
            if memory := best_match(self._prepared, nbytes, node):
                self._prepared.remove(memory)
        if memory and not memory.descriptor.cancel() and memory.descriptor.exception() is None:
            return memory.descriptor.result(), memory.nbytes
        return memory_file("holdfast-arena", nbytes), 0

    def _prepare(self, nbytes: int, node: int | None) -> int:
        fd = memory_file("holdfast-arena", nbytes)
        try:
            with self._admitted(nbytes, RESERVE_BYTES):
                resize(fd, 0, nbytes, node=node)
        except (OSError, SnapshotError) as error:
            log.warning("cannot prepare a snapshot buffer: %s", error)
            os.close(fd)
            raise
        return fd

    @contextlib.contextmanager
    def _admitted(self, nbytes: int, reserve_bytes: int) -> Iterator[None]:
        with self._changed:
            # Memory in progress counts twice, so a request is refused only when there is none.
            while self._pending_bytes and nbytes + self._pending_bytes > room().available_bytes - reserve_bytes:
                self._changed.wait()
            if nbytes:
                require_room(nbytes, reserve_bytes)
            self._pending_bytes += nbytes
        try:
            yield
        finally:
            with self._changed:
                self._pending_bytes -= nbytes
                self._changed.notify_all()


def _close(memory: Prepared) -> None:
    if memory.descriptor.exception() is None:
        os.close(memory.descriptor.result())
