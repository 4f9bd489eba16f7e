"""Graceful shutdown: a rank exits only after its last reported step is snapshotted.

    SIGTERM to all processes ──▶ the rank continues; the agent, which got it too, sets STOP_REQUEST in the lease page
    STOP_REQUEST ──▶ no rank starts or reports a step; each waits between two steps to be terminated
    the agent terminates the ranks once the state of the last barrier is copied everywhere
    (launcher/agent/ranks/failure_detector.py)

A script with its own handler for the signal keeps it, and its loop continues so that it can exit in its own way.
Without one, a rank that alone receives the signal dies of it a moment later.
"""

import ctypes
import os
import signal
import threading
import time
from collections.abc import Callable, Iterable
from types import FrameType
from typing import Any, Final

from holdfast.proto.lease import MUST_WAIT, LeasePage, Word

ALONE_S: Final = 2.0
"""A signal sent to the entire job reaches the agent within this time, even on a busy machine."""
COPY_S: Final = 10.0
POLL_S: Final = 0.02
TERMINAL_SIGNALS: Final = frozenset({signal.SIGINT, signal.SIGHUP, signal.SIGQUIT})
"""Python or a shell has usually changed their actions, and a terminal sends them only to the agent."""


class DeferredSignals:
    """Replaces the default action of stop signals with a callback, so that a snapshot copy can finish first.

    Ranks use it under an agent (Stopping) and under other launchers (protect/snapshot/external_launcher.py). A handler
    that the script has set is left alone, and forked children, such as data loader workers, get the default action
    back.
    """

    def __init__(self, on_signal: Callable[[int], object]) -> None:
        """`on_signal` runs in the main thread and must not block. Its owner calls die_of() when it is safe to."""
        self._on_signal = on_signal
        self._has_wakeup_fd = False

    def install(self, numbers: Iterable[int], *, wakeup_fd: int = -1) -> None:
        """Handle those signals that still have their default action. Does nothing outside the main thread.

        Python runs a handler only when the main thread executes bytecode. The signal's number is written to
        `wakeup_fd` at once, even while the main thread is blocked in a collective.
        """
        if threading.current_thread() is not threading.main_thread():
            return
        unhandled = [number for number in numbers if signal.getsignal(number) is signal.SIG_DFL]
        for number in unhandled:
            signal.signal(number, self._handle)
        if unhandled and wakeup_fd >= 0:
            signal.set_wakeup_fd(wakeup_fd, warn_on_full_buffer=False)
            self._has_wakeup_fd = True
        os.register_at_fork(after_in_child=self.uninstall)

    def handles(self, number: int) -> bool:
        """Whether this object is the signal's current handler (any thread)."""
        return signal.getsignal(number) == self._handle

    def is_scripts(self, number: int) -> bool:
        """Whether the script has set its own action for the signal (any thread)."""
        return signal.getsignal(number) not in (signal.SIG_DFL, self._handle)

    def uninstall(self) -> None:
        """Restore the default action of the signals that this object still handles."""
        for number in filter(self.handles, signal.valid_signals()):
            if self._has_wakeup_fd:
                signal.set_wakeup_fd(-1)
            signal.signal(number, signal.SIG_DFL)

    def _handle(self, number: int, frame: FrameType | None) -> None:
        self._on_signal(number)


def die_of(number: int) -> None:
    """Terminate this process with the default action of a signal (any thread)."""
    # Python can set handlers only in the main thread, which may be busy for a long time.
    ctypes.CDLL(None).signal(number, ctypes.c_void_p(0))
    os.kill(os.getpid(), number)


class _Postponed:
    """A script's handler. In a stop, it gets only the agent's signal, which follows the last snapshot."""

    def __init__(self, handler: Callable[[int, FrameType | None], object], is_early: Callable[[], bool]) -> None:
        self.__wrapped__ = handler
        self._is_early = is_early
        self._process = os.getpid()

    def __call__(self, number: int, frame: FrameType | None) -> None:
        if os.getpid() != self._process or not self._is_early():
            self.__wrapped__(number, frame)


class Stopping:
    """How a rank under an agent reacts to stop signals."""

    def __init__(self, page: LeasePage) -> None:
        self._page = page
        self._signals = DeferredSignals(self._on_signal)
        self._numbers: set[int] = {signal.SIGTERM}
        self.before_parking: Callable[[], None] = lambda: None

    def outlive(self, names: Iterable[str]) -> None:
        """Do not die at once of the named signals, unless the script handles them. Only works in the main thread."""
        numbers = [getattr(signal, name) for name in map(str.strip, names) if hasattr(signal, name)]
        self._numbers = self._numbers.union(numbers)
        self._signals.install(numbers)

    def _on_signal(self, number: int) -> None:
        threading.Thread(target=self._end_if_alone, args=(number,), name="holdfast-signal", daemon=True).start()

    def _end_if_alone(self, number: int) -> None:
        pause, since = threading.Event(), time.monotonic()
        while not self._page.get(
            Word.STOP_REQUEST
        ):  # before the deadline, which this thread may have been stalled past
            age_s = time.monotonic() - since
            if age_s >= ALONE_S and not (self._page.get(Word.OWED) and age_s < COPY_S):
                return die_of(number)
            pause.wait(POLL_S)

    def excuse_workers(self, names: Iterable[str]) -> None:
        """Suppress torch's error when a job-wide stop signal kills a data loader worker. Main thread only.

        torch raises at once, wherever the main thread is, so a step that other ranks have reported would be lost.
        """
        from torch.utils.data._utils.signal_handling import _set_SIGCHLD_handler

        if threading.current_thread() is not threading.main_thread():
            return
        _set_SIGCHLD_handler()  # torch installs its handler only once, so it will not replace this one
        raises: Any = signal.getsignal(signal.SIGCHLD)
        words = [signal.strsignal(signal.Signals[name]) or name for name in names if name in signal.Signals.__members__]

        def on_child_exit(number: int, frame: FrameType | None) -> None:
            try:
                raises(number, frame)
            except RuntimeError as error:
                if not any(word in str(error) for word in words) or not self._stop_follows():
                    raise

        signal.signal(signal.SIGCHLD, on_child_exit)

    def _stop_follows(self) -> bool:
        """Whether the agent has received the signal too."""
        pause, limit = threading.Event(), time.monotonic() + ALONE_S
        while not self._page.get(Word.STOP_REQUEST) and time.monotonic() < limit:
            pause.wait(POLL_S)
        return bool(self._page.get(Word.STOP_REQUEST))

    def is_under_way(self) -> bool:
        """Whether the job is being stopped. A script's own handler may react to the signal before the agent does."""
        return self._stop_follows() if self.own_end() else bool(self._page.get(Word.STOP_REQUEST))

    def postpone_handlers(self) -> bool:
        """Keep a signal to all processes from ending the script before its next commit. Returns whether that works."""
        for number in self._numbers - TERMINAL_SIGNALS:
            handler = signal.getsignal(number)
            if callable(handler) and self._signals.is_scripts(number) and type(handler) is not _Postponed:
                if threading.current_thread() is not threading.main_thread():
                    return False
                signal.signal(number, _Postponed(handler, self._awaits_snapshot))
        return True

    def _awaits_snapshot(self) -> bool:
        return self._stop_follows() and self._page.get(Word.STOP_REQUEST) == MUST_WAIT

    def has_own_handler(self) -> bool:
        """Whether the script handles a stop signal that may reach this process before the agent's."""
        return any(map(self._signals.is_scripts, self._numbers - TERMINAL_SIGNALS))

    def own_end(self) -> int:
        """The stop signals that the script handles itself, as the value of Word.OWN_END (any thread)."""
        return sum(1 << (number - 1) for number in self._numbers if self._signals.is_scripts(number))

    def border(self) -> None:
        """Call between steps. While the job is being stopped, block until the rank is released to exit by itself."""
        if self._page.get(Word.STOP_REQUEST) == MUST_WAIT and not self.own_end():
            self.before_parking()
        while self._page.get(Word.STOP_REQUEST) == MUST_WAIT:
            self._page.set(Word.PARKED, 1)
            threading.Event().wait(POLL_S)
