"""Asks all hosts what they hold of one step. Rebuilds use this because cached inventories may be stale.

    ask all hosts in parallel ─▶ hosts that hold a slot's snapshot
                              └─▶ parity of that step: placement and mirrored records ─▶ shards of each stripe

No data blocks are read here. A host that does not respond in time is treated as holding nothing. Placements and records
from any sender are validated when they are parsed, and a tail is verified against its digest.
"""

import contextlib
import threading
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from holdfast.proto.errors import SnapshotCorrupt, SnapshotIncomplete

from ..memory.budget import PARITY_SLOT
from ..memory.digest import digest_of
from .peers import LOST, Inventory, Sealed
from .placement.redundancy import Placement, Stripe
from .seal_record import SealRecord
from .store import ParityStore
from .stripe_reader import Sources, StripeShard
from .windows import Window

if TYPE_CHECKING:
    from .placement.coverage import Coverage


@dataclass(frozen=True, slots=True)
class SnapshotHost:
    """A host that holds a slot's snapshot at the surveyed step."""

    host: int
    token: int
    """Identifies the fill; see local_snapshots.LocalBuffer."""


@dataclass(slots=True)
class Survey:
    """What the hosts reported about one step."""

    step: int
    me: int
    slots: dict[int, list[SnapshotHost]] = field(default_factory=dict)
    parity: dict[int, list[SnapshotHost]] = field(default_factory=dict)
    """Keyed by placement number."""
    silent: dict[int, str] = field(default_factory=dict)
    avoid: set[int] = field(default_factory=set)
    """Hosts on which a request has failed since the survey. They are tried last."""
    behind: bool = False
    """Whether a host is about to offer more. Only a thorough survey finds that out."""

    def add(self, inventories: Mapping[int, Inventory]) -> Survey:
        """Record what these hosts hold of the step, with this host first."""
        for host, inventory in sorted(inventories.items(), key=lambda item: (item[0] != self.me, item[0])):
            for (slot, step), (token, _) in inventory.slots.items():
                if step == self.step:
                    self.slots.setdefault(slot, []).append(SnapshotHost(host, token))
            for (number, step), token in inventory.parity.items():
                if step == self.step:
                    self.parity.setdefault(number, []).append(SnapshotHost(host, token))
        return self


def survey(sources: Sources, step: int, *, thorough: bool = False) -> Survey:
    """Query all hosts in parallel. A `thorough` survey waits longer, and first has them consult their managers."""
    me = sources.me()
    result = Survey(step, me, behind=thorough and sources.local.is_behind(step))
    return result.add({me: sources.local.inventory(), **ask_hosts(sources, result, thorough=thorough)})


def ask_hosts(sources: Sources, result: Survey, *, thorough: bool = False) -> dict[int, Inventory]:
    """Return the inventories of the other hosts, and note in `result` whether any is silent or behind."""
    patience_s = sources.options.io_s if thorough else sources.options.survey_s
    found: dict[int, Inventory] = {}

    def ask(host: int) -> None:
        try:
            if thorough and sources.peers.is_behind(host, result.step):
                result.behind = True
            found[host] = sources.peers.survey(host, patience_s)
        except LOST as error:
            result.silent[host] = str(error) or type(error).__name__

    threads = [threading.Thread(target=ask, args=(host,), daemon=True) for host in sources.peers.hosts()]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(3 * patience_s)
    return dict(found)


@dataclass(slots=True)
class SurveyedStripes:
    """The stripes of one step under one placement, with the records that verify their blocks."""

    sources: Sources
    store: ParityStore | None  # None outside a parity service
    found: Survey
    placement: Placement
    _mirrored: dict[int, Sealed] = field(default_factory=dict)
    _parity: dict[int, SealRecord] = field(default_factory=dict)

    @staticmethod
    def of(sources: Sources, store: ParityStore | None, found: Survey, number: int) -> SurveyedStripes:
        """Fetch placement `number` from any host that has parity under it."""
        failed = []
        for holder in found.parity[number]:
            try:
                if store is not None and holder.host == found.me:
                    text = store.placement_text(number)
                else:
                    with sources.peers.channel(holder.host) as channel:
                        text = channel.ask({"op": "placement", "number": number})[1].decode()
                placement = Placement.from_json(text)
            except (*LOST, UnicodeDecodeError) as error:
                failed.append(f"host {holder.host}: {error}")
                continue
            if placement.number == number:
                return SurveyedStripes(sources, store, found, placement)
        raise SnapshotIncomplete("no host provided the placement", placement=number, failed=failed)

    def mirrored(self, slot: int) -> Sealed:
        """Return a slot's record, which is stored with the parity of each of its stripes."""
        if slot in self._mirrored:
            return self._mirrored[slot]
        keepers = {h for s in self.placement.stripes if any(c.slot == slot for c in s.data) for h in s.parity}
        number, step, failed = self.placement.number, self.found.step, []
        for holder in sorted(self.found.parity[number], key=lambda holder: holder.host in self.found.avoid):
            if holder.host not in keepers:
                continue
            try:
                if self.store is not None and holder.host == self.found.me:
                    sealed = self.store.mirrored(number, step, slot)
                else:
                    header = {"op": "mirrored", "placement": number, "step": step, "slot": slot}
                    sealed = self.sources.peers.fetch_sealed(holder.host, header)
                check_tail(sealed)
            except LOST as error:
                failed.append(f"host {holder.host}: {error}")
                self.found.avoid.add(holder.host)
                continue
            self._mirrored[slot] = sealed
            return sealed
        raise SnapshotIncomplete("no host has the slot's seal record", slot=slot, step=step, failed=failed)

    def chunks_of(self, slot: int) -> Iterator[Window]:
        """Yield a slot's chunks in the order of its image, each with the other shards of its stripe."""
        placement = self.placement
        places = [(chunk, stripe) for stripe in placement.stripes for chunk in stripe.data if chunk.slot == slot]
        turn = slot
        for chunk, stripe in sorted(places, key=lambda place: place[0].start):
            column = stripe.data.index(chunk)
            shards, lengths = self._shards(stripe)
            window = Window(
                k=placement.k,
                m=placement.m,
                column=column,
                wanted=self.mirrored(slot).record.chunk(chunk.start),
                shards=tuple(shard for shard in shards if shard.index != column),
                lengths=lengths,
                padded_bytes=placement.chunk,
                named={"slot": slot, "step": self.found.step, "stripe": stripe.number, "missing": self.missing(stripe)},
                turn=turn,
            )
            turn += window.parts
            yield window

    def _shards(self, stripe: Stripe) -> tuple[list[StripeShard], dict[int, int]]:
        """Return the available shards of a stripe, and the real length of each data shard."""
        step, shards, lengths = self.found.step, [], {}
        for column, chunk in enumerate(stripe.data):
            record = self._record(chunk.slot)
            if record is None:  # the real length is unknown, so use the planned one
                lengths[column] = chunk.stop - chunk.start
                continue
            blocks = record.chunk(chunk.start)
            lengths[column] = blocks.stop - blocks.start
            for holder in self.found.slots.get(chunk.slot, []):
                name = f"host {holder.host} slot {chunk.slot}"
                shards.append(StripeShard(column, holder.host, chunk.slot, step, holder.token, blocks, name))
        for index, host in enumerate(stripe.parity):
            shard = self._parity_shard(stripe, index, host)
            if shard is not None:
                shards.append(shard)
        return shards, lengths

    def _record(self, slot: int) -> SealRecord | None:
        """Return a data shard's record: the mirrored copy, or else one from a host that holds the slot."""
        try:
            return self.mirrored(slot).record
        except SnapshotIncomplete:
            header = {"op": "record", "slot": slot, "step": self.found.step}
            for holder in self.found.slots.get(slot, []):
                if holder.host == self.found.me:
                    held = self.sources.local.find(slot, self.found.step, placement=self.placement.number)
                    record = held.record if held is not None else None
                else:
                    try:
                        record = self.sources.peers.fetch_sealed(holder.host, {**header, "token": holder.token}).record
                    except LOST:
                        continue
                if record is not None and record.placement == self.placement.number:
                    return record
        return None

    def missing(self, stripe: Stripe) -> list[str]:
        """Describe the stripe's missing shards."""
        lost = [f"slot {c.slot}" for c in stripe.data if c.slot not in self.found.slots]
        there = {holder.host for holder in self.found.parity.get(self.placement.number, [])}
        return lost + [f"parity on host {host}" for host in stripe.parity if host not in there]

    def _parity_shard(self, stripe: Stripe, index: int, host: int) -> StripeShard | None:
        holder = next((one for one in self.found.parity[self.placement.number] if one.host == host), None)
        if holder is None or host in self.found.silent:
            return None
        if host not in self._parity:
            try:
                self._parity[host] = self._parity_record(holder)
            except LOST as error:
                self.found.silent[host] = str(error) or type(error).__name__
                self.found.avoid.add(host)
                return None
        record = self._parity[host]
        at = self.placement.parity_on(host).index((stripe.number, index))
        name = f"host {host} stripe {stripe.number}.{index}"
        return StripeShard(
            self.placement.k + index, host, PARITY_SLOT, record.step, holder.token, record.chunks[at], name
        )

    def _parity_record(self, holder: SnapshotHost) -> SealRecord:
        if holder.host == self.found.me:
            held = self.sources.local.find(PARITY_SLOT, self.found.step, token=holder.token)
            if held is None or held.record is None:
                raise SnapshotIncomplete("the parity has been overwritten", host=holder.host)
            record = held.record
        else:
            header = {"op": "record", "slot": PARITY_SLOT, "step": self.found.step, "token": holder.token}
            record = self.sources.peers.fetch_sealed(holder.host, header).record
        if record.placement != self.placement.number or len(record.chunks) < len(self.placement.parity_on(holder.host)):
            raise SnapshotIncomplete("the parity belongs to another placement", host=holder.host)
        return record


def recoverable(
    sources: Sources, store: ParityStore | None, inventories: Mapping[int, Inventory]
) -> tuple[Coverage, tuple[SurveyedStripes, ...]]:
    """Return what these hosts can provide, and the stripes of each step with parity, the newest placement first."""
    from .placement.coverage import coverage  # Its imports would slow down the start of every parity service.

    parity = {host: inventory.parity for host, inventory in inventories.items()}
    layouts = []
    for number, step in sorted({key for kept in parity.values() for key in kept}, reverse=True):
        with contextlib.suppress(SnapshotIncomplete):  # its hosts were lost since they answered
            layouts.append(SurveyedStripes.of(sources, store, Survey(step, sources.me()).add(inventories), number))
    snapshots = [key for inventory in inventories.values() for key in inventory.slots]
    return coverage(snapshots, parity, [layout.placement for layout in layouts]), tuple(layouts)


def check_tail(sealed: Sealed) -> None:
    """Raise SnapshotCorrupt unless the tail matches the record's digest."""
    if digest_of(sealed.tail).hex() != sealed.record.tail_digest:
        raise SnapshotCorrupt("the mirrored tail does not match its digest", slot=sealed.record.slot)


def counts(found: Survey) -> Mapping[str, object]:
    """Summarize which hosts hold what, for an error message."""
    return {
        "slots": {slot: [holder.host for holder in holders] for slot, holders in sorted(found.slots.items())},
        "parity": {number: [holder.host for holder in holders] for number, holders in sorted(found.parity.items())},
        "silent": sorted(found.silent),
    }
