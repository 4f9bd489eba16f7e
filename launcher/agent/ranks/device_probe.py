"""The program that probes one device: it asks NVML about a GPU and its links, and then computes a known result on it.

    python device_probe.py --help

It prints TESTING or IMPORTING before each stage, so that a torch that cannot be imported is not taken for a broken GPU.
It exits with 0 if it found nothing wrong, and otherwise prints the reason. It has never run on hardware.

The agent runs this file by its path. It imports nothing of Holdfast, and torch only for a GPU, so that it starts fast.
"""

import argparse
import contextlib
import importlib
import sys
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import Any, Final

TESTING: Final = "testing"
IMPORTING: Final = "importing"
SIZE: Final = 512
MEMORY_BYTES: Final = 16 << 20
INFINIBAND: Final = Path("/sys/class/infiniband")
RECOVERY_ACTION: Final = 230  # NVML_FI_DEV_GET_GPU_RECOVERY_ACTION, which older releases of nvidia-ml-py lack
ACTIONS: Final = {1: "a reset", 2: "a reboot of the host", 3: "a drain of its peer traffic", 4: "a drain and a reset"}
HARDWARE_XIDS: Final = frozenset({48, 62, 64, 74, 79, 95, 119, 120, 140})
"""Failures of memory, NVLink, the bus or the firmware. A faulty kernel causes others, such as 13, 31 and 43."""


def load_nvml() -> Any:
    """The initialized module of nvidia-ml-py, or None without that package or a driver."""
    with contextlib.suppress(ImportError):
        nvml = importlib.import_module("pynvml")
        with contextlib.suppress(nvml.NVMLError):
            nvml.nvmlInit()
            return nvml
    return None


def handle_of(nvml: Any, name: str) -> Any:
    """NVML's handle of the GPU with this index or UUID."""
    return nvml.nvmlDeviceGetHandleByIndex(int(name)) if name.isdecimal() else nvml.nvmlDeviceGetHandleByUUID(name)


def active_nvlinks(nvml: Any, handle: Any) -> list[int]:
    """The numbers of a GPU's NVLinks that are up."""
    found = []
    for link in range(nvml.NVML_NVLINK_MAX_LINKS):
        with contextlib.suppress(nvml.NVMLError):  # It has no such link.
            found += [link] if nvml.nvmlDeviceGetNvLinkState(handle, link) else []
    return found


def active_ports() -> list[str]:
    """This host's RDMA ports that are up, such as "mlx5_0:1"."""
    found = []
    for state in sorted(INFINIBAND.glob("*/ports/*/state")):
        with contextlib.suppress(OSError):
            found += [f"{state.parents[2].name}:{state.parent.name}"] if "ACTIVE" in state.read_text() else []
    return found


def reported_faults(
    name: str, xids: Collection[int], nvlinks: Collection[int], ports: Collection[str]
) -> Iterator[str]:
    """What the drivers know to be wrong with a GPU, given its Xids and the links that were up at the job's start."""
    yield from (f"the driver has reported Xid {xid}" for xid in xids if xid in HARDWARE_XIDS)
    yield from (f"the host's RDMA port {port} has gone down" for port in sorted({*ports} - {*active_ports()}))
    if (nvml := load_nvml()) is None:
        return
    with contextlib.suppress(nvml.NVMLError):  # A GPU that NVML cannot reach also fails the computation.
        handle = handle_of(nvml, name)
        yield from (f"NVLink {link} has gone down" for link in sorted({*nvlinks} - {*active_nvlinks(nvml, handle)}))
        (action,) = nvml.nvmlDeviceGetFieldValues(handle, [RECOVERY_ACTION])
        if not action.nvmlReturn and action.value.uiVal:
            yield f"the driver asks for {ACTIONS.get(action.value.uiVal, 'a recovery action')}"


def _has_exclusive_owner(name: str) -> bool:
    if (nvml := load_nvml()) is not None:
        with contextlib.suppress(nvml.NVMLError):
            handle = handle_of(nvml, name)
            is_exclusive = nvml.nvmlDeviceGetComputeMode(handle) == nvml.NVML_COMPUTEMODE_EXCLUSIVE_PROCESS
            return bool(is_exclusive and nvml.nvmlDeviceGetComputeRunningProcesses(handle))
    return False


def probe_host() -> str:
    """What is wrong with the host's memory, or an empty string."""
    print(TESTING, flush=True)
    memory = bytes(range(256)) * (MEMORY_BYTES // 256)
    return "" if memory.count(0xA5) == MEMORY_BYTES // 256 else "memory does not hold what was written to it"


def probe_gpu(index: int, name: str = "") -> str:
    """What is wrong with a GPU, or an empty string. `name` is NVML's for it, if that differs from its index."""
    import torch

    accelerator = torch.accelerator.current_accelerator()
    if accelerator is None:
        raise SystemExit("torch has no accelerator")
    # Products and sums of these small integers are exact in any order, in TF32 too.
    matrix = torch.randint(-8, 9, (SIZE, SIZE), generator=torch.Generator().manual_seed(0)).float()
    expected, pattern = matrix @ matrix, torch.arange(MEMORY_BYTES // 8)
    print(TESTING, flush=True)
    try:
        torch.accelerator.set_device_index(index)
        device = torch.device(accelerator.type, index)
        if not torch.equal(pattern.to(device).cpu(), pattern):
            return "memory does not hold what was written to it"
        there = matrix.to(device)
        return "" if torch.equal((there @ there).cpu(), expected) else "a matrix product is wrong"
    except RuntimeError as error:
        # A GPU that another process has filled or reserved is not broken. One that needs a reset is also "busy".
        is_full = isinstance(error, torch.OutOfMemoryError) or "out of memory" in str(error)
        is_reserved = "busy" in str(error) and _has_exclusive_owner(name or str(index))
        return "" if is_full or is_reserved else f"{type(error).__name__}: {error}".splitlines()[0]


def main() -> int:
    """Probe the device that the arguments name, and return the exit code."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--gpu", type=int, help="index among the visible GPUs; by default the host's memory is probed")
    parser.add_argument("--fail", action="store_true", help="the fault `device` was injected into this device")
    parser.add_argument("--nvml-name", help="the GPU's index or UUID in NVML")
    parser.add_argument("--xids", type=int, nargs="*", default=(), help="the GPU's Xids since its last probe")
    parser.add_argument("--nvlinks", type=int, nargs="*", default=(), help="the NVLinks that must be up")
    parser.add_argument("--ports", nargs="*", default=(), help="the RDMA ports that must be up")
    arguments = parser.parse_args()
    name = arguments.nvml_name or str(arguments.gpu)
    if arguments.gpu is None:
        found = probe_host()
    else:
        print(TESTING, flush=True)  # NVML may block on a broken GPU.
        found = next(reported_faults(name, arguments.xids, arguments.nvlinks, arguments.ports), "")
        if not found:
            print(IMPORTING, flush=True)
            found = probe_gpu(arguments.gpu, name)
    if found := found or ("injected: the device has failed" if arguments.fail else ""):
        print(found)
    return int(bool(found))


if __name__ == "__main__":
    sys.exit(main())
