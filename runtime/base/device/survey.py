"""Describes this host's devices and times snapshot copies from them, for `holdfast doctor` and `holdfast bench gpu`.

As a program, it writes `survey()` as JSON to the file that its argument names.
"""

import json
import mmap
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any, Final

import torch

from .backend import Device, choose_device, device_count, numerics_identity

COPIES: Final = 5
SURVEY_BYTES: Final = 64 << 20


def copy_rates(device: Device, nbytes: int) -> dict[str, float]:
    """Time page-locking, and the fastest of several copies to host memory before and after it."""
    memory = memoryview(mmap.mmap(-1, nbytes))
    source = torch.ones(nbytes, dtype=torch.uint8, device=device.device)
    copy = partial(device.copy_to_host, [torch.frombuffer(memory, dtype=torch.uint8)], [source], device.mark())
    with ThreadPoolExecutor(1) as copy_thread:  # like the snapshot thread, it starts on GPU 0

        def seconds(work: Callable[[], None]) -> float:
            started = time.perf_counter()
            copy_thread.submit(work).result()
            return time.perf_counter() - started

        results = {
            "pageable_gb_per_s": nbytes / min(map(seconds, [copy] * COPIES)) / 1e9,
            "page_lock_s": seconds(partial(device.lock, memory)),
            "page_locked_gb_per_s": nbytes / min(map(seconds, [copy] * COPIES)) / 1e9,
        }
        seconds(partial(device.unlock, memory))
    return results


def survey() -> dict[str, Any]:
    """The model of each device, the versions of its libraries, and the rate of the slowest device."""
    rates = {}
    for index in range(max(1, device_count())):
        device = choose_device(None, index)
        rates[device.device] = copy_rates(device, SURVEY_BYTES)["page_locked_gb_per_s"]
    slowest = min(rates, key=rates.__getitem__)
    return {
        "devices": ["CPU" if one.type == "cpu" else torch.get_device_module(one).get_device_name(one) for one in rates],
        "numerics": numerics_identity(None, slowest),
        "gb_per_s": rates[slowest],
        "path": f"from {slowest} to a snapshot",
    }


if __name__ == "__main__":
    Path(sys.argv[1]).write_text(json.dumps(survey()))
