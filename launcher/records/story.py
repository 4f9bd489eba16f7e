"""The points at which a run has left its course: on purpose, or because a recovery was not exact. No I/O."""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Any, Final, Literal

Kind = Literal["branch", "rollback", "skip", "data", "settings", "not exact"]
TURNS: Final = 500
"""Number of most recent turns to retain."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Turn:
    """What has changed after a step. `launch` is the first one that it applies to, as in StepHistory.launch."""

    kind: Kind
    launch: int
    trainer: int
    step: int
    details: tuple[str, ...]
    count: int = 1
    """Number of steps that a skip covers."""

    @property
    def text(self) -> str:
        """The details as one phrase."""
        if self.kind == "skip":
            last = self.step + self.count
            return (
                f"no update in steps {self.step + 1:,} to {last:,}" if self.count > 1 else f"no update in step {last:,}"
            )
        return "; ".join(self.details)


def _told(event: Mapping[str, Any]) -> Iterator[tuple[Kind, int, list[str]]]:
    """Yield the kind, step and details of the event's turn, if it has one."""
    match event:
        case {"event": "branched", "step": step, "checkpoint": checkpoint}:
            yield "branch", step, [f"starts from {checkpoint}"]
        case {"event": "data_changed", "step": step, "changes": changes}:
            yield "data", step, changes
        case {"event": "settings_changed", "step": step, "changes": changes}:
            yield "settings", step, changes
        case {"event": "step_redone", "trigger": "request", "step": step}:
            yield "skip", int(step) - 1, []
        case {"event": "formed", "inexact": reason, "resume_step": step}:
            yield "not exact", step, [reason]
        case {"event": "recovery" | "repartition", "reason": reason, "resume_step": step}:
            yield "not exact", step, [reason]
        case {"event": "inexact", "reason": reason, "since": since} if since:
            yield "not exact", int(since) - 1, [reason]


class Story:
    """The turns of a run, in the order in which they were recorded."""

    def __init__(self) -> None:
        self.turns: list[Turn] = []
        self.parent_checkpoint = ""
        """The checkpoint outside its own folder from which the run has last started."""

    def add_event(self, event: Mapping[str, Any], launch: int) -> None:
        """Add the next event. Raises TypeError or ValueError if it is damaged."""
        for kind, step, details in _told(event):
            trainer = int(event.get("trainer", 1))
            self._add(Turn(kind=kind, launch=launch, trainer=trainer, step=int(step), details=tuple(map(str, details))))
            if kind == "branch":
                self.parent_checkpoint = str(event["checkpoint"])

    def _add(self, turn: Turn) -> None:
        """Ranks report a change in parts, and a launch that has left no checkpoint is repeated with all its turns."""
        for at, known in reversed([*enumerate(self.turns)]):
            reach = known.count if turn.kind == "skip" else 0
            if (known.kind, known.trainer) == (turn.kind, turn.trainer) and 0 <= turn.step - known.step <= reach:
                details = tuple(dict.fromkeys(known.details + turn.details))
                self.turns[at] = replace(known, details=details, count=max(known.count, turn.step - known.step + 1))
                return
            if known.kind in ("branch", "rollback"):
                break
        self.turns = [*self.turns[1 - TURNS :], turn]

    def why_inexact(self, trainer: int, since: int) -> str:
        """The recorded reason for a trainer's first inexact step. Empty if there is none."""
        found = [
            turn for turn in self.turns if (turn.kind, turn.trainer) == ("not exact", trainer) and turn.step < since
        ]
        return found[-1].text if found else ""
