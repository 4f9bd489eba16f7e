"""Says what a job is waiting for while some of its ranks cannot train, and what happens next. No I/O.

hangs.py covers a job whose ranks all run, and each agent covers the time without a leader. A wait is derived from the
job's state at each heartbeat, so no code that begins one has to report it.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from holdfast.proto.messages.agent import Announce

from ...messages import BEAT_NS, NOTABLE_NS, REMINDER_NS
from ..placement.rank_assignment import RankAssignment
from ..state.actions import Action, Record
from ..state.hosts import HostBook
from ..state.membership import Membership, State

HOSTLESS_NS: Final = 2_000_000_000
"""A wait for a host is reported this early. A spare that is ready has connected by then, even to a new leader."""
NAMES_MAX: Final = 8


@dataclass(frozen=True, slots=True)
class Wait:
    """`text` completes the words "waiting for"."""

    kind: str
    text: str


def _listed(noun: str, items: Iterable[object]) -> str:
    names = [str(item) for item in items]
    more = f" and {len(names) - NAMES_MAX} more" if len(names) > NAMES_MAX else ""
    return f"{noun}{'s' * (len(names) > 1)} {', '.join(names[:NAMES_MAX])}{more}"


class WaitReporter:
    """The wait in progress."""

    def __init__(self, membership: Membership, book: HostBook, assignment: RankAssignment) -> None:
        self._membership = membership
        self._book = book
        self._assignment = assignment
        self._since_ns: int | None = None
        self._checked_ns = 0
        self._announced: dict[str, int] = {}  # kind -> when
        self._seconds = 0.0
        self.text = ""
        """What the job is waiting for, once that is worth reporting."""

    @property
    def stall(self) -> dict[str, object] | None:
        """The wait in the form of `HangDetector.stall`."""
        fields = {"step": self._membership.step, "seconds": self._seconds, "diagnosis": self.text}
        return {**fields, "suspects": [], "links": [], "groups": []} if self.text else None

    def on_tick(self, now_ns: int, outage_began_ns: int) -> list[Action]:
        """`outage_began_ns` belongs to the recovery in progress, which may have had another leader, or is 0."""
        if now_ns - self._checked_ns < BEAT_NS // 2:
            return []
        self._checked_ns = now_ns
        if (wait := self._wait(now_ns)) is None:
            return self._end()
        self._since_ns = now_ns if self._since_ns is None else self._since_ns
        waited_ns = now_ns - min(self._since_ns, outage_began_ns or now_ns)
        is_hostless = wait.kind == "host" and now_ns - self._since_ns >= HOSTLESS_NS
        if not (self.text or is_hostless or waited_ns >= NOTABLE_NS):
            return []
        self._seconds = round(waited_ns / 1e9, 1)
        self.text = f"waiting for {wait.text}"
        if wait.kind in self._announced and now_ns - self._announced[wait.kind] < REMINDER_NS:
            return []
        self._announced[wait.kind] = now_ns
        event = {"event": "wait", "step": self._membership.step, "seconds": self._seconds, "diagnosis": self.text}
        return [Record(event), Announce(f"no training for {self._seconds:.0f} s: {self.text}")]

    def _end(self) -> list[Action]:
        was_reported = bool(self.text)
        self.text = ""
        self._since_ns = None
        self._announced.clear()
        return [Record({"event": "wait_ended", "seconds": self._seconds})] if was_reported else []

    def _wait(self, now_ns: int) -> Wait | None:
        book = self._book
        if deadlines := self._assignment.deadlines():
            return self._for_host(now_ns, deadlines)
        silent = {index for index, host in book.live().items() if now_ns - host.heard_ns > HOSTLESS_NS}
        if silent and len(book.all) > 1 and (needed := silent & {*self._assignment.holders().values()}):
            hosts = _listed("host", (book.all[index].name for index in sorted(needed)))
            then = f"a host counts as lost after {book.lease_ns / 1e9:g} s of silence (--host-lease)"
            return Wait("silence", f"an answer from {hosts}; {then}")
        return self._for_generation() if self._membership.state is State.FORMING else None

    def _for_host(self, now_ns: int, deadlines: list[tuple[int, int]]) -> Wait:
        last = self._book.last_lost
        loss = f" (host {last.name} was lost: {last.lost})" if last is not None else ""
        if limit := self._assignment.memory_limit():
            loss += f"; the job cannot shrink, because {limit}"
        ranks = _listed("rank", sorted(rank for rank, _ in deadlines))
        left_s = max(0, min(until for _, until in deadlines) - now_ns) / 1e9
        return Wait(
            "host", f"a host for {ranks}{loss}; unless one joins, the job stops in {left_s:.0f} s (--host-wait)"
        )

    def _for_generation(self) -> Wait | None:
        membership = self._membership
        excused = {*membership.joins, *membership.finished(), *self._assignment.absent()}
        late = [rank for rank, record in membership.ranks.items() if rank not in excused and not record.ended]
        if unstarted := [rank for rank in late if not membership.ranks[rank].alive]:
            then = "it starts once the old one has exited, its device has passed any check and imports are loaded"
            return Wait("process", f"a process for {_listed('rank', unstarted)}; {then}")
        if late:
            then = "a rank that makes no progress is replaced (--lease-start, --lease-user)"
            return Wait("ranks", f"{_listed('rank', late)} to reach the training loop; {then}")
        if unfit := [host.name for host in self._book.live().values() if host.unfit]:
            return Wait("process", f"host {unfit[0]} to leave; its ranks then move to another host")
        if membership.joins and self._assignment.leaving:
            return Wait("state", "the parity of the last step, before a host hands over its ranks")
        if membership.joins:
            then = "the job resumes or stops within three host leases (--host-lease)"
            return Wait("state", f"a host that may hold the newest state; {then}")
        return None
