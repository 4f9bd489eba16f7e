"""The encoder: computes and distributes the parity of the newest step that all slots have, block by block.

Once every slot of this host's group is SEALED at a step, the encoder opens a fill and handles each stripe:

- If parity[0] is this host, it encodes k data blocks into m rows, stores its own row, and pushes the others to their
  hosts. Each data byte crosses the network once, and parity m-1 times.
- If another host is the encoder and does not deliver, it fetches the data and computes only its own row.

Stripes are encoded one at a time, and the blocks of a large stripe by several threads. A failed attempt is retried at
the next change; training never waits for it. Invariants:

- Every block that goes into parity was verified against the seal record that is stored with the parity.
- Data that is overwritten during an attempt aborts it, so a fill never mixes rows of two steps.
"""

import contextlib
import logging
import threading
import time
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from holdfast.proto.errors import SnapshotError, SnapshotIncomplete

from ..ipc.rpc import Channel
from ..util.parallel import map_spans
from .change_signal import ChangeCounter
from .local_snapshots import is_spare
from .options import BLOCK_BYTES, ParityOptions
from .peers import LOST, Peers, Sealed
from .placement.redundancy import Placement, Stripe
from .seal_record import SealRecord, blocks_of, digest_of_block
from .store import ParityStore
from .stripe_reader import Sources, StripeReader, StripeShard

log = logging.getLogger("holdfast.protect")

Found = tuple[int, int, Sealed]
"""The host, fill token and record of a slot."""


@dataclass(frozen=True, slots=True)
class Duty:
    """The part of a placement that concerns one host."""

    placement: Placement
    stripes: tuple[tuple[int, int], ...]
    """(stripe, index) of each parity chunk on this host."""
    slots: frozenset[int]
    """Slots with data in these stripes. Their seal records are needed."""
    group: frozenset[int]
    """Slots of all hosts that are connected through stripes. These hosts must choose the same step."""
    hosts: frozenset[int]
    """Hosts of that group."""

    @staticmethod
    def of(placement: Placement, me: int) -> Duty:
        """Find the stripes of host `me` and all hosts that are connected to it through stripes."""
        stripes = placement.parity_on(me)
        host_of = {slot.slot: slot.host for slot in placement.slots}
        sets = [{*stripe.parity, *(host_of[c.slot] for c in stripe.data)} for stripe in placement.stripes]
        hosts, before = {me}, 0
        while len(hosts) != before:
            before = len(hosts)
            for one in sets:
                if one & hosts:
                    hosts |= one
        slots = {chunk.slot for stripe, _ in stripes for chunk in placement.stripes[stripe].data}
        group = {c.slot for s in placement.stripes if set(s.parity) & hosts for c in s.data}
        return Duty(placement, stripes, frozenset(slots), frozenset(group), frozenset(hosts))


class Encoder:
    """The encoding thread, with its view of the hosts in its group."""

    def __init__(self, sources: Sources, store: ParityStore, changes: ChangeCounter) -> None:
        self._local = sources.local
        self._peers: Final[Peers] = sources.peers
        self._sources = sources
        self._options: Final[ParityOptions] = sources.options
        self._store = store
        self._changes = changes
        self.duty: Duty | None = None
        """This host's work under the current placement."""
        self._ended = threading.Event()
        self._is_current = False  # The newest step has its parity, so only a change can bring work.
        self._spared: tuple[int, float] = -1, 0.0
        self.encoded_bytes = 0
        self.error = ""
        store.gather = self.gather
        store.everywhere = self.everywhere

    def set_duty(self, duty: Duty | None) -> None:
        """Switch to the duty of a new placement."""
        self.duty = duty
        self._changes.bump()

    def stop(self) -> None:
        """Make run() return."""
        self._ended.set()
        self._changes.bump()

    def run(self) -> None:
        """Protect successive steps until stop() is called."""
        while not self._ended.is_set():
            seen = self._changes.count
            self._is_current = False
            try:
                busy = self._turn()
            except LOST as error:
                self.error = str(error) or type(error).__name__
                log.info("not protected yet: %s", self.error)
                busy = False
                self._ended.wait(self._options.retry_s / 10)
            if not busy:
                self._changes.wait(seen, self._options.poll_s if self._is_current else self._options.retry_s)

    # ---- choosing a step--------------------------------------------------------------------------------

    def steps(self, duty: Duty) -> set[int]:
        """Return the steps at which every slot of the group is sealed on its own host, in a non-spare buffer.

        Other hosts may have older copies of a slot. If those counted, their parity would overwrite the newest step's
        parity just when the slot's host is lost.
        """
        found: dict[int, set[int]] = {slot: set() for slot in duty.group}
        homes, me = {slot.slot: slot.host for slot in duty.placement.slots}, self._sources.me()
        for held in self._local.sealed():
            if held.slot in found and homes[held.slot] == me and not is_spare(held.token):
                found[held.slot].add(held.step)
        for host, inventory in self._peers.inventories().items():
            for (slot, step), (token, _) in inventory.slots.items():
                if slot in found and homes[slot] == host and not is_spare(token):
                    found[slot].add(step)
        return set.intersection(*found.values()) if found else set()

    def everywhere(self, number: int, step: int) -> bool:
        """Whether every parity host of the group is known to have that step sealed under that placement."""
        duty = self.duty
        if duty is None or duty.placement.number != number:
            return False
        known = {host for host, found in self._peers.inventories().items() if (number, step) in found.parity}
        if self._store.find(number, step) is not None:
            known.add(self._sources.me())
        return {host for host in duty.hosts if duty.placement.parity_bytes(host)} <= known

    def records(self, duty: Duty, step: int) -> dict[int, Found] | None:
        """Return (host, token, record) for each slot of this host's stripes at `step`, or None if one is missing."""
        number = duty.placement.number
        found: dict[int, Found] = {}
        for slot in duty.slots:
            held = self._local.find(slot, step, placement=number)
            if held is not None and held.record is not None:
                found[slot] = self._sources.me(), held.token, Sealed(held.record, held.tail)
                continue
            there = self._peers.record(slot, step, number)
            if there is None:
                return None
            found[slot] = there
        return found

    def gather(self, number: int, step: int) -> None:
        """Open the fill for a step that another encoder is pushing, as soon as its records have arrived."""
        deadline = time.monotonic() + self._options.secondary_s
        while True:
            seen = self._changes.count
            duty = self.duty
            if duty is None or duty.placement.number != number:
                raise SnapshotIncomplete("the placement is not the current one", wanted=number)
            if self._store.open_step()[0] > step:
                raise SnapshotIncomplete("a newer step is being protected", step=step)
            records = self.records(duty, step)
            if records is not None:
                self._store.open(number, step, {slot: sealed for slot, (_, _, sealed) in records.items()})
                return
            left = deadline - time.monotonic()
            if left <= 0:
                raise SnapshotIncomplete("the seal records of this step have not arrived yet", step=step)
            self._changes.wait(seen, left)

    def _spare(self, step: int, held: set[int]) -> bool:
        """Whether `step` should wait, because ranks may be about to call keep() for the step that it would overwrite.

        They cannot once that step is no longer among those `held` by all hosts. If hosts still waited then, each on its
        own schedule, they would never again have parity of the same step.
        """
        protected = self._store.protected()
        if self._store.keep < 0 or protected <= self._store.keep or step <= protected or protected not in held:
            return False
        now = time.monotonic()
        if self._spared[0] != protected:
            self._spared = protected, now + self._options.keep_s
        return now < self._spared[1]

    # ---- one step ---------------------------------------------------------------------------------------

    def _turn(self) -> bool:
        """Protect the newest common step if it is not protected yet. Returns False if there was nothing to do."""
        duty = self.duty
        if duty is None or not duty.stripes:
            return False
        number = duty.placement.number
        held = self.steps(duty)
        step = max(held, default=-1)
        if step < 0:
            return False
        records = self.records(duty, step)
        if records is None:
            return False
        sealed = {slot: one for slot, (_, _, one) in records.items()}
        if self._store.matches(number, step, sealed):
            self._is_current = True
            return False
        if self._store.open_step()[0] != step and self._spare(step, held):
            return False
        try:
            self._store.open(number, step, sealed)
        except SnapshotIncomplete:
            return False  # it is complete but not sealed yet, or a newer step was pushed here
        self._fill(duty, step, records)
        return True

    def _fill(self, duty: Duty, step: int, records: Mapping[int, Found]) -> None:
        placement = duty.placement
        later = []
        for number, index in duty.stripes:
            stripe = placement.stripes[number]
            if not self._store.lacks(number, index):
                continue  # completed in an earlier attempt
            if index == 0:
                _StripeEncoder(self, placement, stripe, step, records).run(None)
            elif stripe.parity[0] != self._sources.me():
                later.append((number, index))
        for number, index in later:
            if self._wait_for(step, number, index):
                _StripeEncoder(self, placement, placement.stripes[number], step, records).run(index)
        self.error = ""

    def _wait_for(self, step: int, stripe: int, index: int) -> bool:
        """Wait for the stripe's encoder to deliver the chunk. Returns True if it must be fetched instead."""
        progress, deadline = -1, 0.0
        while not self._ended.is_set():
            found, now = self._store.open_step()
            if found != step:
                if found > step:
                    raise SnapshotIncomplete("a newer step is being protected", step=step, newer=found)
                return False  # the fill is complete
            if not self._store.lacks(stripe, index):
                return False
            if now != progress:
                progress, deadline = now, time.monotonic() + self._options.secondary_s
            if time.monotonic() >= deadline:
                return True
            self._changes.wait(self._changes.count, 0.05)
        return False


class _StripeEncoder:
    def __init__(
        self,
        encoder: Encoder,
        placement: Placement,
        stripe: Stripe,
        step: int,
        records: Mapping[int, Found],
    ) -> None:
        self._encoder = encoder
        self._sources = encoder._sources
        self._store = encoder._store
        self._placement = placement
        self._stripe = stripe
        self._step = step
        self._shards = []
        for column, chunk in enumerate(stripe.data):
            host, token, sealed = records[chunk.slot]
            _check_size(placement, chunk.slot, sealed.record)
            blocks = sealed.record.chunk(chunk.start)
            name = f"host {host} slot {chunk.slot}"
            self._shards.append(StripeShard(column, host, chunk.slot, step, token, blocks, name))

    def run(self, only: int | None) -> None:
        """Compute all rows and push those of other hosts, or compute just this host's row `only`."""
        rows = range(self._placement.m) if only is None else range(only, only + 1)
        first = 0
        if len(rows) == 1 and self._stripe.parity[rows[0]] == self._sources.me():  # no other host needs these blocks
            data = [(shard.slot, shard.blocks) for shard in self._shards]
            first = self._store.retained(self._placement.number, self._step, (self._stripe.number, rows[0]), data)
        blocks = range(first, blocks_of(self._placement.chunk))
        dropped = set().union(*map_spans(lambda span: self._encode(rows, span), blocks))
        for row in rows:
            if self._stripe.parity[row] == self._sources.me():
                self._store.complete(*self._chunk(row))
            elif row not in dropped:
                with contextlib.closing(self._pusher(row)) as pusher:
                    pusher.finish()

    def _encode(self, rows: range, blocks: range) -> set[int]:
        """Compute and distribute these blocks. Returns the rows whose host did not accept all of them."""
        from . import erasure

        code = erasure.Code(self._placement.k, self._placement.m)
        room = {row: memoryview(bytearray(BLOCK_BYTES)) for row in rows}
        lengths = {shard.index: shard.blocks.stop - shard.blocks.start for shard in self._shards}
        pushers = {row: self._pusher(row) for row in rows if self._stripe.parity[row] != self._sources.me()}
        # A mirror's parity equals its data. A local block is still copied, because its rank may overwrite it.
        fetched_mirror = code.k == 1 and self._shards[0].host != self._sources.me()
        named, chunk = {"stripe": self._stripe.number, "step": self._step}, self._placement.chunk
        reader = StripeReader(
            self._sources, self._shards, k=code.k, chunk=chunk, lengths=lengths, named=named, until=blocks.stop
        )
        try:
            with reader:
                for block in blocks:
                    size = reader.size(block)
                    have = reader.read(block)
                    parity = [room[row][:size] if row in rows else None for row in range(code.m)]
                    mirrored = have[0] if fetched_mirror else None
                    if mirrored is None:
                        erasure.encode(code, [have[column] for column in range(code.k)], parity)
                    self._confirm()
                    for row in rows:
                        self._hand_out(row, block * BLOCK_BYTES, mirrored or room[row][:size], pushers.get(row))
                    self._encoder.encoded_bytes += size * len(self._shards)
            return {row for row, pusher in pushers.items() if not pusher.flush()}
        finally:
            for pusher in pushers.values():
                pusher.close()

    def _pusher(self, row: int) -> _Pusher:
        where = {"placement": self._placement.number, "step": self._step, "stripe": self._stripe.number, "index": row}
        return _Pusher(self._sources, self._stripe.parity[row], where)

    def _hand_out(self, row: int, offset: int, data: memoryview, pusher: _Pusher | None) -> None:
        if pusher is not None:
            pusher.push(offset, data)
        else:
            self._store.put(*self._chunk(row), offset, data)

    def _confirm(self) -> None:
        """Raise SnapshotIncomplete if data that was read in place was overwritten during encoding."""
        for shard in self._shards:
            here = shard.host == self._sources.me()
            if here and self._sources.local.find(shard.slot, shard.step, token=shard.token) is None:
                raise SnapshotIncomplete("overwritten during encoding", slot=shard.slot, step=shard.step)

    def _chunk(self, row: int) -> tuple[int, int, int, int]:
        return self._placement.number, self._step, self._stripe.number, row


def _check_size(placement: Placement, slot: int, record: SealRecord) -> None:
    planned = next(one.nbytes for one in placement.slots if one.slot == slot)
    if record.image_bytes > planned:
        raise SnapshotError(
            "the snapshot is larger than planned", slot=slot, nbytes=record.image_bytes, planned=planned
        )


class _Pusher:
    """Sends one parity row to its host, with several blocks in flight, followed by "written".

    If the host does not accept a block, the pusher logs this once and stops sending. The encoder continues, and that
    host fetches the data itself. After finish(), the host has either confirmed the complete chunk or been dropped.
    """

    def __init__(self, sources: Sources, host: int, where: Mapping[str, int]) -> None:
        self._sources = sources
        self._host = host
        self._where = where
        self._channel: Channel | None = None
        self._dropped = False

    def push(self, offset: int, data: memoryview) -> None:
        digest = digest_of_block(data).hex()
        self._do({"op": "write", **self._where, "offset": offset, "digest": digest}, data)

    def flush(self) -> bool:
        """Wait for the outstanding replies. Returns whether the host accepted every block."""
        self._settle(0)
        return not self._dropped

    def finish(self) -> None:
        """Report the row as complete, unless a block was refused. The receiving host does not count blocks."""
        self._settle(0)
        self._do({"op": "written", **self._where}, b"")
        self._settle(0)

    def close(self) -> None:
        """Return the channel to the pool, or close it if replies are outstanding."""
        if self._channel is not None:
            self._sources.peers.give_back(self._host, self._channel)
            self._channel = None

    def _do(self, header: dict[str, object], data: memoryview | bytes) -> None:
        if self._dropped:
            return
        try:
            if self._channel is None:
                self._channel = self._sources.peers.borrow(self._host)
            self._channel.request(header, data)
        except LOST as error:
            self._drop(error)
        self._settle(self._sources.options.window)

    def _settle(self, owed: int) -> None:
        try:
            while self._channel is not None and self._channel.owed > owed:
                self._channel.answer(wait_s=self._sources.options.secondary_s)
        except LOST as error:
            self._drop(error)

    def _drop(self, error: BaseException) -> None:
        log.info("parity not delivered to host %d: %s", self._host, error or type(error).__name__)
        self._dropped = True
        if self._channel is not None:
            self._channel.close()
            self._channel = None
