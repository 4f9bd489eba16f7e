"""The place in a snapshot for the variables of a script's own loop, which only a heuristic finds and restores."""

from collections.abc import Mapping, Sequence
from typing import Any, Final

from holdfast.proto.trace import variable_name

from ...base.state.inferred import dropped
from .adapters import Implicit

VARIABLES: Final = "script variables"


class Variables(Implicit):
    """Stores nothing."""

    def epoch_begins(self) -> None:
        """The script is about to get the number of an epoch."""

    def loop_begins(self, step: int, until: int | None) -> Sequence[str]:
        """The script asks for the steps from `step` to `until`, or for an epoch's. Returns the names of lost values."""
        return ()

    def state_dict(self) -> dict[str, Any]:
        """Nothing."""
        return {}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Raises ConfigError if there are values, unless the user drops them."""
        self.lost = dropped([variable_name(key) for key in state.get("values", ())])
