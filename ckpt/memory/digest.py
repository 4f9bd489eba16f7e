"""Digests of snapshot buffers, and the snapshot manager's threads that compute them.

The digest of a buffer's data is the sum, modulo 2**128, of the xxh3-128 of its 1 MiB blocks, each seeded with its
index. Blocks can therefore be digested in parallel and in any order, and the sum of unchanged blocks can be reused.

Invariant: an unexpected exception in a job is recorded as a `fault`, which terminates the process, because a manager
that can no longer compute digests must not appear healthy.
"""

import itertools
import threading
from collections.abc import Callable, Iterable
from concurrent.futures import Future
from dataclasses import dataclass
from queue import PriorityQueue
from typing import Any, Final

import xxhash

from holdfast.proto.errors import HoldfastError

from ..util.parallel import map_spans, usable_cpus

DIGEST_BYTES: Final = 16
DIGEST_BLOCK_BYTES: Final = 1 << 20


def digest_of(data: memoryview | bytes, *more: memoryview | bytes) -> bytes:
    """Return the xxh3-128 of the concatenated arguments."""
    state = xxhash.xxh3_128(data)
    for part in more:
        state.update(part)
    return state.digest()


def from_hex(value: object) -> bytes:
    """Decode a hexadecimal string from another process. Returns b"" for any other value."""
    try:
        return bytes.fromhex(value) if isinstance(value, str) else b""
    except ValueError:
        return b""


def block_count(nbytes: int) -> int:
    """The number of digest blocks in `nbytes`; the last one may be short."""
    return -(-nbytes // DIGEST_BLOCK_BYTES)


def block_term(data: memoryview, block: int) -> int:
    """Return the contribution of one block, given its bytes and its number."""
    return xxhash.xxh3_128_intdigest(data, block)


def block_sum(data: memoryview, blocks: Iterable[int]) -> int:
    """Return the contribution of these blocks to the digest of `data`."""
    size = DIGEST_BLOCK_BYTES
    return sum(block_term(data[block * size : (block + 1) * size], block) for block in blocks)


def digest_from(total: int) -> bytes:
    """Convert a sum of block digests to a digest."""
    return (total % (1 << 8 * DIGEST_BYTES)).to_bytes(DIGEST_BYTES, "little")


@dataclass(frozen=True, slots=True)
class Prefix:
    """The digest of the first `blocks` blocks of some data."""

    blocks: int = 0
    digest: bytes = bytes(DIGEST_BYTES)

    @property
    def total(self) -> int:
        """The digest as a term of a larger sum."""
        return int.from_bytes(self.digest, "little")


NO_PREFIX: Final = Prefix()


def digest_while(data: memoryview, wanted: Callable[[], bool], known: Prefix = NO_PREFIX) -> bytes | None:
    """Digest `data` in parallel. Returns None as soon as `wanted()`, which is called before each block, is false.

    The blocks that `known` covers are not read.
    """

    def add(span: range) -> int | None:
        total = 0
        for block in span:
            if not wanted():
                return None
            total += block_sum(data, (block,))
        return total

    parts = map_spans(add, range(known.blocks, block_count(data.nbytes)))
    return None if None in parts else digest_from(known.total + sum(filter(None, parts)))


class RunningDigest:
    """The digest of data that is visited in any order. Each block is read once."""

    def __init__(self, data: memoryview) -> None:
        self._data = data
        self._left = set(range(block_count(data.nbytes)))
        self._total = 0

    def add(self, start: int, stop: int) -> None:
        """Digest the blocks that overlap bytes [start, stop)."""
        blocks = [block for block in range(start // DIGEST_BLOCK_BYTES, block_count(stop)) if block in self._left]
        self._left.difference_update(blocks)
        self._total += block_sum(self._data, blocks)

    def digest(self) -> bytes:
        """Digest the remaining blocks and return the digest of all data."""
        self.add(0, self._data.nbytes)
        return digest_from(self._total)


class DigestWorker:
    """A queue of jobs, and one daemon thread for each usable CPU."""

    def __init__(self, on_fault: Callable[[], None]) -> None:
        self.fault: BaseException | None = None
        self._on_fault = on_fault
        self._order = itertools.count()
        self._jobs: PriorityQueue[tuple[bool, int, Callable[[], Any], Future[Any]]] = PriorityQueue()
        for _ in range(usable_cpus()):
            threading.Thread(target=self._run, name="smp-worker", daemon=True).start()

    def submit[Result](self, job: Callable[[], Result], *, urgent: bool = False) -> Future[Result]:
        """Queue `job`. Urgent jobs run before all others."""
        future: Future[Result] = Future()
        self._jobs.put((not urgent, next(self._order), job, future))
        return future

    def _run(self) -> None:
        while True:
            _, _, job, future = self._jobs.get()
            try:
                future.set_result(job())
            except BaseException as error:
                future.set_exception(error)
                if not isinstance(error, (HoldfastError, OSError)):
                    self.fault = error
                    self._on_fault()
            del job, future
