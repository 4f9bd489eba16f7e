"""Finds what the code after an epoch carries to later epochs, such as the best score. No drill shows that."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from typing import Any, Final

from holdfast.proto.trace import Variable

from .unprotected import Protection
from .values import simple_digest
from .variables import script_variables

SEARCHED_EPOCHS: Final = frozenset({0, 1, 4, 9})
"""A script may validate only after every second, fifth or tenth epoch."""
NAMES_SHOWN: Final = 6
CARRIED: Final = (
    "the code after an epoch has changed {}, which a failure resets: if later epochs depend on that, as they do on a "
    "best score, keep it in run.memory"
)


class BetweenEpochs:
    """Warns once about variables from before the loop that change outside its steps. Create it before that loop."""

    def __init__(
        self, protection: Callable[[], Protection], memory: Mapping[str, Any], notify: Callable[[str], None]
    ) -> None:
        self._protection = protection
        self._memory = memory
        self._notify = notify
        self._outer = set(self._variables())
        self._before: dict[str, Variable] = {}
        self._ended_s = 0.0

    def batches_ended(self, epoch: int) -> None:
        """Call when the epoch's inner loop has ended."""
        self._ended_s = time.time()
        self._before = self._variables() if self._outer and epoch in SEARCHED_EPOCHS else {}

    def epoch_ended(self) -> None:
        """Call after the code that follows the inner loop."""
        before = self._before
        self._before = {}
        if not before:
            return
        remembered = {simple_digest(value, sampled=True) for value in self._memory.values()}
        names = [
            key.partition(":")[2]
            for key, now in self._variables().items()
            if key in self._outer and now.digest not in (before.get(key, now).digest, *remembered)
            if not _is_time_since(now.digest, self._ended_s)
        ]
        if names:
            self._outer.clear()
            self._notify(CARRIED.format(", ".join(names[:NAMES_SHOWN])))

    def _variables(self) -> dict[str, Variable]:
        protection = self._protection()
        found = script_variables(protection.entries, protection.objects, libraries=True)
        return {key: variable for key, variable in found.items() if variable.own and not variable.covered}


def _is_time_since(digest: str, since_s: float) -> bool:
    """Whether the value is a reading of the clock. The digest of a number is its text."""
    try:
        return since_s <= float(digest) <= time.time()
    except ValueError:
        return False
