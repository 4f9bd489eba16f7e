"""Delays a slot's next process until the previous one has released its GPU.

A rank counts as lost as soon as it begins to exit, but the driver frees its memory later, sometimes even after the
process is gone. A replacement that starts before that runs out of memory. Reading the memory needs the extra
`holdfast[gpu]`; without it only the end of the process is awaited.

Invariant: the event loop never calls NVML, which may block on a broken GPU.
"""

import contextlib
import subprocess
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

import psutil

from holdfast.proto.log import job_log

from ...processes import AdoptedProcess
from .device_probe import handle_of, load_nvml

Process = subprocess.Popen[bytes] | AdoptedProcess
RECLAIM_S: Final = 50.0
"""The longest wait for the previous process to exit and for its memory to be freed."""
POLL_S: Final = 0.05
TOLERANCE: Final = 0.1
"""The fraction of a GPU's memory that may remain in use, for example by the contexts of other ranks."""


class GpuMemory:
    """Compares the memory in use on each GPU with what was in use when this object was created."""

    def __init__(self) -> None:
        self._nvml = nvml = load_nvml()
        self._used_at_start: dict[int, int] = {}
        self._foreign: set[int] = set()  # processes whose memory is part of that
        if nvml is not None:
            with contextlib.suppress(nvml.NVMLError):
                for index in range(nvml.nvmlDeviceGetCount()):
                    handle = nvml.nvmlDeviceGetHandleByIndex(index)
                    self._used_at_start[index] = nvml.nvmlDeviceGetMemoryInfo(handle).used
                    self._foreign.update(self._by_process(handle))

    def is_freed(self, name: str, pid: int = 0, *, shared: bool = False) -> bool:
        """Whether the GPU with this index or UUID is as empty as at the start. Also true if NVML cannot tell.

        The memory of other processes that are running here, such as another job's, is left out. NVML may list a
        container's processes under the ids that they have on the host, so on a `shared` GPU any id but `pid` counts as
        another process.
        """
        if not self._used_at_start:
            return True
        nvml = self._nvml
        try:
            handle = handle_of(nvml, name)
            memory, before = nvml.nvmlDeviceGetMemoryInfo(handle), self._used_at_start[nvml.nvmlDeviceGetIndex(handle)]
        except nvml.NVMLError, KeyError:
            return True
        held = self._by_process(handle)
        newer = held.keys() - self._foreign - {pid}
        others = sum(held[other] for other in newer if shared or psutil.pid_exists(other))
        return (shared and not held) or bool(memory.used - others <= before + TOLERANCE * memory.total)

    def _by_process(self, handle: Any) -> dict[int, int]:
        with contextlib.suppress(self._nvml.NVMLError):
            listed = self._nvml.nvmlDeviceGetComputeRunningProcesses(handle)
            return {one.pid: one.usedGpuMemory for one in listed if one.usedGpuMemory}
        return {}


@dataclass(frozen=True, slots=True)
class _Wait:
    process: Process
    freed: threading.Event
    deadline: float


class GpuReclaim:
    """The waits of this host's slots. Methods are called by the loop thread."""

    def __init__(self, patience_s: float = RECLAIM_S) -> None:
        self._patience_s = patience_s
        self._memory = GpuMemory()
        self._waits: dict[int, _Wait] = {}

    def begin(self, local_rank: int, process: Process, gpu: str, is_shared: Callable[[], bool]) -> None:
        """Wait for a killed process. Another thread asks `is_shared` whether a rank or warm standby uses the GPU."""
        wait = self._waits[local_rank] = _Wait(process, threading.Event(), time.monotonic() + self._patience_s)
        threading.Thread(target=self._watch, args=(gpu, wait, is_shared), name="holdfast-reclaim", daemon=True).start()

    def is_over(self, local_rank: int) -> bool:
        """Whether the slot's next process may start."""
        wait = self._waits.get(local_rank)
        if wait is None:
            return True
        if wait.process.poll() is None or not wait.freed.is_set():
            if time.monotonic() < wait.deadline:
                return False
            job_log.warning(
                f"the GPU of local rank {local_rank} is still in use after {self._patience_s:.0f} s: starting anyway"
            )
        del self._waits[local_rank]
        return True

    def _watch(self, gpu: str, wait: _Wait, is_shared: Callable[[], bool]) -> None:
        while not self._memory.is_freed(gpu, wait.process.pid, shared=is_shared()):
            if time.monotonic() > wait.deadline:
                return
            wait.freed.wait(POLL_S)
        wait.freed.set()
