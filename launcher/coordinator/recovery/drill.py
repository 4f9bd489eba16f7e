"""The progress and the verdict of `holdfast run --drill`. The ranks record and compare (runtime/base/drill/). No I/O.

    Form(pass 1) ─▶ all ranks report ─▶ all are replaced ─▶ Form(pass 2) ─▶ all report ─┬─ passed: they continue
                                               ▲                                        ├─ failed: exit code 2
                                               └────────── once more, as pass 3 ────────┴─ repeat

Any other new generation starts the drill again. Nothing here survives the coordinator: a successor lets the ranks
continue, and says that the drill was abandoned.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from holdfast.proto import exit_codes
from holdfast.proto.messages.agent import Announce, RankExited, StopJob
from holdfast.proto.messages.drill import GUIDE, WARM_UP_UPDATES, DrillReport
from holdfast.proto.messages.rank import DrillOrder

from ..state.actions import Action, Record
from ..state.membership import Membership

DRILL: Final = "drill"
"""The reason for the generations that it begins."""
NAMES_SHOWN: Final = 6
ATTEMPTS: Final = 3
"""How often the new processes may resume from another step than the drill's before it fails."""
SCRIPT_REMEDY: Final = (
    "Pass modules, optimizers, schedulers, random generators and objects with a state_dict() to protect(), or to the "
    "framework's entry point. Keep numbers, tensors and lists in run.memory, and read data with run.batches()"
)
TRAINER_REMEDY: Final = "Keep the loop's values in trainer.memory, and pass objects with a state_dict() in state="
NO_CAUSE: Final = (
    "None of the script's variables explains it. Look for state in a library, in a loader's workers or in a file, and "
    "for a setup that depends on the time or on a generator without a seed"
)
RESTART_REMEDY: Final = (
    "A new process runs the script from the top, and enters the loop in the middle: make that code work a second time, "
    "or skip it if HOLDFAST_INCARNATION is not 0"
)


class Drill:
    """The drill of one job."""

    def __init__(self, membership: Membership) -> None:
        self._membership = membership
        self.wanted = False
        """Whether a verdict is still to come."""
        self.failed = False
        self.flawless = False
        """Whether it has passed with everything equal, and nothing lost."""
        self._first_step: int | None = None
        self._last_step = 0
        self._pass = 0
        self._reports: dict[int, DrillReport] = {}
        self._expected: tuple[int, dict[int, int]] | None = None  # while ranks are replaced: the step, and their hosts
        self._missed = 0
        self._replaced_ns = 0
        self._recovery_s = 0.0
        self._abandoned = False

    def on_formed(self, step: int) -> int:
        """Return the pass of a generation that resumes from `step`, or 0 if it only trains."""
        if self._first_step is None:
            self._first_step = step
        repeats = self._expected == (step, self._hosts())
        self._missed += self._expected is not None and not repeats
        self._pass = self._pass + 1 if repeats else int(self.wanted)
        self._expected = None
        self._reports = {}
        return self._pass

    def on_resumed(self, committed_ns: int) -> None:
        """A rank has committed the first step of its generation."""
        if self._replaced_ns:
            self._recovery_s = (committed_ns - self._replaced_ns) / 1e9
            self._replaced_ns = 0

    def on_report(self, now_ns: int, rank: int, report: DrillReport) -> tuple[list[Action], bool]:
        """Return the actions, and whether all ranks must be replaced now."""
        membership = self._membership
        if self.failed or not membership.is_running(report.generation):
            return [], False
        if not self.wanted:
            return [DrillOrder(report.generation, proceed=True, ranks=(rank,)), *self._abandon()], False
        self._reports[rank] = report
        self._last_step = max(self._last_step, report.last_step)
        if self._reports.keys() < membership.members.keys():
            return [], False
        outcomes = {report.outcome for report in self._reports.values()}
        order = DrillOrder(report.generation, proceed=outcomes == {"passed"}, ranks=tuple(membership.members))
        if "failed" in outcomes:
            return [order, *self._fail(failure(self._reports, trainer=membership.policy.owns_step))], False
        if self._missed >= ATTEMPTS:
            return [order, *self._fail("the job cannot resume from its newest snapshot; see the warnings above")], False
        if "repeat" in outcomes:
            self._expected = report.base_step, self._hosts()
            self._replaced_ns = now_ns
            return [order], True
        return [*self._succeed(), order], False

    def on_exited(self, exited: RankExited) -> list[Action]:
        """Fail if one of the drill's new processes has ended by itself, since the first one got through that code."""
        replaced = self._expected is not None or (self._pass > 1 and bool(self._membership.members))
        if not self.wanted or not replaced:
            return []
        if exited.from_outside:
            self._expected = None
            self._pass = 0
            return []
        what = exited.raised or exited.reason or "exit 0"
        return self._fail(f"the new process of rank {exited.rank} ended with {what.rstrip('.')}. {RESTART_REMEDY}")

    def on_done(self) -> list[Action]:
        """Every rank has finished."""
        why = f"the drill did not run: training ended too early, and needs more than {WARM_UP_UPDATES + 3} updates"
        return [Record({"event": "drill", "outcome": "skipped"}), Announce(why)] if self.wanted else []

    def _hosts(self) -> dict[int, int]:
        return {rank: self._membership.ranks[rank].host for rank in self._membership.members}

    def _abandon(self) -> list[Action]:
        if self._abandoned:
            return []
        self._abandoned = True
        line = "the drill was abandoned, because its coordinator was lost; training continues"
        return [Record({"event": "drill", "outcome": "abandoned"}), Announce(line)]

    def _fail(self, reason: str) -> list[Action]:
        self.wanted = False
        self.failed = True
        event: dict[str, object] = {"event": "drill", "outcome": "failed", "reason": reason}
        # A job that has resumed keeps its steps: the checkpoint that it came from has no more state than a new one.
        discarded = 0 if self._first_step else self._last_step
        line = f"drill failed: {reason.rstrip('.')} (see {GUIDE})"
        return [Record(event), StopJob(exit_codes.USAGE, line, discarded_steps=discarded)]

    def _succeed(self) -> list[Action]:
        self.wanted = False
        reports = [report for _, report in sorted(self._reports.items())]
        unrepeatable = _united(report.unrepeatable for report in reports)
        equal = [part for part in _united(report.equal for report in reports) if part not in unrepeatable]
        lost = _united(report.lost for report in reports)
        self.flawless = not (lost or unrepeatable)
        first = reports[0].base_step + 1
        last = reports[0].last_step
        line = f"drill passed: a recovery took {self._recovery_s:.1f} s; steps {first} to {last} were repeated"
        line += f"; equal: {', '.join(equal)}"
        if unrepeatable:
            line += f"; not deterministic, so not compared: {', '.join(unrepeatable)}"
        if lost:
            line += f"; lost, so protect any that later steps depend on: {_listed(lost)}"
        event: dict[str, object] = {"event": "drill", "outcome": "passed", "steps": [first, last], "equal": equal}
        event |= {"unrepeatable": unrepeatable, "lost": lost, "recovery_ms": round(self._recovery_s * 1e3, 3)}
        return [Record(event), Announce(line)]


def failure(reports: Mapping[int, DrillReport], *, trainer: bool) -> str:
    """Explain a failed drill. The rank that has lost a variable need not be the only one whose steps differ."""
    failed = [(rank, report) for rank, report in sorted(reports.items()) if report.outcome == "failed"]
    rank, report = min(failed, key=lambda pair: not pair[1].lost)
    lost = _united(other.lost for _, other in failed)
    if not lost:
        return f"on rank {rank}, {report.difference}. {NO_CAUSE}"
    effect = f", and {report.difference}" if report.difference else ""
    return f"a restart of rank {rank} lost {_listed(lost)}{effect}. {TRAINER_REMEDY if trainer else SCRIPT_REMEDY}"


def _united(lists: Iterable[Sequence[str]]) -> list[str]:
    return list(dict.fromkeys(name for names in lists for name in names))


def _listed(names: Sequence[str]) -> str:
    more = f" and {len(names) - NAMES_SHOWN} more" if len(names) > NAMES_SHOWN else ""
    return ", ".join(names[:NAMES_SHOWN]) + more
