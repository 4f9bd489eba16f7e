"""Warns when training advances but its protection does not, and reports when protection is back. No I/O.

The monitor looks only at the outcome, the newest step that a failure could resume from, so it covers every cause. It
checks only when rank 0 reports a step, so neither a pause in training nor the gap between two scheduled snapshots
causes a warning. The ranks of a script may learn the outcome of a snapshot only when they take the next one, so a
snapshot that is not known to be complete counts as late only from then on.
"""

from collections import Counter
from typing import Final

from holdfast.ckpt.memory.deadlines import allowance_s
from holdfast.ckpt.parity.placement.redundancy import Placement
from holdfast.proto.ids import NO_STEP
from holdfast.proto.messages.agent import Announce
from holdfast.proto.messages.rank import Committed
from holdfast.proto.recovery.durability import HELD_FOR_SAVER

from ..state.actions import Action, Record

LAPSE_S: Final = 20.0
"""How long a due snapshot may stay unprotected without a warning, before the allowance for the state's size."""
LAPSE_STEPS: Final = 4
"""Steps that must pass too: ranks learn what is protected a step or two late, however long a step takes."""

_CAUSES: Final = {
    "snapshots": "snapshots do not complete, so a lost rank",
    "parity": "parity does not complete, so a lost host",
    "hosts": "no other host holds parity, so a lost host",
}
_REASONS_SHOWN: Final = 3


class ProtectionMonitor:
    """Follows the protected step of one job."""

    def __init__(self) -> None:
        self.warning = ""
        """The warning that is in force; empty if there is none."""
        self.lapse: dict[str, object] | None = None
        """The facts of that warning, kept up to date for the status."""
        self._has_named_saver = False
        self._obstacles: dict[int, Committed] = {}
        self._safe = self._best = NO_STEP  # the protected step now, and the newest that ever was
        self._behind: tuple[int, int] | None = None  # time and step of the first report since which `_safe` is behind
        self._due = self._due_before = NO_STEP  # the last two steps that were reported as due

    def restart(self) -> None:
        """Count steps from 0 again, for the script's next trainer."""
        self._safe = self._best = self._due = self._due_before = NO_STEP
        self._behind = self._behind if self.warning else None

    def note_obstacle(self, rank: int, report: Committed) -> None:
        """Remember what any rank reports as the obstacle to its protection."""
        if report.obstacle:
            self._obstacles[rank] = report
        else:
            self._obstacles.pop(rank, None)

    def _reason(self, generation: int) -> str:
        ranks: dict[str, int] = {}
        for rank, report in sorted(self._obstacles.items()):
            if report.generation == generation:
                ranks.setdefault(report.obstacle, rank)
        return "; ".join([f"rank {rank}: {obstacle}" for obstacle, rank in ranks.items()][:_REASONS_SHOWN])

    def observe(
        self, now_ns: int, report: Committed, placement: Placement | None, *, alone: bool = False
    ) -> list[Action]:
        """Judge a report of rank 0.

        Args:
            now_ns: The coordinator's clock.
            report: The report.
            placement: The job's newest placement of parity; None if it has only ever had snapshots.
            alone: That placement is no longer in use, because too few hosts are left.
        """
        safe = report.sealed_step if placement is None else report.protected_step
        best = min(self._best, report.step - 1)  # a recovery may have gone back
        advanced, self._safe, self._best = safe > best, safe, max(safe, best)
        actions = self._restored(now_ns, report.step) if advanced else []
        if report.due_step != self._due:
            self._due_before = self._due if self._due < report.due_step else NO_STEP
            self._due = report.due_step
        if safe >= report.due_step:
            self._behind = self._behind if self.warning else None
            return actions
        if safe >= self._due_before and report.sealed_step < report.due_step and not self.warning:
            self._behind = None
        since_ns, since_step = self._behind = self._behind or (now_ns, report.step)
        seconds = (now_ns - since_ns) / 1e9
        if self.lapse is not None:
            self.lapse |= {"seconds": seconds, "reason": self._reason(report.generation)}
        if self.warning or report.step - since_step < LAPSE_STEPS or seconds < LAPSE_S:
            return actions
        if placement is not None and seconds < LAPSE_S + allowance_s(_largest_host_bytes(placement)):
            return actions
        if report.obstacle == HELD_FOR_SAVER:
            if self._has_named_saver:  # It is the same at every checkpoint.
                self._behind = None
                return actions
            self._has_named_saver = True
        cause = "snapshots" if placement is None or report.sealed_step <= safe else "parity"
        reason = self._reason(report.generation)
        advice = f"Reported by {reason}" if reason else "No rank reports an error; try taking snapshots less often"
        if alone:
            cause = "hosts"
            advice = "Add a host"
        cost = f"sets the job back to step {safe}" if safe != NO_STEP else "may lose the state"
        self.warning = f"no step has been protected for {seconds:.0f} s: {_CAUSES[cause]} {cost}. {advice}"
        self.lapse = {"cause": cause, "reason": reason, "seconds": seconds, "protected_step": safe}
        event = {"event": "protection_missing", "cause": cause, "reason": reason, **self._facts(now_ns, report.step)}
        return [Record(event), Announce(f"warning: {self.warning}")]

    def _restored(self, now_ns: int, step: int) -> list[Action]:
        actions: list[Action] = []
        if self.warning:
            facts = self._facts(now_ns, step)
            line = f"protection is back after {facts['seconds']:.0f} s: step {self._safe} is protected"
            actions = [Record({"event": "protection_restored", **facts}), Announce(line)]
        self.warning = ""
        self.lapse = None
        self._behind = None
        return actions

    def _facts(self, now_ns: int, step: int) -> dict[str, float]:
        assert self._behind is not None
        return {"step": step, "protected_step": self._safe, "seconds": round((now_ns - self._behind[0]) / 1e9, 1)}


def _largest_host_bytes(placement: Placement) -> int:
    sizes: Counter[int] = Counter()
    for slot in placement.slots:
        sizes[slot.host] += slot.nbytes
    return max(sizes.values(), default=0)
