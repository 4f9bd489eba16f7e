"""The data plane over torch.distributed: NCCL between GPUs, or gloo between CPUs.

Two ranks that exchange tensors share one communicator, and so do the replicas of a layer. A transfer between two ranks
is an all-to-all, which NCCL runs as one group of a send and a receive. Tensors travel as bytes, and the backend sums
nothing. Invariants:

- The training thread launches every operation, in an order that all ranks share (pipeline/launch_order.py).
- Streams order the operations, and the host waits only in confirm() or read(). An aborted NCCL kernel leaves garbage
  without an error, also on its peers. Received data may therefore change the state only once every rank that it depends
  on has confirmed its own operations.
- All data has a checksum, which the device computes and confirm() reads. Its kernels do not grow with the peers.
- No layer gets garbage for an index, which would be fatal to a healthy rank's CUDA context. The device replaces damaged
  activations with zeros. Collectives carry only floating-point values.
"""

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import cached_property
from itertools import accumulate
from typing import Final

import torch

from holdfast.proto.errors import ProtocolViolation

from ...base.device.streams import used_here
from ...base.state.tensor_views import flat_bytes
from .communicator import Communicator, Communicators
from .connections import Connections
from .data_plane import ControlSockets, Route, SocketPlane, route_of
from .mailbox import Compound, Mailbox, Work, damage_on
from .shares import ByRank, Shares, ShareTransport
from .tags import CONFIRMATIONS, EXCHANGE

_WORD_BYTES: Final = 8
_ROW_WORDS: Final = 32
"""A message is padded to complete rows, so that one reduction sums the rows of all messages."""
_INTACT: Final = -1
"""The sum of a message's words, including its checksum. Memory that is all zeros does not pass."""
_RANKS: Final = 1 << 20
_PASSED_ON: Final = 1_000_003
"""What is computed from a damaged activation is sent with a sum that is off by this times the damaged link's number."""


class DistributedPlane:
    """A DataPlane over the communicators of this rank, for one generation."""

    ordered = True

    def __init__(self, control: ControlSockets, mailbox: Mailbox, pool: Communicators) -> None:
        self._control, self._pool, self.device = control, pool, pool.device
        self._sockets = SocketPlane(control)
        self.connections = Connections(control, mailbox, pool)
        self._unconfirmed: Work | None = None  # the latest operation
        self._sums: list[tuple[Sequence[int | None], torch.Tensor]] = []
        """The sources and sums of the unconfirmed messages, other than activations. None marks an unused message."""

    def form(self, ranks: Sequence[int]) -> None:
        """The generation's ranks are known. Raises ConfigError if the backend keeps failing."""
        self._pool.check_usable()
        self._pool.discard(lambda one: not set(one.route) <= set(ranks))

    @cached_property
    def _damaged(self) -> torch.Tensor:
        """The number of the link on which an activation of this generation has first been damaged, or 0."""
        return torch.zeros((), dtype=torch.int64, device=self.device)

    def _link_from(self, source: int) -> int:
        return source * _RANKS + self._control.rank

    def connect(self, routes: Collection[Route]) -> None:
        """See DataPlane."""
        self.connections.keep_only(routes)

    def disconnect(self, peer: int) -> None:
        """See DataPlane."""
        self.confirm([peer])
        self.connections.close(route_of(self._control.rank, peer))

    def confirm(self, peers: Collection[int] = ()) -> None:
        """See DataPlane."""
        control = self._control
        if self._unconfirmed is not None:
            self.read(torch.empty(0, dtype=torch.float64, device=self.device))
        works = [
            start(torch.zeros(1), to, CONFIRMATIONS[0]) for start in (control.irecv, control.isend) for to in peers
        ]
        control.wait(Compound(works))

    def read(self, values: torch.Tensor) -> torch.Tensor:
        """See DataPlane."""
        if self._unconfirmed is None:
            return values.cpu()
        self._control.wait(self._unconfirmed)
        sums, self._sums = self._sums, []
        words = torch.cat([values.view(torch.int64), self._damaged.view(1), *(totals for _, totals in sums)]).cpu()
        link, *totals = words[len(values) :].tolist()
        pairs = zip((source for sources, _ in sums for source in sources), totals, strict=True)
        damaged = (source for source, total in pairs if source is not None and total != _INTACT)
        self.connections.check()  # An aborted operation explains the damage.
        if link := link or next(map(self._link_from, damaged), 0):
            self.connections.fail(damage_on(*divmod(link, _RANKS)))
            self.connections.check()
        self._pool.succeeded()
        self._unconfirmed = None
        return words[: len(values)].view(torch.float64)

    # ---- between two ranks

    def isend(self, tensor: torch.Tensor, dst: int, tag: int) -> Work:
        """See DataPlane."""
        if tensor.device != self.device:
            return self._sockets.isend(tensor, dst, tag)
        self._control.isend(torch.tensor([tensor.nbytes]), dst, tag)
        return self._transfer(dst, _bytes(tensor), self._empty(0))

    def irecv(self, tensor: torch.Tensor, src: int, tag: int) -> Work:
        """See DataPlane."""
        if tensor.device != self.device:
            return self._sockets.irecv(tensor, src, tag)
        size = torch.zeros(1, dtype=torch.int64)
        self._control.wait(self._control.irecv(size, src, tag))
        if int(size) != tensor.nbytes:  # NCCL would hang
            raise ProtocolViolation(
                f"rank {src} sent {int(size)} bytes where {tensor.nbytes} were expected; check that all ranks build "
                "the same layers"
            )
        return self._transfer(src, self._empty(0), _bytes(tensor))

    def _transfer(self, peer: int, sent: torch.Tensor, received: torch.Tensor) -> Work:
        if not len(sent) + len(received):
            return Compound(())
        sizes = {peer: len(received)}, {peer: len(sent)}

        def launch(link: Communicator) -> None:
            """The checksum follows in an operation of its own, because these tensors are too large to copy."""
            self._all_to_all(link, received, sent, *sizes)
            ours = (_INTACT - self._sum(sent)).view(1).view(torch.uint8)
            theirs = self._empty(_WORD_BYTES)
            self._all_to_all(link, theirs, ours, {peer: _WORD_BYTES}, {peer: _WORD_BYTES})
            self._sums.append(([peer], (self._sum(received) + self._sum(theirs)).view(1)))

        return self._submit([peer], launch, [sent, received])

    def exchange(self, peer: int, outgoing: Sequence[torch.Tensor], incoming: Sequence[torch.Tensor]) -> Work:
        """Start sending and receiving in one operation, with checksums. The result need not be awaited for a send."""
        sent, size = self._seal([outgoing], [_sealed_size(outgoing)]), _sealed_size(incoming)
        if len(sent):
            sent.view(torch.int64)[-1].add_(self._damaged, alpha=_PASSED_ON)
        elif not size:
            return Compound(())
        arrived: list[torch.Tensor] = []

        def launch(link: Communicator) -> None:
            arrived.append(self._empty(size))  # memory of the queue's stream, so a receive overlaps the computation
            self._all_to_all(link, arrived[0], sent, {peer: size}, {peer: len(sent)})

        def finish() -> None:
            words = used_here(arrived.pop()).view(torch.int64)
            error = words.sum() - _INTACT
            is_passed_on = (error % _PASSED_ON == 0) & (error >= 0)
            link = torch.where(is_passed_on, error // _PASSED_ON, self._link_from(peer))
            self._damaged.add_(link * (self._damaged == 0))
            _unpack([words.masked_fill_(self._damaged != 0, 0).view(torch.uint8)], [incoming])

        done = self._submit([peer], launch, [sent] if len(sent) else [])
        return Compound([done], finish) if size else Compound(())

    # ---- between replicas

    def all_gather(self, outgoing: Sequence[torch.Tensor], incoming: ByRank) -> Work:
        """See DataPlane."""
        used = [*outgoing, *_listed(incoming)]
        return self._submit(incoming, lambda one: self._all_gather(one, outgoing, incoming), used)

    def all_to_all(self, outgoing: ByRank, incoming: ByRank) -> Work:
        """See DataPlane."""
        return self._submit(incoming, lambda one: self._scatter(one, outgoing, incoming), _listed(outgoing, incoming))

    def shares(self) -> ShareTransport:
        """See DataPlane."""
        return CollectiveShares(self, self._control)

    def reduce(self, shares: Shares, add: Callable[[], object]) -> Work:
        """Queue the all-to-all, the additions and the all-gather of one reduction."""

        def launch(communicator: Communicator) -> None:
            self._scatter(communicator, shares.scatter_out, shares.scatter_in)
            add()
            self._all_gather(communicator, shares.gather_out, shares.gather_in)

        return self._submit(shares.scatter_in, launch, _listed(shares.scatter_out, shares.scatter_in))

    # ---- entries of the queue

    def _submit(
        self, peers: Collection[int], launch: Callable[[Communicator], None], used: Sequence[torch.Tensor]
    ) -> Work:
        if not peers:
            return Compound(())
        communicator = self.connections.get(route_of(self._control.rank, *peers))
        self._unconfirmed = self.connections.queue.submit(lambda: launch(communicator), used)
        return self._unconfirmed

    def _all_to_all(
        self, communicator: Communicator, received: torch.Tensor, sent: torch.Tensor, *sizes: Mapping[int, int]
    ) -> None:
        """`sizes` are the bytes from each peer, and those to each peer."""
        splits = [[table.get(rank, 0) for rank in communicator.route] for table in sizes]
        self.connections.run(communicator, lambda backend: backend.alltoall_base(received, sent, *splits))

    def _scatter(self, communicator: Communicator, outgoing: ByRank, incoming: ByRank) -> None:
        coming, going = ({peer: _sealed_size(table[peer]) for peer in sorted(table)} for table in (incoming, outgoing))
        rows = self._empty(sum(coming.values()))
        sent = self._seal([outgoing[peer] for peer in going], [*going.values()])
        self._all_to_all(communicator, rows, sent, coming, going)
        self._open(rows, coming, incoming)

    def _all_gather(self, communicator: Communicator, outgoing: Sequence[torch.Tensor], incoming: ByRank) -> None:
        """Each rank's tensors are padded to the size of the largest."""
        if size := max(map(_sealed_size, (outgoing, *incoming.values()))):
            sent, rows = self._seal([outgoing], [size]), self._empty(len(communicator.route) * size)
            self.connections.run(communicator, lambda backend: backend._allgather_base(rows, sent))
            self._open(rows, dict.fromkeys(communicator.route, size), incoming)

    def _empty(self, nbytes: int) -> torch.Tensor:
        return torch.empty(nbytes, dtype=torch.uint8, device=self.device)

    def _seal(self, messages: Sequence[Sequence[torch.Tensor]], sizes: Sequence[int]) -> torch.Tensor:
        """Join the messages. Each is padded to its size with zeros, and its last word is its checksum."""
        gaps = [size - _size(tensors) for tensors, size in zip(messages, sizes, strict=True)]
        padded = zip(messages, self._empty(sum(gaps)).zero_().split(gaps), strict=True)
        joined = torch.cat([_bytes(part) for tensors, gap in padded for part in (*tensors, gap)])
        if sizes := [size for size in sizes if size]:
            places = [message.view(torch.int64)[-1] for message in joined.split(sizes)]
            torch._foreach_copy_(places, (_INTACT - _totals(joined, sizes)).unbind())
        return joined

    def _open(self, joined: torch.Tensor, sizes: Mapping[int, int], incoming: ByRank) -> None:
        """Copy each peer's message into its tensors, and keep the sums for confirm(). `sizes` are by source."""
        if sizes := {source: size for source, size in sizes.items() if size}:
            sources = [source if source in incoming else None for source in sizes]
            self._sums.append((sources, _totals(joined, [*sizes.values()])))
            _unpack(joined.split([*sizes.values()]), [incoming.get(source, ()) for source in sizes])

    def _sum(self, data: torch.Tensor) -> torch.Tensor:
        """The sum of some bytes as words. They are copied only if they are not aligned."""
        if not len(data) or len(data) % _WORD_BYTES or data.storage_offset() % _WORD_BYTES:
            data = torch.cat([data, data.new_zeros(_WORD_BYTES - len(data) % _WORD_BYTES)])
        return data.view(torch.int64).sum()


class CollectiveShares:
    """A ShareTransport over all-to-all and all-gather. A step's flags use the sockets, in one message for each peer."""

    ordered = True

    def __init__(self, plane: DistributedPlane, control: ControlSockets) -> None:
        self._plane, self._control = plane, control
        self._latest: Work = Compound(())
        self._started: dict[int, list[Shares]] = {}

    def reduce(self, shares: Shares, add: Callable[[], object]) -> None:
        """See ShareTransport."""
        self._latest = self._plane.reduce(shares, add)
        for peer in shares.scatter_in:
            self._started.setdefault(peer, []).append(shares)

    def wait(self) -> None:
        """See ShareTransport."""
        control, started, self._started = self._control, self._started, {}
        ours = {peer: torch.cat([shares.flags for shares in common]) for peer, common in started.items()}
        theirs = {peer: torch.empty_like(row) for peer, row in ours.items()}
        works = [control.irecv(row, peer, EXCHANGE[2]) for peer, row in theirs.items()]
        works += [control.isend(row, peer, EXCHANGE[2]) for peer, row in ours.items()]
        control.wait(Compound([*works, self._latest]))
        for peer, common in started.items():
            for shares, flags in zip(common, theirs[peer].split([len(one.flags) for one in common]), strict=True):
                shares.on_flags(flags)


def _bytes(tensor: torch.Tensor) -> torch.Tensor:
    return flat_bytes(tensor.resolve_conj())


def _listed(*tables: ByRank) -> list[torch.Tensor]:
    return [tensor for table in tables for peer in sorted(table) for tensor in table[peer]]


def _size(tensors: Iterable[torch.Tensor]) -> int:
    return sum(tensor.nbytes for tensor in tensors)


def _sealed_size(tensors: Iterable[torch.Tensor]) -> int:
    """The bytes of a message with its padding and its checksum; 0 if it is empty."""
    size = _size(tensors)
    row_bytes = _ROW_WORDS * _WORD_BYTES
    return -(-(size + _WORD_BYTES) // row_bytes) * row_bytes if size else 0


def _totals(joined: torch.Tensor, sizes: Sequence[int]) -> torch.Tensor:
    """The sum of each message's words. Sums wrap around, so differences of running sums are exact."""
    words = joined.view(torch.int64)
    if len(set(sizes)) == 1:
        return words.view(len(sizes), -1).sum(1)
    running = words.view(-1, _ROW_WORDS).sum(1).cumsum(0)
    at_ends = [running[end // (_ROW_WORDS * _WORD_BYTES) - 1] for end in accumulate(sizes)]
    return torch.stack([running.new_zeros(()), *at_ends]).diff()


def _unpack(messages: Sequence[torch.Tensor], incoming: Sequence[Sequence[torch.Tensor]]) -> None:
    targets: list[torch.Tensor] = []
    parts: list[torch.Tensor] = []
    for message, tensors in zip(messages, incoming, strict=True):
        own = [_bytes(tensor) for tensor in tensors if tensor.numel()]
        targets += own
        parts += message[: _size(own)].split([len(target) for target in own])
    if targets:
        torch._foreach_copy_(targets, parts)
