"""The states of the random generators that reading data may use, as bytes. Positions in the data store them."""

from __future__ import annotations

import json
import random
import struct
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any, Final

import numpy as np
import torch

from ..device import rng
from ..device.backend import generators

States = dict[str, bytes]
"""Generator states by the generator's name."""
KINDS: Final = (random.Random, np.random.Generator, np.random.RandomState, torch.Generator)
_PYTHON: Final = struct.Struct("<625I?d")
_NUMPY: Final = struct.Struct("<2496siid")


def _state_of(generator: Any) -> bytes:
    if isinstance(generator, torch.Generator):
        with rng.one_at_a_time:
            return generator.get_state().numpy().tobytes()
    if isinstance(generator, random.Random):
        _, words, gauss = generator.getstate()
        return _PYTHON.pack(*words, gauss is not None, gauss or 0.0)
    if isinstance(generator, np.random.RandomState):
        _, keys, *rest = generator.get_state(legacy=True)
        return _NUMPY.pack(np.asarray(keys, dtype="<u4").tobytes(), *rest)
    return json.dumps(generator.bit_generator.state, default=np.ndarray.tolist).encode()


def _set_state(generator: Any, state: bytes) -> None:
    if isinstance(generator, torch.Generator):
        with rng.one_at_a_time:
            generator.set_state(torch.frombuffer(bytearray(state), dtype=torch.uint8))
    elif isinstance(generator, random.Random):
        *words, has_gauss, gauss = _PYTHON.unpack(state)
        generator.setstate((generator.VERSION, tuple(words), gauss if has_gauss else None))
    elif isinstance(generator, np.random.RandomState):
        keys, position, has_gauss, gauss = _NUMPY.unpack(state)
        generator.set_state(("MT19937", np.frombuffer(keys, dtype="<u4"), position, has_gauss, gauss))
    else:
        generator.bit_generator.state = json.loads(state)


def of_process(device: torch.device) -> dict[str, Any]:
    """The global generators of Python, numpy, torch and the device, by name."""
    method: Any = np.random.set_state  # numpy's functions are methods of its global generator.
    return {"python": vars(random)["_inst"], "numpy": method.__self__, **generators(device)}


class Generators:
    """Random generators of Python, numpy or torch, by name."""

    def __init__(self, named: Mapping[str, Any]) -> None:
        self.named = dict(named)

    def get(self) -> States:
        """The states of all generators."""
        return {name: _state_of(generator) for name, generator in self.named.items()}

    def put(self, states: States) -> None:
        """Set the states of the generators named in `states`."""
        for name in states.keys() & self.named.keys():
            _set_state(self.named[name], states[name])

    @contextmanager
    def preserved(self) -> Iterator[None]:
        """Restore the generators' states on exit."""
        found = self.get()
        try:
            yield
        finally:
            self.put(found)


def changed(before: States, after: States) -> States:
    """The states in `after` that differ from `before`."""
    return {name: state for name, state in after.items() if state != before.get(name)}
