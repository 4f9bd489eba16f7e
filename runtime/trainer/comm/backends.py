"""Creates and aborts torch.distributed backends, and chooses the transport of a job."""

import contextlib
import os
from datetime import timedelta
from typing import Any, Final, Protocol

import torch
import torch.distributed as dist
from torch.distributed import Store

from holdfast.proto.errors import ConfigError

from ...base.compat import features
from ...base.compat.torch_table import TORCH
from ...base.rank.abort import abort_gloo
from .mailbox import WAIT_S

SOCKETS: Final = "sockets"
TIMEOUT: Final = timedelta(seconds=2 * WAIT_S)
"""Longer than Holdfast's own limit: the coordinator detects failures, and a backend never has to."""


def choose_transport(requested: str, device: torch.device, *, shared_device: bool) -> str:
    """The name of the torch.distributed backend that carries a job's tensors, or "sockets".

    Args:
        requested: The value of `--transport`. "nccl" stands for the device's own backend on other accelerators too.
        device: The rank's device.
        shared_device: Whether this rank sees fewer GPUs than its host has ranks. NCCL refuses two ranks on one GPU.

    Raises:
        ConfigError: The requested transport cannot carry this device's tensors.
    """
    on_cpu = device.type == "cpu"
    if requested == SOCKETS or (requested == "auto" and (on_cpu or shared_device)):
        return SOCKETS
    if requested == "gloo" and not on_cpu:
        raise ConfigError(f"--transport gloo sends CPU tensors, but the model is on {device.type}; use nccl or sockets")
    if requested == "nccl" and on_cpu:
        raise ConfigError("--transport nccl sends GPU tensors, but the model is on the CPU; use gloo or sockets")
    name = dist.Backend.default_device_backend_map.get(device.type, "")
    if name and dist.is_backend_available(name) and (name in ("gloo", "nccl") or name.upper() in dist.Backend._plugins):
        return name
    if requested == "auto":
        return SOCKETS
    raise ConfigError(f"this build of torch has no {requested} backend for {device.type}; use --transport sockets")


def why_through_host(*, shared_device: bool) -> str:
    """Why choose_transport() has chosen sockets for a GPU."""
    if shared_device:
        return "the ranks seem to share GPUs (if not, pass --transport nccl)"
    return "torch has no NCCL"


class Backends(Protocol):
    """One kind of torch.distributed backend."""

    name: str

    def create(self, store: Store, rank: int, size: int) -> Any:
        """A new backend. It may connect to the other ranks now or at its first operation."""

    def abort(self, backend: Any) -> None:
        """End the operations in progress and free the backend's resources, even without its peers. See abort_all()."""

    def error_of(self, backend: Any) -> str:
        """The error that has occurred in the background, or an empty string. Only NCCL needs to be asked."""
        return ""

    def poll(self, backend: Any) -> None:
        """Raise RuntimeError for an error that error_of() has missed. No launch or abort may be in progress."""
        return

    def end_failed_launch(self, backend: Any) -> None:
        """Let this thread launch on other backends, after a launch on this one has raised."""
        return


def backends_of(name: str, address: str) -> Backends:
    """The backend of this name. `address` is the one at which other hosts reach this one."""
    if name == "nccl":
        return NcclBackends()
    return GlooBackends(address) if name == "gloo" else PluginBackends(name)


class NcclBackends(Backends):
    """NCCL, through torch's first backend for it or, from 2.16 on, its second. It has never run on hardware."""

    name = "nccl"

    def __init__(self) -> None:
        TORCH.require(features.NCCL)
        # torchrun's default makes torch's watchdog abort a failed communicator, and end the process only later. In
        # between, an operation would appear to have completed. torch reads this when a backend is created.
        os.environ["TORCH_NCCL_ASYNC_ERROR_HANDLING"] = "0"
        # After an error, torch would dump its flight recorder, hold up the abort, and end the process minutes later.
        for name in ("DUMP_ON_TIMEOUT", "WAIT_TIMEOUT_DUMP_MILSEC", "ENABLE_MONITORING"):
            os.environ[f"TORCH_NCCL_{name}"] = "0"
        # Otherwise the first use of each algorithm connects in the middle of a step, where a dead peer blocks it.
        os.environ.setdefault("NCCL_RUNTIME_CONNECT", "0")

    def create(self, store: Store, rank: int, size: int) -> Any:
        """See Backends."""
        options = dist.ProcessGroupNCCL.Options()
        options.config.blocking = 0  # NCCL requires this of a communicator that another thread may abort
        options.is_high_priority_stream = True  # from another pool than the streams that wait for these
        options._timeout = TIMEOUT
        bound: dict[str, Any] = {}
        if dist.ProcessGroupNCCL is getattr(dist, "ProcessGroupNCCL2", None):
            # The second backend connects at once, so no tensor tells it the device.
            bound["device_id"] = torch.accelerator.current_stream().device
        return dist.ProcessGroupNCCL(store, rank, size, options, **bound)

    def abort(self, backend: Any) -> None:
        """See Backends."""
        backend.abort()

    def error_of(self, backend: Any) -> str:
        """See Backends."""
        state = backend.get_error().name
        return "" if state == "SUCCESS" else f"NCCL reports {state}"

    def poll(self, backend: Any) -> None:
        """torch's watchdog stops asking NCCL once it has seen a launch in progress. Getting the handle asks again."""
        if hasattr(backend, "_comm_ptr"):
            backend._comm_ptr()

    def end_failed_launch(self, backend: Any) -> None:
        """torch leaves NCCL's group open if a send or receive is refused. The thread's later calls would never run."""
        if hasattr(backend, "_group_end"):
            with contextlib.suppress(RuntimeError):  # NCCL repeats the refusal, or reports that no group is open.
                backend._group_end()


class GlooBackends(Backends):
    """gloo, for tensors in host memory."""

    name = "gloo"

    def __init__(self, address: str) -> None:
        TORCH.require(features.GLOO)
        # One I/O thread serves all backends. A replacement's environment asks for lazy connections, but all must agree.
        self._device = dist.ProcessGroupGloo.create_device(hostname=address, lazy_init=False)

    def create(self, store: Store, rank: int, size: int) -> Any:
        """See Backends."""
        options = dist.ProcessGroupGloo._Options()  # type: ignore[attr-defined]
        options._devices, options._threads, options._timeout = [self._device], 1, TIMEOUT
        return dist.ProcessGroupGloo(store, rank, size, options)

    def abort(self, backend: Any) -> None:
        """See Backends."""
        abort_gloo(backend)


class PluginBackends(Backends):
    """A backend that an accelerator's package has registered with `torch.distributed.Backend.register_backend`."""

    def __init__(self, name: str) -> None:
        TORCH.require(features.PLUGIN)
        self.name = name
        self._plugin = dist.Backend._plugins[name.upper()]

    def create(self, store: Store, rank: int, size: int) -> Any:
        """See Backends."""
        if not self._plugin.extended_api:
            return self._plugin.creator_fn(store, rank, size, TIMEOUT)
        options = torch._C._distributed_c10d._DistributedBackendOptions()
        options.store, options.group_rank, options.group_size, options.timeout = store, rank, size, TIMEOUT
        return self._plugin.creator_fn(options, None)

    def abort(self, backend: Any) -> None:
        """See Backends."""
        backend.abort()
