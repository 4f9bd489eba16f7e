"""The saver of a job of several hosts: one on each, and all write one checkpoint together, into a folder they share.

    who leads     due ──▶ rank 0 says which step all ranks leave untouched ──▶ begins an attempt (attempt.py)
    every host    tells which steps it has
    who leads     chooses the step, and on which host each rank's share is copied
    every host    copy ▸ describe ──▶ compose ▸ assign: the same on all (parts.py) ──▶ writes its part
    who leads     merge ▸ MANIFEST ▸ COMMIT ▸ rename ▸ latest ▸ prune

The host whose memory has rank 0's state leads: rank 0 reads from its page what is due, and from no other. The others
need not know who that is: they look for an attempt that somebody has begun, and take part in it until it is over. Who
is about to begin one looks first, too; of two that begin at the same moment one gives way. (After a recovery there may
be a copy of rank 0's state on another host.) At the end of the job the last checkpoint is written in the same way, and
the others wait for it; a host that ends alone leads that one itself.
The loop, and what a failure costs, are service.py's. Invariants:

* a checkpoint gets its name by one rename, after every host that was chosen said that its part is durable;
* an attempt that fails for whatever reason leaves no folder, or one that who leads next removes.
"""

from __future__ import annotations

import logging
import os
import threading
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any, Final

from holdfast.proto.errors import HoldfastError, PeerLost, SnapshotIncomplete
from holdfast.proto.ids import NO_STEP

from ..dtypes import ITEM_BYTES
from ..memory.client import HalfInfo, SmpClient
from ..memory.deadlines import allowance_s
from ..memory.table import ArenaEntry
from ..universal.disk import Disk, explained
from ..universal.errors import CheckpointError
from ..universal.model import Checkpoint
from ..universal.open import open_checkpoint
from ..universal.retention import remove_hidden
from ..universal.write.save import Part, save_universal
from ..universal.write.writer import Assembled, WriteOptions, Writer
from .attempt import POLL_S, SILENT_S, Attempt, attempt_name, begun
from .compose import Composed, compose
from .parts import Work, assign, merge, renamed, written_as
from .service import Options, Saver, interrupted
from .share_description import Description, RemoteBytes, describe
from .shared_page import SaverPage
from .snapshot_copy import Taken, free, take
from .step_selection import Holdings, committed_steps, common, holders, holdings, name_of, next_due

log = logging.getLogger("holdfast.saver")

LOOK_S: Final = 0.5
"""Between two looks for an attempt that another host has begun."""
GATHER_S: Final = 15.0
"""Longest that an attempt waits for hosts that have what is missing: one is replaced, or has not stopped yet."""
FOLLOW_S: Final = 1.0
"""A host that ends waits so long for one that leads, then does so itself: it may be the only one that was stopped."""
AGAIN_S: Final = 3.0
"""And so long for another attempt, when one has ended that was not for what this host has."""
NEWEST_S: Final = 2.0
"""The last checkpoint waits so long for hosts that still copy the newest step, before it takes an older one."""
COPY_SHARE: Final = 0.05
"""Part of the allowance for a host's snapshots that is added to both: one half, copied into memory that exists."""


class MultiHostSaver(Saver):
    """See the module's docstring. One thread, one that beats, and one more during an attempt."""

    def __init__(
        self,
        connect: Callable[[], SmpClient],
        page: SaverPage,
        options: Options,
        tell: Callable[[dict[str, Any]], None],
        disk: Disk | None = None,
        *,
        run: str,
        host: str,
    ) -> None:
        """`run`: what the savers of this run of the job have in common, and no others."""
        super().__init__(connect, page, options, tell, disk)
        self._run = run
        self._host = f"{host}.{os.urandom(4).hex()}"  # a saver that was started again is another one
        self._leads = False
        self._known: set[Path] = set()
        """Attempts that this host has begun, or has taken part in."""
        self._look_at = 0.0

    def _clear_leftovers(self) -> None:
        """Who leads does that: here another host may be writing."""

    def _turn(self, halves: tuple[HalfInfo, ...]) -> bool:
        leads = self._leading(holdings(self._under(halves)))
        self._page.due = self._next if leads else NO_STEP
        due = leads and self._page.reserved >= self._next
        if not due and time.monotonic() < self._look_at:
            return False
        self._look_at = time.monotonic() + LOOK_S
        other = self._begun()
        if other is not None:
            self._join(other)
        elif due:
            self._lead(self._page.reserved)
        return due or other is not None

    def _last(self) -> bool:
        """The newest state that some host has whole of every rank."""
        self._page.due = NO_STEP
        try:
            held = self._held()
        except PeerLost as error:
            log.warning("no last checkpoint: %s", error)
            return False
        leads = self._leading(held)
        steps = sorted(step for slot in self._slots for step in held.get(slot, ()))
        wanted, until = max(steps, default=0), time.monotonic() + FOLLOW_S
        may_lead = True
        while wanted > max(self._newest_saved(), 0):
            other = self._begun()
            if other is not None:
                since, before = time.monotonic(), committed_steps(self._options.folder)
                wanted, until = self._join(other) or wanted, time.monotonic() + AGAIN_S
                # Where one has waited in vain for a host that is lost, each of the others would, in turn.
                may_lead = time.monotonic() - since < SILENT_S or committed_steps(self._options.folder) != before
            elif leads or (may_lead and time.monotonic() > until):
                saved = self._lead(max(held[0]) if leads else wanted, last=True)
                if saved or self._begun() is None:  # else it gave way
                    return saved
            elif time.monotonic() > until:
                newest = self._newest_saved()
                log.warning("no host leads a last checkpoint after step %d", newest)
                return newest >= steps[0]
            else:
                threading.Event().wait(POLL_S)
        return True

    def _held(self) -> Holdings:
        """What this host has whole, of the newest partition."""
        return holdings(self._under(self._need_client().list()))

    def _leading(self, held: Holdings) -> bool:
        """Whether this host leads. When it begins to, it removes what others left, and sees what is saved."""
        if 0 in held and not self._leads:
            # A host that lives still loses its attempt by this, and nothing else.
            for path in interrupted(self._options.folder):
                self._remove(path)
            self._saved = self._newest_saved()
            self._next = next_due(self._saved, self._options.every)
            log.info("leads: step %d is saved, %d is next", self._saved, self._next)
        self._leads = 0 in held
        return self._leads

    def _begun(self) -> Path | None:
        """An attempt of another host, in which this one has not taken part."""
        return next((path for path in begun(self._options.folder, self._run) if path not in self._known), None)

    # ---- every host -----------------------------------------------------------------------------------

    def _join(self, folder: Path) -> int:
        """Take part in an attempt until it is over. Its step, if it is for the last checkpoint of the job; else 0."""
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
                    self._write_part(attempt, step, hosts)
                attempt.gather("end", [leader])  # which nobody tells: the folder goes, or who leads is lost
        except HoldfastError as error:
            log.info("%s: %s", folder.name, error)
        return last

    def _write_part(self, attempt: Attempt, step: int, hosts: dict[int, str]) -> tuple[Composed, Work, float]:
        """Copy the shares that this host is to copy, and write its part. What all write; when all had copied."""
        client = self._need_client()
        taken = take(
            client, step, self._under(client.list()), [slot for slot, host in hosts.items() if host == self._host]
        )
        try:
            attempt.tell("shares", [describe(one) for one in taken])
            chosen = sorted(set(hosts.values()))
            attempt.gather("shares", chosen)
            copied = time.monotonic()
            self._page.due = NO_STEP
            shares = [Description.of(value) for host in chosen for value in attempt.read(host, "shares")]
            composed = compose(shares, job=self._options.job, time_s=time.time())
            work = assign(composed.parts, hosts)
            if self._host in work:
                own = list(_own(attempt, work[self._host], {one.slot: one for one in taken}))
                options = WriteOptions(id=attempt.id)
                save_universal(attempt.folder / f"{self._host}.part", own, options=options, disk=self._disk)
            return composed, work, copied
        finally:
            free(taken)

    # ---- who leads ------------------------------------------------------------------------------------

    def _lead(self, step: int, *, last: bool = False) -> bool:
        """Begin an attempt, and commit what comes of it. Whether what all hosts have is on disk then."""
        started = time.monotonic()
        folder = self._options.folder / attempt_name(step, self._run, self._host)
        self._known.add(folder)
        self._prepare_folder()
        try:
            with Attempt(folder, self._host, self._disk) as attempt:
                step, hosts = self._choose(attempt, step, last=last)
                if last and step <= self._newest_saved():
                    return True
                attempt.tell("choice", {"step": step, "hosts": list(hosts.items()), "last": last})
                composed, work, copied = self._write_part(attempt, step, hosts)
                checkpoint = self._commit(attempt, composed, work, step, last=last)
        except HoldfastError as error:
            if not self._made_room(error):
                return self._failed(step, error)
            self._remove(folder)
            return self._lead(step, last=last)  # of a later step, if the ranks have overwritten this one
        finally:
            self._remove(folder)
        self._written(step, checkpoint, started=started, copied=copied)
        return True

    def _choose(self, attempt: Attempt, step: int, *, last: bool) -> tuple[int, dict[int, str]]:
        """The step to save, and on which host each slot's share is copied, as soon as those that answer have all.

        After a recovery rank 0 may hold an older one, which a rank that was rebuilt elsewhere has not.
        """
        # Only the deadline grows with the state: a scheduler's grace period does not wait for the newest step.
        start, allowance = time.monotonic(), allowance_s(self._need_client().held_bytes()) * COPY_SHARE
        deadline, older_at = start + allowance + GATHER_S, start + min(NEWEST_S, GATHER_S / 2)
        while True:
            names = attempt.names()
            held = {**attempt.held(names), self._host: self._held()}
            steps = [one for one in common(held.values(), self._slots) if last or one >= self._next]
            if steps and (not last or steps[-1] >= step or time.monotonic() > older_at):
                # Ranks keep `step` for the saver; an earlier one may be in a spare buffer, which they overwrite.
                step = steps[-1] if last else step if step in steps else steps[0]
                return step, holders(held, self._slots, step)
            attempt.check(names)
            other = self._begun()
            if other is not None and other.name < attempt.folder.name:
                raise SnapshotIncomplete("another host has begun, too, and goes on")
            if self._stopping.is_set() and not last:
                raise SnapshotIncomplete("the job ends")
            if time.monotonic() > deadline:
                ranks = [slot for slot in self._slots if not any(step in one.get(slot, ()) for one in held.values())]
                raise PeerLost("no saver that answers has the state of some ranks", step=step, ranks=ranks)
            attempt.pause()

    def _commit(self, attempt: Attempt, composed: Composed, work: Work, step: int, *, last: bool) -> Checkpoint:
        """One checkpoint from the parts of all: their files are moved, not copied."""
        attempt.gather("part", work)
        parts = {host: open_checkpoint(attempt.folder / f"{host}.part") for host in work}
        names = renamed(parts)
        layout = merge(work, parts, names)
        folder = attempt.folder / "checkpoint"
        with explained(folder, "putting the parts of a checkpoint together"):
            self._disk.mkdir(folder)
            for (host, path), name in names.items():
                self._disk.mkdir((folder / name).parent)
                self._disk.rename(parts[host].root / path, folder / name)
        facts = {name: parts[host].files[path] for (host, path), name in names.items()}
        details = composed.rated(self._metric(composed, step, last=last))
        with Writer(self._options.folder / name_of(step), disk=self._disk) as writer:
            writer.take_over(Assembled(folder, attempt.id, layout, facts, self._disk))
            return writer.commit(details)

    def _remove(self, folder: Path) -> None:
        try:
            remove_hidden(folder, self._disk)
        except (CheckpointError, OSError) as error:
            log.info("left %s: %s", folder, error)


def _own(attempt: Attempt, chosen: list[tuple[Part, int, int]], taken: dict[int, Taken]) -> Iterator[Part]:
    """What this host writes, from its memory."""
    for part, start, stop in chosen:
        assert isinstance(part.data, RemoteBytes)
        data = partial(_bytes, attempt, taken[part.data.slot], part.data.entry, start, stop)
        plan = written_as(part, start, stop)
        yield Part(plan.name, plan.state, plan.dtype, plan.shape, 0, stop - start, data, plan.role)


def _bytes(attempt: Attempt, share: Taken, entry: ArenaEntry, start: int, stop: int) -> memoryview:
    """Elements [start, stop) of the tensor that the entry is of. Raises once nobody waits for this host's part."""
    attempt.wanted()
    item = ITEM_BYTES[entry.dtype]
    return share.view(entry)[(start - entry.start) * item : (stop - entry.start) * item]
