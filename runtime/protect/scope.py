"""Declares what a script's loop protects, to the code that looks for other state."""

from collections.abc import Iterator
from dataclasses import dataclass, field

from ..base.objects.protection import Protection
from .data.loop_state import LoopState
from .snapshot.sequence import Turn
from .state.script_state import ScriptState


@dataclass(kw_only=True, eq=False)
class LoopScope:
    """`by_script` is false if a framework's integration has chosen the objects."""

    state: ScriptState
    progress: LoopState
    turn: Turn
    by_script: bool
    covered: list[object] = field(default_factory=list)
    """The objects that are protected, or that have no state of their own."""
    steps: Iterator[object] | None = None
    """The iterator that run.batches() has returned."""

    def protection(self) -> Protection:
        """Describe what is protected now."""
        batches = self.progress.batches
        protection = Protection(
            objects=[*self.covered, *self.turn.trained_with],
            memory=self.progress.memory,
            is_alone=self.turn.session.managed,
            by_script=self.by_script,
            reads=lambda dataset: batches is not None and batches.may_read(dataset),
            steps=self.steps,
        )
        return self.state.protection(protection)
