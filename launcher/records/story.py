"""The points at which a run has left its course: on purpose, or because a recovery was not exact. No I/O."""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from pathlib import PurePath
from typing import Any, Final, Literal

Kind = Literal["branch", "rollback", "undo", "skip", "data", "settings", "not exact"]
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
    match event["event"], event:
        case "branched", {"step": step, "checkpoint": checkpoint}:
            yield "branch", step, [f"starts from {'/'.join(PurePath(checkpoint).parts[-2:])}"]
        case "data_changed", {"step": step, "changes": changes}:
            yield "data", step, changes
        case "settings_changed", {"step": step, "changes": changes}:
            yield "settings", step, changes
        case "step_redone", {"trigger": "request", "step": step}:
            yield "skip", int(step) - 1, []
        case "formed", {"inexact": reason, "resume_step": step}:
            yield "not exact", step, [reason]
        case "recovery" | "repartition", {"reason": reason, "resume_step": step}:
            yield "not exact", step, [reason]
        case "inexact", {"reason": reason, "since": since} if since:
            yield "not exact", int(since) - 1, [reason]


class Story:
    """The turns of a run, in the order in which they were recorded."""

    def __init__(self) -> None:
        self.turns: list[Turn] = []
        self._rollbacks: dict[int, Turn] = {}  # by their numbers in the experiment's folder
        self.parent_checkpoint = ""
        """The checkpoint outside its own folder from which the run has last started."""

    def add_event(self, event: Mapping[str, Any], launch: int) -> None:
        """Add the next event. Raises TypeError or ValueError if it is damaged."""
        for kind, step, details in _told(event):
            trainer = int(event.get("trainer", 1))
            self._add(Turn(kind=kind, launch=launch, trainer=trainer, step=int(step), details=tuple(map(str, details))))
            if kind == "branch":
                self.parent_checkpoint = str(event["checkpoint"])
                self._rollbacks = {}

    def add_rollback(self, event: Mapping[str, Any], launch: int) -> range:
        """Add a rolled_back event. Returns the launches whose steps it sets aside as a whole, which an undo does."""
        number, undoes, step = (int(event[name]) for name in ("number", "undoes", "step"))
        if number in self._rollbacks:
            return range(0)
        undone = self._rollbacks.get(undoes)
        left = f"step {event['from_step']:,}"
        text = f"returns from {left} to where the last rollback began" if undoes else f"goes back from {left}"
        kind: Kind = "undo" if undoes else "rollback"
        turn = Turn(kind=kind, launch=launch, trainer=int(event["trainer"]), step=step, details=(text,))
        self._rollbacks[number] = turn
        self.turns.append(turn)
        return range(undone.launch if undone else launch, launch)

    def _add(self, turn: Turn) -> None:
        """Ranks report a change in parts, and a launch that has left no checkpoint is repeated with all its turns."""
        for at, known in reversed([*enumerate(self.turns)]):
            reach = known.count if turn.kind == "skip" else 0
            if (known.kind, known.trainer) == (turn.kind, turn.trainer) and 0 <= turn.step - known.step <= reach:
                details = tuple(dict.fromkeys(known.details + turn.details))
                self.turns[at] = replace(known, details=details, count=max(known.count, turn.step - known.step + 1))
                return
            if known.kind in ("branch", "rollback", "undo"):
                break
        self.turns = [*self.turns[1 - TURNS :], turn]

    def why_inexact(self, trainer: int, since: int) -> str:
        """The recorded reason for a trainer's first inexact step. Empty if there is none."""
        found = [
            turn for turn in self.turns if (turn.kind, turn.trainer) == ("not exact", trainer) and turn.step < since
        ]
        return found[-1].text if found else ""
