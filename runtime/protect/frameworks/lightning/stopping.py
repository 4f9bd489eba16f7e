"""Whether one of Lightning's own stopping callbacks still ends a training, with the settings of a new launch."""

from collections.abc import Mapping
from typing import Any, Final

from .packages import package_of

_CLOCKS_S: Final = 1.0
"""The ranks' timers differ by less than this, and all must come to the same result."""


class Stopping:
    """Create it before fit(), because a checkpoint replaces the patience that the script has set."""

    def __init__(self, trainer: Any) -> None:
        kinds = package_of(trainer).callbacks
        self._patiences = [(one, one.patience) for one in trainer.callbacks if isinstance(one, kinds.EarlyStopping)]
        self._stopper = ""
        self._timers = [callback for callback in trainer.callbacks if isinstance(callback, kinds.Timer)]

    def decide_again(self, stored: Mapping[str, Any], *, had_stopped: bool, stopper: str) -> str:
        """Returns why training must not continue, or "". Call when the callbacks have their `stored` states.

        `stopper` is the state key of the callback that has stopped the last launch, if that is known.
        """
        self._stopper = stopper
        reasons = [self._decide(*pair, stored.get(pair[0].state_key), had_stopped) for pair in self._patiences]
        for timer in self._timers if had_stopped else ():
            if (left_s := timer.time_remaining()) is not None and left_s <= _CLOCKS_S:
                reasons.append("max_time has passed; raise it to continue")
        return next(filter(None, reasons), "")

    def _decide(self, callback: Any, patience: int, stored: Mapping[str, Any] | None, had_stopped: bool) -> str:
        callback.patience = patience
        if stored is None:
            return ""
        if had_stopped and stored["wait_count"] >= max(patience, 1):
            return f"early stopping has used up its patience of {patience}; raise that to continue"
        has_fired = bool(
            stored["stopped_epoch"] or stored.get("stopping_reason") or callback.state_key == self._stopper
        )
        if had_stopped and has_fired and stored["wait_count"] < max(stored["patience"], 1):
            return f"early stopping has found {callback.monitor} beyond its limits; remove that callback to continue"
        callback.load_state_dict({**stored, "patience": patience, "stopped_epoch": 0, "stopping_reason": 0})
        return ""
