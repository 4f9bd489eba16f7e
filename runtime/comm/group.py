"""All communication of one rank in one generation: built, used, woken and dropped as one thing.

    Group(generation, ...)  open()             its address, for the Join; form(ranks, addresses): who is in it
        isend / irecv       tensors, wherever they lie: tagged, asynchronous; wait(work) goes through the waiter
        allgather           control data, in host memory: what ranks agree on
        abort(fenced)       from the monitor thread: frees the main thread in about a millisecond
        close()             forget everything; slow destructors run in the reaper

Two ranks are connected when they first have something to say to each other (connection.py). Old groups are never
reused: a message of an older generation has no socket to arrive on.

Tensors of a GPU cross by page-locked host memory: so a GPU never waits for another rank, and what frees a rank from a
dead peer is the same with and without GPUs. Why not NCCL: docs/adr/0003-one-group.md.
"""

from __future__ import annotations

import datetime
import threading
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Protocol

import torch
import torch.distributed as dist

from holdfast.proto.errors import Fenced, PeerLost

from .connection import Pairing
from .reaper import Reaper
from .sockets import await_closed, listening_ports, shut_down
from .store import GenerationStore
from .tags import GATHER, REDUCE
from .waiter import Waiter

ADDRESS_S = 30.0  # longest wait for the address of a peer
GROUP_TIMEOUT_S = 1800.0
"""gloo's own timeout. Not a detector: a peer may compile, or be debugged, for as long as that before a step is redone.
It also bounds how long an abandoned waiter keeps its tensors."""


class Work(Protocol):
    """What isend and irecv return; only ever passed back to `wait`."""

    def wait(self) -> bool: ...


class GlooBackend:
    """Makes gloo's groups, each with a listener of its own: connections that come late would reach the next one."""

    def __init__(self, address: str) -> None:
        self._address = address

    def create(self, store: GenerationStore, rank: int, world_size: int) -> tuple[Any, int]:
        """A raw ProcessGroupGloo that is connected to nobody yet, and the port where it listens."""
        before = listening_ports()
        device = dist.ProcessGroupGloo.create_device(hostname=self._address, lazy_init=True)
        found = listening_ports() - before
        options = dist.ProcessGroupGloo._Options()  # type: ignore[attr-defined]
        options._devices = [device]
        options._timeout = datetime.timedelta(seconds=GROUP_TIMEOUT_S)
        options._threads = 1
        made = dist.ProcessGroupGloo(store, rank, world_size, options)
        # Another thread may have begun to listen at the same moment.
        return made, next(port for port in found if port.to_bytes(2, "big") in store.own)


@dataclass(frozen=True, slots=True)
class _Landing:
    """A receive into host memory, for a tensor that lies elsewhere."""

    work: Work
    room: torch.Tensor
    target: torch.Tensor

    def wait(self) -> bool:
        return self.work.wait()


class Group:
    """See the module's docstring. Main thread only, but for `abort` and `deliver`."""

    def __init__(
        self,
        *,
        generation: int,
        rank: int,
        world_size: int,
        backend: GlooBackend,
        ask: Callable[[tuple[int, ...]], None],
        reaper: Reaper | None = None,
    ) -> None:
        """`ask` has the addresses of ranks delivered that were not told to form()."""
        self._reaper = reaper or Reaper()
        self.generation = generation
        self.rank = rank
        self.ranks = tuple(range(world_size))
        self._backend = backend
        self._store = GenerationStore(ask, ADDRESS_S)
        self._waiter = Waiter(generation)
        self._process_group: Any = None
        self._port = 0
        self._shut: set[int] = set()
        self._connections: dict[int, Pairing] = {}
        # gloo's thread spins for ever on a message whose operation was dropped, as an error's way out does.
        self._unfinished: dict[int, Work] = {}
        self._talked: tuple[int, ...] = ()
        self._fenced: Fenced | None = None
        self._lock = threading.Lock()

    @property
    def talked(self) -> tuple[int, ...]:
        """Ranks that it is, or was, connected to."""
        return tuple(sorted(self._connections)) or self._talked

    def deliver(self, addresses: Mapping[int, bytes]) -> None:
        """Addresses of other ranks arrived (any thread)."""
        self._store.deliver(addresses)

    def open(self) -> bytes:
        """Where other ranks reach this one. Connects to nobody."""
        if len(self.ranks) == 1:
            return b""
        self._process_group, self._port = self._backend.create(self._store, self.rank, len(self.ranks))
        return self._store.address(self._port)

    def form(self, ranks: Sequence[int], addresses: Mapping[int, bytes]) -> None:
        """`ranks`: those of the generation, ascending, this one among them; there may be gaps between them."""
        self.ranks = tuple(ranks)
        self._store.deliver(addresses)

    def isend(self, tensor: torch.Tensor, dst: int, tag: int) -> Work:
        """Start sending a contiguous tensor, of any device. Raises Fenced or PeerLost."""
        sent = tensor if tensor.is_cpu else _host_memory(tensor).copy_(tensor)  # waits until the GPU has computed it
        return self._start(dst, lambda: self._gloo().send([sent], dst, tag))

    def irecv(self, tensor: torch.Tensor, src: int, tag: int) -> Work:
        """Start receiving into a contiguous tensor of exactly the sent size. Raises Fenced or PeerLost."""
        room = tensor if tensor.is_cpu else _host_memory(tensor)
        work = self._start(src, lambda: self._gloo().recv([room], src, tag))
        return work if room is tensor else _Landing(work, room, tensor)

    def wait(self, work: Work) -> None:
        """Wait for an operation. Raises Fenced (ordered to leave) or PeerLost (connection broke)."""
        self._wait_for(work.work if isinstance(work, _Landing) else work)
        if isinstance(work, _Landing):  # in this thread: its stream is the one that uses the tensor
            work.target.copy_(work.room, non_blocking=True)

    def allgather(self, vector: torch.Tensor) -> list[torch.Tensor]:
        """`vector` of every rank, in the order of `ranks`. All ranks pass the same shape and dtype."""
        size, place = len(self.ranks), self.ranks.index(self.rank)
        rows = torch.empty((size, *vector.shape), dtype=vector.dtype)
        rows[0] = vector
        have = 1  # rows of this rank and of those that follow it; each time as many again come from further away
        while have < size:
            more = min(have, size - have)
            before, after = self.ranks[(place - have) % size], self.ranks[(place + have) % size]
            coming = self.irecv(rows[have : have + more], after, GATHER[0])
            going = self.isend(rows[:more], before, GATHER[0])
            self._wait_for(coming, going)
            have += more
        return list(rows.roll(place, 0))

    def reduce(self, vector: torch.Tensor, add: Callable[[torch.Tensor, torch.Tensor], torch.Tensor]) -> torch.Tensor:
        """All ranks' vectors added, on every rank. `add` must give the same bits in any order."""
        size, place = len(self.ranks), self.ranks.index(self.rank)
        paired = 1 << size.bit_length() - 1  # so many double what they know in each round; the others have one of them
        if place >= paired:
            self._swap(self.ranks[place - paired], vector, None)
            return self._swap(self.ranks[place - paired], None, vector)
        if place + paired < size:
            vector = add(vector, self._swap(self.ranks[place + paired], None, vector))
        distance = 1
        while distance < paired:
            vector = add(vector, self._swap(self.ranks[place ^ distance], vector, vector))
            distance *= 2
        if place + paired < size:
            self._swap(self.ranks[place + paired], vector, None)
        return vector

    def _swap(self, peer: int, sent: torch.Tensor | None, like: torch.Tensor | None) -> torch.Tensor:
        """Send `sent`, and receive something `like` that; None for nothing."""
        received = torch.empty_like(like) if like is not None else torch.empty(0)
        works = [self.irecv(received, peer, REDUCE[0])] if like is not None else []
        works += [self.isend(sent, peer, REDUCE[0])] if sent is not None else []
        self._wait_for(*works)
        return received

    def _wait_for(self, *works: Work) -> None:
        self._call(lambda: [work.wait() for work in works])
        for work in works:
            self._unfinished.pop(id(work), None)

    def allgather_bytes(self, data: bytes) -> dict[int, bytes]:
        """`data` of every rank, by rank, ascending; lengths may differ."""
        lengths = self.allgather(torch.tensor([len(data)], dtype=torch.int64))
        sizes = [int(length.item()) for length in lengths]
        padded = torch.zeros(max(1, *sizes), dtype=torch.uint8)
        if data:
            padded[: len(data)] = torch.frombuffer(bytearray(data), dtype=torch.uint8)
        gathered = zip(self.ranks, self.allgather(padded), sizes, strict=True)
        return {rank: row[:size].numpy().tobytes() for rank, row, size in gathered}

    def abort(self, fenced: Fenced) -> None:
        """Free the main thread and break every connection. Any thread, at any time, idempotent."""
        with self._lock:
            if self._fenced is not None:
                return
            self._fenced = fenced
        self._store.abort(fenced)
        self._waiter.abort(fenced)
        self._shut_down()

    def close(self, *pending: object) -> None:
        """Drop the group and `pending` (works, tensors of a broken step). Peers see our end at once."""
        held = list(pending)
        del pending
        sockets = self._shut_down()
        with self._lock:
            held += [self._process_group, self._connections, self._unfinished]
            self._unfinished = {}
            self._talked, self._process_group, self._connections = self.talked, None, {}
        self._waiter.close()
        self._reaper.drop_later(held, lambda: await_closed(sockets))

    def _shut_down(self) -> set[int]:
        """Returns the inodes of all sockets that were shut down so far."""
        if self._port:
            self._shut |= shut_down(self._port, self._store.ports())
        return set(self._shut)

    def _gloo(self) -> Any:
        """The process group. Never bind it to a name: a traceback would keep it beyond close(), and the main thread
        would then run its destructor, which can block for many minutes after a peer has died."""
        if self._process_group is None:
            raise RuntimeError("the group is closed")
        return self._process_group

    def _start(self, peer: int, start: Callable[[], Any]) -> Work:
        if self._fenced is not None:
            raise self._fenced.again()
        one = self._connections.get(peer)
        if one is None:
            one = self._connections[peer] = Pairing(lambda: self._store.need(peer))
        try:
            work: Work = one.start(start)
        except RuntimeError as error:
            raise self._lost(error) from None
        self._unfinished[id(work)] = work
        return work

    def _call(self, fn: Callable[[], Any]) -> Any:
        try:
            return self._waiter.call(fn)
        except RuntimeError as error:
            raise self._lost(error) from None

    def _lost(self, error: RuntimeError) -> PeerLost | Fenced:
        if self._fenced is not None:
            return self._fenced.again()
        return PeerLost(f"communication broke: {_first_line(error)}", generation=self.generation, rank=self.rank)


def _host_memory(like: torch.Tensor) -> torch.Tensor:
    """Room for a tensor that lies elsewhere; page-locked for a GPU, which otherwise copies twice."""
    return torch.empty(like.shape, dtype=like.dtype, pin_memory=like.is_cuda)


def _first_line(error: BaseException) -> str:
    return str(error).splitlines()[0] if str(error) else type(error).__name__
