"""Finds the state of a script's other objects, such as averages and loss scalers, in another framework's checkpoint.

A saved dictionary fits an object if it has exactly the keys of the object's state_dict().
"""

import re
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

import torch

from holdfast.ckpt.formats.pickles.pickling import Construct
from holdfast.ckpt.formats.saved_values import number_in, saved_dictionaries, tensor_in
from holdfast.ckpt.universal.model import Checkpoint
from holdfast.ckpt.universal.read import Reader

from ..base.state.tensor_views import read_tensor
from .choice import Chooser


@dataclass(slots=True)
class SavedObjects:
    """The state dicts for the script's objects, the keys that they come from, and the names of their tensors."""

    states: dict[str, Any] = field(default_factory=dict)
    keys: dict[str, str] = field(default_factory=dict)
    tensors: set[str] = field(default_factory=set)


def match_objects(
    checkpoint: Checkpoint, ours: Mapping[str, Any], modules: Mapping[str, str], chooser: Chooser
) -> SavedObjects:
    """Read the states that replace `ours`. `modules` has the keys that are taken. Raises ConfigError."""
    saved = {key: value for key, value in saved_dictionaries(checkpoint).items() if key not in ("", *modules.values())}
    fitting = {}
    for name, state in ours.items():
        if state and isinstance(state, Mapping):
            fitting[name] = [key for key in saved if saved[key].keys() == state.keys()]
            if not fitting[name] and saved.get(name) and name not in chooser.given:
                raise chooser.refusal(f"has other keys in {name!r} than the script's object", {name: [name]})
        if chooser.given.get(name) in saved:  # The object's load_state_dict() decides whether it fits.
            fitting[name] = [chooser.given[name]]
        elif name in chooser.given:
            fitting.setdefault(name, [])
    found = SavedObjects(keys=chooser.assign(fitting))

    def load(value: Any, name: str, reader: Reader) -> Any:
        if tensor := tensor_in(checkpoint, value):
            found.tensors.add(tensor.name)
            return read_tensor(reader, *tensor.key)
        if (number := number_in(checkpoint, value)) is not None:
            return number
        if isinstance(value, Construct) or (isinstance(value, dict) and {"$object", "$global"} & value.keys()):
            raise chooser.refusal(f"has pickled objects in the state of {name}, which are never run", {name: []})
        if isinstance(value, dict):
            return {key: load(item, name, reader) for key, item in value.items()}
        return type(value)(load(item, name, reader) for item in value) if isinstance(value, (list, tuple)) else value

    with Reader(checkpoint) as reader:
        found.states = {name: load(saved[key], name, reader) for name, key in found.keys.items()}
    return found


def saved_generator(checkpoint: Checkpoint) -> tuple[str, torch.Tensor] | None:
    """Return the name and state of torch's CPU generator, if exactly one tensor is named so and torch accepts it."""
    found = []
    with Reader(checkpoint) as reader:
        for tensor in checkpoint.states.values():
            name = tensor.name.lower()
            is_global = re.search("rng|random", name) and not re.search("loader|sampler|data|gen", name)
            if is_global and tensor.dtype == "U8" and tensor.shape == torch.get_rng_state().shape:
                state = read_tensor(reader, *tensor.key)
                with suppress(RuntimeError):
                    found.append((tensor.name, torch.Generator().set_state(state).get_state()))
    return found[0] if len(found) == 1 else None
