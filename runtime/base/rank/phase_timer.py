"""Times what a rank does outside its passes, in the first steps of each window, so that a slow rank can be named.

The times are the device's, so work that the host does while the device is busy costs nothing. A phase's name may be
followed by a space and a kind: launcher/coordinator/placement/stragglers.py compares only the ranks of one kind.
"""

import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from statistics import fmean
from typing import Any, Final

import torch

from holdfast.proto.messages.rank import Pace
from holdfast.proto.messages.slow_ranks import DATA

from ..device.backend import is_capturing
from .layer_timer import Instant, LayerTimer
from .step_timing import window_s

TIMED_STEPS: Final = 8
"""Consecutive ones, because a loader with workers may wait in only one of several."""
_END: Final = object()


class PhaseTimer:
    """One rank's current phase. Training thread only."""

    def __init__(self, device: torch.device, *, enabled: bool) -> None:
        self._device = device
        self._enabled = enabled
        self._phase = ""
        self._numbers: dict[str, int] = {}
        self._timer: LayerTimer | None = None
        self._began: Instant | None = None
        self.is_timing = False
        """Whether switch() has any effect in this step."""
        self._timed: list[LayerTimer] = []
        self._began_s = self._due_s = self._step_s = 0.0
        self._windows = 0
        self._unsent: dict[str, float] = {}
        self._unsent_step_s = 0.0

    def switch(self, phase: str = "") -> None:
        """End the current phase, and begin `phase`. The empty one is not timed."""
        if self._timer is not None and phase != self._phase and not is_capturing():
            if self._began is not None:
                self._timer.forward({self._numbers.setdefault(self._phase, len(self._numbers)): 1.0}, self._began)
            self._began = self._timer.now() if phase else None
        self._phase = phase

    @contextmanager
    def during(self, phase: str) -> Iterator[None]:
        """Interrupt the current phase."""
        before = self._phase
        self.switch(phase)
        try:
            yield
        finally:
            self.switch(before)

    def reading(self, batches: Iterable[Any], kind: str = "") -> Iterator[Any]:
        """Iterate over `batches`, and time the wait for each."""
        iterator = iter(batches)
        while True:
            if self.is_timing:
                with self.during(f"{DATA} {kind}"):
                    batch = next(iterator, _END)
            else:
                batch = next(iterator, _END)
            if batch is _END:
                return
            yield batch

    def committed(self, generation: int, pace: Pace | None) -> Pace | None:
        """End a step. Returns the report to send: `pace` with any new phases, or phases that no pace has come for."""
        now_s = time.monotonic()
        if not (self.is_timing or pace) and now_s < self._due_s:
            self._phase = ""
            return None
        self.switch()
        if self._timer is not None:
            self._timed.append(self._timer)
            self._step_s = (now_s - self._began_s) / len(self._timed)
        is_over = len(self._timed) == TIMED_STEPS and now_s >= self._due_s
        phases = self._phases() if is_over else None
        if self._unsent and (pace or phases is not None):
            pace = replace(pace or Pace(generation, {}, 0.0), phases=self._unsent, step_s=self._unsent_step_s)
            self._unsent = {}
        if phases is not None:
            self._unsent = phases
            self._unsent_step_s = self._step_s
            self._timed = []
            self._windows += 1
        if not self._timed:
            self._began_s = now_s
            self._due_s = now_s + window_s(self._windows, self._step_s)
        self.is_timing = self._enabled and len(self._timed) < TIMED_STEPS
        self._timer = LayerTimer(self._device) if self.is_timing else None
        return pace

    def _phases(self) -> dict[str, float] | None:
        """The mean wait for data, and else the least time, since a step may evaluate. None if not known yet."""
        steps = [seconds for timer in self._timed if (seconds := timer.seconds()) is not None]
        if len(steps) < len(self._timed):
            return None
        times = {phase: [step.get(number, 0.0) for step in steps] for phase, number in self._numbers.items()}
        return {phase: fmean(own) if phase.startswith(DATA) else min(own) for phase, own in times.items() if any(own)}
