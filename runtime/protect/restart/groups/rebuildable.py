"""A process group that passes each operation to an inner group of torch's, which can be replaced.

DDP, FSDP2, device meshes and DTensors keep the outer group for the life of the process. An operation returns the inner
group's own work, so it overlaps with computation as before, and raises as before when a peer is lost.

torch's split_group() and _coalescing_manager(device=...) do not work on an outer group. The coalescing of
batch_isend_irecv() is tested only against a mock.
"""

from collections.abc import Callable
from typing import Any, Final

import torch
import torch.distributed as dist

from ....base import torch_compat

OPERATIONS: Final = (
    *("allreduce", "allreduce_coalesced", "reduce", "broadcast", "scatter"),
    *("gather", "gather_single", "gather_into_tensor"),
    *("allgather", "allgather_coalesced", "all_gather_single", "all_gather_single_coalesced"),
    *("_allgather_base", "allgather_into_tensor_coalesced"),
    *("reduce_scatter", "reduce_scatter_single", "reduce_scatter_single_coalesced"),
    *("_reduce_scatter_base", "reduce_scatter_tensor_coalesced"),
    *("alltoall", "alltoall_base", "all_to_all_single"),
    *("barrier", "monitored_barrier", "send", "recv", "recv_anysource"),
)
"""The methods of ProcessGroup that communicate. Those that have a result write it into their first argument."""

Dispatch = Callable[["RebuildableGroup", str, tuple[Any, ...], dict[str, Any]], Any]


class RebuildableGroup(dist.ProcessGroup):
    """The outer group.

    Args:
        rank: This process's rank in the group.
        size: The number of ranks in the group.
        name: torch's name for the group, which is the same on all its ranks.
        backends: Device type -> the name of the backend that the script chose for it.
        dispatch: Runs an operation, given this group, the method's name and its arguments.
    """

    def __init__(self, rank: int, size: int, name: str, backends: dict[str, str], dispatch: Dispatch) -> None:
        super().__init__(rank, size)
        self.inner: Any = None
        """torch's group, or None while this one is not connected."""
        self.backends = backends
        self.label = name
        self.dispatch = dispatch

    def getBackendName(self) -> str:
        """Not "gloo" or "nccl", which makes DDP reach for the C++ backend. dist.get_backend() returns the script's."""
        return "holdfast"

    def getGroupName(self) -> str:
        """See ProcessGroup.group_name."""
        return self.label

    def setGroupName(self, name: str) -> None:
        """torch names a group after creating it. This one already has its name."""

    def getGroupDesc(self) -> str:
        """See ProcessGroup.group_desc."""
        return self.label

    def setGroupDesc(self, description: str) -> None:
        """The inner group has the description."""

    @property
    def _device_types(self) -> list[torch.device]:
        """Empty while torch creates the group, which then attaches its flight recorder only to the inner one."""
        return [torch.device(kind) for kind in self.backends] if torch_compat.is_registered(self) else []

    def connected(self) -> Any:
        """The inner group. Raises RuntimeError if there is none."""
        if self.inner is None:
            raise RuntimeError("the process group is not connected")
        return self.inner

    def _start_coalescing(self, device: torch.device) -> None:
        self.connected()._start_coalescing(device)

    def _end_coalescing(self, device: torch.device) -> Any:
        return self.connected()._end_coalescing(device)

    def _get_backend(self, device: torch.device) -> Any:
        return self.connected()._get_backend(device)

    get_backend = _get_backend  # its public name in newer releases of torch

    def shutdown(self) -> None:
        """Close the connections, as destroy_process_group() does."""
        inner, self.inner = self.inner, None
        if inner is not None:
            inner.shutdown()

    def abort(self) -> None:
        """See ProcessGroup.abort()."""
        if self.inner is not None:
            self.inner.abort()


def _forwarding(operation: str) -> Callable[..., Any]:
    def forward(self: RebuildableGroup, *arguments: Any, **named: Any) -> Any:
        return self.dispatch(self, operation, arguments, named)

    return forward


for _operation in OPERATIONS:
    setattr(RebuildableGroup, _operation, _forwarding(_operation))
