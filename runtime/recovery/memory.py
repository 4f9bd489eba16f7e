"""The rungs "snapshot", "parity" and "stale": an owner reads its state from this host's memory, whatever its plan is.

    of another host?  ── its protector makes it here first, from snapshots and parity elsewhere
    same plan         the halves of the owner and its peers, as they lie in the arenas
    another plan      of all halves what the owner wants, by unit, tensor and range; what is no tensor by remap.py

A rank digests each tensor of its own snapshot just before the owner copies it, so the copy reads from the cache. For
the snapshots of other ranks it asks the manager, which knows whether another process of the host has just verified
them. Metadata is verified before the owner sees it, because loading it runs user code.

Not here: which step and rung that is (decide.py), how halves are filled (snapshot.py). Invariant: restore() returns
only if all loaded data was verified and did not change meanwhile; otherwise the owner is left without a state.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from typing import Any

import torch

from holdfast.ckpt.memory.client import HalfInfo, SmpClient
from holdfast.ckpt.memory.digest import RunningDigest
from holdfast.ckpt.memory.memfd import MappedHalf
from holdfast.ckpt.memory.table import HEADER_BYTES, ArenaEntry
from holdfast.ckpt.parity.client import PARITY_SLOT
from holdfast.ckpt.pieces import Piece
from holdfast.proto.errors import PeerLost, SnapshotCorrupt, SnapshotError, SnapshotIncomplete
from holdfast.proto.lease import Phase
from holdfast.proto.messages import Fetched, Form
from holdfast.proto.plan import Partition

from ..rank.session import Session
from ..snapshot.writer import Snapshots
from ..state.owner import MODEL_STATES, StateOwner, mark_of
from ..state.tensor_views import tensor_of
from .assemble import Keeper, Pieces, Region, old_of
from .remap import compose, wanted

log = logging.getLogger(__name__)


class Memory:
    """The snapshots on this host, as sources of one owner's state. Main thread only."""

    def __init__(self, owner: StateOwner, snapshots: Snapshots, session: Session) -> None:
        self._owner = owner
        self._snapshots = snapshots
        self._session = session
        self._slot = session.identity.rank

    def restore(
        self, formed: Form, over: Callable[[Mapping[str, Any]], Mapping[str, Any]] = lambda own: own
    ) -> list[Fetched]:
        """Load the state after formed.resume_step, if the Form says that it is in memory.

        On the rung "stale" the snapshot is an older one, and `over` makes its metadata that of the resume step.
        Raises SnapshotIncomplete or SnapshotCorrupt when the snapshot that was decided on is not there.
        """
        step, owner, source = formed.resume_step, self._owner, formed.sources[self._slot]
        rung: str = source.rung
        if rung in ("live", "ready"):
            if owner.step != step:
                raise SnapshotIncomplete("the live state is of another step", step=step, live=owner.step)
            return [Fetched(rung)]
        if rung not in ("snapshot", "parity", "stale"):
            return []
        kept = source.step if rung == "stale" else step
        if rung in ("parity", "stale"):
            made = self._rebuild(kept, formed.kept, owner.keepers(formed.kept))
            rung = made if rung == "parity" else rung
        with ExitStack() as opened:
            try:
                since_ns = time.monotonic_ns()
                halves, tensors, metadata = self._read(kept, formed.kept.number, opened)
                try:
                    owner.load(step, tensors, over(metadata))
                finally:  # if load() fails because of damaged data, the damage is the error to report
                    self._verify_loaded(halves, since_ns)
            except SnapshotError:
                owner.forget()  # what is in place now may be of two steps
                raise
        return [Fetched(rung, tensors.nbytes, len(tensors))]

    def fill(self, step: int, wished: Mapping[str, torch.Tensor]) -> list[str]:
        """Put weights and buffers after `step` in place, by name, whoever kept them; those that are not here."""
        lost = dict(wished) if self._snapshots.enabled else {}
        if not lost:
            return []
        try:
            with ExitStack() as opened:
                partition = self._owner.partition
                halves = [self._open(slot, half, step, opened) for slot, half in self._where(step, partition)]
                pieces = Pieces(halves)
                for name, state in pieces.names():
                    if name in wished and state in MODEL_STATES:
                        for keeper, _, _ in pieces.parts(name, state, None):
                            assert isinstance(keeper, Snapshot)
                            keeper.verify()
                        wished[name].detach().copy_(pieces.read(name, state, None))
                        lost.pop(name, None)
        except (PeerLost, SnapshotError) as error:
            log.warning("no snapshot of other ranks: %s", error)
        return list(lost)

    def open(self, formed: Form, slots: Collection[int], opened: ExitStack) -> tuple[str, list[Snapshot]]:
        """What these ranks kept of the resume step, verified, and the rung that it came by. Raises SnapshotError."""
        step, partition = formed.resume_step, formed.kept.number
        if not slots:
            return "", []
        here = {*slots} <= dict(self._where(step, partition)).keys()
        rung = "snapshot" if here else self._rebuild(step, formed.kept, sorted(slots))
        halves = [self._open(slot, half, step, opened) for slot, half in self._where(step, partition) if slot in slots]
        for half in halves:
            half.verify()
        if lost := {*slots} - {half.slot for half in halves}:
            raise SnapshotIncomplete("no whole snapshot", step=step, slot=min(lost))
        return rung, halves

    def _rebuild(self, step: int, before: Partition, slots: Iterable[int]) -> str:
        """Get what these ranks kept into this host's memory; "parity" if any of it was decoded."""
        rung, here = "remote", dict(self._where(step, before.number))
        for peer in slots:
            if peer in here:
                continue
            self._session.lease.renew(Phase.WAITING)  # for other hosts; a fence ends it
            rebuilt = self._snapshots.redundancy.rebuild(peer, step, before.number, self._snapshots.host_bytes)
            log.info("slot %d after step %d rebuilt in %.3f s: %s", peer, step, rebuilt.seconds, rebuilt.source)
            rung = "parity" if rebuilt.source == "parity" else rung
            if peer == self._slot:
                self._snapshots.rebuilt(rebuilt.half, step, before.number)
        self._session.lease.renew(Phase.RECOVERING)
        return rung

    def _read(self, step: int, partition: int, opened: ExitStack) -> tuple[Sequence[Snapshot], _LazyTensors, Any]:
        """The owner's state after `step`: tensors that lie in one piece are views of the arenas. And where it was."""
        owner, where = self._owner, dict(self._where(step, partition))
        peers, mark = owner.peers(), mark_of(owner)
        halves = [self._open(slot, where[slot], step, opened) for slot in peers if slot in where]
        if len(halves) == len(peers) and all(half.table.plan_digest == mark for half in halves):
            pieces = Pieces(halves)
            wished = pieces.names()
            metadata = next(half for half in halves if half.slot == self._slot).metadata(pieces.copy)
        else:
            halves += [self._open(slot, half, step, opened) for slot, half in where.items() if slot not in peers]
            halves = [half for half in halves if half.table.plan_digest != mark]
            if not halves:
                lost = next(slot for slot in peers if slot not in where)
                raise SnapshotIncomplete("no whole snapshot", step=step, slot=lost)
            old, own = old_of(halves, "this host's memory"), owner.metadata()
            # Replicas have buffers of their own: an owner takes those of its own number, if there are as many.
            halves.sort(key=lambda half: (old.of_another_replica(half.slot, own["origin"]), half.slot))
            pieces = Pieces(halves)
            wished, metadata = wanted(owner.entries(), own, old), compose(owner, old, pieces.copy)
        regions = {key: owner.region(*key, pieces.shape(*key)) for key in wished}
        return halves, _LazyTensors(pieces, regions, partial(self._session.lease.renew, Phase.RECOVERING)), metadata

    def _where(self, step: int, partition: int) -> list[tuple[int, int]]:
        """(slot, half) of all that this host holds of that step, as it was kept under that partition."""
        found: dict[int, int] = {}
        for half in self._snapshots.connect().list():  # in order, so a half is preferred to a spare buffer
            if _kept(half, step) and half.partition == partition:
                found.setdefault(half.slot, half.half)
        return list(found.items())

    def _open(self, slot: int, index: int, step: int, opened: ExitStack) -> Snapshot:
        client = self._snapshots.connect()
        self._session.lease.renew(Phase.WAITING)  # the manager may have to seal it first; its deadline bounds that
        mapped = opened.enter_context(client.open(slot, index))
        self._session.lease.renew(Phase.RECOVERING)
        return Snapshot(mapped, step, client, digests=slot == self._slot)

    def _verify_loaded(self, halves: Sequence[Snapshot], since_ns: int) -> None:
        """Verify every snapshot that was read from. This rank's own comes first: other ranks rely on its result."""
        self._session.lease.renew(Phase.WAITING)
        try:
            for half in sorted(halves, key=lambda half: half.slot != self._slot):
                if half.was_read:
                    half.verify(since_ns)
        except PeerLost:
            self._owner.forget()  # without the manager, what was loaded stays unverified
            raise
        finally:
            self._session.lease.renew(Phase.RECOVERING)
        for half in halves:
            half.confirm()


def _kept(half: HalfInfo, step: int) -> bool:
    return half.step == step and half.whole and half.slot != PARITY_SLOT


class _LazyTensors(Mapping[tuple[str, str], torch.Tensor]):
    """Reads each tensor when it is looked up. Raises SnapshotIncomplete at construction if one is missing."""

    def __init__(self, pieces: Pieces, regions: Mapping[tuple[str, str], Region], progress: Callable[[], None]) -> None:
        self._pieces, self._regions, self._progress = pieces, regions, progress
        self.nbytes = sum(part.nbytes for key, region in regions.items() for _, _, part in pieces.parts(*key, region))

    def __getitem__(self, key: tuple[str, str]) -> torch.Tensor:
        self._progress()
        return self._pieces.read(*key, self._regions[key])

    def __contains__(self, key: object) -> bool:
        return key in self._regions

    def __iter__(self) -> Iterator[tuple[str, str]]:
        return iter(self._regions)

    def __len__(self) -> int:
        return len(self._regions)


class Snapshot(Keeper):
    """A half that is being read. Its weights and optimizer state must not be trained from before verify() returns."""

    def __init__(self, mapped: MappedHalf, step: int, client: SmpClient, *, digests: bool) -> None:
        """`digests`: this process digests the data as it is read; otherwise verify() asks the manager."""
        self.mapped, self.table = mapped, mapped.half.read(step)
        super().__init__(mapped.slot, self.table.entries, self.table.metadata)
        self.was_read = False
        self._client = client
        self._running = RunningDigest(mapped.half.data()) if digests else None
        self._verified = self._extra_verified = False

    def verify(self, since_ns: int | None = None) -> None:
        """Raise SnapshotCorrupt unless the data has its sealed digest.

        `since_ns`: a verification by another process after this time counts; by default only a new one does.
        """
        if self._verified:
            return
        where = self.slot, self.mapped.index, self.table.fill
        if self._running is None:
            self._client.verify(*where, time.monotonic_ns() if since_ns is None else since_ns)
        else:
            self._check(partial(self.mapped.half.verify, self._running.digest))
            self._client.verified(*where)
        self._verified = True

    def confirm(self) -> None:
        """Raise SnapshotIncomplete if it was overwritten meanwhile."""
        self.mapped.half.confirm(self.table)

    def elements(self, piece: Piece, part: Piece) -> torch.Tensor:
        """See Keeper."""
        assert isinstance(piece, ArenaEntry)
        if piece.state == "extra" and not self._extra_verified:
            self._check(partial(self.mapped.half.verify_extra, self.table))
            self._extra_verified = True
        self.was_read = True
        if self._running is not None:
            self._running.add(piece.offset - HEADER_BYTES, piece.offset - HEADER_BYTES + piece.nbytes)
        flat = tensor_of(self.mapped.half.view(piece), piece.dtype, (piece.stop - piece.start,))
        return flat[part.start - piece.start : part.stop - piece.start]

    def _check(self, check: Callable[[], None]) -> None:
        try:
            check()
        except SnapshotCorrupt:
            self._client.corrupt(self.slot, self.mapped.index, self.table.step)
            raise
