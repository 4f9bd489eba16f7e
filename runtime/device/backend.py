"""The one seam for devices: which one a rank uses, its generators, its copies into the arenas.

    engine ── choose_device() ──▶ device ── lock(), mark(), copy_to_host() ──▶ snapshots

Besides this file only the data plane (comm/group.py) knows where a tensor lies: what others write runs on tensors of
any device, and reads values by `tolist()` or `cpu()`. The CUDA half is not yet run: docs/design/fault-model.md says so.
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
    """Host memory: copies are memcpy in the calling thread (the GIL is released)."""

    def __init__(self) -> None:
        self.device = torch.device("cpu")

    def lock(self, memory: memoryview) -> None:
        """A processor copies into any memory."""

    def unlock(self, memory: memoryview) -> None:
        """Undo `lock`."""

    def mark(self) -> Any:
        """State up to here is what a copy must see; nothing to record on a CPU."""
        return None

    def copy_to_host(self, destinations: Sequence[torch.Tensor], sources: Sequence[torch.Tensor], mark: Any) -> None:
        """Copy and return when done."""
        if sources:
            torch._foreach_copy_(list(destinations), list(sources))


class CudaDevice:
    """One GPU: copies run on a low-priority side stream into page-locked arenas. Not yet run."""

    def __init__(self, index: int) -> None:
        self.device = torch.device("cuda", index)
        torch.cuda.set_device(self.device)
        self._stream = torch.cuda.Stream(self.device, priority=0)

    def lock(self, memory: memoryview) -> None:
        """Page-lock an arena, before the first copy into it. Refused, it stays pageable: slower, still right."""
        runtime = torch.cuda.cudart()
        if error := int(runtime.cudaHostRegister(_address(memory), memory.nbytes, 0)):
            runtime.cudaGetLastError()  # or the next kernel of the training would raise it
            log.warning("an arena of %d bytes is not page-locked: CUDA error %d", memory.nbytes, error)

    def unlock(self, memory: memoryview) -> None:
        """Undo `lock`, before the memory is unmapped."""
        torch.cuda.cudart().cudaHostUnregister(_address(memory))

    def mark(self) -> Any:
        """An event after the optimizer step; the copy stream waits for it."""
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
    """ "cpu", "cuda" or None: a GPU if there are any. Ranks share them where they are more. Raises ConfigError."""
    if name not in (None, "cpu", "cuda"):
        raise ConfigError(f"device is 'cpu' or 'cuda', got {name!r}")
    available = torch.cuda.device_count() if name != "cpu" and torch.cuda.is_available() else 0
    if name == "cuda" and not available:
        raise ConfigError("device is 'cuda', and this host has no GPU that torch can use")
    return CudaDevice(local_rank % available) if available else CpuDevice()


def generators(device: torch.device) -> dict[str, torch.Generator]:
    """Those that modules on `device` may draw from, by the names that snapshots have them under."""
    found = {"torch": torch.default_generator}
    if device.type == "cuda":
        found["cuda"] = torch.cuda.default_generators[device.index or 0]
    return found


def uses_gpu() -> bool:
    """Whether this process has used a GPU: a fork of it could not."""
    return bool(torch.cuda.is_initialized())


def numerics_identity(autocast: torch.dtype | None, device: torch.device) -> str:
    """What bits depend on besides the plan: build, threads, instruction set, device. Compared between ranks."""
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
    """The argument by which a DataLoader lays its batches where this one does."""
    return {"pin_memory": loader.pin_memory}
