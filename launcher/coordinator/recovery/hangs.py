"""The detector of job-wide progress, for `Trainer` and `protect()` on any number of hosts. No I/O.

    no rank makes progress ─▶ a stall: diagnose and report it
      and no rank is working, for longer than its limit ─▶ a hang ─┬─ the first time ─▶ replace the cause, or reconnect
                                                                   └─ at the same place again ─▶ stop the job

Each agent assesses its own ranks (agent/ranks/failure_detector.py), but only the coordinator knows whether the rank
that they wait for is still working. Invariants:

* Nothing is decided without a recent report on every rank. A silent host is a matter for its lease.
* Nothing here has to survive the coordinator: a successor gets the same reports, and may need one more restart.
"""

from collections.abc import Callable, Collection
from dataclasses import replace
from typing import Final

from holdfast.proto import exit_codes
from holdfast.proto.messages.agent import Announce, StopJob
from holdfast.proto.messages.stalls import GPU_HUNG, JOB_HUNG, CheckDevice, KillRank, RankStall, Stalls

from ..placement.rank_assignment import RankAssignment
from ..state.actions import Action, Record
from ..state.hosts import HostBook
from ..state.membership import Membership, State
from .diagnosis import HangDiagnosis, diagnose, is_mismatched

CHECK_NS: Final = 500_000_000
RECENT_NS: Final = 3_000_000_000
CONFIRM_NS: Final = 1_000_000_000
"""A hang is confirmed by reports that arrive this long after it was first seen. Earlier ones may have been queued."""
HANGS_MAX: Final = 3
"""The job stops at this many hangs without a new step, even if the script is not to blame."""
Begin = Callable[[int, str, dict[str, object]], list[Action]]
"""Begins the next generation, given the time, the reason and the cause."""


def is_hung(stalls: Collection[RankStall]) -> bool:
    """Whether none of a job's ranks will continue."""
    if all(stall.blocked for stall in stalls) and is_mismatched(stalls):
        return True
    return all(stall.overdue for stall in stalls) and not _is_within_timeout(stalls)


def _is_within_timeout(stalls: Collection[RankStall]) -> bool:
    """Whether the script's timeout gives a rank more time to arrive. None will arrive if all wait for each other."""
    waiting = [stall for stall in stalls if stall.activity == "waiting" or stall.starting]
    may_arrive = any(stall.activity != "waiting" for stall in stalls)
    return may_arrive and any(stall.within_timeout for stall in waiting or stalls)


def suspected_gpus(stalls: Collection[RankStall]) -> list[RankStall]:
    """The ranks whose stalled GPUs may be hung. One that is ahead of another, or inside a collective, only waits."""
    if is_mismatched(stalls) or any(stall.activity != "waiting" for stall in stalls):
        return []
    stalled = [stall for stall in stalls if stall.gpu_stalled]
    first = min((stall.step for stall in stalled if not stall.holds_gil), default=0)
    behind = [stall for stall in stalled if stall.holds_gil or stall.step == first]
    return [stall for stall in behind if not _is_in_collective(stall)] or behind


def _is_in_collective(stall: RankStall) -> bool:
    return not stall.holds_gil and any(call.running and not call.done for call in stall.whereabouts.collectives)


class HangDetector:
    """The agents' newest reports, the stall in progress, and the hangs since the last new step."""

    def __init__(self, membership: Membership, book: HostBook, assignment: RankAssignment) -> None:
        self._membership = membership
        self._book = book
        self._assignment = assignment
        self._reports: dict[int, tuple[int, Stalls]] = {}  # host -> time of arrival, report
        self._generation = membership.generation
        self._due_ns = 0
        self._suspected_ns: int | None = None
        self._stall: dict[str, object] | None = None
        self._furthest = (0, 0)  # the trainer and the step of the hangs in `_places`
        self._places: dict[int, tuple[str, str] | None] = {}  # generation -> where it hung, if the script may be why

    @property
    def stall(self) -> dict[str, object] | None:
        """The diagnosis of the stall in progress, as plain values."""
        return self._stall if self._generation == self._membership.generation else None

    def on_stalls(self, now_ns: int, host: int, report: Stalls, begin: Begin) -> list[Action]:
        """Record an agent's report, and act on the reports of all hosts."""
        if self._generation != self._membership.generation:
            self._generation = self._membership.generation
            self._reports = {}
            self._stall = self._suspected_ns = None
        self._reports[host] = now_ns, report
        if not report.ranks:
            del self._reports[host]
        if now_ns < self._due_ns and self._reports:
            return []
        self._due_ns = now_ns + CHECK_NS
        return [*self._check_newcomers(now_ns), *self._check_job(now_ns, begin)]

    def forget(self) -> None:
        """Do not count the hangs so far, because their likely cause has been removed."""
        self._places = {}

    def _check_newcomers(self, now_ns: int) -> list[Action]:
        """Judge the setups of ranks that the job trains without. They can only wait for each other."""
        membership = self._membership
        if membership.state is not State.RUNNING:
            return []
        recent = [report for heard_ns, report in self._reports.values() if now_ns - heard_ns <= RECENT_NS]
        starting = [stall for report in recent for stall in report.ranks if stall.starting]
        stalls = [stall for stall in starting if membership.members.get(stall.rank) != stall.incarnation]
        return [self._kill_in_setup(stalls)] if stalls and is_hung(stalls) else []

    def _check_job(self, now_ns: int, begin: Begin) -> list[Action]:
        stalls, oldest_ns = self._all_ranks()
        if not stalls:
            return self._end_stall()
        if not is_hung(stalls) or now_ns - oldest_ns > RECENT_NS:
            self._suspected_ns = None
        elif self._suspected_ns is None:
            self._suspected_ns = now_ns
        elif oldest_ns >= self._suspected_ns + CONFIRM_NS:
            return self._on_hang(now_ns, stalls, begin)
        if any(stall.starting for stall in stalls):  # Its agent logs a slow setup.
            return []
        if self._stall is None and not any(one.notable for one in stalls):
            return []
        is_new = self._stall is None
        diagnosis, fields = self._diagnose(stalls)
        line = f"no progress for {fields['seconds']:.0f} s: {diagnosis.text}"
        return [Record({"event": "stall", **fields}), Announce(line)] if is_new else []

    def _all_ranks(self) -> tuple[list[RankStall], int]:
        """The reports on all ranks that the job needs, and when the oldest arrived. Empty if one makes progress."""
        membership = self._membership
        running = membership.state is State.RUNNING
        ranks = membership.members.keys() if running else membership.ranks.keys() - set(self._assignment.absent())
        needed = {rank for rank in ranks if not membership.ranks[rank].ended}
        found = {
            one.rank: (heard_ns, one)
            for heard_ns, report in self._reports.values()
            for one in report.ranks
            if one.rank in needed and one.incarnation == membership.ranks[one.rank].incarnation
        }
        if found.keys() != needed or needed <= membership.joins.keys() | membership.finished():
            return [], 0
        stalls = [_as_joined(one) if rank in membership.joins else one for rank, (_, one) in sorted(found.items())]
        return stalls, min(heard_ns for heard_ns, _ in found.values())

    def _diagnose(self, stalls: list[RankStall]) -> tuple[HangDiagnosis, dict[str, object]]:
        names = {
            one.rank: self._book.all[host].name for host, (_, report) in self._reports.items() for one in report.ranks
        }
        diagnosis = diagnose(stalls, names)
        seconds = round(min(one.silent_ns for one in stalls) / 1e9, 1)
        self._stall = {"step": min(one.step for one in stalls), "seconds": seconds, **diagnosis.fields()}
        return diagnosis, self._stall

    def _end_stall(self) -> list[Action]:
        stall = self._stall
        self._stall = self._suspected_ns = None
        if stall is None:
            return []
        event = {"event": "stall_ended", "step": stall["step"], "seconds": stall["seconds"]}
        if self._generation in self._places:  # It did not end by itself, and the recovery has its own line.
            return [Record(event)]
        return [Record(event), Announce(f"the job makes progress again after {stall['seconds']:.0f} s")]

    def _on_hang(self, now_ns: int, stalls: list[RankStall], begin: Begin) -> list[Action]:
        self._suspected_ns = now_ns + RECENT_NS  # An order that was lost with its stream is sent again.
        if starting := [stall for stall in stalls if stall.starting]:  # The agent counts the repetitions.
            return [self._kill_in_setup(starting)]
        diagnosis, fields = self._diagnose(stalls)
        record = Record({"event": "hang", **fields})
        if suspects := suspected_gpus(stalls):
            return [record, *self._on_gpu_hang(now_ns, stalls, suspects, begin)]
        if stop := self._count(stalls, diagnosis.text, None if diagnosis.links else diagnosis.place):
            return [record, stop]
        line = f"the job has hung for {fields['seconds']:.0f} s: "
        if culprits := self._culprits(diagnosis, stalls):  # Their agents print their stacks.
            kills = [self._kill(one, f"hung at {one.whereabouts.line}", "no rank is working") for one in culprits]
            return [record, Announce(line + diagnosis.text), *kills]
        return [record, Announce(line + diagnosis.with_stack()), *_restart(now_ns, stalls, diagnosis.text, begin)]

    def _on_gpu_hang(
        self, now_ns: int, stalls: list[RankStall], suspects: list[RankStall], begin: Begin
    ) -> list[Action]:
        """An agent checks the device of a rank that it kills for this reason, and counts the repetitions."""
        ranks = ", ".join(str(stall.rank) for stall in suspects[:8]) + (", ..." if suspects[8:] else "")
        tie = f"the GPUs of ranks {ranks} have stalled, and any of them or a link may be the cause"
        if not suspects[1:] or not self._membership.policy.coordinated:
            evidence = tie if suspects[1:] else "no rank makes progress, and its GPU is furthest behind"
            return [self._kill(stall, GPU_HUNG, evidence, "--lease-device") for stall in suspects]
        if stop := self._count(stalls, tie, None):
            return [stop]
        records = self._membership.ranks
        stalled = [stall for stall in stalls if stall.gpu_stalled]
        checks = [CheckDevice(records[stall.rank].host, stall.rank, stall.incarnation) for stall in stalled]
        line = f"{GPU_HUNG}: {tie}, so each is checked (raise --lease-device to wait longer)"
        return [Announce(line), *checks, *_restart(now_ns, stalls, tie, begin)]

    def _count(self, stalls: list[RankStall], text: str, place: tuple[str, str] | None) -> StopJob | None:
        """Record a hang, with its `place` if the script may be why. Returns the order to stop if no recovery helps."""
        step = min(stall.step for stall in stalls)
        if (self._membership.trainer, step) > self._furthest:
            self._furthest = self._membership.trainer, step
            self._places = {}
        self._places[self._generation] = place
        if place is not None and list(self._places.values()).count(place) > 1:
            why = f"the job hung again at the same place after step {step}, which points to a bug in the script"
            return StopJob(exit_codes.FAILED, f"{why}: {text}")
        if len(self._places) >= HANGS_MAX:
            why = f"the job hung {len(self._places)} times after step {step}"
            return StopJob(exit_codes.FAILED, f"{why}: {text}", interrupted=place is None)
        return None

    def _culprits(self, diagnosis: HangDiagnosis, stalls: list[RankStall]) -> list[RankStall]:
        """The ranks to replace. Without any, a Trainer's ranks reconnect and a script's ranks all restart."""
        first = diagnosis.groups[0][0]
        if first.activity != "waiting":
            return [first]
        if self._membership.policy.coordinated:
            return []
        # A Trainer's rank would repeat its odd call in the next generation, and nothing interrupts torch's waits.
        odd = {one.rank for one in diagnosis.odd} - self._membership.joins.keys()
        return [one for one in stalls if one.rank in odd or not one.whereabouts.interruptible]

    def _kill_in_setup(self, starting: list[RankStall]) -> KillRank:
        evidence = "no rank makes progress in the setup"
        if len(starting) > 1:
            evidence += f", and any of the {len(starting)} ranks that are in it may be the cause"
        return self._kill(starting[0], "hung in starting", evidence, "--lease-start")

    def _kill(self, stall: RankStall, what: str, evidence: str, option: str = "--lease-user") -> KillRank:
        host = self._membership.ranks[stall.rank].host
        reason = f"{what} for {stall.silent_ns / 1e9:.1f} s"
        return KillRank(host, stall.rank, stall.incarnation, reason, evidence, option)


def _restart(now_ns: int, stalls: list[RankStall], text: str, begin: Begin) -> list[Action]:
    reason = JOB_HUNG + text
    progress_ns = now_ns - min(stall.silent_ns for stall in stalls)
    cause: dict[str, object] = {"rank": None, "reason": reason, "detected_ns": now_ns, "last_progress_ns": progress_ns}
    return begin(now_ns, reason, cause)


def _as_joined(stall: RankStall) -> RankStall:
    """A rank that has joined the next generation waits for those that have not."""
    where = replace(stall.whereabouts, interruptible=True)
    return replace(stall, activity="waiting", blocked=True, overdue=True, starting=False, whereabouts=where)
