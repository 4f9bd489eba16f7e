"""Reads how much device memory each process holds, as NVML does. This module does not import torch.

Processes share their simulated GPUs if FOLDER names the same folder when they first use one. Each writes a file there,
named by its process id, with a 64-bit byte count for each device, and locks the file for as long as it lives.
"""

import fcntl
import os
import sys
from pathlib import Path

FOLDER = "SIMULATED_GPU_LEDGER"
CAPACITY = "SIMULATED_GPU_CAPACITY"
"""The environment variable with each device's size in bytes. An allocation beyond it raises torch.OutOfMemoryError."""


def used_by_process(index, folder=None):
    """The bytes that each live process holds on a device, by process id: tensors, cached blocks and reservations."""
    used = {}
    for path in Path(folder or os.environ[FOLDER]).glob("*"):
        with path.open("rb") as file:
            try:
                fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
            except BlockingIOError:
                used[int(path.name)] = int.from_bytes(os.pread(file.fileno(), 8, 8 * index), sys.byteorder)
    return {pid: size for pid, size in used.items() if size}


def used(index, folder=None):
    """The bytes that all live processes hold on a device."""
    return sum(used_by_process(index, folder).values())
