"""All communication of one rank in one generation: used, woken and dropped as one thing.

    Group(generation, ...)  form(ranks, addresses): who is in it
        isend / irecv       tensors, wherever they lie: tagged, asynchronous, until wait(work)
        allgather, reduce   control data, in host memory: what ranks agree on
        abort(fenced)       from the session's thread: frees whoever waits, at once
        close()             forget everything but the connections (endpoint.py)

Receive into fresh memory only: a message that was under way when its generation ended may still be written there.

Tensors of a GPU cross by page-locked host memory: so a GPU never waits for another rank, and what frees a rank from a
dead peer is the same with and without GPUs. Why not NCCL: docs/adr/0003-one-group.md.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass

import numpy as np
import torch

from holdfast.ckpt.memory.digest import digest_of
from holdfast.proto.errors import Fenced

from ..state.tensor_views import bytes_of
from .endpoint import Endpoint
from .mailbox import Mailbox, Message
from .tags import GATHER, REDUCE


@dataclass(frozen=True, slots=True)
class _Landing:
    """A receive into host memory, for a tensor that lies elsewhere."""

    message: Message
    room: torch.Tensor
    target: torch.Tensor


Work = Message | _Landing
"""What isend and irecv return; only ever passed back to `wait`."""


class Group:
    """See the module's docstring. Any thread may send, receive and wait; collectives are the main thread's."""

    def __init__(
        self,
        endpoint: Endpoint,
        generation: int,
        *,
        links: Collection[int] = (),
        ask: Callable[[tuple[int, ...]], None] = lambda who: None,
    ) -> None:
        """A group of this rank alone, until form(). `links`: those of the group before it.

        `ask` has the addresses of ranks delivered that are not known.
        """
        self.generation = generation
        self.rank = endpoint.rank
        self.ranks: tuple[int, ...] = (self.rank,)
        self._endpoint = endpoint
        self._mailbox = Mailbox(generation)
        self._before = set(links)
        self._talked: set[int] = set()
        endpoint.begin(self._mailbox, links, ask)

    @property
    def links(self) -> tuple[int, ...]:
        """Ranks that it talks to; until it has come to a step's barrier also those of the group before it."""
        return tuple(sorted(self._before | self._talked))

    def form(self, ranks: Sequence[int], addresses: Mapping[int, bytes]) -> None:
        """`ranks`: those of the generation, ascending, this one among them; there may be gaps between them."""
        self.ranks = tuple(ranks)
        self._endpoint.form(ranks, addresses)

    def deliver(self, generation: int, addresses: Mapping[int, bytes]) -> None:
        """Addresses of other ranks in that generation arrived."""
        self._endpoint.learn(generation, addresses)

    def isend(self, tensor: torch.Tensor, dst: int, tag: int) -> Work:
        """Start sending a contiguous tensor, of any device. Raises Fenced or PeerLost."""
        sent = tensor if tensor.is_cpu else _host_memory(tensor).copy_(tensor)  # waits until the GPU has computed it
        message = Message(bytes_of(sent.resolve_conj() if sent.is_conj() else sent))
        self._talked.add(dst)
        self._endpoint.send(self._mailbox, message, dst, tag)
        return message

    def irecv(self, tensor: torch.Tensor, src: int, tag: int) -> Work:
        """Start receiving into a contiguous tensor of exactly the sent size."""
        room = tensor if tensor.is_cpu else _host_memory(tensor)
        message = Message(bytes_of(room), src)
        self._talked.add(src)
        self._mailbox.post(message, tag)
        return message if room is tensor else _Landing(message, room, tensor)

    def wait(self, work: Work, *, forever: bool = False) -> None:
        """Wait for an operation; `forever` for a message that may never be sent.

        Raises Fenced (ordered to leave) or PeerLost (connection broke).
        """
        self._mailbox.wait(work.message if isinstance(work, _Landing) else work, forever=forever)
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
        self._before = set()  # a step ends so: by now it has talked to all that it will, but for those below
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
        for work in works:
            self.wait(work)

    def allgather_bytes(self, data: bytes) -> dict[int, bytes]:
        """`data` of every rank, by rank, ascending; lengths may differ. What many say alike comes to each rank once."""
        size, place = len(self.ranks), self.ranks.index(self.rank)
        head = torch.tensor([len(data), *struct.unpack("<2q", digest_of(data))])
        heads = [tuple(row) for row in torch.stack(self.allgather(head)).tolist()] * 2  # places wrap around
        known, have = {heads[place]: data}, 1

        def lacking(at: int, more: int) -> list[tuple[int, ...]]:
            """What the rank at that place gets in this round of allgather()."""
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
        """Free whoever waits. At any time, idempotent."""
        self._mailbox.fail(fenced)

    def close(self) -> None:
        """Drop what is under way."""
        self._mailbox.fail("the group is closed")
        self._endpoint.leave()


def _host_memory(like: torch.Tensor) -> torch.Tensor:
    """Room for a tensor that lies elsewhere; page-locked for a GPU, which otherwise copies twice."""
    return torch.empty(like.shape, dtype=like.dtype, pin_memory=like.is_cuda)
