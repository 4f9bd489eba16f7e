"""Building the command line of a training job, and waiting for its progress."""

from __future__ import annotations

import contextlib
import importlib.util
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from holdfast.benchmarks.testing.report import lines

HOLDFAST = (sys.executable, "-m", "holdfast.launcher.cli")
HOLDFAST_RUN = (*HOLDFAST, "run")
TORCHRUN = (sys.executable, "-m", "torch.distributed.run")
TORCHRUN_ENVIRONMENT = {"TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1"}
"""Without this setting, torchrun's restarts fail with gloo."""
ALLOCATORS = {"default": {}, "retained": {"MALLOC_MMAP_MAX_": "0", "MALLOC_TRIM_THRESHOLD_": str(1 << 40)}}
"""Settings of glibc's allocator. The second returns no memory to the kernel, like a GPU's caching allocator."""
DEADLINE_S = 240.0


def script_path(module: str) -> str:
    """Return the file of a module below `holdfast`, such as "examples.pretrain", without importing it."""
    spec = importlib.util.find_spec(f"holdfast.{module}")
    assert spec is not None and spec.origin is not None, module
    return spec.origin


def job_command(
    module: str,
    *arguments: object,
    ranks: int,
    options: Sequence[object] = (),
    launcher: Sequence[str] = HOLDFAST_RUN,
) -> list[str]:
    """Build the command that runs a training script on one host.

    Args:
        module: The script, as for `script_path`.
        arguments: The script's arguments.
        ranks: Number of ranks on this host.
        options: Further options of the launcher.
        launcher: `HOLDFAST_RUN` or `TORCHRUN`, optionally followed by options.
    """
    return [str(word) for word in (*launcher, "--nproc-per-node", ranks, *options, script_path(module), *arguments)]


def rendezvous_options(hosts: int, endpoint: str) -> list[str]:
    """Return the options with which either launcher forms a job of several hosts."""
    return ["--nnodes", str(hosts), "--rdzv-backend", "c10d", "--rdzv-endpoint", endpoint, "--rdzv-id", "bench"]


def await_line(path: Path, accept: Callable[[Any], object], process: subprocess.Popen[bytes]) -> dict[str, Any]:
    """Wait for the first JSON line of a file that `accept` returns true for.

    Raises:
        RuntimeError: The process exited or the deadline passed before such a line appeared.
    """
    deadline = time.monotonic() + DEADLINE_S
    while time.monotonic() < deadline:
        ended = process.poll() is not None
        for line in lines(path):
            if accept(line):
                return line
        if ended:
            raise RuntimeError(f"the job exited with code {process.poll()} before writing the expected {path.name}")
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.wait(0.02)
    raise RuntimeError(f"the expected line did not appear in {path.name} within {DEADLINE_S:.0f} s")
