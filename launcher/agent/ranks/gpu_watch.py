"""What the agent observes of this host's GPUs and links, without any help from a rank. It has never run on hardware.

NVML reports an Xid only to a process that was listening, and a link that is down matters only if it was up before. So
the agent records both for the probe (device_probe.py). Reading the GPUs needs the extra `holdfast[gpu]`.

Invariant: once this object exists, the event loop never calls NVML, which may block on a broken GPU.
"""

import contextlib
import threading
import time
from typing import Any, Final

from . import device_probe

WAIT_MS: Final = 1000
RECENT_S: Final = 5.0


class GpuWatch:
    """GPUs are named by their index or UUID in NVML. Any thread."""

    def __init__(self) -> None:
        self._nvml = nvml = device_probe.load_nvml()
        self._indices: dict[str, int] = {}
        self._handles: dict[int, Any] = {}
        self._nvlinks: dict[int, list[int]] = {}
        self._ports = device_probe.active_ports()
        self._xids: dict[int, set[int]] = {}
        self._asked_s: dict[int, float] = {}
        self._busy: dict[int, tuple[float, bool]] = {}  # with the time of the reading
        self._closed = threading.Event()
        if nvml is None:
            return
        count = 0
        with contextlib.suppress(nvml.NVMLError):
            count = nvml.nvmlDeviceGetCount()
        for index in range(count):
            with contextlib.suppress(nvml.NVMLError):  # This GPU is unreachable.
                handle = self._handles[index] = nvml.nvmlDeviceGetHandleByIndex(index)
                self._indices |= dict.fromkeys((str(index), nvml.nvmlDeviceGetUUID(handle)), index)
                self._nvlinks[index] = device_probe.active_nvlinks(nvml, handle)
        threading.Thread(target=self._watch, name="holdfast-gpus", daemon=True).start()

    def is_busy(self, name: str) -> bool | None:
        """Whether a kernel is running on the GPU. None if NVML cannot tell, or has not yet since the first call."""
        if (index := self._indices.get(name)) is None:
            return None
        now_s = self._asked_s[index] = time.monotonic()
        read_s, busy = self._busy.get(index, (0.0, False))
        return busy if now_s - read_s < RECENT_S else None

    def probe_options(self, name: str, *, uses_network: bool) -> list[str]:
        """What the probe of a GPU must know about the past. Each Xid is passed to one probe."""
        index = self._indices.get(name, -1)
        return [
            *("--nvml-name", name),
            *("--xids", *map(str, sorted(self._xids.pop(index, ())))),
            *("--nvlinks", *map(str, self._nvlinks.get(index, ()))),
            *("--ports", *(self._ports if uses_network else ())),
        ]

    def close(self) -> None:
        """Stop observing."""
        self._closed.set()

    def _watch(self) -> None:
        nvml = self._nvml
        events = None
        for handle in self._handles.values():
            with contextlib.suppress(nvml.NVMLError):
                events = nvml.nvmlEventSetCreate() if events is None else events
                nvml.nvmlDeviceRegisterEvents(handle, nvml.nvmlEventTypeXidCriticalError, events)
        while not self._closed.is_set():
            until_s = time.monotonic() + WAIT_MS / 1000
            try:
                event = nvml.nvmlEventSetWait(events, WAIT_MS)
                self._xids.setdefault(nvml.nvmlDeviceGetIndex(event.device), set()).add(event.eventData)
            except nvml.NVMLError:  # Any error other than the timeout comes at once.
                self._closed.wait(until_s - time.monotonic())
            self._read_activity()

    def _read_activity(self) -> None:
        for index, asked_s in self._asked_s.copy().items():
            if time.monotonic() - asked_s < RECENT_S:
                with contextlib.suppress(self._nvml.NVMLError):
                    percent = self._nvml.nvmlDeviceGetUtilizationRates(self._handles[index]).gpu
                    self._busy[index] = time.monotonic(), percent > 0
