"""Random numbers keyed by where they are used, not by which process uses them.

Before each layer of each microbatch Python's, numpy's and torch's generators are seeded from (seed, step, microbatch,
unit), so dropout and all else that a layer draws is the same in every layout, after every recovery, and in a recomputed
forward. So are they before an update, by its step: replicas that add noise add the same. The user's own generators,
between steps, are left as they were and are captured with the state.

torch reads a generator's state with the generator's mutex held, and allocates a Python object meanwhile: a garbage
collection then may hand the GIL to a thread that waits for that mutex with the GIL held, and the process stands still
for good. So whatever here touches a generator does it one thread at a time.
"""

from __future__ import annotations

import random
import threading
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import numpy as np
import torch

from .backend import generators

Seeds = int | tuple[int, int, int]
"""One for all generators; or one for Python's, for numpy's and for torch's."""
_MASK = (1 << 64) - 1
one_at_a_time = threading.RLock()


def key(*parts: int) -> int:
    """Mix integers into one 63-bit seed (splitmix64 finaliser over a running sum)."""
    state = 0x9E3779B97F4A7C15
    for part in parts:
        state = (state + (part & _MASK) + 0x9E3779B97F4A7C15) & _MASK
        state = ((state ^ (state >> 30)) * 0xBF58476D1CE4E5B9) & _MASK
        state = ((state ^ (state >> 27)) * 0x94D049BB133111EB) & _MASK
        state ^= state >> 31
    return state >> 1


def seed(device: torch.device, value: Seeds) -> None:
    """Seed all generators that modules on `device` may draw from."""
    pythons, numpys, torchs = (value, value, value) if isinstance(value, int) else value
    random.seed(pythons)
    np.random.seed(numpys & 0xFFFF_FFFF)
    with one_at_a_time:
        for generator in generators(device).values():
            generator.manual_seed(torchs)


def number(generator: torch.Generator | None = None) -> int:
    """A seed, drawn as torch's DataLoader and RandomSampler draw theirs; None: from the process' generator."""
    return int(torch.empty((), dtype=torch.int64).random_(generator=generator))


def states(device: torch.device) -> dict[str, torch.Tensor]:
    """Of torch's generators for `device`, by name."""
    with one_at_a_time:
        return {name: generator.get_state() for name, generator in generators(device).items()}


def set_states(states: Mapping[str, Any], device: torch.device) -> None:
    """Undo `states`."""
    with one_at_a_time:
        for name, generator in generators(device).items():
            if name in states:  # what was captured on another device has no state for this one's
                generator.set_state(states[name])


@contextmanager
def preserved(device: torch.device) -> Iterator[None]:
    """Leave Python's, numpy's and torch's generators as they were found."""
    found = _found(device)
    try:
        yield
    finally:
        _put(found, device)


def _found(device: torch.device) -> tuple[Any, Any, dict[str, torch.Tensor]]:
    return random.getstate(), np.random.get_state(), states(device)


def _put(found: tuple[Any, Any, Mapping[str, Any]], device: torch.device) -> None:
    python, numpy_state, torchs = found
    random.setstate(python)
    np.random.set_state(numpy_state)
    set_states(torchs, device)


@contextmanager
def seeded(device: torch.device, value: Seeds) -> Iterator[None]:
    """Python's, numpy's and torch's generators seeded by `value`; afterwards as they were found."""
    with preserved(device):
        seed(device, value)
        yield


def capture(device: torch.device) -> dict[str, Any]:
    """State of Python's, numpy's, torch's and the device's generators, as capturable values."""
    version, internal, gauss = random.getstate()
    name, keys, position, has_gauss, cached = np.random.get_state(legacy=True)
    return {
        "python": {
            "version": version,
            "internal": torch.from_numpy(np.array(internal, dtype=np.int64)),
            "gauss": gauss,
        },
        "numpy": {
            "name": str(name),
            "keys": torch.from_numpy(np.asarray(keys).astype(np.int64)),
            "position": int(position),
            "has_gauss": int(has_gauss),
            "cached": float(cached),
        },
        **states(device),
    }


def restore(state: dict[str, Any], device: torch.device) -> None:
    """Undo `capture`."""
    python, numpy_state = state["python"], state["numpy"]
    random.setstate((python["version"], tuple(python["internal"].tolist()), python["gauss"]))
    keys = numpy_state["keys"].numpy().astype(np.uint32)
    np.random.set_state(
        (
            numpy_state["name"],
            keys,
            numpy_state["position"],
            numpy_state["has_gauss"],
            numpy_state["cached"],
        )
    )
    set_states(state, device)


class Private:
    """Generators of its own for code that runs now and then and draws from the process'."""

    def __init__(self, value: Seeds) -> None:
        """`value` seeds them."""
        self._device = torch.device("cpu")
        with seeded(self._device, value):
            self._own = _found(self._device)

    @contextmanager
    def __call__(self) -> Iterator[None]:
        """Python's, numpy's and torch's generators are as this code left them; afterwards as they were found."""
        with preserved(self._device):
            _put(self._own, self._device)
            try:
                yield
            finally:
                self._own = _found(self._device)
