"""The script's own random generators before step 1, and the data that its setup may have drawn."""

from __future__ import annotations

import contextlib
import random
from collections.abc import Iterable, Mapping
from typing import Any

import numpy as np
import torch

from ..trace.search import ITEMS_MAX, Found
from ..trace.values import combined, container_items, generator_digest, simple_digest


def generator_states(variables: Iterable[Found]) -> dict[str, Any]:
    """The state of each generator by its name, as JSON values."""
    return {found.name: _state(found.value) for found in variables if generator_digest(found.value)}


def set_generators(variables: Iterable[Found], states: Mapping[str, Any]) -> None:
    """Restore the result of generator_states()."""
    for found in variables:
        if found.name in states and generator_digest(found.value):
            with contextlib.suppress(TypeError, ValueError, LookupError, RuntimeError):  # It is of another kind now.
                _set_state(found.value, states[found.name])


def data_digests(variables: Iterable[Found]) -> dict[str, str]:
    """A digest of each tensor, array and sequence of numbers, such as the indices of a split."""
    digests = {}
    for found in variables:
        _, items = container_items(found.value, ITEMS_MAX) or (0, [])
        numbers = [item for _, item in items if type(item) is int]
        if parts := found.tensors or numbers:
            digests[found.name] = combined(simple_digest(part, sampled=True) or "" for part in parts)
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
