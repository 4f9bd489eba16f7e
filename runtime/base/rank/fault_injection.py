"""Fault injection inside a rank: scripted faults fire at named points, requested ones at the next lease renewal.

A scripted fault sets its bit in the lease page before it fires. The page outlives the process, so each fault fires once
per job and the agent can verify that it did. There is no overhead when no fault is configured.
"""

import ctypes
import os
import signal
from collections.abc import Callable, Sequence

import torch

from holdfast.proto.errors import DeviceFault
from holdfast.proto.faults import CORRUPTIONS, FaultKind, ScriptedFault
from holdfast.proto.lease import LeasePage, Word


class InjectedFault(RuntimeError):
    """Raised by FaultKind.RAISE to simulate an uncaught exception in user code."""


def fire(kind: FaultKind) -> None:
    """Apply a fault to this process. Returns only if the process survives it (STOP, once continued)."""
    match kind:
        case FaultKind.KILL | FaultKind.LOSE:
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
        case FaultKind.DEVICE:
            raise getattr(torch, "AcceleratorError", DeviceFault)("injected: the device has failed")


def corrupt(kind: FaultKind, tensor: torch.Tensor) -> None:
    """Change one element of a floating-point tensor in place, without autograd noticing.

    FLIP inverts the highest exponent bit of the largest element below 2, which makes it larger by a factor of 2^128 in
    float32. In any other element that bit is set, and the flip would make the value tiny.
    """
    values = tensor.data
    sizes = values.abs()
    place = torch.unravel_index(torch.where(sizes < 2, sizes, -1).argmax(), values.shape)
    if kind is FaultKind.NAN:
        values[place] = torch.nan
    else:
        bits = values.view({2: torch.int16, 4: torch.int32, 8: torch.int64}[values.element_size()])
        bits[place] ^= 1 << 8 * values.element_size() - 2


class Injector:
    """Scripted faults of one rank."""

    def __init__(self, rank: int, faults: Sequence[ScriptedFault], page: LeasePage) -> None:
        self.faults = tuple(faults)
        self.drop_snapshots: Callable[[], None] = lambda: None
        self._page = page
        self._faults = [(index, fault) for index, fault in enumerate(faults) if fault.rank == rank]
        self._has_corruptions = any(fault.kind in CORRUPTIONS for _, fault in self._faults)
        self._ordered: FaultKind | None = None

    def at(self, point: str, step: int = -1, microbatch: int = -1) -> None:
        """Fire the faults that are scripted for `point`, other than corruptions."""
        for index, fault in self._faults:
            if fault.kind not in CORRUPTIONS and self._claim(index, point, step, microbatch):
                self._fire(fault.kind)

    @property
    def may_corrupt(self) -> bool:
        """Whether corruption() can return anything, so that callers can avoid looking for a tensor."""
        return self._ordered is not None or self._has_corruptions

    def corruption(self, point: str, step: int, microbatch: int = -1, layer: int = -1) -> FaultKind | None:
        """Return the corruption that is due here, once. The caller applies it with corrupt(). -1 matches any layer."""
        if self._ordered is not None and point != "forward":
            kind, self._ordered = self._ordered, None
            return kind
        for index, fault in self._faults:
            here = fault.kind in CORRUPTIONS and (layer < 0 or fault.layer in (-1, layer))
            if here and self._claim(index, point, step, microbatch):
                return fault.kind
        return None

    def _claim(self, index: int, point: str, step: int, microbatch: int) -> bool:
        """Whether a fault is due and has not fired yet. If so, it is marked as fired."""
        fault = self.faults[index]
        if fault.at != point or fault.step not in (-1, step) or fault.microbatch not in (-1, microbatch):
            return False
        fired = self._page.get(Word.FIRED_MASK)
        self._page.set(Word.FIRED_MASK, fired | 1 << index)
        return not fired >> index & 1

    def ordered(self, kind: int) -> None:
        """Fire a fault that was requested through the lease page. A corruption waits for the next gradient."""
        if kind in CORRUPTIONS:
            self._ordered = FaultKind(kind)
        else:
            self._fire(FaultKind(kind))

    def _fire(self, kind: FaultKind) -> None:
        if kind is FaultKind.DEVICE:
            self._page.set(Word.DEVICE_BROKEN, 1)
        if kind is FaultKind.LOSE:
            self.drop_snapshots()
        fire(kind)
