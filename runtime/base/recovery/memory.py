"""The "snapshot", "parity" and "stale" recovery sources: load state from this host's memory, under any plan.

    from another host   the parity service first rebuilds the snapshot here, from remote snapshots and parity
    resized shards      the rank fetches only its own elements from the other hosts (distant.py)
    same plan           the buffers of the owner and its peers are read directly from the arenas
    different plan      tensors are picked from all buffers by layer, name and range; remap.py builds the metadata

A rank digests each tensor of its own snapshot just before the owner copies it, so the copy reads from the cache. For
the snapshots of other ranks it asks the manager, which knows whether another process of the host has just verified
them. Metadata is verified before the owner sees it, because loading it runs user code.

proto/recovery/resume_step.py chooses the step and the source. Invariant: restore() returns only if all loaded data was
verified, did not change meanwhile, and has no shares of replicas that differ. Otherwise the owner is left without a
state.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from typing import TYPE_CHECKING, Any

import torch

from holdfast.ckpt.memory.budget import PARITY_SLOT
from holdfast.ckpt.memory.client import BufferInfo, ManagerClient
from holdfast.ckpt.memory.digest import RunningDigest, digest_of
from holdfast.ckpt.memory.memfd import MappedBuffer
from holdfast.ckpt.memory.table import HEADER_BYTES, ArenaEntry
from holdfast.ckpt.model_parts import StagePlace, different_parts, differing_weight, other_layout, same_part
from holdfast.ckpt.pieces import Piece
from holdfast.ckpt.snapshot_metadata import SnapshotMetadata
from holdfast.proto.errors import ConfigError, PeerLost, SnapshotCorrupt, SnapshotError, SnapshotIncomplete
from holdfast.proto.lease import Phase
from holdfast.proto.messages.fingerprint import DIVERGED, Fingerprint
from holdfast.proto.messages.rank import Fetched, Form
from holdfast.proto.messages.replicas import disagree
from holdfast.proto.planning.plan import Partition

from ..rank.session import Session
from ..snapshot.replica_check import UNEQUAL, sums_of_share
from ..snapshot.writer import Snapshots
from ..state.owner import MODEL_STATES, Region, StateOwner, mark_of
from ..state.tensor_views import tensor_of
from .assemble import Pieces, StoredKeeper, old_of
from .remap import Ref, compose, wanted

if TYPE_CHECKING:
    from .distant import DistantSnapshot

log = logging.getLogger(__name__)


class Memory:
    """This host's snapshots as sources of one owner's state. Main thread only."""

    def __init__(self, owner: StateOwner, snapshots: Snapshots, session: Session) -> None:
        self.mixed_steps: set[int] = set()
        """The steps whose shares this process has refused, because their replicas differed."""
        self._owner = owner
        self._snapshots = snapshots
        self._session = session
        self._slot = session.identity.rank

    def restore(self, formed: Form, over: Callable[[SnapshotMetadata], Any] = lambda own: own) -> list[Fetched]:
        """Load the state after formed.resume_step, if the Form says that it is in memory.

        The "stale" source is an older snapshot, and `over` converts its metadata to that of the resume step. Raises
        SnapshotIncomplete or SnapshotCorrupt if the chosen snapshot is missing or damaged.
        """
        step, owner, source = formed.resume_step, self._owner, formed.sources[self._slot]
        kind: str = source.kind
        if kind in ("live", "ready"):
            if owner.step != step:
                raise SnapshotIncomplete("the live state is from a different step", step=step, live=owner.step)
            return [Fetched(kind)]
        if kind not in ("snapshot", "parity", "stale"):
            return []
        kept = source.step if kind == "stale" else step
        with ExitStack() as opened:
            distant = self._distant(kept, formed.kept, opened) if kind == "parity" else []
            if kind in ("parity", "stale"):
                elsewhere = {buffer.slot for buffer in distant}
                made = self._rebuild(
                    kept, formed.kept, [one for one in owner.keepers(formed.kept) if one not in elsewhere]
                )
                kind = made if kind == "parity" else kind
            try:
                since_ns = time.monotonic_ns()
                buffers, tensors, metadata = self._read(kept, formed.kept.number, distant, opened)
                self._require_equal_replicas(kept, buffers)
                try:
                    owner.load(step, tensors, over(metadata))
                finally:  # if load() fails because of damaged data, the damage is the error to report
                    self._verify_loaded(buffers, since_ns)
            except SnapshotError:
                owner.forget()  # the state may now mix two steps
                raise
        if any(buffer.is_decoded and buffer.was_read for buffer in distant):
            kind = "parity"
        return [Fetched(kind, tensors.nbytes, len(tensors))]

    def _require_equal_replicas(self, step: int, buffers: Iterable[StoredKeeper]) -> None:
        """A failure may come before the ranks have compared their checksums. The next generation avoids the step."""
        if disagree(sums_of_share(buffer.table.metadata) for buffer in buffers):
            self.mixed_steps.add(step)
            self._session.send(Fingerprint(self._session.generation, step, {DIVERGED: 1}))
            raise SnapshotIncomplete(f"the snapshots are shares of states that {UNEQUAL}", step=step)

    def discard(self, step: int) -> None:
        """Discard this rank's snapshots of `step`, because its state after that step changes."""
        if self._snapshots.enabled:
            self._snapshots.discard(step)

    def fill(self, step: int, wished: Mapping[str, torch.Tensor]) -> list[str]:
        """Fill named weights and buffers from any rank's snapshot of `step`. Returns the names not found here."""
        lost = dict(wished) if self._snapshots.enabled else {}
        if not lost:
            return []
        try:
            with ExitStack() as opened:
                partition = self._owner.partition
                buffers = [self._open(slot, buffer, step, opened) for slot, buffer in self._where(step, partition)]
                pieces = Pieces(buffer.with_tied_names() for buffer in buffers)
                for name, state in pieces.names():
                    if name in wished and state in MODEL_STATES:
                        for keeper, _, _ in pieces.parts(name, state, None):
                            assert isinstance(keeper, Snapshot)
                            keeper.verify()
                        wished[name].detach().copy_(pieces.read(name, state, None))
                        lost.pop(name, None)
        except (PeerLost, SnapshotError) as error:
            log.warning("cannot read the snapshots of other ranks: %s", error)
        return list(lost)

    def open(
        self, formed: Form, slots: Collection[int], opened: ExitStack, *, local_only: bool = False
    ) -> tuple[str, list[Snapshot]]:
        """Return the recovery source and these ranks' verified snapshots of the resume step. Raises SnapshotError."""
        step, partition = formed.resume_step, formed.kept.number
        if not slots:
            return "", []
        here = {*slots} <= dict(self._where(step, partition)).keys()
        kind = "snapshot" if here or local_only else self._rebuild(step, formed.kept, sorted(slots))
        buffers = [
            self._open(slot, buffer, step, opened) for slot, buffer in self._where(step, partition) if slot in slots
        ]
        for buffer in buffers:
            buffer.verify()
        if lost := {*slots} - {buffer.slot for buffer in buffers}:
            raise SnapshotIncomplete("no complete snapshot", step=step, slot=min(lost))
        return kind, [buffer.with_tied_names() for buffer in buffers]

    def _distant(self, step: int, before: Partition, opened: ExitStack) -> list[DistantSnapshot]:
        """After a resize of a script with sharded state, open the snapshots that this host lacks where they are."""
        owner, identity = self._owner, self._session.identity
        if before.number == owner.partition or not identity.own_loop or not identity.parity_service:
            return []
        if all(entry.whole is None for entry in owner.entries()) and "pipeline" not in owner.metadata():
            return []  # All ranks of the host need all of them.
        from .distant import open_distant  # Only a resized job needs the readers of parity.

        return open_distant(
            identity,
            self._snapshots.arenas.connect(),
            sorted({*owner.keepers(before)} - dict(self._where(step, before.number)).keys()),
            step=step,
            partition=before.number,
            waiting=partial(self._session.lease.renew, Phase.WAITING),
            opened=opened,
        )

    def _rebuild(self, step: int, before: Partition, slots: Iterable[int]) -> str:
        """Bring these ranks' snapshots into this host's memory. Returns "parity" if any was decoded, else "remote"."""
        kind, here = "remote", dict(self._where(step, before.number))
        for peer in sorted(slots, key=lambda slot: slot != self._slot):  # Other hosts may wait for this one.
            if peer in here:
                if peer == self._slot:  # a replica may have written it after this rank joined
                    self._snapshots.arenas.table.record(here[peer], step, before.number)
                continue
            self._session.lease.renew(Phase.WAITING)  # waits for other hosts; a fence interrupts it
            rebuilt = self._snapshots.redundancy.rebuild(peer, step, before.number, self._snapshots.arenas.host_bytes)
            log.info("rank %d after step %d rebuilt in %.3f s: %s", peer, step, rebuilt.seconds, rebuilt.source)
            kind = "parity" if rebuilt.source == "parity" else kind
            if peer == self._slot:
                self._snapshots.arenas.table.record(rebuilt.index, step, before.number)
        self._session.lease.renew(Phase.RECOVERING)
        return kind

    def _read(
        self, step: int, partition: int, distant: Sequence[DistantSnapshot], opened: ExitStack
    ) -> tuple[Sequence[StoredKeeper], _LazyTensors, SnapshotMetadata]:
        """Return the buffers used, the tensors and the metadata of `step`. Unsplit tensors are views of the arenas."""
        owner, where = self._owner, dict(self._where(step, partition))
        peers, mark = owner.peers(), mark_of(owner)
        buffers: list[StoredKeeper] = [self._open(slot, where[slot], step, opened) for slot in peers if slot in where]
        if len(buffers) == len(peers) and all(buffer.table.plan_digest == mark for buffer in buffers):
            # A new process may not know yet that its replicas differ, and that each snapshot has all the tensors.
            pieces = Pieces(sorted(buffers, key=lambda buffer: buffer.slot != self._slot))
            wished = pieces.names()
            metadata = next(buffer for buffer in buffers if buffer.slot == self._slot).metadata(pieces.copy)
        else:
            buffers += [self._open(slot, buffer, step, opened) for slot, buffer in where.items() if slot not in peers]
            buffers += [buffer for buffer in distant if buffer.slot not in where]
            buffers = [buffer.with_tied_names() for buffer in buffers if buffer.table.plan_digest != mark]
            if not buffers:
                lost = next(slot for slot in peers if slot not in where)
                raise SnapshotIncomplete("no complete snapshot", step=step, slot=lost)
            own = owner.metadata()
            if "part" in own or "pipeline" in own:
                buffers = _of_same_model({buffer.slot: buffer for buffer in buffers}, own)
            old = old_of(buffers, "this host's memory")
            # Each replica has its own module buffers, so prefer the same replica number if the count is unchanged.
            buffers.sort(key=lambda buffer: (old.of_another_replica(buffer.slot, own["origin"]), buffer.slot))
            pieces = Pieces(buffers)
            wished, metadata = wanted(owner.entries(), own, old), compose(owner, old, pieces.copy)
        regions = {key: owner.region(*key, pieces.shape(*key)) for key in wished}
        return buffers, _LazyTensors(pieces, regions, partial(self._session.lease.renew, Phase.RECOVERING)), metadata

    def _where(self, step: int, partition: int) -> list[tuple[int, int]]:
        """Return (slot, buffer index) for each of this host's snapshots of that step and partition."""
        found: dict[int, int] = {}
        for buffer in self._snapshots.arenas.connect().list():  # ordered, so a main buffer is preferred to a spare
            if _kept(buffer, step) and buffer.partition == partition:
                found.setdefault(buffer.slot, buffer.index)
        return list(found.items())

    def _open(self, slot: int, index: int, step: int, opened: ExitStack) -> Snapshot:
        client = self._snapshots.arenas.connect()
        self._session.lease.renew(Phase.WAITING)  # the manager may have to seal it first; its deadline bounds that
        mapped = opened.enter_context(client.open(slot, index))
        self._session.lease.renew(Phase.RECOVERING)
        return Snapshot(mapped, step, client, digests=slot == self._slot)

    def _verify_loaded(self, buffers: Sequence[StoredKeeper], since_ns: int) -> None:
        """Verify every snapshot that was read from. This rank's own comes first: other ranks rely on its result."""
        self._session.lease.renew(Phase.WAITING)
        try:
            for buffer in sorted(buffers, key=lambda buffer: buffer.slot != self._slot):
                if buffer.was_read:
                    buffer.verify(since_ns)
        except PeerLost:
            self._owner.forget()  # without the manager, what was loaded stays unverified
            raise
        finally:
            self._session.lease.renew(Phase.RECOVERING)
        for buffer in buffers:
            buffer.confirm()


def _of_same_model(buffers: Mapping[int, StoredKeeper], own: SnapshotMetadata) -> list[StoredKeeper]:
    """Return the snapshots whose names mean the tensors of a script's rank with metadata `own`. Raises ConfigError."""
    slots = {slot: buffer.metadata(Ref) for slot, buffer in buffers.items()}
    if same := same_part(slots, own):
        return [buffers[slot] for slot in same]
    entries = {slot: buffer.table.entries for slot, buffer in buffers.items()}
    ranks = slots[min(slots)]["origin"]["world_size"]

    def digest(slot: int, entry: ArenaEntry) -> bytes:
        return digest_of(buffers[slot].view(entry))

    if different_parts(slots, entries, digest):
        for buffer in buffers.values():
            buffer.verify()  # Damage also makes replicas differ, and another source may then be used.
        raise other_layout("the job's snapshots", ranks)
    if StagePlace.of(slots[min(slots)]).model != StagePlace.of(own).model:
        raise ConfigError(
            f"cannot continue on {own['origin']['world_size']} ranks: their stages do not have the same tensors as "
            f"those of the {ranks} ranks before. Give every layer to a stage, under the same name in every layout"
        )
    warns = own["origin"]["replica"] == 0 and own["origin"]["world_size"] != ranks
    if warns and (name := differing_weight(slots, entries, digest)):
        log.warning("%s differed between the %d ranks: all resume with one rank's weights", name, ranks)
    return list(buffers.values())


def _kept(buffer: BufferInfo, step: int) -> bool:
    return buffer.step == step and buffer.whole and buffer.slot != PARITY_SLOT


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


class Snapshot(StoredKeeper):
    """A snapshot buffer on this host that is being read."""

    def __init__(self, mapped: MappedBuffer, step: int, client: ManagerClient, *, digests: bool) -> None:
        """With `digests`, this process digests the data as it is read. Otherwise verify() asks the manager."""
        super().__init__(mapped.slot, mapped.buffer.read(step))
        self.mapped = mapped
        self._client = client
        self._running = RunningDigest(mapped.buffer.data()) if digests else None
        self._verified = self._extra_verified = False

    def view(self, entry: ArenaEntry) -> memoryview:
        """See StoredKeeper."""
        return self.mapped.buffer.view(entry)

    def verify(self, since_ns: int | None = None) -> None:
        """Raise SnapshotCorrupt unless the data matches its sealed digest.

        A verification by another process after `since_ns` is accepted. By default only a new one is.
        """
        if self._verified:
            return
        where = self.slot, self.mapped.index, self.table.fill
        if self._running is None:
            self._client.verify(*where, time.monotonic_ns() if since_ns is None else since_ns)
        else:
            self._check(partial(self.mapped.buffer.verify, self._running.digest))
            self._client.verified(*where)
        self._verified = True

    def confirm(self) -> None:
        """Raise SnapshotIncomplete if it was overwritten meanwhile."""
        self.mapped.buffer.confirm(self.table)

    def elements(self, piece: Piece, part: Piece) -> torch.Tensor:
        """See Keeper."""
        assert isinstance(piece, ArenaEntry)
        if piece.state == "extra" and not self._extra_verified:
            self._check(partial(self.mapped.buffer.verify_extra, self.table))
            self._extra_verified = True
        self.was_read = True
        if self._running is not None:
            self._running.add(piece.offset - HEADER_BYTES, piece.offset - HEADER_BYTES + piece.nbytes)
        flat = tensor_of(self.mapped.buffer.view(piece), piece.dtype, (piece.stop - piece.start,))
        return flat[part.start - piece.start : part.stop - piece.start]

    def _check(self, check: Callable[[], None]) -> None:
        try:
            check()
        except SnapshotCorrupt:
            self._client.corrupt(self.slot, self.mapped.index, self.table.step)
            raise
