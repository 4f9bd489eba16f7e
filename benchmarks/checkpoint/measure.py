"""Measure a command from outside: wall time, CPU time and memory.

The page cache affects the results, so `warm` reads the source into it and `settle` flushes dirty pages of earlier runs.
Memory is sampled by the benchmark's process, so sampling does not count as the command's CPU time.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import subprocess
import threading
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import psutil

from holdfast.benchmarks.harness.lockstep import proc_bytes
from holdfast.benchmarks.testing.report import spread

SAMPLE_S = 0.05
PSS_EVERY = 4
"""Reading PSS makes the kernel walk all pages, so only every fourth sample includes it."""


@dataclass(frozen=True)
class Spent:
    """The cost of one run.

    `wall` is the time from fork to exit. `cpu` is user plus system time, including children that were waited for. `rss`
    is the peak of the largest process. `sum_rss` and `sum_pss` are the peaks of the process tree.
    """

    wall: float
    cpu: float
    rss: int
    sum_rss: int
    sum_pss: int
    sync_s: float = 0.0
    """The time to fsync the output afterwards."""


def run(command: Sequence[str], *, log: Path, env: Mapping[str, str] | None = None, cwd: Path | None = None) -> Spent:
    """Run a command to completion. Exits with the end of its output if it fails."""
    with open(log, "wb") as output:
        started = time.perf_counter()
        child = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=output, stderr=output, env=env, cwd=cwd)
        sampler = _Sampler(child.pid)
        sampler.start()
        _, status, used = os.wait4(child.pid, 0)
        wall = time.perf_counter() - started
        child.returncode = os.waitstatus_to_exitcode(status)
        sampler.end()
    if child.returncode:
        tail = "\n".join(log.read_text(errors="replace").splitlines()[-25:])
        raise SystemExit(f"{' '.join(command)} ended with {child.returncode}\n{tail}")
    # ru_maxrss is unsuitable, because a child inherits its parent's value.
    return Spent(wall, used.ru_utime + used.ru_stime, sampler.peak, max(sampler.rss, sampler.peak), sampler.pss)


class _Sampler(threading.Thread):
    def __init__(self, pid: int) -> None:
        super().__init__(name="sampler", daemon=True)
        self.rss = self.pss = self.peak = 0
        self._process = psutil.Process(pid)
        self._over = threading.Event()

    def run(self) -> None:
        count = 0
        while not self._over.wait(SAMPLE_S):
            with contextlib.suppress(psutil.NoSuchProcess):
                tree = [self._process, *self._process.children(recursive=True)]
                self.rss = max(self.rss, proc_bytes(tree, "status", "VmRSS"))
                self.peak = max(self.peak, *(proc_bytes([process], "status", "VmHWM") for process in tree))
                if count % PSS_EVERY == 0:
                    self.pss = max(self.pss, proc_bytes(tree, "smaps_rollup", "Pss"))
            count += 1

    def end(self) -> None:
        self._over.set()
        self.join()


def warm(path: Path) -> int:
    """Read all files under `path` into the page cache, and return their total size."""
    total = 0
    buffer = memoryview(bytearray(4 << 20))
    for file in sorted(path.rglob("*")) if path.is_dir() else [path]:
        if file.is_file():
            with open(file, "rb", buffering=0) as source:
                while got := source.readinto(buffer):
                    total += got
    return total


def settle(*gone: Path) -> None:
    """Remove earlier outputs, and flush all dirty pages."""
    for path in gone:
        shutil.rmtree(path) if path.is_dir() else path.unlink(missing_ok=True)
    os.sync()


def durable(path: Path) -> float:
    """Measure the seconds needed to fsync a baseline's output, which makes it as durable as Holdfast's."""
    started = time.perf_counter()
    for file in [path, *path.rglob("*"), path.parent]:
        fd = os.open(file, os.O_RDONLY)
        os.fsync(fd)
        os.close(fd)
    return time.perf_counter() - started


def of(rounds: Sequence[Spent], what: str) -> dict[str, Any]:
    """Return the spread of one figure over all rounds, in seconds or MB."""
    scale = 1.0 if what in ("wall", "cpu") else 1e6
    return spread((getattr(one, what) / scale for one in rounds), 4)
