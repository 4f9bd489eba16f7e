"""Copy a rank's state to its host's snapshot manager after every committed step, overlapping the next step.

    commit of s ▸ begin(s): metadata and module buffers at once, the rest in the copy thread ──┐ overlaps the
    next forward/backward ...                                                                  │ next step
    fence(): before the barrier of s+1, wait until the copy of s is complete ◀─────────────────┘
    the barrier of s+1 shares which steps each rank holds; the newest step that all hold is retained

Parameters and optimizer state change only inside optimizer.step(), so a copy between two steps is consistent without
copy-on-write. Each of n replicas copies 1/n of the replicated state, and then computes parity of the other shares from
its own replica until that changes (replica_shards.py). A manager failure never reaches training: the snapshot is
skipped and counted, and the arenas are offered to the next manager. double_buffer.py chooses the buffer (a `half` or a
spare), buffer.py copies, and recovery/memory.py reads. Invariants:

* The buffers with the newest step that all ranks hold, and the newest step with parity, are never overwritten. Only a
host that is being stopped gives up the latter, or the step retained for the saver, to store its last step.
* A buffer is marked FILLING before its first byte changes, and COPIED only after its last byte is in place.
"""

from __future__ import annotations

import atexit
import contextlib
import logging
import os
import sys
import threading
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from queue import SimpleQueue
from typing import Any, Final

import torch

from holdfast.ckpt.memory import metadata as blob
from holdfast.ckpt.memory.arena import BUFFERS, SPARES, arena_bytes
from holdfast.ckpt.memory.budget import NO_ROOM_ADVICE
from holdfast.ckpt.memory.client import BufferInfo, ManagerClient
from holdfast.ckpt.memory.deadlines import allowance_s
from holdfast.ckpt.parity.client import PARITY_SLOT
from holdfast.ckpt.parity.replica_delivery import ParityWork
from holdfast.proto.errors import ConfigError, PeerLost, SnapshotError
from holdfast.proto.ids import NO_STEP
from holdfast.proto.lease import Phase
from holdfast.proto.messages import HeldParity
from holdfast.proto.recovery.durability import Durability, Holdings

from ..comm.group import Group
from ..device.backend import Device, numa_node
from ..device.determinism import is_repeatable
from ..device.write_tracking import WriteTracker
from ..rank.session import Session
from ..state.owner import Entry, StateOwner, mark_of
from ..state.tensor_views import DTYPES, arena_entry, as_cpu, whole_sizes
from .buffer import CopyJob, SnapshotBuffer
from .double_buffer import SaverReservation, choose, choose_buffer, choose_spare, former
from .parity_client import ParityClient, held_parity
from .replica_shards import images_of, marked, shares

log = logging.getLogger(__name__)

_TIMEOUT_S = 10.0
TRIES: Final = 3
"""Attempts at the final snapshot before giving up with a warning, since the manager may be gone."""
PAUSES: Final = 60
PAUSE_S: Final = 0.05


def _await_copy(idle: threading.Event, process: int) -> None:
    """At exit, let the copy in progress finish. A forked child has no copy thread to wait for."""
    if os.getpid() == process:
        idle.wait()


class Snapshots:
    """Takes the snapshots of one rank's state. Call it from the main thread only; it owns the copy thread.

    Only this class modifies the tables of buffers. A subclass with another retention policy (protect/snapshot/snapshots.py)
    uses its underscored methods, and shares the lock `_gate`.
    """

    def __init__(self, owner: StateOwner, session: Session, device: Device, *, every: int, exact: bool) -> None:
        """`every` is the number of steps between snapshots. `exact` means that a recomputed step is bit-identical."""
        identity = session.identity
        self._owner = owner
        self._session = session
        self._device = device
        self._exact = exact
        self._slot = identity.rank
        self.every = identity.snapshot_every or every
        self._sparse = identity.snapshot_every > 0
        self.enabled = identity.snapshots and bool(identity.manager_socket)
        self.durability = Durability()
        """The result of the last barrier."""
        self.admits: Callable[[CopyJob], bool] = lambda job: True
        """Whether a state may become a snapshot. The copy thread asks before it touches a buffer."""
        self._client: ManagerClient | None = None
        self._buffers: dict[int, SnapshotBuffer] = {}  # halves and spares
        self._tracker = WriteTracker()
        self._spares = dict.fromkeys(SPARES, NO_STEP)  # the step in each spare, except those that got no memory
        self._deferred = False  # whether the halves are still to be allocated
        self.host_bytes = 0
        """Size of all snapshots and parity on this host. Deadlines grow with it."""
        self._steps: dict[int, int] = {0: NO_STEP, 1: NO_STEP}  # the complete step in each half
        self._under: dict[int, int] = {0: 0, 1: 0}  # the partition of that step
        self._former: int | None = None
        """The buffer from which the job entered this partition, retained until all ranks have a snapshot under it."""
        self._jobs: SimpleQueue[CopyJob | None] = SimpleQueue()
        self._gate = threading.Condition()
        self._waiting: CopyJob | None = None
        """The pending copy of the live state, while no buffer is free for it."""
        self._given_up: dict[int, int] = {}
        self._copies = 0  # jobs that the copy thread has not finished
        self._idle = threading.Event()
        self._idle.set()
        atexit.register(_await_copy, self._idle, os.getpid())
        self.redundancy = ParityClient(identity)
        self.saver = SaverReservation(identity.saver)
        session.on_fence(self.redundancy.interrupt)
        self._image_bytes: int | None = None
        self.skipped = 0
        self._captured()  # reject unsupported state now, not when the first snapshot is due
        if self.enabled:
            threading.Thread(target=self._copy_loop, name="holdfast-snapshot", daemon=True).start()

    def steps(self) -> list[int]:
        """Return each buffer's complete step under the current partition, or NO_STEP. Call after fence()."""
        now = self._owner.partition
        return [step if self._under[buffer] == now else NO_STEP for buffer, step in self._steps.items()]

    def _reported_steps(self) -> list[int]:
        """Like steps(), but with steps overwritten by a stop: other hosts must retain them to decode this host's."""
        with self._gate:
            return [self._given_up.get(buffer, step) for buffer, step in enumerate(self.steps())]

    def holdings(self) -> Holdings:
        """Return what this rank reports at the barrier."""
        placement, parity = self.redundancy.protected()
        known = self.durability.protected if self.durability.placement == self.redundancy.placement else NO_STEP
        one, other = self._reported_steps()
        return Holdings(one, other, placement, parity, self.saver.due(self.steps(), self.host_bytes), known)

    # ---- every step ---------------------------------------------------------------------------------

    def begin(self, step: int, *, must: bool = False) -> None:
        """Start copying the state after `step` into a buffer that recovery does not need. Never blocks.

        Only every `every`-th step is copied, unless `must` is set, as for the resume step and the last step. If parity
        lags, both main buffers may be needed. The snapshot then goes to a spare, and also to a main buffer if the job
        is stopped.
        """
        self.saver.tell(self._slot, self.steps(), self.durability)
        if not self.enabled or (step % self.every and not must):
            return
        buffer = choose(self.steps(), step, self.durability, must=must)
        buffer = 1 - buffer if buffer is not None and buffer == self._former else buffer
        if buffer is None:
            self._defer(job := self._job(step))
            if not self._start_spare(job):
                self._count_skipped()
            return
        self._start(buffer, self._job(step))

    def _start_spare(self, job: CopyJob) -> bool:
        """Start a copy into a spare buffer if parity is what keeps both halves busy. Returns whether it did."""
        spare = choose_spare(self._spares, self.durability)
        if spare is not None:
            self._start(spare, replace(job, replicas={}))
        return spare is not None

    def _count_skipped(self) -> None:
        self.skipped += 1
        self._session.lease.snapshot(max([*self.steps(), *self._spares.values()]), self.skipped)

    def _defer(self, job: CopyJob) -> None:
        self._waiting, self._session.lease.on_hold = job, self._stopped

    def _stopped(self) -> None:
        """On a stop, copy the live state for the final checkpoint; the sealed step is the fallback (any thread)."""
        with self._gate:
            job, sealed = self._waiting, self.durability.sealed
            if job is not None and NO_STEP < sealed == max(steps := self._reported_steps()):
                buffer = choose_buffer(steps, sealed)
                self._given_up[buffer] = steps[buffer]
                self._start(buffer, job)
                self._waiting = None

    def _leave_out(self) -> bool:
        """Cancel the copy that is waiting for a buffer. Returns whether there was one."""
        with self._gate:
            job, self._waiting = self._waiting, None
        if job is not None:
            self._session.lease.set_snapshot_pending(False)
        return job is not None

    @property
    def settled(self) -> bool:
        """Whether no copy is in progress or waiting."""
        with self._gate:
            return self._waiting is None and self.wait_for_copy(0)

    def _job(self, step: int) -> CopyJob:
        """Describe the copy of the live state after `step`. Tensors that may change soon are cloned now."""
        self._session.snapshot_due = step
        entries, meta, split = self._captured(clone=True)
        # Unless steps are exact, a recomputed step may have different bytes, so replicas are not compared.
        replicas = split if len(split) > 1 and self._exact else {}
        whole = [entry for share in split.values() for entry in share]
        return CopyJob(step, entries, meta, self._device.mark(), mark_of(self._owner), replicas, whole=whole)

    def _start(self, buffer: int, job: CopyJob) -> None:
        """Queue a copy into buffer `half`, whose content is no longer needed."""
        with self._gate:
            self._record(buffer, NO_STEP)
            self._under[buffer] = self._owner.partition
            self._queue(replace(job, buffer=buffer, protected=self.durability.protected, sealed=self.durability.sealed))

    def _queue(self, job: CopyJob) -> None:
        """Pass a job to the copy thread, which only calls `admits` if it has no buffer. The caller holds `_gate`."""
        self._copies += 1
        self._idle.clear()
        self._jobs.put(job)

    def _reusable_steps(self) -> dict[int, int]:
        """Return the step in each main buffer, except the one retained from the former partition."""
        return {buffer: step for buffer, step in enumerate(self.steps()) if buffer != self._former}

    def _start_waiting(self, buffer: int) -> None:
        """Start the copy that is waiting for a buffer. The caller holds `_gate`."""
        job, self._waiting = self._waiting, None
        assert job is not None
        self._start(buffer, job)

    def _record(self, index: int, step: int) -> None:
        """Note which step a half or a spare holds."""
        if index in BUFFERS:
            self._steps[index] = step
        elif index in self._spares:
            self._spares[index] = step

    def _discard(self, index: int) -> None:
        """Clear this buffer so that no rank restores from it."""
        self._record(index, NO_STEP)
        if index in self._buffers:
            self._buffers[index].mapped.buffer.clear()

    def _discard_step(self, step: int) -> None:
        """Clear every buffer that holds `step`."""
        for index in [index for index, held in (self._steps | self._spares).items() if held == step]:
            self._discard(index)

    def _captured(self, *, clone: bool = False) -> tuple[list[Entry], Any, dict[int, list[Entry]]]:
        """Return this rank's entries, the encoded metadata and each holder's share. Raises ConfigError."""
        stored = (entry for entry in self._owner.entries() if not entry.shared)
        live = [replace(e, tensor=e.tensor.clone()) if clone and e.early else e for e in stored]
        split = shares(sorted(live, key=lambda entry: not entry.frozen), self._owner.peers())
        entries = list(split[self._slot])
        meta, extra = blob.encode(self._owner.metadata(), is_tensor=lambda v: isinstance(v, torch.Tensor))
        entries += [Entry(path, "extra", as_cpu(tensor)) for path, tensor in extra]
        for entry in entries:
            if entry.tensor.dtype not in DTYPES:
                raise ConfigError(f"cannot snapshot {entry.name}: dtype {entry.tensor.dtype} is not supported")
        return entries, marked(meta, replicated=len(split) > 1), split

    def wait_for_copy(self, timeout_s: float | None = None) -> bool:
        """Wait up to `timeout_s` for the copy in progress, and return whether it is complete."""
        return self._idle.wait(timeout_s)

    def wait_before_update(self) -> None:
        """Before the live state changes, wait for the copy in progress and stop all other readers of the state."""
        self._leave_out()
        self.wait_for_copy()
        self.redundancy.let_go()

    # ---- the copy thread ----------------------------------------------------------------------------

    def _copy_loop(self) -> None:
        while (job := self._jobs.get()) is not None:
            work = None
            try:
                work = self._copy(job) if self.admits(job) and job.buffer >= 0 else None
            except Exception as error:  # after any error, training continues unprotected, with a warning
                self.skipped += 1
                log.warning("snapshot skipped: %s", error)
                self._reconnect()
            finally:
                if job.buffer in BUFFERS:  # a stopped job waits until its last step is in a main buffer
                    self._session.lease.set_snapshot_pending(False)
                with self._gate:
                    self._copies -= 1
                    if not self._copies:
                        self._idle.set()
            if work is not None:
                self._deliver(job, work)
            del job

    def _deliver(self, job: CopyJob, work: ParityWork) -> None:
        """Compute parity from this rank's replica. Training does not wait for it: the next update interrupts it."""
        try:
            self.redundancy.deliver(work, images_of(job.replicas, work.slots, self._device, job.mark))
        except Exception as error:  # the parity service then fetches the data; losing this thread would stop training
            log.info("could not compute the parity of step %d locally: %s", job.step, error)

    def _copy(self, job: CopyJob) -> ParityWork | None:
        """Fill a half or a spare. Returns the parity to compute next."""
        delivered = job.buffer in BUFFERS and self.redundancy.keep(job.protected)
        work = self.redundancy.announce(self._slot, job.step) if delivered and job.replicas else None
        for spare, step in list(self._spares.items()):
            if NO_STEP < step <= job.sealed:
                self._buffer(spare, 1)
                self._discard(spare)
        try:
            buffer = self._buffer(job.buffer, arena_bytes([arena_entry(entry) for entry in job.entries], job.metadata))
        except SnapshotError as error:
            if job.buffer in BUFFERS:
                raise
            self._give_up_spare(job.buffer, error)
            return None
        midway = partial(self._session.injector.at, "snapshot", job.step)
        buffer.write(job, self._session.identity.incarnation, self._tracker, midway)
        self.connect().copied(self._slot, job.buffer, job.step)
        self._record(job.buffer, job.step)
        self._session.lease.snapshot(job.step, self.skipped)
        return work

    def _give_up_spare(self, spare: int, error: SnapshotError) -> None:
        """Stop using this spare, and any empty ones after it, until the next generation."""
        self._discard(spare)
        self._spares = {index: step for index, step in self._spares.items() if index < spare or step != NO_STEP}
        self._count_skipped()
        if not self._spares:
            log.warning("snapshots are skipped while parity lags, for lack of a spare buffer: %s", error)

    def _buffer(self, index: int, nbytes: int) -> SnapshotBuffer:
        """Return a half or a spare of at least this size. The manager allocates it if needed."""
        buffer = self._buffers.get(index)
        if buffer is None or buffer.mapped.nbytes < nbytes:
            mapped = self.connect().arena(self._slot, index, nbytes, numa_node(self._device.device))
            self._unmap(index)
            buffer = self._buffers[index] = SnapshotBuffer(mapped, self._device)
        return buffer

    def _unmap(self, index: int) -> None:
        if (buffer := self._buffers.pop(index, None)) is not None:
            buffer.close()

    # ---- the manager --------------------------------------------------------------------------------

    def connect(self) -> ManagerClient:
        """Return the connection to the manager. A restarted one is first offered the buffers. Raises PeerLost."""
        if self._client is not None and not self._client.is_lost:
            return self._client
        self._disconnect()
        identity = self._session.identity
        who = {"rank": identity.rank, "incarnation": identity.incarnation, "trainer": self._session.trainer}
        client = self._client = ManagerClient(
            identity.manager_socket, job=identity.job, token=identity.token, role="rank", timeout_s=_TIMEOUT_S, **who
        )
        for index, buffer in list(self._buffers.items()):
            # Offer empty buffers too: a buffer that the manager does not have must not be written to.
            with contextlib.suppress(SnapshotError):
                if client.adopt(self._slot, index, buffer.mapped):
                    continue
            self._record(index, NO_STEP)
            self._unmap(index)
        return client

    def _disconnect(self) -> None:
        client, self._client = self._client, None
        if client is not None:
            client.close()

    def _reconnect(self) -> None:
        """After an error: offer the manager, or its successor, the buffers that this rank still maps."""
        self._disconnect()
        try:
            self.connect()
        except (PeerLost, SnapshotError, ConfigError) as error:
            log.warning("the snapshot manager is unavailable: %s", error)

    def reserve(self) -> None:
        """Reserve the memory of both buffers. Raises ConfigError with the sizes if there is not enough.

        The first processes of a job only declare their size here. They allocate once the first generation has formed,
        because the entire host's need is known then.
        """
        if not self.enabled:
            return
        identity = self._session.identity
        self._deferred = not identity.incarnation and (bool(identity.agent) or identity.together)
        if not self._deferred:
            self._allocate()
            return
        with contextlib.suppress(PeerLost):  # reported when the memory is allocated
            self.connect().expect(self._slot, self._sizes()[1])

    def _allocate(self) -> None:
        nbytes = self._sizes()[1]
        try:
            client = self.connect()
            if self._deferred:
                self._session.lease.renew(Phase.WAITING)  # the manager's deadlines bound it
                if line := client.admit(parity=bool(self.redundancy.placement), report=True):
                    print(f"holdfast: {line}", file=sys.stderr, flush=True)
            # A smaller buffer from another plan holds the state to resume from. It grows when it is overwritten.
            smaller = {buffer.index for buffer in client.list() if self._own(buffer) and buffer.nbytes < nbytes}
            for buffer in sorted(self._steps.keys() - self._buffers.keys() - smaller):
                self._buffer(buffer, nbytes)
            self.host_bytes = client.held_bytes()
        except SnapshotError as error:
            raise ConfigError(f"{error}; {NO_ROOM_ADVICE}") from None
        except PeerLost as error:
            log.warning("the snapshot manager is not available yet: %s", error)
        if self._deferred:
            self._session.lease.renew(Phase.RECOVERING)

    def _own(self, buffer: BufferInfo) -> bool:
        return buffer.slot == self._slot and buffer.whole

    def finish(self, group: Group, step: int) -> None:
        """Wait until all ranks hold a complete snapshot of `step`, with parity if the job has it. Collective.

        A rank that dies after this is replaced alone and restores that state. Raises Fenced or PeerLost.
        """
        self._leave_out()
        for _ in range(TRIES):
            self._session.lease.renew(Phase.WAITING)
            self.wait_for_copy()
            self._exchange_holdings(group)
            if self.durability.sealed == step or not self.enabled:
                self._await_parity(group, step)
                return
            if step not in self.steps():
                self.begin(step, must=True)
        log.warning("the snapshot of the last step %d is not complete on every rank", step)

    def _exchange_holdings(self, group: Group) -> None:
        self.heard([Holdings(*row.tolist()) for row in group.allgather(torch.tensor(self.holdings()))])

    def _await_parity(self, group: Group, step: int) -> None:
        if not self.durability.placement:
            return
        pause = threading.Event()
        # Every rank must give up after the same number of rounds.
        largest = max(int(row.item()) for row in group.allgather(torch.tensor([self.host_bytes])))
        for _ in range(PAUSES + int(allowance_s(largest) / PAUSE_S)):
            if self.durability.protected >= step or not self.enabled:
                return
            self._session.lease.renew(Phase.WAITING)
            pause.wait(PAUSE_S)
            self._exchange_holdings(group)
        log.warning("the state after the last step %d has no parity yet", step)

    def leave(self) -> None:
        """After training, release everything except the last snapshot, which a late replacement may need."""
        if not self.enabled:
            return
        self.redundancy.let_go()  # the script may change the state now
        self._jobs.put(None)
        try:
            with self.connect() as client:
                last = max(self._steps.values())
                unneeded = [buffer for buffer, step in self._steps.items() if step != last]
                for buffer in unneeded + [spare for spare in SPARES if self._spares.get(spare, NO_STEP) <= last]:
                    client.drop(self._slot, buffer)
        except (PeerLost, SnapshotError) as error:
            log.warning("the snapshot manager is unavailable: %s", error)
        for buffer in list(self._buffers):
            self._unmap(buffer)
        self._tracker = WriteTracker()  # releases the tracked tensors

    # ---- a generation -------------------------------------------------------------------------------

    def held(self) -> dict[int, dict[int, frozenset[int]]]:
        """Return the complete snapshots on this host as partition -> slot -> steps, with the newest partition last."""
        if not self.enabled:
            return {}
        try:
            listed = self.connect().list()
        except (PeerLost, SnapshotError) as error:
            log.warning("the snapshot manager is unavailable: %s", error)
            self._reconnect()
            return {self._owner.partition: {self._slot: frozenset(self.steps()) - {NO_STEP}}}
        held: dict[int, dict[int, frozenset[int]]] = {}
        self._steps, self._spares = dict.fromkeys(BUFFERS, NO_STEP), dict.fromkeys(SPARES, NO_STEP)
        for buffer in sorted(listed, key=lambda buffer: buffer.partition):
            if buffer.whole and buffer.slot != PARITY_SLOT:
                slots = held.setdefault(buffer.partition, {})
                slots[buffer.slot] = slots.get(buffer.slot, frozenset()) | {buffer.step}
                if buffer.slot == self._slot:
                    self.rebuilt(buffer.index, buffer.step, buffer.partition)
        return held

    def held_parity(self) -> tuple[HeldParity, ...]:
        """Return the parity that this host holds."""
        if not self.enabled or not self._session.identity.parity_service:
            return ()
        try:
            return held_parity(self.connect())
        except (PeerLost, SnapshotError) as error:
            log.warning("the snapshot manager is unavailable: %s", error)
            return ()

    def image_bytes(self) -> int:
        """Return the snapshot bytes that parity covers once the optimizer has its state, or 0 without parity."""
        if not self.enabled or not self._session.identity.parity_service:
            return 0
        if self._image_bytes is None:
            self._image_bytes = self._sizes(at_most=True)[0]
        return self._image_bytes

    def _sizes(self, *, at_most: bool = False) -> tuple[int, int]:
        """Return the image and arena sizes after the first step. `at_most` is for parity, whose size cannot grow."""
        entries, meta, split = self._captured()
        future = [entry for entry in self._owner.future_entries(at_most=at_most) if not entry.shared]
        return whole_sizes(entries, future, meta, replicated=len(split) > 1)

    def rebuilt(self, buffer: int, step: int, partition: int) -> None:
        """Record that this rank's snapshot was rebuilt into buffer `half` from other hosts' data."""
        self._record(buffer, step)
        self._under[buffer] = partition

    def invalidate_size(self) -> None:
        """Invalidate the cached snapshot size after repartitioning."""
        self._image_bytes = None

    def heard(self, holdings: Sequence[Holdings]) -> None:
        """Record what every rank reported at a barrier."""
        self._set_durability(Durability.of(holdings, self.redundancy.placement, self.durability))

    def _set_durability(self, durability: Durability) -> None:
        """Record what all ranks hold. Once they share a step, the former partition's buffer is free."""
        self.durability = durability
        if durability.sealed != NO_STEP:
            self._former = None

    def resumed(self, step: int, holdings: Sequence[Holdings], before: int = 0) -> None:
        """Start a generation at `step`: forget newer snapshots, and snapshot this step if it is missing.

        `before` is the partition under which that state was snapshotted. If it is not the current one, its snapshots
        are retained until all ranks hold a later step under the current one, so no slot ever has a step twice.
        """
        self._prepare(step)
        self.durability = Durability.of(holdings, self.redundancy.placement)
        buffers = [(self._steps[buffer], self._under[buffer]) for buffer in (0, 1)]
        self._former = former(buffers, self._owner.partition, (step, before), self.durability.sealed)
        # Between snapshots, steps may have been computed from another rank's non-finite state, which is now undone.
        repeats = self._session.identity.recovery == "exact" and is_repeatable(self._device.device) and self.every == 1
        for buffer in self._forget_after(step):
            if not repeats:
                self._discard(buffer)  # the recomputed step may differ
        if self.enabled and before == self._owner.partition and step not in self.steps():
            self.begin(step, must=not self._sparse)

    def _forget_after(self, step: int) -> list[int]:
        """Stop counting main buffers newer than `step`, whose steps will be recomputed. Returns those buffers."""
        newer = [buffer for buffer, held in self._steps.items() if held > step]
        for buffer in newer:
            self._record(buffer, NO_STEP)
        return newer

    def _retain_former(self, step: int, partition: int) -> None:
        """Reload the buffer table from the manager, and retain the snapshot of `step` under an earlier partition."""
        for buffer in list(self._buffers):
            self._unmap(buffer)  # any rank of this host may have had it refilled, with a different size
        self.held()
        self._former = next((h for h in self._steps if (self._steps[h], self._under[h]) == (step, partition)), None)

    def _prepare(self, step: int) -> None:
        """Prepare the buffers for a generation that resumes after `step`. Raises ConfigError."""
        if self._deferred:
            self._allocate()
            self._deferred = False
        # Unlike a main buffer, a spare is not overwritten soon, so drop any step in it that will be recomputed.
        for spare, held in list(self._spares.items()):
            if held > step:
                self._unmap(spare)
                self.connect().drop(self._slot, spare)
                self._record(spare, NO_STEP)
