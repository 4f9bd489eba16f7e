"""The device abstraction: selects a rank's device, lists its generators, and copies state into the snapshot arenas.

    engine ── choose_device() ──▶ device ── lock(), mark(), copy_to_host() ──▶ snapshots

Only this package and the data plane (comm/) depend on the device type. All other code must work with tensors on any
device, and read values with `tolist()` or `cpu()`. Every accelerator runs the same code, on `torch.accelerator`. It is
tested on mocks of CUDA, and has never run on hardware.

Invariant: except for choose_device(), nothing here changes the caller's current device or stream, or creates a context
on a device that holds none of the state.
"""

import contextlib
import ctypes
import logging
import os
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from contextlib import AbstractContextManager
from itertools import zip_longest
from pathlib import Path
from typing import Any, Final

import torch

from holdfast.ckpt.util.madvise import enlarge
from holdfast.proto.errors import ConfigError

from ..compat import features
from ..compat.accelerator import accelerator_type, has_one_queue
from ..compat.torch_table import TORCH
from . import streams
from .determinism import is_repeatable

log = logging.getLogger(__name__)

Devices = torch.device | Sequence[torch.device]
"""One device, or all devices of a rank whose state is on several."""
PCI_DEVICES: Final = Path("/sys/bus/pci/devices")
PIECE_BYTES: Final = 32 << 20
"""The most of a snapshot that one of training's own reads from the device has to wait for."""
QUEUED_PIECES: Final = 4
"""The most that a synchronization of the whole device has to wait for. They take about 5 ms at 25 GB/s, which keeps the
link busy while the copy thread waits for the GIL."""
LOCK_BYTES: Final = 1 << 30
"""Memory is page-locked in parts that end at the multiples of this address. One call cannot lock over 2 GB on Linux
6.11 to 6.13, and it holds a lock in the driver that the host's processes share."""
_REGISTER_PORTABLE: Final = 1  # cudaHostRegisterPortable: the memory is page-locked for every device


class CpuDevice:
    """The CPU. Copies are a memcpy in the calling thread, with the GIL released."""

    def __init__(self) -> None:
        self.device = torch.device("cpu")
        self.devices: tuple[torch.device, ...] = (self.device,)

    def lock(self, memory: memoryview) -> None:
        """Nothing to do: the CPU can copy into any memory."""

    def unlock(self, memory: memoryview) -> None:
        """Nothing to do."""

    def mark(self) -> Any:
        """Nothing to record, because CPU operations are synchronous."""
        return None

    def after(self, mark: Any) -> contextlib.AbstractContextManager[object]:
        """Nothing to wait for."""
        return contextlib.nullcontext()

    def copy_to_host(self, destinations: Sequence[torch.Tensor], sources: Sequence[torch.Tensor], mark: Any) -> None:
        """Copy and return when done."""
        if sources:
            torch._foreach_copy_(list(destinations), list(sources))


class GpuDevice:
    """The GPUs that hold a rank's state, usually one. Copies run on a side stream of each into page-locked arenas."""

    def __init__(self, *devices: torch.device) -> None:
        self.device, self.devices = devices[0], devices
        self._streams = {device: streams.new_stream(device) for device in devices}
        self._locked: set[int] = set()
        # This also loads the fill kernel. A kernel's first launch may wait for a collective whose peer is lost.
        self._scratch = {device: torch.ones(1, device=device) for device in devices}

    def lock(self, memory: memoryview) -> None:
        """Page-lock one of an arena's lock_parts(). If that fails, copies are slower but still correct."""
        runtime = getattr(torch.get_device_module(self.device), "cudart", None)
        if runtime is None:
            return
        with torch.accelerator.device_index(self.device.index):
            error = int(runtime().cudaHostRegister(_address(memory), memory.nbytes, _REGISTER_PORTABLE))
            if not error:
                self._locked.add(_address(memory))
                return
            # This thread's next kernel launch raises the error again, and torch has no other call that clears it.
            with contextlib.suppress(RuntimeError):
                torch.ones(1, device=self.device)
        log.warning(
            "a snapshot buffer's part of %d bytes is not page-locked, so copies will be slower: CUDA error %d",
            memory.nbytes,
            error,
        )

    def unlock(self, memory: memoryview) -> None:
        """Undo `lock`, before the memory is unmapped."""
        if (address := _address(memory)) in self._locked:
            self._locked.remove(address)
            with torch.accelerator.device_index(self.device.index):
                torch.get_device_module(self.device).cudart().cudaHostUnregister(address)

    def mark(self) -> Any:
        """Record an event on each device after the optimizer step, for its copy stream to wait on."""
        return {device: streams.mark(device) for device in self.devices}

    def after(self, mark: Any) -> contextlib.AbstractContextManager[object]:
        """A context whose kernels follow only `mark`, and not a later collective that may wait for a lost rank."""
        stack = contextlib.ExitStack()
        for device, stream in self._streams.items():
            stack.enter_context(streams.using(stream))
            stream.wait_event(mark[device])
        return stack

    def copy_to_host(self, destinations: Sequence[torch.Tensor], sources: Sequence[torch.Tensor], mark: Any) -> None:
        """Copy on the side streams after `mark`, and return when the bytes are in host memory. Any thread."""
        pairs: dict[torch.device, list[tuple[torch.Tensor, torch.Tensor]]] = {}
        for destination, source in zip(destinations, sources, strict=True):
            pairs.setdefault(source.device, []).append((destination, source))
        with self.after(mark), contextlib.ExitStack() as copies:  # Also after an error, no copy may outlive this call.
            queues = []
            for device in filter(pairs.__contains__, self.devices):
                copies.callback(self._streams[device].synchronize)
                queues.append(_queue_copies(pairs.pop(device), self._streams[device], self._scratch[device]))
            for _ in zip_longest(*queues):  # The devices take turns, so that they copy at the same time.
                pass
            for device, unmarked in pairs.items():  # Host tensors, and any that have moved to another device.
                if device.type != "cpu":
                    torch.accelerator.synchronize(device)
                for destination, source in unmarked:
                    destination.copy_(source)


Device = CpuDevice | GpuDevice


def pieces_of(tensor: torch.Tensor) -> list[torch.Tensor]:
    """Views of at most PIECE_BYTES that cover a tensor in row-major order, whatever its strides are."""
    if tensor.nbytes <= PIECE_BYTES:
        return [tensor]
    if rows := PIECE_BYTES * len(tensor) // tensor.nbytes:
        return [tensor[first : first + rows] for first in range(0, len(tensor), rows)]
    return [piece for row in tensor for piece in pieces_of(row)]


def _queue_copies(
    pairs: Iterable[tuple[torch.Tensor, torch.Tensor]], stream: torch.Stream, scratch: torch.Tensor
) -> Iterator[None]:
    """Queue copies on `stream`, which is current, with at most QUEUED_PIECES unfinished. Yields between pieces.

    A copy engine serves one stream until that has no copy ready, so a tiny kernel between pieces lets others in. If all
    kernels share one queue, that kernel would wait behind training's, so the stream is left to run empty instead.
    """
    separates = not has_one_queue(os.environ)
    ends: deque[torch.Event] = deque()
    queued_bytes = 0
    for destination, source in pairs:
        for target, piece in zip(pieces_of(destination), pieces_of(source), strict=True):
            if queued_bytes + piece.nbytes > PIECE_BYTES:
                if separates:
                    scratch.fill_(1)
                ends.append(stream.record_event())
                queued_bytes = 0
                yield
                if len(ends) == QUEUED_PIECES:
                    for _ in range(1 if separates else QUEUED_PIECES):
                        ends.popleft().synchronize()
            queue_copy(target, piece)
            queued_bytes += piece.nbytes


def queue_copy(target: torch.Tensor, source: torch.Tensor) -> None:
    """Queue a copy between a device and host memory that may be an arena's.

    CUDA refuses a copy that begins in one page-locked part and ends outside it.
    """
    host = target if target.is_cpu else source
    count = (LOCK_BYTES - host.data_ptr() % LOCK_BYTES) // host.element_size()
    if count >= host.numel() or not (host.is_contiguous() and target.is_contiguous()):
        target.copy_(source, non_blocking=True)
        return
    target, source = target.view(-1), source.reshape(-1)
    target[:count].copy_(source[:count], non_blocking=True)
    queue_copy(target[count:], source[count:])


def lock_parts(memory: memoryview) -> list[memoryview]:
    """The parts of an arena that are page-locked separately."""
    starts = range(-(_address(memory) % LOCK_BYTES), memory.nbytes, LOCK_BYTES)
    return [memory[max(0, start) : start + LOCK_BYTES] for start in starts]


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


def pinned_like(tensor: torch.Tensor) -> torch.Tensor:
    """An uninitialized, contiguous, page-locked host tensor with the shape and dtype of a tensor on an accelerator."""
    with torch.accelerator.device_index(tensor.device.index):
        return torch.empty(tensor.shape, dtype=tensor.dtype, device="cpu", pin_memory=True)


def pinned_copy(tensor: torch.Tensor, device: torch.device) -> torch.Tensor:
    """A page-locked copy of a host tensor that is bound for `device`."""
    with torch.accelerator.device_index(device.index):  # Pinning creates a context on the current device.
        return torch.empty_like(tensor, pin_memory=True).copy_(tensor)


def device_count() -> int:
    """The number of accelerators that this process can see. It creates no context."""
    kind = accelerator_type()
    return 0 if kind is None else int(torch.get_device_module(kind).device_count())


def spare_bytes(device: torch.device) -> int:
    """The memory that an accelerator would have left if this process were at its peak so far."""
    module = torch.get_device_module(device)
    return int(module.mem_get_info(device)[0] + module.memory_reserved(device) - module.max_memory_allocated(device))


def numa_node(device: torch.device) -> int | None:
    """The NUMA node that a GPU is attached to, or None if sysfs does not name one."""
    describe = getattr(torch.get_device_module(device), "get_device_properties", None) if device.type != "cpu" else None
    if describe is None or not hasattr(gpu := describe(device), "pci_bus_id"):
        return None
    address = f"{gpu.pci_domain_id:04x}:{gpu.pci_bus_id:02x}:{gpu.pci_device_id:02x}.0"
    try:
        node = int((PCI_DEVICES / address / "numa_node").read_text())
    except OSError, ValueError:
        return None
    return node if node >= 0 else None


def choose_device(name: str | None, local_rank: int) -> Device:
    """Select a Trainer's device and make it current. Raises ConfigError.

    `name` is "cpu", the accelerator's type such as "cuda", or None for the accelerator if there is one. If a host has
    more ranks than GPUs, the ranks share them.
    """
    kind = accelerator_type()
    if name not in (None, "cpu", "cuda", kind):
        raise ConfigError(f"device must be 'cpu' or 'cuda', got {name!r}")
    available = device_count() if name in (None, kind) and torch.accelerator.is_available() else 0
    if kind is None or not available:
        if name not in (None, "cpu"):
            raise ConfigError(f"device is {name!r}, but this host has no GPU that torch can use")
        return CpuDevice()
    device = torch.device(kind, local_rank % available)
    torch.accelerator.set_device_index(device)
    return GpuDevice(device)


def device_of(tensors: Iterable[torch.Tensor]) -> Device:
    """The devices of a script that chooses its own: those that hold `tensors`, in the order of their first use.

    State that is offloaded to the host is computed on the current device, if the script has used the accelerator.
    """
    kind = accelerator_type()
    if kind is None or not uses_gpu():
        return CpuDevice()
    if found := dict.fromkeys(tensor.device for tensor in tensors if tensor.device.type == kind):
        return GpuDevice(*found)
    current = torch.accelerator.current_device_index()
    # Reading a generator also initializes CUDA, but creates no context.
    unused = kind == "cuda" and current not in cuda_contexts()
    return CpuDevice() if unused else GpuDevice(torch.device(kind, current))


def current_for(tensor: torch.Tensor) -> AbstractContextManager[object]:
    """Make the tensor's GPU the current one, on which collectives of objects run. It has no effect for the CPU."""
    return torch.cuda.device(tensor.device if tensor.is_cuda else -1)


def cuda_contexts() -> list[int]:
    """The GPUs on which this process has a CUDA context."""
    TORCH.require(features.CUDA)
    return list(filter(torch._C._cuda_hasPrimaryContext, range(device_count())))


def visible_devices() -> tuple[torch.device, ...]:
    """All accelerators that this process can see. It creates no context."""
    kind = accelerator_type()
    return tuple(torch.device(kind, index) for index in range(device_count())) if kind else ()


def generators(devices: Devices) -> dict[str, torch.Generator]:
    """The generators that modules on `devices` may draw from, by their names in snapshots.

    A name has the device's position and not its index, which may differ after a restart.
    """
    found = {"torch": torch.default_generator}
    for position, device in enumerate([devices] if isinstance(devices, torch.device) else devices):
        if device.type == accelerator_type():
            module = torch.get_device_module(device)
            module.init()  # The tuple of generators is empty until then.
            index = module.current_device() if device.index is None else device.index
            found[f"{device.type}{position or ''}"] = module.default_generators[index]
    return found


def is_capturing() -> bool:
    """Whether this thread's kernels are being recorded in a CUDA graph instead of run."""
    return uses_gpu() and torch.cuda.is_available() and torch.cuda.is_current_stream_capturing()


def is_capturing_on(device: torch.device) -> bool:
    """Like is_capturing(), for this thread's stream on a device that need not be the current one."""
    ask = getattr(torch.get_device_module(device), "is_current_stream_capturing", None)
    if ask is None or not uses_gpu():
        return False
    with torch.accelerator.device_index(device.index):
        return bool(ask())


def uses_gpu() -> bool:
    """Whether this process has initialized its accelerator, after which a forked child cannot use it."""
    kind = accelerator_type()
    return kind is not None and bool(torch.get_device_module(kind).is_initialized())


def numerics_identity(autocast: torch.dtype | None, device: torch.device) -> str:
    """Describe what else affects the results: torch build, threads, instruction set, device. Ranks compare this."""
    if device.type != "cpu":
        return ", ".join([f"torch {torch.__version__}", f"autocast {autocast}", *_gpu_numerics(device)])
    parts = [
        f"torch {torch.__version__}",
        f"threads {torch.get_num_threads()}",
        f"cpu {torch.backends.cpu.get_cpu_capability()}",
        f"autocast {autocast}",
        device.type,
    ]
    if mkl := os.environ.get("MKL_CBWR"):
        parts.append(f"mkl {mkl}")
    return ", ".join(parts)


def _gpu_numerics(device: torch.device) -> list[str]:
    """The model of the GPU, and the settings and libraries that choose its kernels. The host's CPU does not matter."""
    backends: Any = torch.backends
    uses_tf32 = [owner.fp32_precision == "tf32" for owner in (backends.cuda.matmul, backends.cudnn.conv)]
    parts = [
        torch.get_device_module(device).get_device_name(device),
        f"deterministic {is_repeatable(device)}",
        f"matmul tf32 {uses_tf32[0]}",
        f"convolution tf32 {uses_tf32[1]}",
    ]
    if device.type == "cuda":
        parts += [f"cuda {torch.version.cuda or torch.version.hip}", f"cudnn {backends.cudnn.version()}"]
        if torch.distributed.is_nccl_available():
            parts.append(f"nccl {'.'.join(map(str, torch.cuda.nccl.version()))}")
    return parts


def pinned_as(loader: Any) -> dict[str, Any]:
    """The DataLoader argument that pins batches if `loader` does."""
    return {"pin_memory": loader.pin_memory}
