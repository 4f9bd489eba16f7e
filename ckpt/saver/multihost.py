"""The checkpoint saver of a multi-host job. Each host runs one, and they write together to a folder or bucket.

    leader        a step is due ──▶ rank 0 names the step that all ranks retain ──▶ start an attempt (attempt.py)
    every host    publish the steps that it has
    leader        choose the step, and the host that copies each rank's share
    every host    copy ▸ describe ──▶ compose ▸ assign (the same result on all hosts, parts.py) ──▶ write its part
    leader        merge ▸ MANIFEST ▸ COMMIT ▸ rename ▸ latest ▸ prune

The leader is the host that has rank 0's state in memory, because rank 0 reads the due step only from that host's page.
Followers need not know the leader: they poll for a new attempt and take part until it is over. After a recovery a
second host may have a copy of rank 0's state, so a leader also polls before it starts an attempt, and one of two
simultaneous attempts yields. The final checkpoint of a job is written in the same way and the followers wait for it. A
host that stops alone leads that checkpoint itself.

service.py has the main loop and the handling of failures. Invariants:

* A checkpoint is committed, by one rename or by object_commit.py, after every chosen host has reported that its part is
  durable.
* A failed attempt leaves either no folder or one that the next leader removes.
"""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, Final

from holdfast.proto.errors import HoldfastError, PeerLost, SnapshotIncomplete
from holdfast.proto.ids import NO_STEP

from ..dtypes import ITEM_BYTES
from ..memory.client import BufferInfo, ManagerClient
from ..memory.deadlines import allowance_s
from ..memory.table import ArenaEntry
from ..remote.location import Place
from ..selection import tiles_of
from ..universal.disk import Disk
from ..universal.errors import CheckpointError, ObjectStoreError
from ..universal.write.save import Part, gathered
from ..universal.write.writer import Details
from .attempt import POLL_S, SILENT_S, Attempt, attempt_name, begun
from .compose import compose
from .parts import Work, assign, written_as
from .service import Options, Saver, interrupted
from .share_description import Description, RemoteBytes, describe
from .shared_page import SaverPage
from .snapshot_copy import Taken, free, take
from .step_selection import Holdings, common, holders, holdings, next_due

log = logging.getLogger("holdfast.saver")

LOOK_S: Final = 0.5
"""Interval between polls for another host's attempt."""
GATHER_S: Final = 15.0
"""Longest wait for hosts that have missing shares. Such a host may be under replacement or not yet stopped."""
FOLLOW_S: Final = 1.0
"""How long a stopping host waits for a leader before it leads. It may be the only host that was stopped."""
AGAIN_S: Final = 3.0
"""How long it waits for another attempt after one that did not save its newest step."""
NEWEST_S: Final = 2.0
"""How long the final checkpoint waits for hosts still copying the newest step before it uses an older one."""
COPY_SHARE: Final = 0.05
"""Fraction of the host's size allowance added to GATHER_S. It covers copying one buffer into allocated memory."""


class MultiHostSaver(Saver):
    """A Saver that cooperates with other hosts. Uses a main thread, a heartbeat thread, and one more per attempt."""

    rest_s = LOOK_S

    def __init__(
        self,
        connect: Callable[[], ManagerClient],
        page: SaverPage,
        options: Options,
        report: Callable[[dict[str, Any]], None],
        disk: Disk | None = None,
        *,
        run: str,
        host: str,
    ) -> None:
        """`run` identifies this run of the job: all of its savers share it, and no other savers do."""
        super().__init__(connect, page, options, report, disk)
        self._run = run
        self._host = f"{host}.{os.urandom(4).hex()}"  # a restarted saver counts as a different host
        self._leads = False
        self._known: set[Place] = set()
        """Attempts that this host has started or taken part in."""
        self._look_at = 0.0
        self._outage: ObjectStoreError | None = None
        """Why the last poll failed. Nothing is due meanwhile, or the ranks would skip snapshots to no purpose."""

    def _clear_leftovers(self) -> None:
        """Do nothing, because another host may be writing. A host removes leftovers when it becomes the leader."""

    def _turn(self, buffers: tuple[BufferInfo, ...]) -> bool:
        leads = self._leading(holdings(self._under(buffers)))
        ready = leads and self._outage is None
        self._page.due = self._next if ready else NO_STEP
        due = ready and self._page.reserved >= self._next
        if not due and time.monotonic() < self._look_at:
            return False
        self._look_at = time.monotonic() + LOOK_S
        other = self._begun()
        if other is not None:
            self._join(other)
            self._store.steps()  # before the leader prunes the checkpoints that this host's ranks know of
        elif self._outage is not None:
            self._page.due = NO_STEP
            if leads and self._newest() >= self._next:
                self._failed(self._next, self._outage)
        elif due:
            self._lead(self._page.reserved)
        else:
            self._store.refresh()  # a host that writes no part can miss a whole attempt
        return due or other is not None

    def _last(self) -> bool:
        """Save the newest step for which every rank's snapshot is complete on some host."""
        self._page.due = NO_STEP
        try:
            held = self._held()
        except PeerLost as error:
            log.warning("cannot write the final checkpoint: %s", error)
            return False
        leads = self._leading(held)
        steps = sorted(step for slot in self._slots for step in held.get(slot, ()))
        wanted, until = max(steps, default=0), time.monotonic() + FOLLOW_S
        may_lead = True
        while wanted > max(self._newest_saved(), 0):
            other = self._begun()
            if other is not None:
                since, before = time.monotonic(), self._store.steps()
                wanted, until = self._join(other) or wanted, time.monotonic() + AGAIN_S
                # If a leader timed out on a lost host, do not let every other host repeat that wait in turn.
                may_lead = time.monotonic() - since < SILENT_S or self._store.steps() != before
            elif leads or (may_lead and time.monotonic() > until):
                saved = self._lead(max(held[0]) if leads else wanted, last=True)
                if saved or self._begun() is None:  # otherwise it yielded to another attempt
                    return saved
            elif time.monotonic() > until:
                newest = self._newest_saved()
                log.warning("no host started a final checkpoint newer than step %d", newest)
                return newest >= steps[0]
            else:
                time.sleep(POLL_S)
        return True

    def _held(self) -> Holdings:
        """Return this host's complete snapshots from the newest partition."""
        return holdings(self._under(self._need_client().list()))

    def _leading(self, held: Holdings) -> bool:
        """Whether this host leads. A new leader removes leftover attempts and checks which step is saved."""
        if 0 in held and not self._leads:
            # At worst, this aborts the attempt of a host that is still alive.
            for name in interrupted(self._options.folder):
                self._remove(name)
            self._store.remove_interrupted()
            self._saved = self._newest_saved()
            self._next = next_due(self._saved, self._options.every)
            log.info("this host is the leader: step %d is saved, %d is next", self._saved, self._next)
        self._leads = 0 in held
        return self._leads

    def _begun(self) -> Place | None:
        """Return another host's attempt that this host has not taken part in, if any."""
        try:
            found, self._outage = begun(self._options.folder, self._run), None
        except ObjectStoreError as error:
            found, self._outage = [], error
        return next((path for path in found if path not in self._known), None)

    # ---- every host -----------------------------------------------------------------------------------

    def _join(self, folder: Place) -> int:
        """Take part in an attempt until it is over. Returns its step if it is the final checkpoint, else 0."""
        self._known.add(folder)
        last = 0
        try:
            with Attempt(folder, self._host, self._disk) as attempt:
                leader = attempt.leader
                attempt.gather("choice", [leader], lambda: attempt.hold(self._held()))
                choice = attempt.read(leader, "choice")
                step, hosts = choice["step"], dict(choice["hosts"])
                last = step if choice["last"] else 0
                if self._host in hosts.values():
                    self._write_part(attempt, step, hosts, last=choice["last"])
                attempt.gather("end", [leader])  # never published: the wait ends when the folder or the leader is gone
        except HoldfastError as error:
            log.info("%s: %s", folder.name, error)
        return last

    def _write_part(
        self, attempt: Attempt, step: int, hosts: dict[int, str], *, last: bool
    ) -> tuple[Details, Work, float]:
        """Copy this host's assigned shares and write its part.

        Returns the checkpoint's details, the work of all hosts, and the time at which all had finished copying.
        """
        client = self._need_client()
        taken = take(
            client, step, self._under(client.list()), [slot for slot, host in hosts.items() if host == self._host]
        )
        try:
            attempt.publish("shares", [describe(one) for one in taken])
            chosen = sorted(set(hosts.values()))
            attempt.gather("shares", chosen)
            copied = time.monotonic()
            self._page.due = NO_STEP
            shares = [Description.of(value) for host in chosen for value in attempt.read(host, "shares")]
            composed = compose(shares, job=self._options.job, time_s=time.time())
            # The page holds only the recent validation losses, which a long write would outlast.
            metric = self._metric(composed, step, last=last) if attempt.leader == self._host else None
            work = assign(composed.parts, hosts)
            if self._host in work:
                own = list(_own(attempt, work[self._host], {one.slot: one for one in taken}))
                self._store.write_part(attempt, step, own, chosen.index(self._host))
            return composed.rated(metric), work, copied
        finally:
            free(taken)

    # ---- the leader-----------------------------------------------------------------------------------

    def _lead(self, step: int, *, last: bool = False) -> bool:
        """Start an attempt and commit its result. Returns whether the hosts' common step is on disk afterwards."""
        started = time.monotonic()
        folder = self._options.folder / attempt_name(step, self._run, self._host)
        self._known.add(folder)
        self._prepare_folder()
        try:
            with Attempt(folder, self._host, self._disk) as attempt:
                step, hosts = self._choose(attempt, step, last=last)
                if last and step <= self._newest_saved():
                    return True
                attempt.publish("choice", {"step": step, "hosts": list(hosts.items()), "last": last})
                details, work, copied = self._write_part(attempt, step, hosts, last=last)
                attempt.gather("part", work)
                checkpoint = self._store.commit_parts(attempt, step, work, details)
        except HoldfastError as error:
            if not self._made_room(error):
                return self._failed(step, error)
            self._remove(folder.name)
            return self._lead(step, last=last)  # saves a later step if the ranks have overwritten this one
        finally:
            self._remove(folder.name)
        self._written(step, checkpoint, started=started, copied=copied)
        return True

    def _choose(self, attempt: Attempt, step: int, *, last: bool) -> tuple[int, dict[int, str]]:
        """Choose the step and the host that copies each slot's share, once the answering hosts cover all slots.

        After a recovery, rank 0 may hold an older step that a rank rebuilt on another host does not have.
        """
        # Only the deadline grows with the state size: a scheduler's grace period does not wait for the newest step.
        start, allowance = time.monotonic(), allowance_s(self._need_client().held_bytes()) * COPY_SHARE
        deadline, older_at = start + allowance + GATHER_S, start + min(NEWEST_S, GATHER_S / 2)
        while True:
            names = attempt.names()
            held = {**attempt.held(names), self._host: self._held()}
            steps = [one for one in common(held.values(), self._slots) if last or one >= self._next]
            if steps and (not last or steps[-1] >= step or time.monotonic() > older_at):
                # Ranks retain `step` for the saver. An earlier step may be in a spare buffer, which they overwrite.
                step = steps[-1] if last else step if step in steps else steps[0]
                return step, holders(held, self._slots, step)
            attempt.check(names)
            other = self._begun()
            if other is not None and other.name < attempt.folder.name:
                raise SnapshotIncomplete("another host started an attempt that takes precedence")
            if self._stopping.is_set() and not last:
                raise SnapshotIncomplete("the job is ending")
            if time.monotonic() > deadline:
                ranks = [slot for slot in self._slots if not any(step in one.get(slot, ()) for one in held.values())]
                raise PeerLost("no reachable saver has the state of some ranks", step=step, ranks=ranks)
            attempt.pause()

    def _remove(self, name: str) -> None:
        try:
            self._store.remove_attempt(name)
        except (CheckpointError, OSError) as error:
            log.info("could not remove %s: %s", self._options.folder / name, error)


def _own(attempt: Attempt, chosen: list[tuple[Part, int, int]], taken: dict[int, Taken]) -> Iterator[Part]:
    """Yield the parts that this host writes, backed by its own memory."""
    for part, start, stop in chosen:
        assert isinstance(part.data, RemoteBytes)
        data = partial(_bytes, attempt, taken[part.data.slot], part.data.entry, part, start, stop)
        plan = written_as(part, start, stop)
        yield Part(plan.name, plan.state, plan.dtype, plan.shape, 0, stop - start, data, plan.role)


def _bytes(attempt: Attempt, share: Taken, entry: ArenaEntry, part: Part, start: int, stop: int) -> memoryview:
    """Return the part's box, or elements [start, stop) of its tensor. Raises if the attempt is over or has failed."""
    attempt.wanted()
    item = ITEM_BYTES[entry.dtype]
    if part.selection and entry.selection and part.selection != entry.selection:
        return gathered([(tiles_of(entry.selection), partial(share.view, entry))], tiles_of(part.selection), item)
    if part.shape != entry.shape:  # A replica's own shard, which is stored as a tensor of its own.
        return share.view(entry)
    return share.view(entry)[(start - entry.start) * item : (stop - entry.start) * item]
