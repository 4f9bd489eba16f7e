"""A job that is stopped: its ranks end where nothing is lost that anybody was told, and not before.

    SIGTERM to all processes ──▶ a rank goes on; its agent, which got it too, sets HOLD in the lease page
    HOLD ──▶ no rank begins a step, none reports one: between two steps it waits for its end
    the agent ends the ranks as soon as what the last barrier made is copied everywhere
    (launcher/agent/ranks/failure_detector.py)

A script that has a handler of its own for SIGTERM keeps it: its loop goes on then, to end as it wants to. A rank that
is alone with the signal ends by it, a moment later. Not here: what is written to disk then, and by whom (ckpt/saver).
"""

from __future__ import annotations

import ctypes
import os
import signal
import threading
import time
from collections.abc import Iterable
from types import FrameType
from typing import Any, Final

from holdfast.proto.lease import HELD, LeasePage, Word

ALONE_S: Final = 2.0
"""A signal that was sent to the whole job has reached the agent by then, on a busy machine too."""
COPY_S: Final = 10.0
POLL_S: Final = 0.02


class Stopping:
    """One rank's manners when it is told to end."""

    def __init__(self, page: LeasePage) -> None:
        self._page = page

    def outlive(self, names: Iterable[str]) -> None:
        """Do not die at once of these signals, where the script leaves them as they are. Main thread, else nothing."""
        if threading.current_thread() is not threading.main_thread():
            return
        for name in names:
            number = getattr(signal, name, None)
            if number is not None and signal.getsignal(number) is signal.SIG_DFL:
                signal.signal(number, self._heard)
        os.register_at_fork(after_in_child=self._forget)

    def _heard(self, number: int, frame: FrameType | None) -> None:
        threading.Thread(target=self._end_if_alone, args=(number,), name="holdfast-signal", daemon=True).start()

    def _end_if_alone(self, number: int) -> None:
        pause, since = threading.Event(), time.monotonic()
        while (age_s := time.monotonic() - since) < ALONE_S or (self._page.get(Word.OWED) and age_s < COPY_S):
            if self._page.get(Word.HOLD):
                return
            pause.wait(POLL_S)
        # Python sets handlers in the main thread only, which may be busy for long.
        ctypes.CDLL(None).signal(number, ctypes.c_void_p(0))
        os.kill(os.getpid(), number)

    def _forget(self) -> None:
        """A process that the script forks (a data loader's, say) is nobody's rank."""
        for number in signal.valid_signals():
            if signal.getsignal(number) == self._heard:
                signal.signal(number, signal.SIG_DFL)

    def excuse_workers(self, names: Iterable[str]) -> None:
        """Do not raise because such a signal to the whole job has ended one that loads data. Main thread, as above.

        torch raises at once, whatever the main thread is at: a step that others have reported would not be kept.
        """
        from torch.utils.data._utils.signal_handling import _set_SIGCHLD_handler

        if threading.current_thread() is not threading.main_thread():
            return
        _set_SIGCHLD_handler()  # it sets one only once, so ours stays
        raises: Any = signal.getsignal(signal.SIGCHLD)
        words = [signal.strsignal(signal.Signals[name]) or name for name in names if name in signal.Signals.__members__]

        def heard(number: int, frame: FrameType | None) -> None:
            try:
                raises(number, frame)
            except RuntimeError as error:
                if not any(word in str(error) for word in words) or not self._held_soon():
                    raise

        signal.signal(signal.SIGCHLD, heard)

    def _held_soon(self) -> bool:
        """Whether the agent has got the signal, too."""
        pause, limit = threading.Event(), time.monotonic() + ALONE_S
        while not self._page.get(Word.HOLD) and time.monotonic() < limit:
            pause.wait(POLL_S)
        return bool(self._page.get(Word.HOLD))

    def own_end(self) -> bool:
        """Whether the script wants to end by itself when it is told to (any thread)."""
        return signal.getsignal(signal.SIGTERM) not in (self._heard, signal.SIG_DFL)

    def border(self) -> None:
        """Between two steps: if the job is being stopped the process stays here, until it may go on to end itself."""
        pause = threading.Event()
        while self._page.get(Word.HOLD) == HELD:
            self._page.set(Word.PARKED, 1)
            pause.wait(POLL_S)
