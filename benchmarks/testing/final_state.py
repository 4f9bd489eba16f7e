"""Reads and compares the final states that the ranks of a job wrote with `Trainer.final_state()`."""

import json
import math
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load_file


def read_state(folder: Path) -> dict[str, Any]:
    """Return the tensors of all safetensors files in a folder by name, with shards assembled."""
    return put_together(item for path in sorted(folder.glob("*.safetensors")) for item in load_file(path).items())


def put_together(named: Iterable[tuple[str, Any]]) -> dict[str, Any]:
    """Assemble tensors by name. Duplicates must be equal, and shards are named as in final_state()."""
    found: dict[str, Any] = {}
    for name, tensor in named:
        assert torch.equal(found.setdefault(name, tensor), tensor), f"replicas differ in {name}"
    whole = {name: tensor for name, tensor in found.items() if "[" not in name}
    for name in found.keys() - whole.keys():
        base, _, place = name.partition("[")
        region, _, shape = place.partition("]")
        if base not in whole:  # A gap remains NaN, which is equal to nothing.
            size = json.loads(shape.removeprefix("of")) if shape else whole[base.partition("@")[0]].shape
            whole[base] = found[name].new_full(size, math.nan if found[name].is_floating_point() else 0)
        spans = tuple(slice(*map(int, span.split(":"))) for span in region.split(","))
        target = (whole[base] if len(spans) > 1 else whole[base].view(-1))[spans]
        target.copy_(found[name].view(target.shape))
    return whole


def differences(state: Mapping[str, Any], expected: Mapping[str, Any]) -> list[str]:
    """List the first few differences between two states."""
    if state.keys() != expected.keys():
        return [f"other tensors: {sorted(state.keys() ^ expected.keys())[:4]}"]
    return [f"{name} differs" for name, tensor in expected.items() if not torch.equal(state[name], tensor)][:4]
