"""Random numbers that depend on where they are used, not on which process uses them.

Before each layer of each microbatch, the generators of Python, numpy and torch are seeded from (seed, step, microbatch,
layer). Dropout and any other draws are therefore the same in every layout, after every recovery, and in a recomputed
forward pass. Before an optimizer update they are seeded from the step, so replicas that add noise add the same noise.
The generator states that the user's code sees between steps are preserved, and are part of the snapshot.

Every access to a torch generator here holds `one_at_a_time`, to avoid a deadlock. torch allocates a Python object while
it holds the generator's mutex. A garbage collection at that moment can pass the GIL to another thread, which then waits
for the mutex while it holds the GIL.
"""

import random
import threading
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Any

import numpy as np
import torch

from .backend import Devices, generators

Seeds = int | tuple[int, int, int]
"""One seed for all generators, or one each for Python, numpy and torch."""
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


def seed(device: Devices, value: Seeds) -> None:
    """Seed all generators that modules on `device` may draw from."""
    pythons, numpys, torchs = (value, value, value) if isinstance(value, int) else value
    random.seed(pythons)
    np.random.seed(numpys & 0xFFFF_FFFF)
    with one_at_a_time:
        for generator in generators(device).values():
            generator.manual_seed(torchs)


def number(generator: torch.Generator | None = None) -> int:
    """Draw a seed as torch's DataLoader and RandomSampler do. None draws from the global generator."""
    return int(torch.empty((), dtype=torch.int64).random_(generator=generator))


def states(device: Devices) -> dict[str, torch.Tensor]:
    """The states of torch's generators for `device`, by name."""
    with one_at_a_time:
        return {name: generator.get_state() for name, generator in generators(device).items()}


def set_states(states: Mapping[str, Any], device: Devices) -> None:
    """Restore the result of states()."""
    with one_at_a_time:
        for name, generator in generators(device).items():
            if name in states:  # A state captured on another device type has no entry for this generator.
                generator.set_state(states[name])


@contextmanager
def preserved(device: Devices) -> Iterator[None]:
    """Restore the generators of Python, numpy and torch on exit."""
    found = _found(device)
    try:
        yield
    except BaseException:
        with suppress(RuntimeError):  # A failed GPU raises again, which would hide the place of the first error.
            _put(found, device)
        raise
    _put(found, device)


def _found(device: Devices) -> tuple[Any, Any, dict[str, torch.Tensor]]:
    return random.getstate(), np.random.get_state(), states(device)


def _put(found: tuple[Any, Any, Mapping[str, Any]], device: Devices) -> None:
    python, numpy_state, torchs = found
    random.setstate(python)
    if isinstance(numpy_state, tuple):  # numpy reads the 624 words one by one, which is much faster from a list.
        name, keys, *rest = numpy_state
        numpy_state = (name, keys.tolist(), *rest)
    np.random.set_state(numpy_state)
    set_states(torchs, device)


@contextmanager
def seeded(device: Devices, value: Seeds) -> Iterator[None]:
    """Seed the generators of Python, numpy and torch with `value`, and restore them on exit."""
    with preserved(device):
        seed(device, value)
        yield


def capture(device: Devices) -> dict[str, Any]:
    """The states of the generators of Python, numpy, torch and the device, as values that a snapshot can store."""
    version, internal, gauss = random.getstate()
    name, keys, position, has_gauss, cached = np.random.get_state(legacy=True)
    return {
        "python": {
            "version": version,
            "internal": torch.from_numpy(np.fromiter(internal, np.int64, len(internal))),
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


def restore(state: dict[str, Any], device: Devices) -> None:
    """Restore the result of capture()."""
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
    """A private RNG state for code that runs intermittently and draws from the global generators."""

    def __init__(self, value: Seeds) -> None:
        """Seed the private state with `value`."""
        self._device = torch.device("cpu")
        with seeded(self._device, value):
            self._own = _found(self._device)

    @contextmanager
    def __call__(self) -> Iterator[None]:
        """Swap the private state into the global generators, and swap it out again on exit."""
        with preserved(self._device):
            _put(self._own, self._device)
            try:
                yield
            finally:
                self._own = _found(self._device)
