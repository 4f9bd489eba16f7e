"""Puts host tensors on devices: a step's inputs, and the tensors in a snapshot's metadata.

Snapshots, checkpoints and peers deliver host tensors. The metadata therefore lists the path of each tensor that was on
an accelerator, under "devices". One of the rank's own devices is stored by its position, because a restarted rank may
have another GPU. Metadata without that key, such as that of a CPU job or of an earlier release, is left as it is.

They also deliver row-major tensors, whereas an optimizer may keep a column-major matrix in a list, as SOAP does. A
matrix product can round differently for the two, so the metadata lists such tensors under "dim_orders".
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, cast

import torch

from holdfast.ckpt.memory.metadata import DEPTH_MAX
from holdfast.ckpt.snapshot_metadata import SnapshotMetadata

from .backend import host_memory, pinned_copy, uses_gpu, visible_devices


def upload(tensor: torch.Tensor, device: torch.device) -> torch.Tensor:
    """Return a private copy of `tensor` on `device`, without waiting for the device.

    The caller may overwrite `tensor` at once. Even a pinned one is therefore staged in a pinned buffer of its own.
    """
    if device.type == "cpu" or tensor.layout != torch.strided or tensor.is_nested or host_memory(tensor) is None:
        return tensor.to(device, copy=True)
    return pinned_copy(tensor, device).to(device, non_blocking=True)


def with_devices(metadata: SnapshotMetadata, devices: Sequence[torch.device]) -> SnapshotMetadata:
    """Add the devices and layouts of the tensors in `metadata` to it, and return it. `devices` are the rank's own."""
    found: dict[str, int | str] = {}

    def note(path: str, tensor: torch.Tensor) -> torch.Tensor:
        if tensor.device.type != "cpu":
            found[path] = devices.index(tensor.device) if tensor.device in devices else str(tensor.device)
        return tensor

    if uses_gpu():
        _map_tensors(metadata, note)
    if found:
        metadata["devices"] = found
    if orders := _dim_orders(metadata.get("scalars", {})):
        metadata["dim_orders"] = orders
    return metadata


def _dim_orders(states: Mapping[str, Mapping[str, Any]]) -> dict[str, list[int]]:
    """The dims, by falling stride, of each tensor inside the optimizer's state that is not contiguous."""
    found: dict[str, list[int]] = {}

    def note(path: str, tensor: torch.Tensor) -> torch.Tensor:
        if tensor.layout is torch.strided and not tensor.is_contiguous():
            found[path] = sorted(range(tensor.dim()), key=tensor.stride, reverse=True)
        return tensor

    for name, state in states.items():
        if not all(isinstance(value, (int, float)) for value in state.values()):
            _map_tensors(state, note, f"['scalars'][{name!r}]")
    return found


def _in_dim_order(tensor: torch.Tensor, order: Sequence[int]) -> torch.Tensor:
    if len(order) != tensor.dim():
        return tensor
    return tensor.permute(*order).contiguous().permute(*map(order.index, range(len(order))))


def on_devices(metadata: Mapping[str, Any], devices: Sequence[torch.device]) -> SnapshotMetadata:
    """Return `metadata` with each listed tensor on its device and in its layout."""
    listed = metadata.get("devices", {})
    orders = metadata.get("dim_orders", {})
    moved: dict[int, torch.Tensor] = {}  # A tensor that appears twice remains one tensor.

    def move(path: str, tensor: torch.Tensor) -> torch.Tensor:
        if id(tensor) not in moved and (path in listed or path in orders):
            placed = _in_dim_order(tensor, orders[path]) if path in orders else tensor
            where = listed.get(path)
            if isinstance(where, int):
                placed = placed.to(devices[where % len(devices)])
            elif where is not None:
                placed = placed.to(where if where in map(str, visible_devices()) else devices[0])
            moved[id(tensor)] = placed
        return moved.get(id(tensor), tensor)

    return cast("SnapshotMetadata", _map_tensors(metadata, move) if listed or orders else metadata)


def _map_tensors(value: Any, convert: Callable[[str, torch.Tensor], Any], path: str = "", depth: int = 0) -> Any:
    """Copy the containers that metadata can have. Anything else is left for the encoder to accept or reject."""
    if isinstance(value, torch.Tensor):
        return convert(path, value)
    if depth > DEPTH_MAX:
        return value
    if type(value) in (list, tuple):
        return type(value)(_map_tensors(item, convert, f"{path}[{i}]", depth + 1) for i, item in enumerate(value))
    if isinstance(value, dict) and type(value).__name__ in ("dict", "OrderedDict", "Counter"):
        items = {key: _map_tensors(item, convert, f"{path}[{key!r}]", depth + 1) for key, item in value.items()}
        return type(value)(items)
    return value
