"""The part of pynvml that the agent uses, over the simulated GPU's ledger."""

import os
from types import SimpleNamespace

from support.simulated_gpu import ledger


def _processes(index):
    return [SimpleNamespace(pid=pid, usedGpuMemory=used) for pid, used in ledger.used_by_process(index).items()]


NVML = SimpleNamespace(
    NVMLError=OSError,
    nvmlInit=lambda: None,
    nvmlDeviceGetCount=lambda: 8,
    nvmlDeviceGetHandleByIndex=int,
    nvmlDeviceGetIndex=int,
    nvmlDeviceGetMemoryInfo=lambda i: SimpleNamespace(used=ledger.used(i), total=int(os.environ[ledger.CAPACITY])),
    nvmlDeviceGetComputeRunningProcesses=_processes,
)


def install(folder, monkeypatch, capacity):
    """Give the jobs that start from now on this pynvml, and shared GPUs of `capacity` bytes."""
    (folder / "ledger").mkdir(parents=True)
    (folder / "pynvml.py").write_text(f"from {__name__} import NVML\nglobals().update(vars(NVML))")
    monkeypatch.setenv("PYTHONPATH", str(folder), prepend=os.pathsep)
    monkeypatch.setenv(ledger.FOLDER, str(folder / "ledger"))
    monkeypatch.setenv(ledger.CAPACITY, str(capacity))
