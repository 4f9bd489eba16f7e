"""Fault injection inside a rank: scripted faults fire at named points, requested ones at the next lease renewal.

A scripted fault sets its bit in the lease page before it fires. The page outlives the process, so each fault fires once
per job and the agent can verify that it did. There is no overhead when no fault is configured.
"""

from __future__ import annotations

import ctypes
import os
import signal
from collections.abc import Sequence

import torch

from holdfast.proto.faults import FaultKind, ScriptedFault
from holdfast.proto.lease import LeasePage, Word


class InjectedFault(RuntimeError):
    """Raised by FaultKind.RAISE to simulate an uncaught exception in user code."""


def fire(kind: FaultKind) -> None:
    """Apply a fault to this process. Returns only if the process survives it (STOP, once continued)."""
    match kind:
        case FaultKind.KILL:
            os.kill(os.getpid(), signal.SIGKILL)
        case FaultKind.STOP:
            os.kill(os.getpid(), signal.SIGSTOP)
        case FaultKind.EXIT:
            os._exit(13)
        case FaultKind.GONE:
            os._exit(os.EX_UNAVAILABLE)
        case FaultKind.RAISE:
            raise InjectedFault("injected: uncaught exception in user code")
        case FaultKind.SEGV:
            ctypes.string_at(0)
        case FaultKind.HANG:
            ctypes.PyDLL(None).pause()  # PyDLL keeps the GIL: no Python thread of this process runs again
        case FaultKind.LOOP:
            while True:
                pass
        case FaultKind.OOM:
            torch.empty(1 << 60, dtype=torch.uint8)


class Injector:
    """Scripted faults of one rank."""

    def __init__(self, rank: int, faults: Sequence[ScriptedFault], page: LeasePage) -> None:
        self.faults = tuple(faults)
        self._page = page
        self._faults = [(index, fault) for index, fault in enumerate(faults) if fault.rank == rank]

    def at(self, point: str, step: int = -1, microbatch: int = -1) -> None:
        """Fire the faults that are scripted for `point`."""
        for index, fault in self._faults:
            if (
                fault.at == point
                and fault.step in (-1, step)
                and fault.microbatch in (-1, microbatch)
                and not self._page.get(Word.FIRED_MASK) >> index & 1
            ):
                self._page.set(Word.FIRED_MASK, self._page.get(Word.FIRED_MASK) | 1 << index)
                fire(fault.kind)

    def ordered(self, kind: int) -> None:
        """Fire a fault that was requested through the lease page."""
        fire(FaultKind(kind))
