"""Spreads work on large buffers over the CPUs that this process may use.

The work must release the GIL, as digests, erasure coding and sockets do. The calling thread always takes part, and
extra threads start only while the process has fewer of them than CPUs. Nested and concurrent calls therefore neither
wait for each other nor oversubscribe the host.
"""

import contextlib
import math
import os
import threading
from collections.abc import Callable
from functools import cache
from pathlib import Path
from typing import Final

THREADS_MAX: Final = 16
"""More threads than this contend for the GIL and for memory bandwidth."""
SPAN_BLOCKS_MIN: Final = 16
"""A thread is not worth starting for fewer blocks of 1 MiB."""


def usable_cpus(cgroup: Path = Path("/sys/fs/cgroup")) -> int:
    """The CPUs in this process's affinity mask, limited by its container's CPU quota and by THREADS_MAX."""
    count = min(len(os.sched_getaffinity(0)), THREADS_MAX)
    for names in (["cpu.max"], ["cpu/cpu.cfs_quota_us", "cpu/cpu.cfs_period_us"]):
        with contextlib.suppress(OSError, ValueError):  # no such controller, or the quota is "max"
            quota, period = map(int, " ".join((cgroup / name).read_text() for name in names).split())
            if quota > 0:
                count = min(count, math.ceil(quota / period))
    return count


@cache
def _threads() -> tuple[int, threading.Semaphore]:
    """Return the maximum number of threads per call, and the permits for extra threads that all calls share."""
    count = usable_cpus()
    return count, threading.Semaphore(count - 1)


def map_spans[Result](work: Callable[[range], Result], blocks: range) -> list[Result]:
    """Split `blocks` into consecutive spans, call `work` on each in parallel, and return the results in order.

    Every call has ended when this returns or raises. If calls raise, the error of the first span is raised.
    """
    most, permits = _threads()
    count = 1
    while count < min(most, len(blocks) // SPAN_BLOCKS_MIN) and permits.acquire(blocking=False):
        count += 1
    results: dict[int, Result] = {}
    errors: dict[int, BaseException] = {}

    def run(index: int) -> None:
        try:
            results[index] = work(blocks[len(blocks) * index // count : len(blocks) * (index + 1) // count])
        except BaseException as error:
            errors[index] = error

    threads = [threading.Thread(target=run, args=(i,), name="holdfast-span", daemon=True) for i in range(1, count)]
    try:
        for thread in threads:
            thread.start()
        run(0)
        for thread in threads:
            thread.join()
    finally:
        for _ in threads:
            permits.release()
    if errors:
        raise errors.pop(min(errors))
    return [results[index] for index in range(count)]
