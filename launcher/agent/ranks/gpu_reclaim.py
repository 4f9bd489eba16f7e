"""Delays a slot's next process until the previous one has released its GPU. It has never run on hardware.

A rank counts as lost as soon as it begins to exit, but the driver frees its memory later, sometimes even after the
process is gone. A replacement that starts before that runs out of memory. Reading the memory needs the extra
`holdfast[gpu]`; without it only the end of the process is awaited.

Invariant: the event loop never calls NVML, which may block on a broken GPU.
"""

from __future__ import annotations

import contextlib
import importlib
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

from holdfast.proto.log import job_log

RECLAIM_S: Final = 50.0
POLL_S: Final = 0.05
TOLERANCE: Final = 0.1
"""The fraction of a GPU's memory that may remain in use, for example by the contexts of other ranks."""


class GpuMemory:
    """Compares the memory in use on each GPU with what was in use when this object was created."""

    def __init__(self) -> None:
        self._nvml: Any = None
        self._used_at_start: dict[int, int] = {}
        with contextlib.suppress(ImportError):
            self._nvml = importlib.import_module("pynvml")
        if (nvml := self._nvml) is not None:
            with contextlib.suppress(nvml.NVMLError):  # there is no driver
                nvml.nvmlInit()
                for index in range(nvml.nvmlDeviceGetCount()):
                    handle = nvml.nvmlDeviceGetHandleByIndex(index)
                    self._used_at_start[index] = nvml.nvmlDeviceGetMemoryInfo(handle).used

    def is_freed(self, name: str) -> bool:
        """Whether the GPU with this index or UUID is as empty as at the start. Also true if NVML cannot read it."""
        if not self._used_at_start:
            return True
        nvml = self._nvml
        try:
            by_index = name.isdecimal()
            handle = nvml.nvmlDeviceGetHandleByIndex(int(name)) if by_index else nvml.nvmlDeviceGetHandleByUUID(name)
            memory, before = nvml.nvmlDeviceGetMemoryInfo(handle), self._used_at_start[nvml.nvmlDeviceGetIndex(handle)]
        except (nvml.NVMLError, KeyError):
            return True
        return bool(memory.used <= before + TOLERANCE * memory.total)


@dataclass(frozen=True, slots=True)
class _Wait:
    has_exited: Callable[[], bool]
    freed: threading.Event
    deadline: float


class GpuReclaim:
    """The waits of this host's slots. Methods are called by the loop thread."""

    def __init__(self, patience_s: float = RECLAIM_S) -> None:
        self._patience_s = patience_s
        self._memory = GpuMemory()
        self._waits: dict[int, _Wait] = {}

    def begin(self, local_rank: int, has_exited: Callable[[], bool], gpu: str | None) -> None:
        """Wait for a killed process. `gpu` is None if another rank shares the GPU, which then never becomes empty."""
        wait = self._waits[local_rank] = _Wait(has_exited, threading.Event(), time.monotonic() + self._patience_s)
        if gpu is None:
            wait.freed.set()
        else:
            threading.Thread(target=self._watch, args=(gpu, wait), name="holdfast-reclaim", daemon=True).start()

    def is_over(self, local_rank: int) -> bool:
        """Whether the slot's next process may start."""
        wait = self._waits.get(local_rank)
        if wait is None:
            return True
        if not (wait.has_exited() and wait.freed.is_set()):
            if time.monotonic() < wait.deadline:
                return False
            job_log.warning(
                f"the GPU of local rank {local_rank} is still in use after {self._patience_s:.0f} s: starting anyway"
            )
        del self._waits[local_rank]
        return True

    def _watch(self, gpu: str, wait: _Wait) -> None:
        while not self._memory.is_freed(gpu):
            if time.monotonic() > wait.deadline:
                return
            wait.freed.wait(POLL_S)
        wait.freed.set()
