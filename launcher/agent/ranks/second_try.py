"""Decides which processes of a host repeat their setup without the paths that training has created. No I/O.

    a repeated setup fails ──▶ it is tried as it is ──▶ second try, without them ──▶ later tries see them again

Only the last kind counts against --max-restarts, and a second try that is killed is repeated.
"""

from __future__ import annotations

import re
from collections import Counter
from enum import Enum, auto
from typing import Final

PLAIN_FAILURES: Final = 4
"""After this many failures at one step, a setup is taken to be unable to succeed with all files in sight."""
REFUSALS: Final = 2
"""The same for a setup that raises FileExistsError."""
_OF_NETWORK: Final = re.compile(r"\w*(Timeout|Connect|HTTP|URLError|gaierror)")
"""Hiding files cannot help a setup that raises such an exception."""


class NextTry(Enum):
    """How a lost process is replaced."""

    ORDINARY = auto()
    AS_IT_IS = auto()
    HIDING = auto()


class SecondTries:
    """The second tries of one host. Times are in seconds since the epoch."""

    def __init__(self) -> None:
        self.may_hide = True
        """Whether the ranks have the heuristics, without which there is no second try."""
        self._of_place: dict[int, float] = {}  # for ranks that are replaced one by one
        self._of_all: float | None = None
        self._restart = 0  # the incarnation of the last restart of all ranks
        self._has_failed = False
        self._failures = Counter[tuple[int, object]]()  # by local rank and progress

    def ordered_at(self, local_rank: int) -> float | None:
        """When the rank's current or starting process was ordered as a second try. None if it is not one."""
        return self._of_all if self._restart else self._of_place.get(local_rank)

    def on_restart(self, incarnation: int, now: float, *, is_second_try: bool) -> None:
        """The coordinator has ordered a rank of a restart. The others of that restart get the same time."""
        if incarnation != self._restart:
            self._restart = incarnation
            self._of_all = now if is_second_try else None

    def on_lost(
        self, local_rank: int, incarnation: int, now: float, *, failure: str, has_joined: bool, progress: object
    ) -> NextTry:
        """Decide on the next process. `failure` is what this one's setup has raised or exited with, if anything.

        `progress` changes whenever the job has trained further.
        """
        was_second_try = self.ordered_at(local_rank) is not None and incarnation >= self._restart
        self._of_place.pop(local_rank, None)
        if has_joined:
            self._has_failed = False
            return NextTry.ORDINARY
        self._has_failed |= bool(failure) and was_second_try
        if self._has_failed or not (failure or was_second_try):
            return NextTry.ORDINARY
        self._failures[local_rank, progress] += 1
        needed = REFUSALS if failure.startswith(FileExistsError.__name__) else PLAIN_FAILURES
        if not was_second_try and self._failures[local_rank, progress] < needed:
            return NextTry.AS_IT_IS
        if not self.may_hide or (not was_second_try and _OF_NETWORK.match(failure)):
            return NextTry.ORDINARY
        self._of_place[local_rank] = now
        return NextTry.HIDING
