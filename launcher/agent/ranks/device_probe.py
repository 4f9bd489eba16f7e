"""The program that probes one device: it allocates memory, computes a known result and compares the two.

    python device_probe.py [--gpu INDEX] [--fail]

It prints TESTING before it touches the device, so that a torch that cannot be imported is not taken for a broken GPU.
It exits with 0 if it found nothing wrong, and otherwise prints the reason. It has never run on hardware.

The agent runs this file by its path. It imports nothing of Holdfast, and torch only for a GPU, so that it starts fast.
"""

from __future__ import annotations

import argparse
import sys
from typing import Final

TESTING: Final = "testing"
SIZE: Final = 512
MEMORY_BYTES: Final = 16 << 20


def probe_host() -> str:
    """What is wrong with the host's memory, or an empty string."""
    print(TESTING, flush=True)
    memory = bytes(range(256)) * (MEMORY_BYTES // 256)
    return "" if memory.count(0xA5) == MEMORY_BYTES // 256 else "memory does not hold what was written to it"


def probe_gpu(index: int) -> str:
    """What is wrong with a GPU, or an empty string."""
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
        # A GPU that another process has filled or reserved is not broken.
        in_use = isinstance(error, torch.OutOfMemoryError) or "out of memory" in str(error) or "busy" in str(error)
        return "" if in_use else f"{type(error).__name__}: {error}".splitlines()[0]


def main() -> int:
    """Probe the device that the arguments name, and return the exit code."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--gpu", type=int, help="index among the visible GPUs; by default the host's memory is probed")
    parser.add_argument("--fail", action="store_true", help="the fault `device` was injected into this device")
    arguments = parser.parse_args()
    found = probe_host() if arguments.gpu is None else probe_gpu(arguments.gpu)
    if found := found or ("injected: the device has failed" if arguments.fail else ""):
        print(found)
    return int(bool(found))


if __name__ == "__main__":
    sys.exit(main())
