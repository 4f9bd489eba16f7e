"""Whether RLIMIT_MEMLOCK is too low for NCCL, whose buffers count against it when they are registered for RDMA."""

import os
import re
import resource
from pathlib import Path
from typing import Final

from holdfast.proto.units import format_size

from .gpus import gpu_count

LOW_BYTES: Final = 1 << 30
"""Well above the usual defaults of containers and services: 64 KiB, 8 MiB and 64 MiB."""
CAP_IPC_LOCK: Final = 14
PROCESS: Final = Path("/proc/self")
RDMA_DEVICES: Final = Path("/dev/infiniband")
REMEDY: Final = (
    "set ulimit -l unlimited, Docker's --ulimit memlock=-1, or LimitMEMLOCK=infinity for slurmd or containerd; in a "
    "pod that runs as root, add the capability IPC_LOCK"
)


def limit_bytes() -> int | None:
    """The memory that this process may lock, or None if there is no limit."""
    limit = resource.getrlimit(resource.RLIMIT_MEMLOCK)[0]
    effective = re.search(r"^CapEff:\s*(\w+)", (PROCESS / "status").read_text(), re.MULTILINE)
    # The capability counts only in the initial user namespace, which maps all user ids.
    users = PROCESS / "uid_map"
    initial = not users.exists() or users.read_text().split() == ["0", "0", str(2**32 - 1)]
    exempt = initial and effective and int(effective[1], 16) >> CAP_IPC_LOCK & 1
    return None if exempt or limit == resource.RLIM_INFINITY else limit


def uses_rdma() -> bool:
    """Whether this host has GPUs, and an RDMA device that is present or that is configured for NCCL."""
    return bool(any(RDMA_DEVICES.glob("uverbs*")) or os.environ.get("NCCL_IB_HCA")) and gpu_count() > 0


def problem() -> str:
    """Describe a limit that is too low for this host, or return ""."""
    if not uses_rdma() or (limit := limit_bytes()) is None or limit >= LOW_BYTES:
        return ""
    return f"RLIMIT_MEMLOCK is {format_size(limit)}, so NCCL may fail to register memory for RDMA"
