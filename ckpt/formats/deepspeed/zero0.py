"""Reads DeepSpeed checkpoints without ZeRO, which have a single file and number their optimizer states.

    module {"w": bf16} + optimizer {fp32_groups: [[fp32, ...], ...], optimizer_state_dict: {state: {0: ...}}}

The file does not map numbers to parameters, so the values are used: a parameter's weight is its rounded master copy.
Bit-identical parameters, such as biases that are still zero, are matched in the model's order, which is the groups'
order in all but contrived jobs. Without master copies (fp32 training) no match is possible, so the states are omitted
and reported as absent. Each tensor is read once, in blocks.

Invariant: a state is assigned to a parameter only if its weight equals the rounded master copy with that number.
"""

import contextlib
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

import xxhash

from ...dtypes import ITEM_BYTES
from ...universal.dtype_conversion import convert
from ...universal.errors import CorruptError
from ...universal.files import Files
from ...universal.model import Kept
from ..builder import Builder
from ..torch_files.read import Stored, explain, number
from .modules import add_module

PIECE_ELEMENTS: Final = 1 << 20
Numbered = list[tuple[int, int, Stored]]
"""(group, number, master copy)."""


def zero0(builder: Builder, root: Path, model: Mapping[str, Any], file: str, odd: set[str]) -> Kept:
    """Add weights, buffers, and the optimizer states if they can be matched. Non-tensor states are listed in `odd`."""
    if not isinstance(model.get("module"), dict):
        raise CorruptError("the model_states file has no module", file=file)
    add_module(builder, model, file)
    masters = _masters(model.get("optimizer"))
    names = _names(root, model, masters, builder.aliases) if masters else None
    if names is None:
        return "absent"
    inner = model["optimizer"]["optimizer_state_dict"]
    for (_, index, master), name in zip(masters, names, strict=True):
        builder.add_tensor(name, "fp32", master)
        for state, tensor in inner["state"].get(index, {}).items():
            if state == "step":
                builder.step(name, number(root, tensor) or 0)
            elif isinstance(tensor, Stored):
                builder.add_tensor(name, str(state), tensor, role="optim")
            elif tensor is not None:
                odd.add(str(state))
                explain(tensor)
    for group, hyper in enumerate(inner["param_groups"]):
        members = [name for (owner, _, _), name in zip(masters, names, strict=True) if owner == group]
        builder.group(group, hyper, members)
    return "exact"


def _masters(optimizer: Any) -> Numbered:
    """Return the master copies with the numbers of their optimizer states, or [] if the file lacks them."""
    if not isinstance(optimizer, dict):
        return []
    groups, inner = optimizer.get("fp32_groups"), optimizer.get("optimizer_state_dict")
    if not isinstance(groups, list) or not isinstance(inner, dict):
        return []
    listed = inner.get("param_groups")
    if not isinstance(listed, list) or len(listed) != len(groups) or not isinstance(inner.get("state"), dict):
        return []
    found: Numbered = []
    for index, (masters, hyper) in enumerate(zip(groups, listed, strict=True)):
        numbers = hyper.get("params") if isinstance(hyper, dict) else None
        if not isinstance(masters, list) or not isinstance(numbers, list) or len(masters) != len(numbers):
            return []
        if not all(isinstance(master, Stored) and master.contiguous for master in masters):
            return []
        found += [(index, at, master) for at, master in zip(numbers, masters, strict=True)]
    return found


def _names(root: Path, model: Mapping[str, Any], masters: Numbered, aliases: Mapping[str, str]) -> list[str] | None:
    """Return the parameter whose weight matches each master copy, or None if one has no match."""
    others = {*aliases, *(model.get("buffer_names") or ())}
    with contextlib.closing(Files(root, links=True)) as files:
        weights: dict[tuple[Any, ...], list[str]] = {}
        for name, tensor in model["module"].items():
            if isinstance(tensor, Stored) and tensor.contiguous and name not in others:
                key = (tensor.dtype, tensor.shape, _digest(files, tensor, tensor.dtype))
                weights.setdefault(key, []).append(name)
        dtypes = {dtype for dtype, _, _ in weights}
        found: list[str] = []
        for _, _, master in masters:
            keys = [(dtype, master.shape, _digest(files, master, dtype)) for dtype in sorted(dtypes)]
            name = next((weights[key].pop(0) for key in keys if weights.get(key)), None)
            if name is None:
                return None
            found.append(name)
        return found


def _digest(files: Files, tensor: Stored, dtype: str) -> bytes:
    """Hash the tensor's elements after converting them to `dtype`."""
    state, item = xxhash.xxh3_128(), ITEM_BYTES[tensor.dtype]
    for start in range(0, tensor.elements, PIECE_ELEMENTS):
        data = bytearray(min(PIECE_ELEMENTS, tensor.elements - start) * item)
        files.read_into(tensor.file, tensor.offset + start * item, data)
        state.update(data if dtype == tensor.dtype else convert(data, tensor.dtype, dtype).tobytes())
    return state.digest()
