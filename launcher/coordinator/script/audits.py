"""Follows the steps that --audit-every checks, and decides what a script does about a product that differs. No I/O.

    ProductDiffers ─▶ all ranks restart ─┬─ the rank's first ─▶ the step passes its next audit ─▶ transient
                                         └─ its second, in any step ─▶ the rank leaves its device (bad_devices.py)

Invariant: under any API, a step counts as audited only if every rank of one generation has reported it.
Nothing here has to survive the coordinator: a successor only needs one more mismatch to blame a device.
"""

from dataclasses import replace

from holdfast.proto.messages.agent import Announce
from holdfast.proto.messages.bad_steps import ProductDiffers, StepAudited, StepRedone

from ..state.actions import Action, Record


class Audits:
    """The audits of one job."""

    def __init__(self) -> None:
        self._reports: dict[tuple[int, int], dict[int, StepAudited]] = {}  # by generation and step, then by rank
        self._suspects: set[tuple[int, int]] = set()  # the hosts and ranks that have had one mismatch
        self._redoing: dict[int, StepRedone] = {}  # by rank
        self._faulty: set[int] = set()

    @property
    def suspect_step(self) -> int:
        """The step that is being redone; 0 for none."""
        return max((redone.step for redone in self._redoing.values()), default=0)

    def on_passed(self, rank: int, report: StepAudited, *, ranks: int, trainer: int) -> list[Action]:
        """Record a report of a generation that has that many `ranks`. The last one for a step gives its event."""
        key = report.generation, report.step
        reports = self._reports.setdefault(key, {})
        reports[rank] = report
        if len(reports) < ranks:
            return []
        self._reports = {later: held for later, held in self._reports.items() if later > key}
        event: dict[str, object] = {"event": "step_audited", "trainer": trainer, "step": report.step}
        event["products"] = sum(one.products for one in reports.values())
        event["recomputed"] = all(one.is_recomputed for one in reports.values())
        event["unchecked_ranks"] = sum(not (one.products or one.is_recomputed) for one in reports.values())
        actions: list[Action] = [Record(event)]
        for redone in [redone for redone in self._redoing.values() if redone.step <= report.step]:
            del self._redoing[redone.rank]
            if redone.cause == "transient":
                actions += [Record(redone.event()), Announce(redone.line())]
        return actions

    def on_differs(self, rank: int, host: int, report: ProductDiffers) -> list[Action]:
        """Record a mismatch, after which all ranks restart."""
        step = report.step
        redone = StepRedone(report.generation, step, "audit", "transient", "continued", rank, operator=report.operator)
        if (host, rank) not in self._suspects:
            self._suspects.add((host, rank))
            self._redoing[rank] = redone
            return [Announce(f"{report.describe(rank)}; the step is retried")]
        self._suspects.remove((host, rank))
        self._faulty.add(rank)
        self._redoing[rank] = blamed = replace(redone, cause="device")
        why = "that is its second mismatch, so it leaves its device, and its unaudited steps may be wrong"
        return [Record(blamed.event()), Announce(f"{report.describe(rank)}; {why}")]

    def take_faulty(self) -> tuple[int, ...]:
        """The ranks that the next generation orders off their devices. Later ones have them on other devices."""
        faulty = tuple(sorted(self._faulty))
        self._faulty.clear()
        return faulty
