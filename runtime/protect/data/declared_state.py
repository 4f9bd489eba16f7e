"""The state that a dataset, a sampler or a collator declares with state_dict() and load_state_dict()."""

from __future__ import annotations

import copy
from collections.abc import Mapping
from typing import Any, Final

from torch import nn

from ...base.inventory.limits import STEP_COST_MAX
from ...base.inventory.places import Contained
from ..state.values import has_state
from .introspection import SAMPLERS
from .path_values import decode, encode

DECLARED: Final = ".state_dict()"
"""Follows an object's path in the name of its declared state."""


def declared_by(holder: Any) -> bytes | None:
    """The encoded state_dict(). None if it fails, which it would not under torchrun, or if it is not plain data."""
    with Contained():
        return encode(holder.state_dict())
    return None


def load_declared(holder: Any, state: bytes) -> None:
    """Pass a result of declared_by() to load_state_dict(), with dictionaries of the classes that the object uses."""
    holder.load_state_dict(decode(state, copy.deepcopy(holder.state_dict()), in_place=False))


def is_within(name: str, path: str) -> bool:
    """Whether it names a part of the object with that path."""
    return name.startswith(f"{path}.")


def declared_states(holders: Mapping[str, object]) -> dict[str, bytes]:
    """The states of the outermost objects that declare one, by path."""
    states: dict[str, bytes] = {}
    for path, holder in holders.items():
        kind: Any = type(holder)
        if not has_state(holder) or any(is_within(path, outer) for outer in states):
            continue
        if kind.state_dict is nn.Module.state_dict and kind.get_extra_state is nn.Module.get_extra_state:
            continue  # A transform has only inherited it.
        state = declared_by(holder)
        # The order of a large epoch would be encoded in each step, whereas the attribute that has it is not.
        if state is not None and (len(state) <= STEP_COST_MAX or not path.startswith(SAMPLERS)):
            states[path] = state
    return states
