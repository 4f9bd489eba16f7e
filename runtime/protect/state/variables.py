"""The place in a snapshot for a script's own variables, which only a heuristic finds and restores."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from holdfast.proto.trace import variable_name

from ...base.objects.protection import Protection
from ...base.state.inferred import dropped
from .adapters import Implicit


@dataclass(slots=True, kw_only=True)
class Lacking:
    """The names of what a new process has not got back."""

    values: list[str] = field(default_factory=list)
    """These are only reported."""
    state: list[str] = field(default_factory=list)
    data: list[str] = field(default_factory=list)


class Variables(Implicit):
    """Stores nothing. The loop calls its methods on the main thread, below the script's frames."""

    def joined(self, *, announces_start: bool) -> None:
        """protect() is about to return. Unless the loop `announces_start`, the first step may follow at once."""

    def reads_step(self) -> bool:
        """The script reads run.step before its first commit. Returns whether its own loop begins with that."""
        return False

    def epoch_begins(self) -> None:
        """The script is about to get the number of an epoch."""

    def passes_over(self) -> None:
        """The script has asked for steps that are all done, so the code after that loop has the restored state."""

    def loop_begins(self, step: int, until: int | None, loader: object) -> Lacking:
        """The script asks for the steps from `step` to `until`, or for an epoch's. Its `loader` restores itself."""
        return Lacking()

    def continues_after(self, done: int, total: int | None) -> Lacking:
        """The loop that asks for its first item has had so many of its `total` in earlier processes."""
        return Lacking()

    def may_leave(self) -> bool:
        """Whether the loop that asks for its first step may end before its last."""
        return True

    def loop_has_begun(self) -> Lacking:
        """The script commits a step without any call of loop_begins(), so only joined() has assigned variables."""
        return Lacking()

    def first_step_ends(self, *, is_committing: bool, has_equal_data: bool) -> Lacking:
        """The first step has reached its update or its commit. It may have been compared, and had equal data."""
        return Lacking()

    def examine(self, *, is_interrupted: bool = False) -> None:
        """The next state is rare enough to look for all changes. The loop `is_interrupted` if Holdfast stops it."""

    def close(self) -> None:
        """Training has ended."""

    def extend(self, protection: Protection) -> Protection:
        """See Implicit."""
        return protection

    def state_dict(self) -> dict[str, Any]:
        """Nothing."""
        return {}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Raises ConfigError if there are values, unless the user drops them."""
        self.lost = dropped([variable_name(key) for key in state.get("values", ())])
