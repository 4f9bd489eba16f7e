"""Reads one host's versions, limits and load, and has its devices measured."""

import contextlib
import importlib.metadata
import json
import os
import platform
import sys
from pathlib import Path
from typing import Final

import psutil

from holdfast.proto.errors import ConfigError
from holdfast.runtime.base.compat import features
from holdfast.runtime.base.compat.framework_tables import ACCELERATE, DEEPSPEED, MEGATRON
from holdfast.runtime.base.compat.library import untested
from holdfast.runtime.base.compat.torch_table import PYTHON, TORCH
from holdfast.runtime.protect.frameworks.tables import LIBRARIES

from ..agent import gpus, memlock
from ..agent.ranks.device_probe import reported_faults
from .jobs import run_to_end
from .verdicts import Result

DEVICE_FILES: Final = Path("/dev")
BUSY_PERCENT: Final = 50
FRAMEWORKS: Final = (*LIBRARIES, ACCELERATE, DEEPSPEED, MEGATRON)


def versions(folder: Path, timeout_s: float) -> Result:
    """The versions of Python and the libraries, and the names that they lack."""
    tested = {"Python": PYTHON} | {library.name: (library.oldest, library.newest) for library in (TORCH, *FRAMEWORKS)}
    found = {"Python": platform.python_version(), "torch": TORCH.installed}
    for name in ("holdfast", *(library.name for library in FRAMEWORKS)):
        with contextlib.suppress(importlib.metadata.PackageNotFoundError):
            found[name] = importlib.metadata.version(name)
    warnings = {name: untested(name, found[name], *tested[name]).partition(";")[0] for name in tested if name in found}
    problems = []
    if names := [library.name for library in FRAMEWORKS if warnings.get(library.name)]:
        out = folder / "names.txt"  # Another process imports them, because that may hang or use a GPU.
        command = [sys.executable, "-m", f"{__package__}.names", str(out), *names]
        if failed := run_to_end("the check of their private names", command, folder / "names", timeout_s):
            warnings["names"] = failed["error"]
        else:
            problems = out.read_text().splitlines()
    try:
        for feature in (features.RUN, features.TRAINER, features.PROTECT):
            TORCH.require(feature, classes={"DistributedDataParallel"})  # as in the trial jobs
    except ConfigError as error:
        problems.append(str(error))
    return {
        "versions": found,
        "problems": problems,
        "warnings": list(filter(None, warnings.values())),
        "platform": platform.platform(),
    }


def locked_memory() -> Result:
    """The limit on locked memory, and whether it matters here."""
    return {"limit_bytes": memlock.limit_bytes(), "rdma": memlock.uses_rdma(), "problem": memlock.problem()}


def is_busy() -> bool:
    """Whether other work keeps the CPUs busy, so that a low rate says nothing about the hardware."""
    allowed = os.sched_getaffinity(0)
    percents = psutil.cpu_percent(0.3, percpu=True)
    return sum(percent for cpu, percent in enumerate(percents) if cpu in allowed) > BUSY_PERCENT * len(allowed)


def devices(folder: Path, timeout_s: float) -> Result:
    """The devices and their lowest copy rate. Another process measures them, because a broken GPU may hang it."""
    out = folder / "devices.json"
    busy = is_busy()
    command = [sys.executable, "-m", "holdfast.runtime.base.device.survey", str(out)]
    if failed := run_to_end("the test of the devices", command, folder / "devices", timeout_s):
        return failed
    hidden = os.environ.get(gpus.VISIBLE) in ("", "-1")
    has_gpu = not hidden and any(os.access(path, os.W_OK) for path in DEVICE_FILES.glob("nvidia[0-9]*"))
    names = gpus.gpu_names(os.environ)
    faults = [f"{name}: {fault}" for name in names for fault in reported_faults(name, (), (), ())]
    return {**json.loads(out.read_text()), "faults": faults, "has_gpu": has_gpu, "busy": busy or is_busy()}
