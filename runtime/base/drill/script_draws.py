"""The script's own random generators before step 1, and the data that its setup may have drawn."""

from __future__ import annotations

import contextlib
import random
from collections.abc import Iterable, Mapping
from typing import Any

import numpy as np
import torch

from ..inventory.budget import Budget, ValueReader
from ..inventory.digests import combined, generator_digest
from ..inventory.mapped import MappedFiles
from ..inventory.parts import ITEMS_MAX, container_items
from ..inventory.places import Contained
from ..inventory.walk import Place


def generator_states(variables: Iterable[Place]) -> dict[str, Any]:
    """The state of each generator by its name, as JSON values."""
    return {place.name: _state(place.value) for place in variables if generator_digest(place.value)}


def set_generators(variables: Iterable[Place], states: Mapping[str, Any]) -> None:
    """Restore the result of generator_states()."""
    for place in variables:
        if place.name in states and generator_digest(place.value):
            with contextlib.suppress(TypeError, ValueError, LookupError, RuntimeError):  # It is of another kind now.
                _set_state(place.value, states[place.name])


def data_digests(variables: Iterable[Place]) -> dict[str, str]:
    """A digest of each tensor, array and sequence of numbers, such as the indices of a split."""
    digests = {}
    budget = Budget()
    files = MappedFiles()
    for place in filter(budget.allows, variables):
        _, items = container_items(place.value, ITEMS_MAX) or (0, [])
        numbers = [item for _, item in items if type(item) is int]
        if parts := place.tensors or numbers:
            reader = ValueReader(files)
            with Contained():
                digests[place.name] = combined(reader.digest(part) or "" for part in parts)
            budget.spend(place, reader.spent_bytes)
    return digests


def _state(generator: Any) -> Any:
    if isinstance(generator, torch.Generator):
        return generator.get_state().tolist()
    if isinstance(generator, random.Random):
        version, internal, gauss = random.Random.getstate(generator)
        return [version, list(internal), gauss]
    if isinstance(generator, np.random.RandomState):
        return _with_lists(generator.get_state(legacy=False))
    return _with_lists(generator.bit_generator.state)


def _with_lists(state: Any) -> Any:
    if isinstance(state, dict):
        return {key: _with_lists(value) for key, value in state.items()}
    return state.tolist() if isinstance(state, np.ndarray) else state


def _set_state(generator: Any, state: Any) -> None:
    if isinstance(generator, torch.Generator):
        generator.set_state(torch.tensor(state, dtype=torch.uint8))
    elif isinstance(generator, random.Random):
        version, internal, gauss = state
        random.Random.setstate(generator, (version, tuple(internal), gauss))
    elif isinstance(generator, np.random.RandomState):
        generator.set_state(state)
    else:
        generator.bit_generator.state = state
