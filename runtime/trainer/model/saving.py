"""Copies or saves a complete model."""

import os
import shutil
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import torch
from torch import nn

from holdfast.proto.errors import ConfigError
from holdfast.proto.inputs.values import parse_path

from ...base.state.inspection import declared


def copied_state(model: nn.Module) -> dict[str, Any]:
    """Return a CPU copy of the model's state_dict(). Tied weights remain one tensor."""
    copies: dict[tuple[Any, ...], torch.Tensor] = {}
    state = model.state_dict()
    for name, value in state.items():
        if isinstance(value, torch.Tensor):
            same = (value.device, value.data_ptr(), value.dtype, value.shape, value.stride())
            if same not in copies:
                copies[same] = value.to("cpu", copy=True)
            state[name] = copies[same]
    return state


def save_pretrained(model: nn.Module, path: str | os.PathLike[str], options: Mapping[str, Any]) -> None:
    """Write the model's files to a temporary folder in `path`, then rename them into place. Raises ConfigError."""
    target = parse_path(path, "save_pretrained")
    save = declared(model, "save_pretrained")
    if save is None and options:
        raise ConfigError(f"{type(model).__name__} has no save_pretrained() to accept {', '.join(options)}")
    try:
        target.mkdir(parents=True, exist_ok=True)
        for partial in target.glob(".partial-*"):  # left by a process that was killed while it saved
            shutil.rmtree(partial)
        with tempfile.TemporaryDirectory(prefix=".partial-", dir=target) as staging:
            if save is not None:
                save(staging, **options)
            else:
                _save_safetensors(model, Path(staging, "model.safetensors"))
            _publish(Path(staging), target)
    except OSError as error:
        raise ConfigError(f"cannot save the model in {target}: {error}") from None


def _save_safetensors(model: nn.Module, path: Path) -> None:
    from safetensors.torch import save_model  # imported here because a rank needs it nowhere else

    if other := [name for name, value in model.state_dict().items() if not isinstance(value, torch.Tensor)]:
        raise ConfigError(
            f"safetensors cannot store {other[0]}, which is not a tensor: use torch.save(trainer.state_dict(), path)"
        )
    save_model(model, str(path))


def _publish(staging: Path, target: Path) -> None:
    """Rename weights first and JSON files last. Remove older weight files, which a loader might otherwise prefer."""
    files = sorted((one for one in staging.rglob("*") if one.is_file()), key=lambda one: one.suffix == ".json")
    earlier = {*target.glob("model.safetensors*"), *target.glob("model-*-of-*.safetensors")}
    for file in files:
        with file.open("rb") as written:
            os.fsync(written.fileno())
        moved = target / file.relative_to(staging)
        moved.parent.mkdir(exist_ok=True)
        file.replace(moved)
        earlier.discard(moved)
    for stale in earlier if any(file.name.startswith("model") for file in files) else ():
        stale.unlink()
