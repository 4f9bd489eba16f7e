"""The saver's part of both automatic intervals: the experiment's failures, and what a checkpoint takes from training.

    the folder's record ──▶ earlier launches ──▶ the shared page ──▶ the ranks' interval between snapshots
    rank 0's commits    ──▶ cost of a checkpoint ──▶ interval between checkpoints

The saver reads the commits from the rank's lease page, so the steps do nothing for this. proto/recovery/interval.py
makes the decisions.
"""

import contextlib
import mmap
import os
import time
from collections import deque
from collections.abc import Callable
from datetime import timedelta
from typing import Final

from holdfast.proto.lease import COMMIT, PAGE_BYTES, LeasePage, StepCommit
from holdfast.proto.recovery.interval import (
    History,
    Tally,
    checkpoint_interval,
    loss_rate,
    recurring_cost_s,
    time_taken_s,
)

from .shared_page import SaverPage

COST_SAMPLES: Final = 7
STEP_WAIT_S: Final = 10.0
"""The longest wait for the end of the step in which a write has ended."""
POLL_S: Final = 0.1


class Pacing:
    """Follows one launch, whose record so far is `history`. Main thread only."""

    def __init__(self, page: SaverPage, history: History, mtbf_s: float) -> None:
        self.has_begun = False
        self.has_ended = False
        """Whether the launch has trained, and whether it has then saved its last step."""
        self._page = page
        self._history = history
        self._mtbf_s = mtbf_s
        self._costs_s: deque[float] = deque(maxlen=COST_SAMPLES)
        self._before: list[StepCommit] = []
        page.earlier = history.earlier

    def updated(self, stored: History) -> History:
        """The record with this launch's failures, of which another saver may have stored more."""
        if not self.has_begun:
            return stored
        seen = self._page.generation
        current = Tally(failures=seen.failures, losses=seen.losses)
        self._history = stored.continued(self._history.launch).at(time.time(), current, has_ended=self.has_ended)
        return self._history

    def write_begins(self, step: int) -> None:
        """Note the commits up to the checkpoint's."""
        self._before = [commit for commit in self._commits() if commit.step <= step]

    def write_ended(self, wait: Callable[[float], bool]) -> None:
        """Measure the checkpoint once the current step has ended. `wait` pauses, and returns True to give up."""
        ended = time.time()
        deadline_s = time.monotonic() + STEP_WAIT_S
        before = self._before
        self._before = []
        while before and (commits := self._commits()):
            if commits[-1].time >= ended or time.monotonic() > deadline_s:
                if (cost_s := time_taken_s(before, commits[-1])) is not None:
                    self._costs_s.append(cost_s)
                return
            if wait(POLL_S):
                return

    def reasons(self) -> dict[str, float]:
        """What the interval follows from."""
        total = self._history.earlier + self._history.current
        rate = loss_rate(self._mtbf_s, total, has_parity=bool(self._page.generation.placement))
        return {"cost_seconds": recurring_cost_s(self._costs_s), "mtbf_seconds": 1 / rate}

    def interval(self) -> timedelta:
        """The time until the next checkpoint."""
        cost_s, mtbf_s = self.reasons().values()
        return timedelta(seconds=checkpoint_interval(cost_s, self._page.write_s, 1 / mtbf_s))

    def _commits(self) -> list[StepCommit]:
        """Empty while rank 0 has no process."""
        seen = self._page.generation
        path = f"/proc/{seen.pid}/fd/{seen.lease_fd}"
        with contextlib.suppress(OSError, ValueError), open(os.open(path, os.O_RDONLY | os.O_NONBLOCK), "rb") as file:
            mapped = mmap.mmap(file.fileno(), PAGE_BYTES, prot=mmap.PROT_READ)
            return list(map(StepCommit._make, COMMIT.iter_unpack(LeasePage(memoryview(mapped)).commits(0)[1])))
        return []
