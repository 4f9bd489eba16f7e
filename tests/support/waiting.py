"""Waits for something that another process or thread does without a notification."""

import subprocess
import time
from collections.abc import Callable
from typing import Any

BUSY_SHARE = 0.02
"""A predicate that reads logs or lists processes is polled less often, to use about this share of a core."""
STRETCH_MAX = 6


def wait_for[Found](
    predicate: Callable[[], Found],
    deadline_s: float,
    what: Any = "",
    *,
    process: subprocess.Popen[Any] | None = None,
    pause_s: float = 0.02,
) -> Found:
    """Poll `predicate` and return its first true result. Raises AssertionError at the deadline, or if `process` exits.

    `what` goes into that error. If it is a function, it is called then, so that it can read a log.
    """
    end = time.monotonic() + deadline_s
    while True:
        # Read first: a process may make the predicate true and exit at once.
        ended, late = process is not None and process.poll() is not None, time.monotonic() >= end
        before_s = time.thread_time()
        if found := predicate():
            return found
        if ended or late:
            why = "the process ended" if ended else f"not within {deadline_s:.1f} s"
            raise AssertionError(f"{why}: {what() if callable(what) else what or predicate}")
        affordable_s = (time.thread_time() - before_s) / BUSY_SHARE
        time.sleep(min(max(pause_s, affordable_s), STRETCH_MAX * pause_s))
