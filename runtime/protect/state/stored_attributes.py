"""Reads the attributes that the heuristics have stored, in any release. A job without heuristics compares them too."""

import json
from array import array
from collections import deque
from collections.abc import Mapping, Sequence
from contextlib import suppress
from enum import Enum
from typing import Any

import numpy as np
import torch

from holdfast.ckpt.memory.history import expanded

from ...base.state.inspection import attributes_of
from ...base.state.sealing import CannotUnseal, unsealed_value


def upgraded(state: Mapping[str, Any]) -> Mapping[str, Any]:
    """The first releases stored the scalars of each callback as JSON, with the lengths of its other attributes."""
    if "needs" in state:
        return state
    objects = {}
    for name, text in state.items():
        values, lengths = json.loads(text)
        objects[name] = {key: _earlier_record(value) for key, value in values.items()}
        objects[name] |= {key: {} for key in lengths if values}
    return {"objects": objects, "needs": "{}"}


def _earlier_record(value: Any) -> dict[str, Any]:
    if not isinstance(value, list):
        return {"tree": value, "tensors": []}
    number, dtype, place = value
    if place == "numpy":
        return {"tree": ("number", np.dtype(dtype).type(number)), "tensors": []}
    return {
        "tree": ("array", 0, torch.device(place).type),
        "tensors": [torch.tensor(number, dtype=getattr(torch, dtype))],
    }


def differing_attributes(state: Mapping[str, Any], owners: Mapping[str, object]) -> list[str]:
    """The attributes in a state of the heuristics that do not have their stored values in `owners`."""
    names = []
    for name, key, record in _stored_values(upgraded(state)):
        there = attributes_of(owners.get(name)).get(key, ...)
        with suppress(CannotUnseal):
            if _is_stored(there, unsealed_value(record["tree"]), record.get("tensors", ())):
                continue
        names.append(f"{name}.{key}")
    return names


def _stored_values(state: Mapping[str, Any]) -> list[tuple[str, str, Mapping[str, Any]]]:
    """The holder's name, the key and the record of each attribute that the heuristics would restore."""
    values: list[tuple[str, str, Mapping[str, Any]]] = [
        (name, key, {"tree": value}) for name, key, value in state.get("settings", ())
    ]
    for name, records in state["objects"].items():
        if name not in state.get("layers", ()):
            values += [(name, key, record) for key, record in records.items() if "tree" in record]
    return values


def _is_stored(value: Any, tree: object, tensors: Sequence[torch.Tensor]) -> bool:
    """Whether a value equals its stored form (heuristics/attributes/plain_values.py). An object never does."""
    if type(tree) is not tuple:
        return type(value) is type(tree) and repr(value) == repr(tree)
    match tree:
        case ("number", number):
            return bool(np.isscalar(value) and value == number)
        case ("floats", data):
            return _is_stored(value, ("sequence", "list", array("d", data), None), tensors)
        case ("history", history):
            return type(value) in (list, dict) and bool(value == expanded(history))
        case ("array", number, _) if isinstance(value, (torch.Tensor, np.ndarray)):
            return torch.equal(torch.as_tensor(value).cpu(), tensors[number].cpu())
        case ("enum", name):
            return isinstance(value, Enum) and value.name == name
        case ("sequence", _, items, _) if isinstance(value, (list, tuple, deque, set)) and len(value) == len(items):
            return all(_is_stored(item, stored, tensors) for item, stored in zip(value, items, strict=True))
        case ("dict", _, keys, items, _) if isinstance(value, dict):
            return _is_stored([*value, *value.values()], ("sequence", "list", [*keys, *items], None), tensors)
    return False
