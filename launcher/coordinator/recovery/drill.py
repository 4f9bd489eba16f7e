"""The progress and the verdict of `holdfast run --drill`. The ranks record and compare (heuristics/drill/). No I/O.

    Form(pass 1) ─▶ all report ─▶ all are replaced ─▶ Form(pass 2) ─▶ all report ─┬─ passed: the job starts over
                                         ▲                                        ├─ failed: exit code 2
                                         └────────── once more, as pass 3 ────────┴─ repeat

Any other new generation begins with pass 1 again. Invariant: a change of `state` is published before the orders that
rest on it, so the agents act on it first, and a new leader continues the drill.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final

from holdfast.proto import exit_codes
from holdfast.proto.ids import NO_STEP
from holdfast.proto.messages.agent import Announce, RankExited, StopJob
from holdfast.proto.messages.drill import GUIDE, WARM_UP_UPDATES, DrillPhase, DrillReport, DrillState, listed
from holdfast.proto.messages.rank import DrillOrder
from holdfast.proto.trace import users_names

from ..state.actions import Action, Record
from ..state.membership import Membership

DRILL: Final = "drill"
"""The reason for the generations that it begins."""
ATTEMPTS: Final = 3
"""How often the new processes may resume from another step than the drill's before it fails."""
NAMES_KEPT: Final = 64
REMEDIES: Final = {
    "loop": "Pass modules, optimizers, schedulers, random generators and objects with a state_dict() to protect(). "
    "Keep numbers, tensors and lists in run.memory, and read data with run.batches()",
    "framework": "Keep such state in an attribute of your callback, trainer or model",
    "trainer": "Keep the loop's values in trainer.memory, and pass objects with a state_dict() in state=",
}
NO_CAUSE: Final = (
    "None of the script's variables explains it. Look for state in a library, in a loader's workers or in a file, and "
    "for a setup that depends on the time or on a generator without a seed"
)
RESTART_REMEDY: Final = (
    "A new process runs the script from the top, and enters the loop in the middle: make that code work a second time, "
    "or skip it if HOLDFAST_INCARNATION is not 0"
)


@dataclass(frozen=True, slots=True)
class Decision:
    """What follows from the ranks' reports."""

    actions: Sequence[Action]
    replaces_ranks: bool = False


class Drill:
    """The drill of one job."""

    def __init__(self, membership: Membership) -> None:
        self._membership = membership
        self.failed = False
        self._reports: dict[int, DrillReport] = {}
        self._missed = 0
        self._errors: set[str] = set()
        self._failed_incarnation = 0
        self._replaced_ns = 0
        self._recovery_s = 0.0

    @property
    def state(self) -> DrillState:
        """What the agents and the next leader must know."""
        return self._membership.drill

    def _set(self, state: DrillState) -> None:
        self._membership.drill = replace(state, version=self.state.version + 1)

    def recall(self, state: DrillState) -> None:
        """Continue from what an agent has heard, if that is newer."""
        self._membership.drill = max(self.state, state, key=lambda known: (known.phase, known.version))

    def on_formed(self, step: int, recorded: DrillState | None) -> list[Action]:
        """Choose the pass of a generation that resumes from `step`. `recorded` is an earlier launch's valid pass."""
        state = self.state
        self._reports = {}
        if state.phase is DrillPhase.WANTED and recorded is not None:
            self._set(recorded)
            line = "no drill is needed: an earlier launch passed it with the same code, libraries and layout"
            own = users_names(recorded.lost)
            return [Announce(f"{line}; a restart loses {listed(own)}" if own else line)]
        if state.phase is DrillPhase.WANTED:
            self._set(DrillState(phase=DrillPhase.RECORDING, number=1))
        elif state.phase is DrillPhase.REPEATING:
            repeats = (state.base_step, state.hosts) == (step, self._hosts())
            self._missed += state.base_step != NO_STEP and not repeats
            self._set(DrillState(phase=state.phase, number=state.number + 1 if repeats else 1))
        elif state.phase is DrillPhase.STARTING_OVER:
            self._set(replace(state, phase=DrillPhase.DONE))
        return []

    def on_resumed(self, committed_ns: int) -> None:
        """A rank has committed the first step of its generation."""
        if self._replaced_ns:
            self._recovery_s = (committed_ns - self._replaced_ns) / 1e9
            self._replaced_ns = 0

    def on_report(self, rank: int, report: DrillReport) -> None:
        """A rank has finished its pass, and waits for decide()."""
        if self._membership.is_running(report.generation):
            self._reports[rank] = report

    def decide(self, now_ns: int) -> Decision | None:
        """Answer the reports, unless some are missing."""
        membership = self._membership
        reports = self._reports
        newest = next(reversed(reports.values()), None)
        if self.failed or newest is None or not membership.is_running(newest.generation):
            return None
        is_over = self.state.phase is DrillPhase.DONE
        is_too_short = self.state.phase is DrillPhase.RECORDING and newest.outcome == "skipped"
        if not (is_over or is_too_short) and len(reports) < len(membership.members):
            return None
        self._reports = {}
        actions = [] if is_over else self._judge(now_ns, dict(sorted(reports.items())))
        proceeds = self.state.phase is DrillPhase.DONE
        order = DrillOrder(membership.generation, proceed=proceeds, ranks=tuple(reports))
        return Decision([order, *actions], replaces_ranks=not (proceeds or self.failed))

    def _judge(self, now_ns: int, reports: Mapping[int, DrillReport]) -> list[Action]:
        outcomes = {report.outcome for report in reports.values()}
        if "failed" in outcomes:
            return self._fail(failure(reports))
        if "skipped" in outcomes:
            is_rehearsed = self.state.phase is not DrillPhase.RECORDING
            self._set(DrillState(phase=DrillPhase.STARTING_OVER if is_rehearsed else DrillPhase.DONE))
            return _skipped(max(report.difference for report in reports.values()))
        if self._missed >= ATTEMPTS:
            return self._fail("the job cannot resume from its newest snapshot; see the warnings above")
        if "repeat" in outcomes:
            base_step = next(iter(reports.values())).base_step
            self._set(replace(self.state, phase=DrillPhase.REPEATING, base_step=base_step, hosts=self._hosts()))
            self._replaced_ns = now_ns
            return []
        return self._succeed(list(reports.values()))

    def on_exited(self, exited: RankExited) -> list[Action]:
        """Fail if new processes have ended twice with one error, in code that the first ones got through."""
        if self.failed or self.state.phase is not DrillPhase.REPEATING:
            return []
        if exited.finished:
            early = f"the new process of rank {exited.rank} finished before it had repeated the steps. {RESTART_REMEDY}"
            return self._fail(early) if self.state.number > 1 else []
        self._missed = 0
        is_consequence = exited.incarnation <= self._failed_incarnation
        self._failed_incarnation = max(self._failed_incarnation, exited.incarnation)
        if exited.from_outside or is_consequence:
            return []
        what = (exited.raised or exited.reason).rstrip(".")
        place = what.partition(": ")[0]
        if place in self._errors:
            return self._fail(f"the new process of rank {exited.rank} ended with {what}, twice. {RESTART_REMEDY}")
        self._errors.add(place)
        return []

    def on_done(self) -> list[Action]:
        """Every rank has finished."""
        return _skipped() if DrillPhase.WANTED <= self.state.phase <= DrillPhase.REPEATING else []

    def _hosts(self) -> int:
        hosts = [(rank, self._membership.ranks[rank].host) for rank in sorted(self._membership.members)]
        return zlib.crc32(repr(hosts).encode())

    def _fail(self, reason: str) -> list[Action]:
        self.failed = True
        event: dict[str, object] = {"event": "drill", "outcome": "failed", "reason": reason}
        return [Record(event), StopJob(exit_codes.USAGE, f"drill failed: {reason.rstrip('.')} (see {GUIDE})")]

    def _succeed(self, reports: Sequence[DrillReport]) -> list[Action]:
        unrepeatable = _united(report.unrepeatable for report in reports)
        equal = [part for part in _united(report.equal for report in reports) if part not in unrepeatable]
        lost = _united(report.lost for report in reports)
        again = starts_over(reports)
        phase = DrillPhase.STARTING_OVER if again else DrillPhase.DONE
        self._set(DrillState(phase=phase, passed=True, lost=tuple(lost[:NAMES_KEPT])))
        steps = [reports[0].base_step + 1, reports[0].last_step]
        parts = [f"a recovery took {self._recovery_s:.1f} s"] if self._recovery_s else []
        parts += [f"steps {steps[0]} to {steps[1]} were repeated", f"equal: {', '.join(equal)}"]
        if unrepeatable:
            parts.append(f"not deterministic, so not compared: {', '.join(unrepeatable)}")
        parts.append("training now starts over, without the drill's steps" if again else "training continues")
        event: dict[str, object] = {"event": "drill", "outcome": "passed", "steps": steps, "equal": equal}
        event |= {"unrepeatable": unrepeatable, "lost": lost, "recovery_ms": round(self._recovery_s * 1e3, 3)}
        actions: list[Action] = [Record(event | {"starts_over": again}), Announce(f"drill passed: {'; '.join(parts)}")]
        if own := users_names(lost):
            effect = "If training depends on any of that, a failure will change the result"
            actions.append(Announce(f"warning: a restart loses {listed(own)}. {effect}. {REMEDIES[reports[0].api]}"))
        return actions


def starts_over(reports: Sequence[DrillReport]) -> bool:
    """Whether to discard a rehearsal that has passed.

    It may have lost state that no search finds, so it is kept only if starting over is the greater risk: nothing is
    known to be lost, and a new process builds other initial weights than the first.
    """
    return not all(report.is_intact for report in reports) or all(report.starts_alike for report in reports)


def failure(reports: Mapping[int, DrillReport]) -> str:
    """Explain a failed drill. The rank that has lost a variable need not be the only one whose steps differ."""
    failed = [(rank, report) for rank, report in sorted(reports.items()) if report.outcome == "failed"]
    rank, report = min(failed, key=lambda pair: not pair[1].lost)
    lost = _united(other.lost for _, other in failed)
    if not lost:
        return f"on rank {rank}, {report.difference}. {NO_CAUSE}"
    effect = f", and {report.difference}" if report.difference else ""
    return f"a restart of rank {rank} lost {listed(lost)}{effect}. {REMEDIES[report.api]}"


def _skipped(reason: str = "") -> list[Action]:
    reason = reason or f"training ended too early, and needs more than {WARM_UP_UPDATES + 3} updates"
    event: dict[str, object] = {"event": "drill", "outcome": "skipped", "reason": reason}
    return [Record(event), Announce(f"the drill did not run: {reason}")]


def _united(lists: Iterable[Sequence[str]]) -> list[str]:
    return list(dict.fromkeys(name for names in lists for name in names))
