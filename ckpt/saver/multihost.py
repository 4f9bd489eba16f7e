"""The checkpoint saver of a multi-host job. Each host runs one, and they write together to a folder or bucket.

    leader        a step is due ──▶ rank 0 names the step that all ranks retain ──▶ start an attempt (attempt.py)
    every host    publish the steps that it has
    leader        choose the step, and the host that provides each rank's share
    every host    open ▸ describe ──▶ compose ▸ assign (the same result on all hosts, parts.py) ──▶ write its part
    leader        merge ▸ MANIFEST ▸ COMMIT ▸ rename ▸ latest ▸ prune

The leader is the host that has rank 0's state in memory, because rank 0 reads the due step only from that host's page.
Followers need not know the leader: they poll for a new attempt and take part until it is over. After a recovery a
second host may have a copy of rank 0's state, so a leader also polls before it starts an attempt, and one of two
simultaneous attempts yields. The final checkpoint of a job is written in the same way and the followers wait for it. A
host that stops alone leads that checkpoint itself. The shares of lost hosts are decoded from parity (lost_hosts.py).

service.py has the main loop and the handling of failures. Invariants:

* A checkpoint is committed, by one rename or by object_commit.py, after every chosen host has reported that its part is
  durable.
* A failed attempt leaves either no folder or one that the next leader removes.
"""

import contextlib
import logging
import os
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping
from functools import partial
from typing import Any, Final

from holdfast.proto.errors import HoldfastError, PeerLost, SnapshotIncomplete
from holdfast.proto.ids import NO_STEP

from ..dtypes import ITEM_BYTES
from ..memory.client import BufferInfo, ManagerClient
from ..memory.deadlines import allowance_s
from ..memory.table import ArenaEntry
from ..parity.reader import ParityReader
from ..remote.location import Place
from ..selection import tiles_of
from ..universal.disk import Disk
from ..universal.errors import CheckpointError, ObjectStoreError
from ..universal.write.save import GATHERED_BYTES, Part, gathered
from .attempt import POLL_S, SILENT_S, Attempt, attempt_name, begun
from .compose import Composed, compose
from .decoded_share import DecodedShare
from .local_share import Reading, Taken, take
from .lost_hosts import LostHosts
from .parts import Work, assign, written_as
from .service import Options, Saver, interrupted
from .share_description import Description, RemoteBytes, describe
from .shared_page import SaverPage
from .step_selection import Choice, Holdings, choose_last, common, holders, holdings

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
TRIES: Final = 3
"""The most attempts at a final checkpoint during which hosts are lost, or whose shares cannot be decoded."""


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
        parity: ParityReader | None = None,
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
        self._lost = LostHosts(parity, self._need_client, page, options.folder)
        self._agreed: tuple[Holdings, int] = ({}, NO_STEP)
        """This host's snapshots when the hosts last agreed on their newest step, and that step."""
        self._failures = Counter[int]()
        """The failed attempts to save each step as the newest. After two, an older step is preferred."""
        self._is_unscheduled = False
        """Whether this host leads an attempt because the job stands still."""

    def _clear_leftovers(self) -> None:
        """Do nothing, because another host may be writing. A host removes leftovers when it becomes the leader."""

    def _turn(self, buffers: tuple[BufferInfo, ...]) -> bool:
        leads = self._leading(holdings(self._under(buffers)))
        ready = leads and self._outage is None and self._page.duty.trains
        self._page.due = self._due.step if ready else NO_STEP
        due = ready and self._page.reserved >= self._due.step
        if not due and time.monotonic() < self._look_at:
            return False
        self._look_at = time.monotonic() + LOOK_S
        self._lost.update_roster()
        other = self._begun()
        if other is not None:
            started = time.monotonic()
            self._join(other)
            saved = self._newest_saved()  # before the leader prunes the checkpoints that this host's ranks know of
            self._due = self._due.after(saved)
            if saved > self._saved:
                self._saved = saved
                self._page.write_s = time.monotonic() - started
        elif self._save_standstill():
            return True
        elif self._outage is not None:
            self._page.due = NO_STEP
            if leads and self._newest() >= self._due.step:
                self._failed(self._due.step, self._outage)
        elif due:
            self._lead(self._page.reserved)
        else:
            self._store.refresh()  # a host that writes no part can miss a whole attempt
        return due or other is not None

    def _save_standstill(self) -> bool:
        """Save the newest recoverable step of a job that lacks hosts. Returns whether that was attempted."""
        step = self._lost.step_to_save(self._slots, self._saved)
        if step <= 0 or self._agreed[1] == step <= self._newest_saved():
            return False
        self._is_unscheduled = True
        self._lead(step, last=True)
        self._is_unscheduled = False
        return True

    def _is_overtaken(self) -> bool:
        """Whether the job that this attempt was to save has resumed, and overwrites the step."""
        return self._is_unscheduled and self._page.duty.trains

    def _last(self) -> bool:
        """Save the newest step for which every rank's snapshot is complete on some host, or can be decoded."""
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
        self._lost.update_roster()
        self._failures.clear()
        if held and held == self._agreed[0] and self._lost.address:
            wanted = max(self._agreed[1], self._lost.survey().coverage.newest(self._slots))
        while wanted > max(self._newest_saved(), 0):
            other = self._begun()
            if other is not None:
                since, before = time.monotonic(), self._store.steps()
                wanted, until = self._join(other) or wanted, time.monotonic() + AGAIN_S
                # If a leader timed out on a lost host, do not let every other host repeat that wait in turn.
                may_lead = time.monotonic() - since < SILENT_S or self._store.steps() != before
                may_lead = may_lead or self._lost.survey().coverage.newest(self._slots) > self._newest_saved()
            elif leads or (may_lead and time.monotonic() > until):
                saved = self._lead_last(max([wanted, *held.get(0, ())]))  # a copy of rank 0 may be from long ago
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
            self._due = self._due.after(self._saved)
            if self._saved > 0:
                self.remember()
            log.info("this host is the leader: step %d is saved", self._saved)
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
            with Attempt(folder, self._host, self._disk, self._advanced) as attempt:
                leader = attempt.leader
                if self._lost.address:
                    attempt.publish("parity", self._lost.address)
                attempt.gather("choice", [leader], lambda: attempt.hold(self._held()))
                choice = Choice.from_json(attempt.read(leader, "choice"))
                if choice.last:
                    last = choice.step
                    self._agreed = (self._held(), last)
                if self._host in choice.hosts.values():
                    self._write_part(attempt, choice)
                elif not choice.hosts:
                    attempt.publish("informed", True)
                attempt.gather("end", [leader])  # never published: the wait ends when the folder or the leader is gone
        except HoldfastError as error:
            log.info("%s: %s", folder.name, error)
        self._page.reading = NO_STEP
        return last

    def _write_part(self, attempt: Attempt, choice: Choice) -> tuple[Composed, Work]:
        """Write this host's part. Returns the checkpoint's description, and the work of all hosts."""
        client = self._need_client()
        step = choice.step
        hosts = choice.hosts
        slots = {slot for slot, host in hosts.items() if host == self._host}
        taken = take(client, step, self._under(client.list()), slots.difference(choice.decoded))
        with Reading(client, taken, attempt.advance) as reading:
            ours: list[Taken | DecodedShare] = [*taken]
            ours += self._lost.decode(attempt, step, slots.intersection(choice.decoded))
            descriptions = []
            for share in ours:
                descriptions.append(describe(share))
                reading.advance()
            attempt.publish("shares", descriptions)
            chosen = sorted(set(hosts.values()))
            attempt.gather("shares", chosen)
            shares = [value for host in chosen for value in attempt.read(host, "shares")]
            self._begin_write(step, is_in_place=any(share["in_place"] for share in shares))
            composed = compose([*map(Description.of, shares)], job=self._options.job, time_s=time.time())
            self._gate.admit(composed, last=choice.last)
            work = assign(composed.parts, hosts)
            if self._host in work:
                own = list(_own(work[self._host], {share.slot: share for share in ours}))
                self._store.write_part(attempt, step, own, reading, chosen.index(self._host))
            return composed, work

    # ---- the leader-----------------------------------------------------------------------------------

    def _lead_last(self, step: int) -> bool:
        """Lead the final checkpoint, and try again while parity may make up for what has failed."""
        for _ in range(TRIES):
            failures = self._failures.copy()
            if self._lead(step, last=True):
                return all(count < 2 or failed <= self._newest_saved() for failed, count in failures.items())
            if self._failures == failures or not (self._gate.has_refused or self._lost.survey().coverage.lost):
                break
        return False

    def _lead(self, step: int, *, last: bool = False) -> bool:
        """Start an attempt and commit its result. Returns whether the hosts' common step is on disk afterwards."""
        started = time.monotonic()
        folder = self._options.folder / attempt_name(step, self._run, self._host)
        self._known.add(folder)
        try:
            self._lost.check_side()
            self._prepare_folder()
            with Attempt(folder, self._host, self._disk, self._advanced) as attempt:
                choice = self._choose(attempt, step, last=last)
                step = choice.step
                if last:
                    self._agreed = (self._held(), step)
                    if step <= self._newest_saved():
                        _inform(attempt, step, choice.hosts.values())
                        return True
                    self._lost.check_side(decodes=bool(choice.decoded))
                    self._failures[step] += 1
                attempt.publish("choice", choice.to_json())
                composed, work = self._write_part(attempt, choice)
                attempt.gather("part", work)
                details = self._details(composed, step, last=last)
                self._lost.check_side(decodes=bool(choice.decoded))
                checkpoint = self._store.commit_parts(attempt, step, work, details)
        except HoldfastError as error:
            if self._is_overtaken():
                log.info("step %d is not saved, because the job has resumed: %s", step, error)
                return False
            if not self._made_room(error):
                return self._failed(step, error)
            self._remove(folder.name)
            return self._lead(step, last=last)  # saves a later step if the ranks have overwritten this one
        finally:
            self._page.reading = NO_STEP
            self._remove(folder.name)
        del self._failures[step]
        self._written(step, checkpoint, started=started)
        return True

    def _choose(self, attempt: Attempt, step: int, *, last: bool) -> Choice:
        """Choose the step and the host that provides each slot's share, once the answering hosts cover all slots.

        After a recovery, rank 0 may hold an older step that a rank rebuilt on another host does not have.
        """
        # Only the deadline grows with the state size: a scheduler's grace period does not wait for the newest step.
        start = attempt.waited_s()
        allowance = allowance_s(self._need_client().held_bytes()) * COPY_SHARE
        deadline, older_at = start + allowance + GATHER_S, start + min(NEWEST_S, GATHER_S / 2)
        while True:
            names = attempt.names()
            held = {**attempt.held(names), self._host: self._held()}
            if last:
                choice = self._choose_last(attempt, held, step, accepts_older=attempt.waited_s() > older_at)
                if choice is not None:
                    return choice
            elif steps := [found for found in common(held.values(), self._slots) if found >= self._due.step]:
                # Ranks retain `step` for the saver. An earlier step may be in a spare buffer, which they overwrite.
                step = step if step in steps else steps[0]
                return Choice(step, holders(held, self._slots, step))
            attempt.check(names)
            other = self._begun()
            if other is not None and other.name < attempt.folder.name:
                raise SnapshotIncomplete("another host started an attempt that takes precedence")
            if self._stopping.is_set() and not last:
                raise SnapshotIncomplete("the job is ending")
            if self._is_overtaken() or (not last and not self._page.duty.trains):
                raise SnapshotIncomplete("the job has lost or regained a host")
            if attempt.waited_s() > deadline:
                ranks = [slot for slot in self._slots if not any(step in one.get(slot, ()) for one in held.values())]
                raise PeerLost("no reachable saver has the state of some ranks", step=step, ranks=ranks)
            attempt.pause()

    def _choose_last(
        self, attempt: Attempt, held: Mapping[str, Holdings], step: int, *, accepts_older: bool
    ) -> Choice | None:
        """Choose the newest step, or return None to wait. Parity is consulted only if the hosts lack `step`."""
        steps = common(held.values(), self._slots)
        lost: Holdings = {}
        decoders: list[str] = []
        if max(steps, default=NO_STEP) < step or self._failures[step]:
            if not (accepts_older or self._is_unscheduled):
                return None
            lost, decoders = self._lost.offers(attempt, held)
            steps = common([*held.values(), lost], self._slots)
        if not steps or (steps[-1] < step and not accepts_older):
            return None
        newest = max(steps, key=lambda found: (self._failures[found] < 2, found))
        if newest < steps[-1] and newest <= self._newest_saved():
            newest = steps[-1]
        return choose_last(held, self._slots, newest, lost, decoders)

    def _remove(self, name: str) -> None:
        try:
            self._store.remove_attempt(name)
        except (CheckpointError, OSError) as error:
            log.info("could not remove %s: %s", self._options.folder / name, error)


def _inform(attempt: Attempt, step: int, hosts: Collection[str]) -> None:
    """Notify the followers that their newest common step is saved, so that none waits for a later one."""
    with contextlib.suppress(HoldfastError):
        attempt.publish("choice", Choice(step, {}, last=True).to_json())
        attempt.gather("informed", {*hosts} - {attempt.host})


def _own(chosen: list[tuple[Part, int, int]], shares: Mapping[int, Taken | DecodedShare]) -> Iterator[Part]:
    """Yield the parts that this host writes, backed by its own memory or by parity."""
    for part, start, stop in chosen:
        assert isinstance(part.data, RemoteBytes)
        share = shares[part.data.slot]
        entry = part.data.entry
        plan = written_as(part, start, stop)
        count = stop - start
        is_streamed = isinstance(share, DecodedShare) and not _is_gathered(entry, part)
        stride = GATHERED_BYTES // ITEM_BYTES[entry.dtype] if is_streamed else max(count, 1)
        for low in range(0, max(count, 1), stride):
            high = min(low + stride, count)
            data = partial(_bytes, share, entry, part, start + low, start + high)
            yield Part(plan.name, plan.state, plan.dtype, plan.shape, low, high, data, plan.role)


def _is_gathered(entry: ArenaEntry, part: Part) -> bool:
    """Whether the part is one of several boxes of the entry."""
    return bool(part.selection and entry.selection and part.selection != entry.selection)


def _bytes(share: Taken | DecodedShare, entry: ArenaEntry, part: Part, start: int, stop: int) -> memoryview:
    """Return the part's box, or elements [start, stop) of its tensor."""
    item = ITEM_BYTES[entry.dtype]
    if _is_gathered(entry, part):
        data = share.view(entry)
        return gathered([(tiles_of(entry.selection or ()), lambda: data)], tiles_of(part.selection or ()), item)
    first = entry.start if part.shape == entry.shape else 0  # A replica's own shard is stored as a tensor of its own.
    return share.view(entry, (start - first) * item, (stop - first) * item)
