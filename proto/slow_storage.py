"""Access to storage that may pause for minutes, for threads that have deadlines. Another thread makes each call.

    StorageQueue.submit()   for writes, which happen in order, and late if the storage has paused
    promptly()              for reads whose caller has another source

While the storage answers, the caller waits for its call, so a process that is killed loses nothing, and no thread
remains that would make a fork unsafe.
"""

import atexit
import math
import os
import sys
import threading
import time
from collections import deque
from collections.abc import Callable
from typing import Final

WAIT_S: Final = 0.5
"""How long a caller waits for a write."""
READ_S: Final = 2.0
"""How long a caller waits for a read."""
AGAIN_S: Final = 0.1
"""Either wait, while an earlier call of this process has not returned."""
EXIT_S: Final = 600.0
"""How long an exiting process waits for its writes."""
QUEUED_BYTES_MAX: Final = 16 << 20
_CALL_BYTES: Final = 256

_overdue: Final[dict[threading.Thread, float]] = {}
"""The threads that their callers no longer wait for, and when each was started."""


class StoragePaused(Exception):
    """A call has not returned in time. It is no OSError, because it says nothing about the file."""


def paused_s() -> float:
    """For how long this process has been waiting for storage. 0 if no call is overdue."""
    for thread in list(_overdue):
        if not thread.is_alive():
            _overdue.pop(thread, None)
    return max(0.0, time.monotonic() - min(_overdue.copy().values(), default=math.inf))


def _run(call: Callable[[], None], wait_s: float) -> bool:
    """Make the call in a new thread, and return whether it has ended in time."""
    began_s = time.monotonic()
    thread = threading.Thread(target=call, name="holdfast-storage", daemon=True)
    try:
        thread.start()
    except RuntimeError:  # The interpreter is exiting, or the process may have no more threads.
        call()
        return True
    thread.join(AGAIN_S if paused_s() else wait_s)
    if thread.is_alive():
        _overdue[thread] = began_s
        return False
    return True


def promptly[T](read: Callable[[], T]) -> T:
    """Return or raise what `read` does. Raises StoragePaused after READ_S, and leaves its thread behind."""
    results: list[T] = []
    errors: list[BaseException] = []

    def call() -> None:
        try:
            results.append(read())
        except BaseException as error:
            errors.append(error)

    if not _run(call, READ_S):
        raise StoragePaused
    if errors:
        raise errors.pop()
    return results[0]


def answers(folder: os.PathLike[str]) -> bool:
    """Whether listing a folder succeeds or fails within READ_S."""
    try:
        promptly(lambda: os.listdir(folder))
    except StoragePaused:
        return False
    except OSError:
        return True
    return True


class StorageQueue:
    """Makes calls in order. Once one is overdue, the later ones are only queued. Thread-safe, and empty in a fork."""

    def __init__(self, *, flushes_at_exit: bool = True) -> None:
        self._needs_exit_handler = flushes_at_exit
        self._reset()

    def _reset(self) -> None:
        self._pid = os.getpid()
        self._calls: deque[tuple[Callable[[], object], int]] = deque()  # An entry stays until its call has returned.
        self._queued_bytes = 0
        self._busy_since_s = 0.0
        self._changed = threading.Condition()

    @property
    def is_behind(self) -> bool:
        """Whether a submitted call has not returned yet."""
        return bool(self._calls) and self._pid == os.getpid()

    def submit(self, call: Callable[[], object], nbytes: int = 0) -> bool:
        """Add a call that holds `nbytes` and handles its own errors. Returns within WAIT_S, with False if full."""
        if self._pid != os.getpid():
            self._reset()
        nbytes += _CALL_BYTES
        with self._changed:
            is_first = not self._calls
            if not is_first and self._queued_bytes + nbytes > QUEUED_BYTES_MAX:
                return False
            self._calls.append((call, nbytes))
            self._queued_bytes += nbytes
            if is_first:
                self._busy_since_s = time.monotonic()
        if not is_first:
            self.flush(self._busy_since_s + WAIT_S - time.monotonic())
        elif not _run(self._work, WAIT_S) and self._needs_exit_handler:
            self._needs_exit_handler = False
            atexit.register(self.flush)
        return True

    def poll(self, call: Callable[[], object]) -> bool:
        """Submit a call unless an earlier one is pending. Returns whether it has been made."""
        return not self.is_behind and self.submit(call) and not self.is_behind

    def flush(self, timeout_s: float = EXIT_S) -> None:
        """Wait for the queued calls."""
        if self.is_behind:
            with self._changed:
                self._changed.wait_for(lambda: not self._calls, timeout_s)

    def _work(self) -> None:
        while True:
            call, nbytes = self._calls[0]
            try:
                call()
            except Exception:  # The later calls must still be made.
                sys.excepthook(*sys.exc_info())
            with self._changed:
                self._calls.popleft()
                self._queued_bytes -= nbytes
                if not self._calls:
                    self._changed.notify_all()
                    return
