"""The states of the random generators that reading data may use, as bytes. Positions in the data store them."""

import json
import random
import struct
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import cache, partial
from typing import Any, Final, cast

import numpy as np
import torch

from holdfast.proto.cpython import fields_of

from ..device import rng
from ..device.backend import generators

CPU: Final = torch.device("cpu")
States = dict[str, bytes]
"""Generator states by the generator's name."""
_PYTHON: Final = struct.Struct("<625I?d")
_NUMPY: Final = struct.Struct("<2496siid")
_PYTHON_GLOBAL: Final = vars(random)["_inst"]
_NUMPY_GLOBAL: Final = cast("Any", np.random.set_state).__self__  # numpy's functions are its methods.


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


def draw_seed(generator: Any) -> int:
    """Draw a seed from any kind of generator."""
    if isinstance(generator, torch.Generator):
        return int(torch.empty((), dtype=torch.int64, device=generator.device).random_(generator=generator))
    return int(generator.random() * (1 << 53))


def set_seed(generator: Any, value: int) -> None:
    """Seed any kind of generator."""
    if isinstance(generator, torch.Generator):
        generator.manual_seed(value)
    elif isinstance(generator, np.random.Generator):
        generator.bit_generator.state = type(generator.bit_generator)(value).state
    else:
        generator.seed(value & 0xFFFF_FFFF)


def of_process(device: torch.device) -> dict[str, Any]:
    """The global generators of Python, numpy, torch and the device, by name."""
    return {"python": _PYTHON_GLOBAL, "numpy": _NUMPY_GLOBAL, **generators(device)}


class _Twister:
    """Encodes a Mersenne Twister of Python or numpy only if its memory has changed, since both export it word by word.

    A framework's loader needs the global ones four times in a step, and few datasets draw from them.
    """

    def __init__(self, generator: Any) -> None:
        self._generator = generator
        self._bits = getattr(generator, "_bit_generator", None)
        self._fields = [fields_of(part) for part in (generator, self._bits) if part is not None]
        self._known: tuple[object, bytes] = (None, b"")

    def _stamp(self) -> object:
        return b"".join(self._fields), getattr(self._generator, "gauss_next", None)

    def state(self) -> bytes:
        generator = self._generator
        known_stamp, state = self._known
        if (stamp := self._stamp()) != known_stamp:
            state = _state_of(generator)
            # numpy.random.set_bit_generator() moves the state elsewhere, and another thread may have drawn meanwhile.
            if getattr(generator, "_bit_generator", None) is self._bits and stamp == self._stamp():
                self._known = stamp, state
        return state


def _shows_changes(probe: Any, normal: str) -> bool:
    """Whether this build keeps the words, the position and the spare normal value where _Twister looks."""
    twister = _Twister(probe)
    draw = partial(getattr(probe, normal), 0, 1)
    for change in (partial(probe.seed, 1), partial(probe.seed, 2), probe.random, probe.random, draw, draw):
        change()
        if twister.state() != _state_of(probe):
            return False
    return True


@cache
def _global_twisters() -> dict[int, _Twister]:
    """By the id of the generator."""
    probes = [(_PYTHON_GLOBAL, random.Random(0), "gauss"), (_NUMPY_GLOBAL, np.random.RandomState(0), "normal")]
    return {id(found): _Twister(found) for found, probe, normal in probes if _shows_changes(probe, normal)}


class Generators:
    """Random generators of Python, numpy or torch, by name."""

    def __init__(self, named: Mapping[str, Any]) -> None:
        self.named = dict(named)

    def get(self) -> States:
        """The states of all generators."""
        twisters = _global_twisters()
        return {
            name: twister.state() if (twister := twisters.get(id(generator))) else _state_of(generator)
            for name, generator in self.named.items()
        }

    def put(self, states: States) -> None:
        """Set the states of the generators named in `states`."""
        for name in states.keys() & self.named.keys():
            _set_state(self.named[name], states[name])

    def derived(self, name: str, state: bytes, salt: tuple[int, ...]) -> bytes:
        """Another state for that generator, which depends only on `state` and `salt`."""
        generator = self.named[name]
        with Generators({name: generator}).preserved():
            _set_state(generator, state)
            set_seed(generator, rng.key(draw_seed(generator), *salt))
            return _state_of(generator)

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
