"""The device abstraction: selects a rank's device, lists its generators, and copies state into the snapshot arenas.

    engine ── choose_device() ──▶ device ── lock(), mark(), copy_to_host() ──▶ snapshots

Only this module and the data plane (comm/group.py) depend on the device type. All other code must work with tensors on
any device, and read values with `tolist()` or `cpu()`. The CUDA code has never been run (docs/design/fault-model.md).
"""

from __future__ import annotations

import ctypes
import logging
import os
from collections.abc import Sequence
from typing import Any

import torch

from holdfast.ckpt.util.madvise import enlarge
from holdfast.proto.errors import ConfigError

log = logging.getLogger(__name__)


class CpuDevice:
    """The CPU. Copies are a memcpy in the calling thread, with the GIL released."""

    def __init__(self) -> None:
        self.device = torch.device("cpu")

    def lock(self, memory: memoryview) -> None:
        """Nothing to do: the CPU can copy into any memory."""

    def unlock(self, memory: memoryview) -> None:
        """Nothing to do."""

    def mark(self) -> Any:
        """Nothing to record, because CPU operations are synchronous."""
        return None

    def copy_to_host(self, destinations: Sequence[torch.Tensor], sources: Sequence[torch.Tensor], mark: Any) -> None:
        """Copy and return when done."""
        if sources:
            torch._foreach_copy_(list(destinations), list(sources))


class CudaDevice:
    """One GPU. Copies run on a low-priority side stream into page-locked arenas. Untested on real hardware."""

    def __init__(self, index: int) -> None:
        self.device = torch.device("cuda", index)
        torch.cuda.set_device(self.device)
        self._stream = torch.cuda.Stream(self.device, priority=0)

    def lock(self, memory: memoryview) -> None:
        """Page-lock an arena before the first copy into it. If that fails, copies are slower but still correct."""
        runtime = torch.cuda.cudart()
        if error := int(runtime.cudaHostRegister(_address(memory), memory.nbytes, 0)):
            runtime.cudaGetLastError()  # Clear the error, or the next training kernel would raise it.
            log.warning(
                "a snapshot arena of %d bytes is not page-locked, so copies will be slower: CUDA error %d",
                memory.nbytes,
                error,
            )

    def unlock(self, memory: memoryview) -> None:
        """Undo `lock`, before the memory is unmapped."""
        torch.cuda.cudart().cudaHostUnregister(_address(memory))

    def mark(self) -> Any:
        """Record an event after the optimizer step, for the copy stream to wait on."""
        event = torch.cuda.Event()
        event.record()
        return event

    def copy_to_host(self, destinations: Sequence[torch.Tensor], sources: Sequence[torch.Tensor], mark: Any) -> None:
        """Copy on the side stream after `mark`; returns when the bytes are in host memory."""
        with torch.cuda.stream(self._stream):
            self._stream.wait_event(mark)
            for destination, source in zip(destinations, sources, strict=True):
                destination.copy_(source, non_blocking=True)
        self._stream.synchronize()


Device = CpuDevice | CudaDevice


def _address(memory: memoryview) -> int:
    return torch.frombuffer(memory, dtype=torch.uint8).data_ptr()


def host_memory(tensor: torch.Tensor) -> tuple[int, int] | None:
    """The address and size of the host memory that a plain tensor spans; None for any other tensor."""
    if type(tensor) not in (torch.Tensor, torch.nn.Parameter) or not tensor.is_cpu or not tensor.numel():
        return None
    last = sum((size - 1) * stride for size, stride in zip(tensor.shape, tensor.stride(), strict=True))
    return tensor.data_ptr(), (last + 1) * tensor.element_size()


def prefer_huge_pages(tensor: torch.Tensor) -> None:
    """Ask for huge pages for a new tensor in host memory: page faults dominate the time of filling it."""
    if (span := host_memory(tensor)) is not None:
        enlarge(memoryview((ctypes.c_char * span[1]).from_address(span[0])))


def choose_device(name: str | None, local_rank: int) -> Device:
    """Select the device for `name`: "cpu", "cuda", or None for a GPU if there is one. Raises ConfigError.

    If a host has more ranks than GPUs, the ranks share them.
    """
    if name not in (None, "cpu", "cuda"):
        raise ConfigError(f"device must be 'cpu' or 'cuda', got {name!r}")
    available = torch.cuda.device_count() if name != "cpu" and torch.cuda.is_available() else 0
    if name == "cuda" and not available:
        raise ConfigError("device is 'cuda', but this host has no GPU that torch can use")
    return CudaDevice(local_rank % available) if available else CpuDevice()


def generators(device: torch.device) -> dict[str, torch.Generator]:
    """The generators that modules on `device` may draw from, by their names in snapshots."""
    found = {"torch": torch.default_generator}
    if device.type == "cuda":
        found["cuda"] = torch.cuda.default_generators[device.index or 0]
    return found


def uses_gpu() -> bool:
    """Whether this process has initialized CUDA, after which a forked child cannot use it."""
    return bool(torch.cuda.is_initialized())


def numerics_identity(autocast: torch.dtype | None, device: torch.device) -> str:
    """Describe what else affects the results: torch build, threads, instruction set, device. Ranks compare this."""
    parts = [
        f"torch {torch.__version__}",
        f"threads {torch.get_num_threads()}",
        f"cpu {torch.backends.cpu.get_cpu_capability()}",
        f"autocast {autocast}",
        torch.cuda.get_device_name(device) if device.type == "cuda" else device.type,
    ]
    if mkl := os.environ.get("MKL_CBWR"):
        parts.append(f"mkl {mkl}")
    return ", ".join(parts)


def pinned_as(loader: Any) -> dict[str, Any]:
    """The DataLoader argument that pins batches if `loader` does."""
    return {"pin_memory": loader.pin_memory}
