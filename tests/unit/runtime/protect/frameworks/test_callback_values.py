"""The plain values of a script's callbacks."""

from __future__ import annotations

from typing import Any

import numpy as np
import torch

from holdfast.runtime.protect.frameworks.callback_values import CallbackValues


class Patience:
    epochs = 0

    def __init__(self, limit: int = 3) -> None:
        self.limit, self.waited, self.hooked = limit, 0, False
        self.best: Any = None
        self.history: list[float] = []


def test_changed_values_are_restored_and_settings_and_flags_are_not() -> None:
    before, after = Patience(), Patience(limit=5)
    kept, restored = CallbackValues([before]), CallbackValues([after])
    assert kept.state_dict() == {}
    vars(before).update(waited=2, hooked=True, best=torch.tensor(0.1, dtype=torch.float64), mean=np.float32(0.3))
    after.epochs = 4  # A hook that ran again after the restart.
    restored.load_state_dict(kept.state_dict())
    assert (after.limit, after.waited, after.hooked, after.epochs) == (5, 2, False, 0)
    assert repr([after.best, vars(after)["mean"]]) == repr([before.best, np.float32(0.3)])
    assert (restored.state_dict(), restored.missing) == (kept.state_dict(), [])


def test_values_that_may_describe_a_lost_attribute_are_reported_instead() -> None:
    before, after = Patience(), Patience()
    kept, restored = CallbackValues([before]), CallbackValues([after])
    before.waited = 1
    before.history.append(0.5)
    restored.load_state_dict(kept.state_dict())
    assert (after.waited, restored.missing) == (0, ["waited, history of the callback Patience"])


def test_a_callback_that_saves_its_own_state_is_left_alone() -> None:
    class Saving(Patience):
        def state_dict(self) -> dict[str, int]:
            return {"waited": self.waited}

    kept = CallbackValues([callback := Saving()])
    callback.waited = 1
    assert kept.state_dict() == {}
