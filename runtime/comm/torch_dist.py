"""The data plane over torch.distributed: NCCL between GPUs, or gloo between CPUs.

NCCL has no tags. Operations on a communicator match in the order of their launch, and a send blocks until it is
matched. So each direction between two ranks is a link with a communicator of its own, and the sender decides the order:

    sender     announces (tag, size) over the sockets, then launches the send
    receiver   launches a receive for each announcement: into the posted tensor, or else into a temporary one

A send therefore never waits for the receiver's training thread, and no order of calls can deadlock. The replicas of a
layer also share a communicator for all-to-all and all-gather. Tensors travel as bytes, and the backend sums nothing.

A wait returns only when the operation has completed on the device, so the training stream never waits for another rank
and never reads the output of an aborted operation.
"""

from __future__ import annotations

import json
import struct
import threading
import time
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

import numpy as np
import torch
import torch.distributed as dist

from holdfast.proto.errors import ProtocolViolation

from ..device.streams import Mark, mark, used_here
from ..state.tensor_views import flat_bytes
from .channel import RouteChannel, RouteStore
from .communicator import Communicators, Operation, Route
from .data_plane import ControlSockets
from .mailbox import Bytes, Compound, Mailbox, Message, Work
from .shares import ByRank, Shares, ShareTransport
from .tags import ANNOUNCEMENTS, EXCHANGE, STORE

_ANNOUNCEMENT: Final = struct.Struct("<QQ")  # tag, bytes


@dataclass(slots=True, eq=False)
class _Receive:
    """A receive that is posted, announced, or both. Whichever comes first creates it."""

    done: Message
    nbytes: int
    buffer: torch.Tensor | None = None
    ready: Mark = None


@dataclass(slots=True)
class _Unmatched:
    """Receives from one rank with one tag. At most one of the two queues has any."""

    posted: deque[_Receive] = field(default_factory=deque)
    announced: deque[_Receive] = field(default_factory=deque)


class DistributedPlane:
    """A DataPlane over the communicators of this rank, for one generation. Any thread may call."""

    def __init__(self, control: ControlSockets, mailbox: Mailbox, pool: Communicators) -> None:
        self._control, self._mailbox, self._pool, self.device = control, mailbox, pool, pool.device
        self._lock = threading.RLock()
        self._channels: dict[Route, RouteChannel] = {}
        self._unmatched: defaultdict[tuple[int, int], _Unmatched] = defaultdict(_Unmatched)
        self._formed = self._closed = False
        mailbox.listen(ANNOUNCEMENTS[0], self._on_announcement)
        mailbox.listen(STORE[0], self._on_store_entry)

    def form(self, ranks: Sequence[int]) -> None:
        """The generation's ranks and addresses are known. Raises ConfigError if the backend keeps failing."""
        self._pool.check_usable()
        self._pool.keep_only(ranks)
        with self._lock:
            self._formed = True
            for channel in self._channels.values():  # peers that formed the generation earlier are sending already
                channel.thread.start()

    def abort(self) -> None:
        """Abort the operations in progress. Call it after the mailbox has failed. Only the first call has an effect."""
        with self._lock:
            if self._closed:
                return
            self._closed = True
            self._unmatched.clear()
            for channel in self._channels.values():
                channel.close()
            self._pool.abort_busy()

    def join(self, timeout_s: float) -> None:
        """Wait for the threads after abort(): one that is inside torch when Python exits crashes the process."""
        deadline_s = time.monotonic() + timeout_s
        for channel in list(self._channels.values()):
            if channel.thread.is_alive():
                channel.thread.join(max(0.0, deadline_s - time.monotonic()))

    # ---- links

    def isend(self, tensor: torch.Tensor, dst: int, tag: int) -> Work:
        """See DataPlane."""
        if not tensor.numel():
            return Compound(())
        data = _bytes(tensor).to(self.device)
        with self._lock:  # announcements and sends must be in the same order
            self._send_bytes(_ANNOUNCEMENT.pack(tag, len(data)), dst, ANNOUNCEMENTS[0])
            return self._launch(Route((self._control.rank, dst), True), lambda backend: backend.send([data], 1, 0))

    def irecv(self, tensor: torch.Tensor, src: int, tag: int) -> Work:
        """See DataPlane."""
        if not tensor.numel():
            return Compound(())
        target = _bytes(tensor)
        with self._lock:
            unmatched = self._unmatched[src, tag]
            if unmatched.announced:
                receive = unmatched.announced.popleft()
            else:
                direct = target if target.device == self.device else None
                receive = _Receive(Message.signal(src), len(target), direct, mark(self.device))
                unmatched.posted.append(receive)

        def finish() -> None:
            assert receive.buffer is not None
            if len(receive.buffer) != len(target):
                raise ProtocolViolation(
                    f"rank {src} sent {len(receive.buffer)} bytes where {len(target)} were expected; check that all "
                    "ranks build the same layers"
                )
            if receive.buffer is not target:
                target.copy_(used_here(receive.buffer))

        return Compound([receive.done], finish)

    def _on_announcement(self, src: int, data: Bytes) -> None:
        tag, nbytes = _ANNOUNCEMENT.unpack(data.data)
        with self._lock:
            unmatched = self._unmatched[src, tag]
            if unmatched.posted:
                receive = unmatched.posted.popleft()
            else:
                unmatched.announced.append(receive := _Receive(Message.signal(src), nbytes))

            def operation(backend: Any) -> dist.Work:
                if receive.buffer is None or receive.nbytes != nbytes:
                    receive.buffer = torch.empty(nbytes, dtype=torch.uint8, device=self.device)
                work: dist.Work = backend.recv([receive.buffer], 0, 0)
                return work

            self._channel(Route((src, self._control.rank), True)).submit(operation, receive.ready, receive.done)

    # ---- collectives

    def all_gather(self, outgoing: torch.Tensor, incoming: Mapping[int, torch.Tensor]) -> Work:
        """See DataPlane."""
        return self.all_gather_lists([outgoing], {peer: [tensor] for peer, tensor in incoming.items()})

    def all_gather_lists(self, outgoing: Sequence[torch.Tensor], incoming: ByRank) -> Work:
        """Start sending the same tensors to all peers. Each rank's are padded to the size of the largest."""
        route = self._collective(incoming)
        size = max(map(_size, (outgoing, *incoming.values())))
        if not size:
            return Compound(())
        sent, rows = self._pack(outgoing, size), self._empty(len(route.ranks) * size)
        done = self._launch(route, lambda backend: backend._allgather_base(rows, sent))
        return Compound([done], lambda: _unpack(rows.split(size), route, incoming))

    def all_to_all(self, outgoing: ByRank, incoming: ByRank) -> Work:
        """Start sending each peer its own tensors. Both tables list the same peers."""
        route = self._collective(incoming)
        out_sizes, in_sizes = ([_size(table.get(rank, ())) for rank in route.ranks] for table in (outgoing, incoming))
        sent = self._pack([tensor for rank in route.ranks for tensor in outgoing.get(rank, ())], sum(out_sizes))
        rows = self._empty(sum(in_sizes))
        done = self._launch(route, lambda backend: backend.alltoall_base(rows, sent, in_sizes, out_sizes))
        return Compound([done], lambda: _unpack(rows.split(in_sizes), route, incoming))

    def shares(self) -> ShareTransport:
        """See DataPlane."""
        return CollectiveShares(self, self._control)

    def _collective(self, peers: Iterable[int]) -> Route:
        return Route(tuple(sorted({self._control.rank, *peers})), False)

    def _empty(self, nbytes: int) -> torch.Tensor:
        return torch.empty(nbytes, dtype=torch.uint8, device=self.device)

    def _pack(self, tensors: Sequence[torch.Tensor], nbytes: int) -> torch.Tensor:
        parts = [_bytes(tensor) for tensor in tensors if tensor.numel()]
        if len(parts) == 1 and len(parts[0]) == nbytes:
            return parts[0]
        return torch.cat([*parts, self._empty(nbytes - _size(parts)).zero_()])

    # ---- channels

    def _launch(self, route: Route, operation: Operation) -> Message:
        self._mailbox.check()
        done = Message.signal()
        self._channel(route).submit(operation, mark(self.device), done)
        return done

    def _channel(self, route: Route) -> RouteChannel:
        with self._lock:
            if route not in self._channels:
                store = RouteStore(lambda key, value: self._publish(route, key, value))
                channel = self._channels[route] = RouteChannel(
                    route, self._control.rank, self._pool, self._mailbox, store
                )
                if self._formed and not self._closed:
                    channel.thread.start()
            return self._channels[route]

    def _publish(self, route: Route, key: str, value: bytes) -> None:
        entry = json.dumps([route.ranks, route.is_link, key, value.hex()]).encode()
        for peer in route.ranks:
            if peer != self._control.rank:
                self._send_bytes(entry, peer, STORE[0])

    def _on_store_entry(self, src: int, data: Bytes) -> None:
        ranks, is_link, key, value = json.loads(data.tobytes())
        self._channel(Route(tuple(ranks), is_link)).store.received(key, bytes.fromhex(value))

    def _send_bytes(self, data: bytes, dst: int, tag: int) -> None:
        self._control.isend(torch.from_numpy(np.frombuffer(bytearray(data), np.uint8)), dst, tag)


class CollectiveShares:
    """A ShareTransport over all-to-all and all-gather. The flags use the sockets, so the host never reads the
    device."""

    def __init__(self, plane: DistributedPlane, control: ControlSockets) -> None:
        self._plane, self._control = plane, control
        self._gathering: Work = Compound(())

    def reduce(self, shares: Shares, add: Callable[[list[torch.Tensor]], None]) -> None:
        """See ShareTransport."""
        control = self._control
        flags = {peer: torch.empty_like(shares.flags) for peer in shares.scatter_in}
        works: list[Work] = [control.irecv(row, peer, EXCHANGE[2]) for peer, row in flags.items()]
        works += [control.isend(shares.flags, peer, EXCHANGE[2]) for peer in flags]
        works.append(self._plane.all_to_all(shares.scatter_out, shares.scatter_in))
        self.wait()  # the previous bucket's all-gather, whose buffer is then freed
        control.wait(Compound(works))
        add(list(flags.values()))
        self._gathering = self._plane.all_gather_lists(shares.gather_out, shares.gather_in)

    def wait(self) -> None:
        """See ShareTransport."""
        work, self._gathering = self._gathering, Compound(())
        self._control.wait(work)


def _bytes(tensor: torch.Tensor) -> torch.Tensor:
    return flat_bytes(tensor.resolve_conj())


def _size(tensors: Iterable[torch.Tensor]) -> int:
    return sum(tensor.nbytes for tensor in tensors)


def _unpack(rows: Sequence[torch.Tensor], route: Route, incoming: ByRank) -> None:
    """Copy each peer's row into its tensors."""
    for rank, row in zip(route.ranks, rows, strict=True):
        if targets := [_bytes(tensor) for tensor in incoming.get(rank, ()) if tensor.numel()]:
            torch._foreach_copy_(targets, row[: _size(targets)].split([len(target) for target in targets]))
