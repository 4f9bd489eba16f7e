"""Allocates and maps anonymous shared memory. It has no name in the file system, so it cannot be leaked.

    manager  create(nbytes) ──▶ memfd, populated, size sealed ─┬─ fd ──▶ a rank maps it writable
                                                               └─ read-only fd ──▶ a reader maps a private view

The memory exists as long as any process holds a descriptor or a mapping. Only MappedBuffer, which combines a
descriptor, its mapping and a ArenaBuffer, depends on the contents. Invariants:

* the size of memory from create() never changes, so no process can cause a SIGBUS in another that maps it; a seal
  enforces this where the platform has seals;
* create() either returns fully populated memory, or raises and leaves nothing behind;
* a mapping outlives close() while a view of it is alive.
"""

import contextlib
import mmap
import os
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Final

from holdfast.proto.closing import Closing
from holdfast.proto.errors import SnapshotCorrupt, SnapshotError
from holdfast.proto.linux import if_supported, memory_file, seal_size

from ..util.madvise import allocate_huge
from .arena import ArenaBuffer

RESERVE_BYTES: Final = 128 << 20
"""Memory left free for the workers, whose own usage grows while snapshot buffers are being allocated."""
_CHUNK_BYTES: Final = 4 << 20
_UNLIMITED: Final = 1 << 62
"""cgroup v1 writes "no limit" as a number near 2**63."""


@dataclass(frozen=True, slots=True)
class Room:
    """The memory that can be allocated now, and the name of the limit that determines it."""

    available_bytes: int
    limit: str


def room(root: str = "/") -> Room:
    """Return the tightest of the host's available memory and the limits of this process's cgroups."""
    kib = _fields(os.path.join(root, "proc/meminfo")).get("MemAvailable:")
    found = [] if kib is None else [Room(kib * 1024, "host")]
    if (near_kib := _available_near_cpus_kib(root)) is not None:
        found.append(Room(near_kib * 1024, "host"))
    for path in _cgroups(root):
        for limit_name, used_name in (
            ("memory.max", "memory.current"),
            ("memory.limit_in_bytes", "memory.usage_in_bytes"),
        ):
            limit, used = _number(f"{path}/{limit_name}"), _number(f"{path}/{used_name}")
            if limit is None or used is None:
                continue
            stat = _fields(f"{path}/memory.stat")
            limit = min(limit, stat.get("hierarchical_memory_limit", limit))  # v1: of a parent that may be hidden
            if limit < _UNLIMITED:
                found.append(Room(max(0, limit - used + min(_reclaimable(stat), used)), f"cgroup {limit_name}"))
    return min(found, key=lambda one: one.available_bytes, default=Room(_UNLIMITED, "unknown"))


def _available_near_cpus_kib(root: str) -> int | None:
    """Return the free and reclaimable memory of the NUMA nodes with CPUs, or None if no other node has memory.

    On Grace, Linux counts each GPU's memory as a node without CPUs. Training needs that memory.
    """
    folder = os.path.join(root, "sys/devices/system/node")
    with_cpus, with_memory = set(_listed(f"{folder}/has_cpu")), set(_listed(f"{folder}/has_memory"))
    if with_memory <= with_cpus:
        return None
    nodes = [_fields(f"{folder}/node{node}/meminfo", skip=2) for node in with_cpus & with_memory]
    if not nodes or not all(nodes):
        return None
    names = ("MemFree:", "Active(file):", "Inactive(file):", "SReclaimable:")
    return sum(fields.get(name, 0) for fields in nodes for name in names)


def _reclaimable(stat: Mapping[str, int]) -> int:
    """Return the bytes of a cgroup's memory.stat that the kernel frees before it kills a process: clean caches."""

    def total(*names: str) -> int:
        return sum(stat.get(f"total_{name}", stat.get(name, 0)) for name in names)  # in v1 only total_ has the children

    cache = total("active_file", "inactive_file") - total("dirty", "writeback", "file_dirty", "file_writeback")
    return max(0, cache) + total("slab_reclaimable")


def create(nbytes: int, *, root: str = "/", reserve_bytes: int = RESERVE_BYTES, node: int | None = None) -> int:
    """Create a zero-filled memfd of `nbytes` with all pages allocated and its size sealed.

    The pages are on NUMA node `node` if possible. Raises SnapshotError if less than `reserve_bytes` would remain
    available.
    """
    require_room(nbytes, reserve_bytes, root)
    fd = memory_file("holdfast-arena", nbytes)
    try:
        resize(fd, 0, nbytes, node=node, root=root)
        seal_size(fd)
    except BaseException:
        os.close(fd)
        raise
    return fd


def require_room(nbytes: int, reserve_bytes: int, root: str = "/") -> None:
    """Raise SnapshotError if less than `reserve_bytes` would remain available after allocating `nbytes`."""
    available = room(root)
    if nbytes > available.available_bytes - reserve_bytes:
        raise SnapshotError(
            "not enough memory for a snapshot",
            needed_bytes=nbytes,
            available_bytes=available.available_bytes,
            reserve_bytes=reserve_bytes,
            limit=available.limit,
        )


def resize(fd: int, ready_bytes: int, nbytes: int, *, node: int | None, root: str = "/") -> None:
    """Set the size of unsealed memory, and allocate its pages after the first `ready_bytes`."""
    os.ftruncate(fd, nbytes)
    if ready_bytes >= nbytes:
        return
    # fallocate reserves the memory or fails cleanly. Each page is then written once, because a first touch would cost a
    # rank many times as much as its copy. Both calls lock the file, so only different buffers are filled in parallel.
    with running_on(node, root), if_supported():
        ready_bytes = allocate_huge(fd, ready_bytes, nbytes)
        if ready_bytes < nbytes:
            os.posix_fallocate(fd, ready_bytes, nbytes - ready_bytes)
    zeros = memoryview(bytes(min(_CHUNK_BYTES, nbytes)))
    while ready_bytes < nbytes:
        ready_bytes += os.pwrite(fd, zeros[: nbytes - ready_bytes], ready_bytes)


def numa_nodes() -> list[int]:
    """Return the NUMA nodes that have CPUs."""
    return _listed("/sys/devices/system/node/has_cpu")


@contextlib.contextmanager
def running_on(node: int | None, root: str = "/") -> Iterator[None]:
    """Confine this thread to the CPUs of a NUMA node, if it may use any, so that Linux allocates its pages there."""
    listed = [] if node is None else _listed(os.path.join(root, f"sys/devices/system/node/node{node}/cpulist"))
    allowed = os.sched_getaffinity(0)
    near = allowed.intersection(listed)
    if near:
        os.sched_setaffinity(0, near)
    try:
        yield
    finally:
        if near:
            os.sched_setaffinity(0, allowed)


def read_only(fd: int) -> int:
    """Return a new descriptor of the same memory that cannot be mapped writable."""
    return os.open(f"/proc/self/fd/{fd}", os.O_RDONLY | os.O_CLOEXEC)


class MappedBuffer(Closing):
    """A mapped snapshot buffer: a descriptor, its mapping, and the `ArenaBuffer` in it.

    Args:
        fd: The memory's descriptor. This object owns it, and closes it even if the constructor fails.
        job: The job's id.
        slot: The buffer's slot.
        index: The buffer's index within the slot.
        writable: If false, the mapping is private: writes stay in this process and never reach the shared buffer.

    Raises:
        SnapshotCorrupt: The memory cannot be mapped or is smaller than a header.
    """

    def __init__(self, fd: int, job: str, *, slot: int, index: int, writable: bool = True) -> None:
        self.slot: Final = slot
        self.index: Final = index
        self._fd = fd
        self._map: mmap.mmap | None = None
        try:
            self.nbytes: Final = os.fstat(fd).st_size
            access = mmap.ACCESS_WRITE if writable else mmap.ACCESS_COPY
            self._map = mmap.mmap(fd, self.nbytes, access=access)
            self.buffer: Final = ArenaBuffer(self._map, job, writable=writable)
        except (OSError, ValueError) as error:
            self._unmap()
            raise SnapshotCorrupt("cannot map a snapshot buffer", slot=slot, index=index, reason=str(error)) from error
        except BaseException:
            self._unmap()
            raise

    @property
    def fd(self) -> int:
        """The descriptor, which can be offered to a restarted manager, or -1 after close()."""
        return self._fd

    @property
    def memory_number(self) -> int:
        """An id shared by all descriptors of this memory. No other memory has it while this one exists."""
        return os.fstat(self._fd).st_ino

    def same_memory(self, fd: int) -> bool:
        """Whether `fd` refers to the same memory."""
        return os.path.sameopenfile(self._fd, fd)

    def close(self) -> None:
        """Close the descriptor and the mapping. Outstanding views keep the mapping alive until they are released."""
        if self._fd < 0:
            return
        self.buffer.release()
        self._unmap()

    def _unmap(self) -> None:
        fd, self._fd = self._fd, -1
        os.close(fd)
        mapping, self._map = self._map, None
        if mapping is not None:
            with contextlib.suppress(BufferError):  # a live view keeps the mapping open
                mapping.close()


def _cgroups(root: str) -> list[str]:
    """Return the directories of this process's memory cgroups (v1 and v2), from its own up to the root."""
    found = []
    for line in _lines(os.path.join(root, "proc/self/cgroup")):
        _, _, rest = line.partition(":")
        controllers, _, path = rest.partition(":")
        if controllers and "memory" not in controllers.split(","):
            continue
        base = os.path.join(root, "sys/fs/cgroup", "memory" if controllers else "")
        parts = [part for part in path.split("/") if part and part != ".."]
        found += [os.path.join(base, *parts[:depth]) for depth in range(len(parts), -1, -1)]
    return found


def _lines(path: str) -> list[str]:
    try:
        with open(path, encoding="ascii", errors="replace") as file:
            return file.read().splitlines()
    except OSError:
        return []


def _listed(path: str) -> list[int]:
    """Return the numbers in a file such as "0-3,8"."""
    spans = [span.split("-") for line in _lines(path) for span in line.split(",") if span]
    return [number for span in spans for number in range(int(span[0]), int(span[-1]) + 1)]


def _number(path: str) -> int | None:
    """Return the number in a file, or None if the file is missing or contains "max"."""
    lines = _lines(path)
    return int(lines[0]) if lines and lines[0].isdigit() else None


def _fields(path: str, *, skip: int = 0) -> dict[str, int]:
    """Return the numbers in a file whose lines have a name and a number after `skip` other words."""
    rows = (line.split()[skip:] for line in _lines(path))
    return {words[0]: int(words[1]) for words in rows if words[1:] and words[1].isdigit()}
