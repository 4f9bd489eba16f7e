"""Reads and compares the final states that the ranks of a job wrote with `Trainer.final_state()`."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load_file


def read_state(folder: Path) -> dict[str, Any]:
    """Return the tensors of all safetensors files in a folder by name, with shards assembled."""
    return put_together(item for path in sorted(folder.glob("*.safetensors")) for item in load_file(path).items())


def put_together(named: Iterable[tuple[str, Any]]) -> dict[str, Any]:
    """Assemble tensors by name. Duplicates must be equal, and shards are named `name[start:stop]`."""
    whole: dict[str, Any] = {}
    parts: dict[str, list[tuple[int, Any]]] = {}
    for name, tensor in named:
        base, _, region = name.partition("[")
        if region:
            parts.setdefault(base, []).append((int(region.partition(":")[0]), tensor))
        else:
            assert torch.equal(whole.setdefault(name, tensor), tensor), f"replicas differ in {name}"
    for name, found in parts.items():
        shape = whole[name.partition("@")[0]].shape
        whole[name] = torch.cat([tensor for _, tensor in sorted(found, key=lambda part: part[0])]).view(shape)
    return whole


def differences(state: Mapping[str, Any], expected: Mapping[str, Any]) -> list[str]:
    """List the first few differences between two states."""
    if state.keys() != expected.keys():
        return [f"other tensors: {sorted(state.keys() ^ expected.keys())[:4]}"]
    return [f"{name} differs" for name, tensor in expected.items() if not torch.equal(state[name], tensor)][:4]
