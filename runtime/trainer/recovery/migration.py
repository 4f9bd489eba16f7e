"""Moves layers between ranks after a repartition: weights at once, and optimizer state during the next step.

    switch()    find the ranks with live state ▸ senders list their pieces ▸ receivers request ranges ▸ weights move
    start()     two threads send and receive the optimizer state during the next forward and backward passes
    finish()    before that step's barrier: everything has arrived, is verified by checksum, and is loaded

This is non-blocking migration, as in ElasWave (arXiv 2510.00606). Layers that stay on a rank are not copied. State that
no live rank has is read from snapshots. The coordinator has checked that the snapshots are complete, so a failure at
any point simply starts the next generation (docs/adr/0016-layers-move-behind-a-step.md).
Layers travel over the sockets, because these threads have no place in the order of a step's NCCL operations.

In the code, a `giver` sends, a `taker` receives, and `moments` are optimizer state. Invariants:

- A sender's tensors do not change until they are sent, because no rank passes the barrier before finish().
- A rank that did not receive all of its optimizer state has no valid state.

The pause grows with the weights that a rank receives, and includes fetching a departed rank's snapshot.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from concurrent.futures import Future
from contextlib import ExitStack
from dataclasses import astuple, replace
from typing import Any, Final

import torch

from holdfast.ckpt.memory import metadata as blob
from holdfast.ckpt.memory.digest import DIGEST_BYTES, digest_of
from holdfast.ckpt.pieces import Piece
from holdfast.ckpt.selection import from_json
from holdfast.proto.errors import ConfigError, PeerLost, SnapshotError
from holdfast.proto.lease import Phase
from holdfast.proto.messages.rank import Fetched, Form
from holdfast.proto.planning.plan import Plan

from ...base.background import in_background
from ...base.rank.heartbeat import Lease
from ...base.recovery.assemble import Keeper, Pieces, old_of
from ...base.recovery.memory import Memory, Snapshot
from ...base.recovery.remap import compose, trained, wanted
from ...base.state.owner import MODEL_STATES, Entry, Region
from ...base.state.tensor_views import TORCH, arena_entry, as_cpu, bytes_of, flat_bytes
from ..comm.group import Group
from ..comm.mailbox import Message
from ..comm.peer import receive_json, send_json
from ..comm.tags import MOVES
from ..engine import Engine

Key = tuple[str, str]
_THREAD: Final = "holdfast-migration"
CHUNK_BYTES: Final = 2 << 20
"""Activations share the same connections, and are delayed by at most one chunk."""
_LISTING, _REQUEST, _DATA, _DIGEST = range(4)
_INTEGERS: Final = {1: torch.int8, 2: torch.int16, 4: torch.int32, 8: torch.int64}


def givers(
    before: Plan, after: Plan, rank: int, layer: int, live: Collection[int], *, alike: bool, zero: bool
) -> list[int]:
    """Return the ranks of plan `before` that provide `layer` to `rank`, in order of preference.

    Args:
        live: Ranks that have the state in their process memory.
        alike: Replicas have identical state. Otherwise each has its own buffers, which follow its replica index.
        zero: Each replica has only a shard of the optimizer state.
    """
    old, new = before.workers(layer), after.workers(layer)
    usable = [other for other in old if other in live] if alike else []
    among = usable or old
    first = rank if rank in among and (usable or len(old) != len(new)) else among[new.index(rank) % len(among)]
    return [first] if first in live and not zero else [first, *(other for other in old if other != first)]


class Live(Keeper):
    """This rank's own state from before the repartition."""

    def __init__(self, engine: Engine) -> None:
        encoded, extra = blob.encode(engine.metadata(), is_tensor=lambda value: isinstance(value, torch.Tensor))
        tied = {name for tie in engine.ties for name in tie.names}
        # The script's modules may share memory with incoming layers, which are first set to their initial values.
        entries = [
            replace(entry, tensor=entry.tensor.clone())
            if entry.early or (entry.state == "weight" and entry.name in tied)
            else entry
            for entry in engine.entries()
        ]
        entries += [Entry(path, "extra", as_cpu(tensor)) for path, tensor in extra]
        pieces = [piece_from(astuple(arena_entry(entry))) for entry in entries]
        super().__init__(engine.rank, pieces, encoded)
        self.alike = engine.replicates()
        self._tensors = {piece: entry.tensor for piece, entry in zip(pieces, entries, strict=True)}
        self._checksums: dict[Piece, int] = {}

    def set_aside(self, staying: Collection[int]) -> None:
        """Before the engine builds new layers, checksum the remaining weights and move the others to the host."""
        for piece, tensor in self._tensors.items():
            if piece.state != "extra" and _layer(piece.name) not in staying:
                self._tensors[piece] = tensor.cpu()
            elif piece.state == "weight":
                self._checksums[piece] = _checksum(tensor)

    @property
    def is_intact(self) -> bool:
        """Whether the weights are unchanged. The script's optimizer function may have written to them."""
        return all(_checksum(self._tensors[piece]) == before for piece, before in self._checksums.items())

    def elements(self, piece: Piece, part: Piece) -> torch.Tensor:
        """Return the elements of `piece` that `part` covers."""
        tensor = self._tensors[piece]
        return tensor if part == piece else tensor.reshape(-1)[part.start - piece.start : part.stop - piece.start]

    def listing(self, layers: Collection[int]) -> list[Any]:
        """Return the pieces that a receiver of these layers can request, and the metadata."""
        return [[astuple(p) for p in self.pieces if p.state == "extra" or _layer(p.name) in layers], self._encoded]

    def keep(self, pieces: Collection[Piece]) -> None:
        """Release all tensors except those of `pieces`."""
        self._tensors = {piece: self._tensors[piece] for piece in pieces}


class _Remote(Keeper):
    """Another rank's live state, with receive buffers for the parts requested from it."""

    def __init__(self, slot: int, listing: Sequence[Any]) -> None:
        super().__init__(slot, [piece_from(row) for row in listing[0]], listing[1])
        self.asked: dict[Piece, tuple[Piece, torch.Tensor]] = {}
        """The sender's piece -> the requested part, and its receive buffer."""

    def ask(self, piece: Piece, part: Piece) -> None:
        """Add `part` to the request, and allocate its receive buffer."""
        self.asked[piece] = part, torch.empty(part.stop - part.start, dtype=TORCH[part.dtype], device="cpu")

    def elements(self, piece: Piece, part: Piece) -> torch.Tensor:
        """Return the receive buffer of `piece`."""
        return self.asked[piece][1]


class _Shipment:
    """Tensors to send and receive, with one checksum per peer. The constructor posts the receives."""

    def __init__(self, group: Group, incoming: Mapping[int, Sequence[torch.Tensor]]) -> None:
        self._group = group
        self.outgoing: dict[int, list[torch.Tensor]] = {}
        self._incoming: dict[int, tuple[list[torch.Tensor], torch.Tensor, list[Message]]] = {}
        for giver, tensors in incoming.items():
            chunks, digest = _chunks(tensors), torch.empty(DIGEST_BYTES, dtype=torch.uint8)
            works = [group.irecv(chunk, giver, MOVES[_DATA]) for chunk in chunks]
            self._incoming[giver] = chunks, digest, [*works, group.irecv(digest, giver, MOVES[_DIGEST])]

    def send(self) -> None:
        """Send all outgoing tensors. Raises Fenced or PeerLost."""
        group = self._group
        while self.outgoing:
            taker, tensors = self.outgoing.popitem()
            digests = []
            for chunk in (chunk for tensor in tensors for chunk in _chunks([tensor.cpu().contiguous()])):
                work = group.isend(chunk, taker, MOVES[_DATA])
                digests.append(digest_of(bytes_of(chunk).data))
                group.wait(work)
            group.wait(group.isend(_joined(digests), taker, MOVES[_DIGEST]))

    def receive(self) -> None:
        """Wait for all incoming tensors. Raises Fenced or PeerLost; a checksum mismatch also raises PeerLost."""
        group = self._group
        for giver, (chunks, digest, works) in self._incoming.items():
            digests = []
            for chunk, work in zip(chunks, works, strict=False):
                group.wait(work)
                digests.append(digest_of(bytes_of(chunk).data))
            group.wait(works[-1])
            if not digest.equal(_joined(digests)):
                raise PeerLost(f"checksum mismatch in the layers received from rank {giver}", rank=group.rank)


class Migration:
    """One rank's side of one repartition. Call it from the main thread only; it manages the transfer threads."""

    def __init__(self, engine: Engine, memory: Memory, group: Group, formed: Form, lease: Lease) -> None:
        self._engine, self._memory, self._group, self._formed, self._lease = engine, memory, group, formed, lease
        self.takes = formed.sources[engine.rank].kind in ("snapshot", "parity")
        """Whether this rank receives its state through the migration."""
        self._opened = ExitStack()
        self._snapshots: list[Snapshot] = []
        self._pieces = Pieces(())
        self._regions: dict[Key, Region] = {}
        self._metadata: Any = None
        self._moments = _Shipment(group, {})
        self._under_way: tuple[Future[None], Future[dict[Key, torch.Tensor]]] | None = None
        """Futures for sending and for receiving the optimizer state."""

    # ---- the switch -----------------------------------------------------------------------------------

    def switch(self, own: Live | None) -> list[Fetched]:
        """Transfer everything except the optimizer state, and return a summary of this rank's sources.

        `own` is this rank's live state at the resume step, if it has one. Collective. Raises Fenced, PeerLost or
        SnapshotError.
        """
        group, rank = self._group, self._engine.rank
        own = own if own is not None and own.is_intact else None
        self._lease.renew(Phase.WAITING)
        sources, takers, live = self._routes(own)
        listings = [send_json(group, own.listing(layers), to, MOVES[_LISTING]) for to, layers in takers.items() if own]
        slots = {slot for layer in sources for slot in sources[layer]}
        others = [_Remote(slot, receive_json(group, slot, MOVES[_LISTING])) for slot in sorted(slots & live - {rank})]
        kind, self._snapshots = self._memory.open(self._formed, slots - live, self._opened)
        self._lease.renew(Phase.RECOVERING)
        keepers: list[Keeper] = [*others, *self._snapshots, *([own] if own is not None and rank in slots else [])]
        parts = self._choose(keepers, sources) if self.takes else []
        for keeper, piece, part in parts:
            if isinstance(keeper, _Remote):
                keeper.ask(piece, part)
        weights, self._moments = (_Shipment(group, _coming(others, late=late)) for late in (False, True))
        asked = {one.slot: [(astuple(p), astuple(part)) for p, (part, _) in one.asked.items()] for one in others}
        requests = [send_json(group, rows, giver, MOVES[_REQUEST]) for giver, rows in asked.items()]
        self._lease.renew(Phase.WAITING)
        if own is not None:
            self._serve(own, takers, weights)
            own.keep([piece for keeper, piece, _ in parts if keeper is own])
        weights.send()
        weights.receive()
        for work in (work for works in (*listings, *requests) for work in works):
            group.wait(work)
        self._lease.renew(Phase.RECOVERING)
        if self.takes:
            self._load(keepers)
        for other in others:
            other.asked = {piece: one for piece, one in other.asked.items() if _is_late(piece.state)}
        return _fetched(parts, {Live: "live", _Remote: "peer", Snapshot: kind})

    def _routes(self, own: Live | None) -> tuple[dict[int, list[int]], dict[int, list[int]], set[int]]:
        """Return this rank's senders by layer, the layers that it sends by receiver, and the ranks with live state."""
        engine, group = self._engine, self._group
        row = torch.tensor([own is not None, own is None or own.alike, self.takes])
        flags = dict(zip(group.ranks, (row.tolist() for row in group.allgather(row)), strict=True))
        live = {rank for rank, (has, _, _) in flags.items() if has}
        before, after = engine.layout.training(self._formed.kept), engine.plan
        how = {"alike": all(alike for _, alike, _ in flags.values()), "zero": bool(engine.config.zero)}
        mine = after.hosted(engine.rank) if self.takes else ()
        sources = {layer: givers(before, after, engine.rank, layer, live, **how) for layer in mine}
        takers: dict[int, list[int]] = {}
        for layer in before.hosted(engine.rank) if own is not None else ():
            for rank in after.workers(layer):
                if (
                    rank != engine.rank
                    and flags[rank][2]
                    and engine.rank in givers(before, after, rank, layer, live, **how)
                ):
                    takers.setdefault(rank, []).append(layer)
        return sources, takers, live

    def _choose(self, keepers: Sequence[Keeper], sources: Mapping[int, list[int]]) -> list[tuple[Keeper, Piece, Piece]]:
        """Choose a source for each element of this rank's new state."""
        engine = self._engine
        self._pieces = pieces = Pieces(keepers)
        own, old = engine.metadata(), old_of(keepers, "the job's memory")
        if dropped := {name for name in old.group_of() if _layer(name) in sources} - {*trained(own, old)}:
            raise ConfigError(
                f"{min(dropped)} was trained before the repartition, but the optimizer function now omits it: the "
                "function must treat a parameter the same way regardless of which other parameters it receives"
            )
        for key in wanted(engine.entries(), own, old):
            pieces.prefer(*key, sources[_layer(key[0])])
            self._regions[key] = engine.region(*key, pieces.shape(*key))
        extra = [(keeper, piece, piece) for keeper in keepers for piece in keeper.pieces if piece.state == "extra"]
        return [*extra, *(part for key, region in self._regions.items() for part in pieces.parts(*key, region))]

    def _serve(self, own: Live, takers: Iterable[int], weights: _Shipment) -> None:
        """Receive each receiver's request, and queue the requested tensors."""
        for taker in takers:
            rows = receive_json(self._group, taker, MOVES[_REQUEST])
            asked = [(piece_from(piece), piece_from(part)) for piece, part in rows]
            for shipment, late in ((weights, False), (self._moments, True)):
                shipment.outgoing[taker] = [own.elements(*one) for one in asked if _is_late(one[0].state) is late]

    def _load(self, keepers: Sequence[Keeper]) -> None:
        engine, pieces = self._engine, self._pieces
        self._metadata = compose(engine, old_of(keepers, "the job's memory"), pieces.copy)
        tensors = {key: pieces.read(*key, region) for key, region in self._regions.items() if not _is_late(key[1])}
        engine.load(self._formed.resume_step, tensors, self._metadata, moments=False)

    # ---- during the next step -------------------------------------------------------------------------

    def start(self) -> None:
        """Start moving the optimizer state. Call it after all ranks have switched, so it does not delay the weights."""
        self._engine.injector.at("move", self._formed.resume_step)
        device = self._engine.device.device
        self._under_way = (
            in_background(self._moments.send, _THREAD, device),
            in_background(self._receive, _THREAD, device),
        )

    def _receive(self) -> dict[Key, torch.Tensor]:
        self._moments.receive()
        try:
            found = {key: self._owned(key, region) for key, region in self._regions.items() if _is_late(key[1])}
            for snapshot in self._snapshots:
                snapshot.confirm()
        except SnapshotError as error:
            raise PeerLost(f"layer migration failed: {error}") from None
        return found

    def _owned(self, key: Key, region: Region) -> torch.Tensor:
        """Return a tensor with its own allocation, because an update's rounding may depend on memory alignment."""
        tensor = self._pieces.read(*key, region)
        match self._pieces.parts(*key, region):
            case [(Snapshot(), _, _)]:
                return tensor.clone()
            case [(Live(), piece, part)] if part != piece:
                return tensor.clone()
        return tensor

    def finish(self) -> None:
        """Wait for all transfers, and load the optimizer state. Raises Fenced or PeerLost."""
        assert self._under_way is not None
        sent, received = self._under_way
        sent.result()
        self._put_in_place(received.result())

    def end(self) -> None:
        """Clean up after the group has closed. The state is valid if all receives succeeded, even if a send failed."""
        if self._under_way is not None:
            sent, received = self._under_way
            sent.exception()  # wait until the thread no longer reads this rank's tensors
            if received.exception() is None:
                return self._put_in_place(received.result())
        self._opened.close()
        if self.takes:
            self._engine.forget()
            self._engine.roll_forward.forget()

    def _put_in_place(self, moments: Mapping[Key, torch.Tensor]) -> None:
        if self.takes:
            self._engine.state.load_moments(moments, self._metadata, keep=True)
        self._opened.close()


def _checksum(tensor: torch.Tensor) -> int:
    """Return a checksum of the tensor's bits, computed on its own device."""
    kind = _INTEGERS[tensor.element_size()]
    return int(tensor.view(kind).sum(dtype=kind).cpu())


def _is_late(state: str) -> bool:
    """Whether this kind of state is not needed until the optimizer update."""
    return state not in (*MODEL_STATES, "extra")


def _coming(others: Iterable[_Remote], *, late: bool) -> dict[int, list[torch.Tensor]]:
    return {one.slot: [t for part, t in one.asked.values() if _is_late(part.state) is late] for one in others}


def _chunks(tensors: Iterable[torch.Tensor]) -> list[torch.Tensor]:
    flat = [flat_bytes(tensor) for tensor in tensors if tensor.numel()]
    return [chunk for tensor in flat for chunk in tensor.split(CHUNK_BYTES)]


def _joined(digests: Iterable[bytes]) -> torch.Tensor:
    return torch.tensor(list(digest_of(b"".join(digests))), dtype=torch.uint8)


def _fetched(parts: Iterable[tuple[Keeper, Piece, Piece]], source_kinds: Mapping[type, str]) -> list[Fetched]:
    sizes = [(source_kinds[type(keeper)], part.nbytes) for keeper, _, part in parts if part.state != "extra"]
    counts = Counter(kind for kind, _ in sizes)
    return [Fetched(kind, sum(n for of, n in sizes if of == kind), count) for kind, count in counts.items()]


def piece_from(row: Sequence[Any]) -> Piece:
    """Decode a piece that was sent as a tuple."""
    return Piece(row[0], row[1], row[2], tuple(row[3]), row[4], row[5], selection=from_json([row[6]] if row[6] else []))


def _layer(name: str) -> int:
    return int(name.partition(".")[0])
