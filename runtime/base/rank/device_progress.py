"""Measures for how long a rank's GPU has had work and finished none of it. It has never run on hardware.

    training thread ── mark(): an event at each phase change ──▶ poll(), in the monitor thread ──▶ lease page ──▶ agent

Kernels are asynchronous, so a hung one leaves the host waiting with the GIL free and the heartbeat running.

Invariant: the monitor thread only queries. Recording an event blocks when the device's launch queue is full, which is
what a hung kernel leads to.
"""

import contextlib
import sys
import threading
from collections import deque
from typing import Final

import torch

from holdfast.proto.lease import LeasePage, Phase, Word

from ..device.backend import is_capturing_on
from ..device.streams import current_stream, prepare_polling_thread

EVENTS_MAX: Final = 1024
LONGEST_GAP_NS: Final = 1_000_000_000
"""The most that one poll adds to a stall. A longer gap means that this process was not running."""


class DeviceProgress:
    """Follows the training thread's stream on one GPU. Create it in that thread, and `poll` from the monitor thread."""

    def __init__(self, page: LeasePage, device: torch.device) -> None:
        self._page = page
        self._device = device
        self._thread = threading.get_ident()
        self._stream = current_stream(device)
        # Each event has the value of Word.STEP when it was recorded, and whether it follows the user's code.
        self._pending: deque[tuple[torch.Event, int, bool]] = deque()
        self._in_user_code = True
        self._instruction = (0, 0)
        self._polled_ns = self._stall_ns = 0

    def mark(self, phase: Phase) -> None:
        """Record an event after everything that the training thread has queued before it enters `phase`."""
        stream = current_stream(self._device)
        if len(self._pending) < EVENTS_MAX and not is_capturing_on(self._device):
            self._stream = stream
            self._pending.append((stream.record_event(), self._page.get(Word.STEP), self._in_user_code))
        self._in_user_code = phase is Phase.USER

    def poll(self, now_ns: int, *, awaits_peer: bool = False) -> None:
        """Publish the length of the current stall, and the newest step that the device has finished."""
        # A failed device raises. That counts as no progress, in case the training thread never sees the error.
        progressed, in_user_code = False, self._in_user_code
        with contextlib.suppress(RuntimeError):
            if not self._polled_ns:
                prepare_polling_thread(self._device)
            progressed = self._has_progressed() or awaits_peer
        self._stall_ns = 0 if progressed else self._stall_ns + min(now_ns - self._polled_ns, LONGEST_GAP_NS)
        self._polled_ns = now_ns
        in_user_code = self._pending[0][2] if self._pending else in_user_code
        self._page.set(Word.DEVICE_STALL_NS, self._stall_ns & ~1 | (in_user_code and self._stall_ns > 0))

    def _has_progressed(self) -> bool:
        finished = False
        while self._pending and self._pending[0][0].query():
            self._page.set(Word.DEVICE_STEP, self._pending.popleft()[1])
            finished = True
        if finished or self._pending:
            return finished
        # The work since the last phase change has no event. A long evaluation may keep the stream busy all the time,
        # but then the training thread does not stay at one instruction.
        frame = sys._current_frames().get(self._thread)
        before, self._instruction = self._instruction, (id(frame.f_code), frame.f_lasti) if frame else (0, 0)
        return self._instruction != before or self._stream.query()
