"""Puts host tensors on devices: a step's inputs, and the tensors in a snapshot's metadata.

Snapshots, checkpoints and peers deliver host tensors. The metadata therefore lists the path of each tensor that was on
an accelerator, under "devices". One of the rank's own devices is stored by its position, because a restarted rank may
have another GPU. Metadata without that key, such as that of a CPU job or of an earlier release, is left as it is.
"""

from __future__ import annotations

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
    """Add the devices of the tensors in `metadata` to it, and return it. `devices` are the rank's own."""
    found: dict[str, int | str] = {}

    def note(path: str, tensor: torch.Tensor) -> torch.Tensor:
        if tensor.device.type != "cpu":
            found[path] = devices.index(tensor.device) if tensor.device in devices else str(tensor.device)
        return tensor

    if uses_gpu():
        _map_tensors(metadata, note)
    if found:
        metadata["devices"] = found
    return metadata


def on_devices(metadata: Mapping[str, Any], devices: Sequence[torch.device]) -> SnapshotMetadata:
    """Return `metadata` with each listed tensor on its device. It stays on the host if there is no such device."""
    listed = metadata.get("devices")
    moved: dict[int, torch.Tensor] = {}  # A tensor that appears twice remains one tensor.

    def move(path: str, tensor: torch.Tensor) -> torch.Tensor:
        if listed and path in listed and id(tensor) not in moved:
            where = listed[path]
            if isinstance(where, int):
                moved[id(tensor)] = tensor.to(devices[where % len(devices)])
            else:
                moved[id(tensor)] = tensor.to(where if where in map(str, visible_devices()) else devices[0])
        return moved.get(id(tensor), tensor)

    return cast("SnapshotMetadata", _map_tensors(metadata, move) if listed else metadata)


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
