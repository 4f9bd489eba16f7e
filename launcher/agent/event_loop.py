"""The agent's event loop: one thread that handles file descriptors, timers and a periodic tick.

    other threads ── post(call) ──▶ ┌────────┐ ── descriptor readable ──▶ callback
    timers        ── later(s)   ──▶ │  Loop  │ ── every tick_s        ──▶ tick
                                    └────────┘
State that only callbacks touch needs no lock. An exception in a callback does not stop the loop. It is passed to
`on_crash`, which ends the job in an orderly way.
"""

import contextlib
import heapq
import itertools
import os
import selectors
import threading
import time
from collections import deque
from collections.abc import Callable
from typing import Any, Final

Call = Callable[[], Any]
GRID_S: Final = 0.5
"""Long waits end at multiples of this, so that all periodic work shares one wake-up."""


def due_at(now_s: float, seconds: float) -> float:
    """When a wait ends. One of GRID_S or longer ends early by less than that, at a multiple of it."""
    return now_s + seconds if seconds < GRID_S else (now_s + seconds) // GRID_S * GRID_S


class Loop:
    """The event loop. Call `watch`, `unwatch`, `rest`, `later` and `repeat` only from callbacks or before `start`."""

    def __init__(self, on_crash: Callable[[BaseException], None]) -> None:
        self._on_crash = on_crash
        self._selector = selectors.DefaultSelector()
        self._wake = os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK)
        self._selector.register(self._wake, selectors.EVENT_READ, self._drain)
        self._posted: deque[Call] = deque()
        self._timers: list[tuple[float, int, Call]] = []
        self._order = itertools.count()
        self._tick: Call | None = None
        self._tick_s = 0.0
        self._next_tick = self._rest_until = 0.0
        self._running = True
        self.turned_at = time.monotonic()
        """When the last iteration finished."""
        self._thread = threading.Thread(target=self._run, name="holdfast-agent", daemon=True)

    def start(self) -> None:
        """Start the thread."""
        self._thread.start()

    def stop(self) -> None:
        """Stop the thread and close the loop's own descriptors (any thread except the loop's)."""
        self.post(self._halt)
        if self._thread.ident is not None:
            self._thread.join()
        with contextlib.suppress(OSError):
            os.close(self._wake)
        self._selector.close()

    def _halt(self) -> None:
        self._running = False

    def post(self, call: Call) -> None:
        """Run `call` in the loop thread as soon as possible (any thread)."""
        if not self._running:
            return  # the descriptor's number may have been reused by now
        self._posted.append(call)
        with contextlib.suppress(OSError):
            os.eventfd_write(self._wake, 1)

    def every(self, seconds: float, call: Call) -> None:
        """Run `call` periodically. It replaces the previous tick."""
        self._tick, self._tick_s, self._next_tick = call, seconds, time.monotonic()

    def rest(self, seconds: float) -> None:
        """Skip the ticks of the next `seconds`, unless a descriptor becomes readable or a call is posted."""
        self._rest_until = due_at(time.monotonic(), seconds)

    def later(self, seconds: float, call: Call) -> None:
        """Run `call` once, after `seconds`."""
        heapq.heappush(self._timers, (time.monotonic() + seconds, next(self._order), call))

    def repeat(self, seconds: float, call: Call) -> None:
        """Run `call` at about this interval, beside the tick."""

        def run() -> None:
            self.repeat(seconds, call)
            call()

        heapq.heappush(self._timers, (due_at(time.monotonic(), seconds), next(self._order), run))

    def watch(self, descriptor: int, call: Call) -> None:
        """Run `call` whenever the descriptor is readable."""
        self._selector.register(descriptor, selectors.EVENT_READ, call)

    def unwatch(self, descriptor: int) -> None:
        """Stop watching the descriptor, if it is watched. Call this before closing it."""
        with contextlib.suppress(KeyError, ValueError):
            self._selector.unregister(descriptor)

    # ---- the thread ---------------------------------------------------------------------------------

    def _run(self) -> None:
        while self._running:
            for key, _ in self._selector.select(self._timeout()):
                self._rest_until = 0.0
                # An earlier callback of this round may have closed the descriptor, or re-used its number.
                if self._selector.get_map().get(key.fd) is key:
                    self._guarded(key.data)
            self._run_due()
            self.turned_at = time.monotonic()

    def _timeout(self) -> float | None:
        due = [self._timers[0][0]] if self._timers else []
        if self._tick is not None:
            due.append(max(self._next_tick, self._rest_until))
        return max(0.0, min(due) - time.monotonic()) if due else None

    def _run_due(self) -> None:
        now = time.monotonic()
        while self._timers and self._timers[0][0] <= now:
            self._guarded(heapq.heappop(self._timers)[2])
        if self._tick is not None and now >= max(self._next_tick, self._rest_until):
            # After a stall one tick is enough. Catching up would waste time when it is already short.
            self._next_tick = now + self._tick_s
            self._guarded(self._tick)

    def _drain(self) -> None:
        with contextlib.suppress(BlockingIOError):
            os.eventfd_read(self._wake)
        while self._posted:
            self._guarded(self._posted.popleft())

    def _guarded(self, call: Call) -> None:
        try:
            call()
        except Exception as error:
            self._on_crash(error)
