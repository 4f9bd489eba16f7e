"""Ends the current generation and begins the next one. Every failure and planned change comes through here. No I/O."""

from __future__ import annotations

from dataclasses import dataclass

from holdfast.proto.messages import StopJob

from ..placement.cluster_publisher import ClusterPublisher
from ..placement.planned_change import PlannedChange
from ..placement.rank_assignment import RankAssignment
from ..script.restart import IDLE_RESTARTS, ScriptRestart
from ..state.actions import Action
from ..state.membership import Membership, State
from .host_wait import HostWait
from .recovery_tracker import RecoveryTracker


@dataclass(frozen=True, slots=True)
class GenerationStarter:
    """Resets every component that has state for one generation, and fences the ranks."""

    _membership: Membership
    _assignment: RankAssignment
    _planned: PlannedChange
    _recoveries: RecoveryTracker
    _publisher: ClusterPublisher
    _restart: ScriptRestart
    _host_wait: HostWait

    def begin(
        self, now_ns: int, reason: str, cause: dict[str, object] | None = None, *, lost: int | None = None
    ) -> list[Action]:
        """Begin the next generation. `cause` describes the failure or planned change for the recovery's record.

        `lost` is a rank whose process has exited, if nothing else has happened.
        """
        membership, restart = self._membership, self._restart
        why_all, survivors = restart.why_all(lost), sorted(membership.members.keys() - {lost})
        self._host_wait.awaits_return = False
        self._publisher.withdraw()
        self._planned.on_fence()
        self._assignment.admit_ready()
        restarts = membership.together and (cause is not None or bool(membership.members))
        restarts |= restart.kept.replaced is not None
        actions = [*self._recoveries.on_fence(now_ns, cause), *membership.fence(now_ns, reason)]
        if not restarts:
            return actions
        if lost is None and restart.is_exhausted():
            again = f"all ranks have restarted {IDLE_RESTARTS} times without a new step, most recently because {reason}"
            return [*actions, StopJob(1, again)]
        if lost is not None and not why_all:
            self._recoveries.on_restart(survivors, "")
            return [*actions, *restart.restart_alone(now_ns, lost)]
        self._recoveries.on_restart([], why_all if restart.kept.wanted else "")
        return [*actions, *restart.restart_all(now_ns)]

    def fall_back(self, now_ns: int, why: str = "") -> list[Action]:
        """Restart all ranks, because they cannot keep running after all. `why` is needed unless a rank has said it."""
        self._restart.kept.refuse(why)
        reason = self._restart.why_all(None)
        cause: dict[str, object] = {"rank": None, "reason": reason, "detected_ns": now_ns}
        is_known = self._recoveries.in_progress and self._restart.kept.replaced is not None
        return self.begin(now_ns, reason, None if is_known else cause)

    def begin_planned(self, now_ns: int) -> list[Action]:
        """Begin the generation of a planned change, if one is due and no recovery is in progress."""
        if not self._planned.is_due or self._membership.state is not State.RUNNING or self._recoveries.in_progress:
            return []
        reason = self._planned.reason
        return self.begin(now_ns, reason, {"rank": None, "reason": reason, "planned": True, "detected_ns": now_ns})

    def place_waiting(self, now_ns: int) -> list[Action]:
        """Assign waiting ranks to hosts, and carry out a restart of all ranks that was waiting for that."""
        if not self._assignment.waiting:
            return []
        actions = self._assignment.assign_waiting(now_ns)
        if not self._restart.is_due():
            return actions
        if self._membership.members:  # taken over from the previous coordinator, under which the generation ended
            return [*actions, *self.begin(now_ns, "restarting all ranks")]
        self._recoveries.on_restart([], "")
        return [*actions, *self._restart.restart_all(now_ns)]
