"""Raises a stop signal's exception again if it has been lost.

A signal handler raises wherever the main thread happens to be. Python discards the exception in a finalizer, a weak
reference's callback or a fork hook, and logging and torch have `except Exception`. Every import runs such a callback.

Invariant: a shutdown that the exception has begun is never interrupted.
"""

import contextlib
import signal
import sys
from collections.abc import Callable
from types import FrameType
from typing import Final

from .services.write_limit import StopSignals

CHECK_S: Final = 0.1


class LostSignalCheck:
    """Only the main thread may use it. It uses SIGALRM, because a signal handler cannot safely start a thread."""

    def __init__(self, signals: StopSignals, is_ending: Callable[[], bool]) -> None:
        self._signals = signals
        self._is_ending = is_ending
        self._undo = contextlib.ExitStack()

    def start(self, error: BaseException) -> None:
        """Until close(), raise `error` whenever the main thread is not handling it and the host is not ending."""

        def check(number: int, frame: FrameType | None) -> None:
            if self._is_ending():
                signal.setitimer(signal.ITIMER_REAL, 0)
            elif not (self._signals.is_held or _is_being_handled(type(error))):
                raise error.with_traceback(None)

        self._undo.callback(signal.signal, signal.SIGALRM, signal.signal(signal.SIGALRM, check))
        self._undo.callback(signal.setitimer, signal.ITIMER_REAL, 0)
        signal.setitimer(signal.ITIMER_REAL, CHECK_S, CHECK_S)

    def close(self) -> None:
        """Stop checking."""
        self._undo.close()


def _is_being_handled(kind: type[BaseException]) -> bool:
    """Whether this thread is in an `except` or `finally` block for such an exception, or for one that it has caused."""
    error = sys.exception()
    while error is not None and not isinstance(error, kind):
        error = error.__context__
    return error is not None
