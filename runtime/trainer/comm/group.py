"""All communication of one rank in one generation, which can be aborted and discarded as a unit.

    form(ranks, addresses)    set the members
    tensors                   the data plane (data_plane.py), for activations, gradients and weights on any device
    isend, irecv              tagged, asynchronous control messages in host memory, over the sockets
    wait(work)                complete an operation of either kind
    allgather, reduce         collectives for control data in host memory; they also confirm all ranks' transfers
    abort(fenced)             called by the session's thread; wakes all waiting threads immediately
    close()                   discard everything except the connections (endpoint.py) and idle communicators

Receive only into new memory: a message that was in transit when its generation ended may still be written there.
"""

import json
import struct
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

import numpy as np
import torch

from holdfast.ckpt.memory.digest import digest_of
from holdfast.proto.errors import Fenced

from ...base.state.tensor_views import bytes_of
from .communicator import Communicators
from .data_plane import DataPlane, SocketPlane
from .endpoint import CLOSE_S, Endpoint
from .launch_queue import StreamQueue
from .mailbox import Mailbox, Message, Work, complete
from .tags import GATHER, REDUCE
from .torch_dist import DistributedPlane


class Group:
    """The communicator of one generation. Any thread may send, receive and wait; collectives are main-thread only."""

    def __init__(
        self,
        endpoint: Endpoint,
        generation: int,
        *,
        links: Collection[int] = (),
        ask: Callable[[tuple[int, ...]], None] = lambda ranks: None,
        communicators: Communicators | None = None,
    ) -> None:
        """Create a group that contains only this rank until form() is called.

        `links` are the previous group's links. `ask` requests unknown addresses, which arrive through deliver().
        With `communicators`, tensors travel over torch.distributed instead of the sockets.
        """
        self.generation = generation
        self.rank = endpoint.rank
        self.ranks: tuple[int, ...] = (self.rank,)
        self._endpoint = endpoint
        self._mailbox = Mailbox(generation)
        self._before = set(links)
        self._talked: set[int] = set()
        self._distributed = DistributedPlane(self, self._mailbox, communicators) if communicators else None
        self.tensors: DataPlane = self._distributed or SocketPlane(self)
        endpoint.begin(self._mailbox, links, ask)

    @property
    def mailbox(self) -> Mailbox:
        """The generation's pending messages."""
        return self._mailbox

    @property
    def links(self) -> tuple[int, ...]:
        """The ranks that this rank communicates with. Until the first reduce(), it includes the previous group's."""
        return tuple(sorted(self._before | self._talked))

    def form(self, ranks: Sequence[int], addresses: Mapping[int, bytes]) -> None:
        """Set the generation's members. `ranks` is sorted, includes this rank, and may have gaps."""
        self.ranks = tuple(ranks)
        self._endpoint.form(ranks, addresses)
        if self._distributed is not None:
            self._distributed.form(ranks)

    def deliver(self, generation: int, addresses: Mapping[int, bytes]) -> None:
        """Record addresses of other ranks that were requested in `generation`."""
        self._endpoint.learn(generation, addresses)

    def isend(self, tensor: torch.Tensor, dst: int, tag: int) -> Message:
        """Start sending a contiguous tensor in host memory over the sockets. Raises Fenced or PeerLost."""
        message = Message(bytes_of(tensor.resolve_conj() if tensor.is_conj() else tensor))
        self._talked.add(dst)
        self._endpoint.send(self._mailbox, message, dst, tag)
        return message

    def irecv(self, tensor: torch.Tensor, src: int, tag: int) -> Message:
        """Start receiving into a contiguous tensor in host memory, of exactly the sent size."""
        message = Message(bytes_of(tensor), src)
        self._talked.add(src)
        self._mailbox.post(message, tag)
        return message

    def wait(self, work: Work, *, forever: bool = False) -> None:
        """Wait for an operation. Pass `forever` for a message that may never be sent.

        Raises Fenced if the coordinator ended the generation, or PeerLost if a connection failed.
        """
        complete(work, lambda message: self._mailbox.wait(message, forever=forever))

    def allgather(self, vector: torch.Tensor) -> list[torch.Tensor]:
        """Return every rank's `vector`, in the order of `ranks`. All ranks must pass the same shape and dtype."""
        self.tensors.confirm()
        size, place = len(self.ranks), self.ranks.index(self.rank)
        rows = torch.empty((size, *vector.shape), dtype=vector.dtype)
        rows[0] = vector
        have = 1  # Rows received so far, for this rank and the ranks after it. The number doubles in each round.
        while have < size:
            more = min(have, size - have)
            before, after = self.ranks[(place - have) % size], self.ranks[(place + have) % size]
            coming = self.irecv(rows[have : have + more], after, GATHER[0])
            going = self.isend(rows[:more], before, GATHER[0])
            self._wait_for(coming, going)
            have += more
        return list(rows.roll(place, 0))

    def reduce(self, vector: torch.Tensor, add: Callable[[torch.Tensor, torch.Tensor], torch.Tensor]) -> torch.Tensor:
        """All-reduce `vector`. `add` must give identical bits in any order of addition."""
        self.tensors.confirm()
        size, place = len(self.ranks), self.ranks.index(self.rank)
        # This ends a step, so the rank has contacted all of its peers except those in this reduction.
        self._before = set()
        # This many ranks do recursive doubling; each remaining rank delegates to one of them.
        paired = 1 << size.bit_length() - 1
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
        """Send `sent`, and receive a tensor shaped like `like`. None skips that direction."""
        received = torch.empty_like(like) if like is not None else torch.empty(0)
        works = [self.irecv(received, peer, REDUCE[0])] if like is not None else []
        works += [self.isend(sent, peer, REDUCE[0])] if sent is not None else []
        self._wait_for(*works)
        return received

    def _wait_for(self, *works: Work) -> None:
        for work in works:
            self.wait(work)

    def allgather_bytes(self, data: bytes) -> dict[int, bytes]:
        """Return every rank's `data`, in rank order. Lengths may differ, and a rank receives equal values only once."""
        size, place = len(self.ranks), self.ranks.index(self.rank)
        head = torch.tensor([len(data), *struct.unpack("<2q", digest_of(data))])
        heads = [tuple(row) for row in torch.stack(self.allgather(head)).tolist()] * 2  # places wrap around
        known, have = {heads[place]: data}, 1

        def lacking(at: int, more: int) -> list[tuple[int, ...]]:
            """Return the headers of the values that the rank at position `at` receives in this round."""
            has = set(heads[at : at + have])
            return [head for head in dict.fromkeys(heads[at + have : at + have + more]) if head not in has]

        while have < size:
            more, before = min(have, size - have), (place - have) % size
            coming, going = lacking(place, more), b"".join(known[head] for head in lacking(before, more))
            room = torch.empty(sum(head[0] for head in coming), dtype=torch.uint8)
            self._wait_for(
                self.irecv(room, self.ranks[(place + have) % size], GATHER[0]),
                self.isend(torch.from_numpy(np.frombuffer(going, np.uint8).copy()), self.ranks[before], GATHER[0]),
            )
            parts = room.split([head[0] for head in coming])
            known |= {head: part.numpy().tobytes() for head, part in zip(coming, parts, strict=False)}
            have += more
        return {rank: known[head] for rank, head in zip(self.ranks, heads, strict=False)}

    def abort(self, fenced: Fenced) -> None:
        """Wake all waiting threads with `fenced`. It is idempotent, and may be called at any time."""
        self._fail(fenced)

    def close(self) -> None:
        """Cancel all transfers in progress."""
        self._fail("the group is closed")
        self._endpoint.leave()
        if self._distributed is not None and isinstance(queue := self._distributed.connections.queue, StreamQueue):
            queue.release()

    def shut_down(self) -> None:
        """Close the rank's last group, and wait for its threads."""
        self.close()
        if self._distributed is not None:
            self._distributed.connections.shut_down(CLOSE_S)

    def _fail(self, why: Fenced | str) -> None:
        self._mailbox.fail(why)
        if self._distributed is not None:
            self._distributed.connections.abort()


def allgather_json(group: Group, value: Any) -> dict[int, Any]:
    """Return every rank's JSON `value`, in rank order. Collective."""
    return {rank: json.loads(row) for rank, row in group.allgather_bytes(json.dumps(value).encode()).items()}
