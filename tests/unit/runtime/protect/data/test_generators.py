"""The global generators' states are encoded again after every kind of change, and only then."""

import copy
import random

import numpy as np
import pytest
import torch

from holdfast.runtime.base.data import generators
from holdfast.runtime.base.data.generators import Generators, of_process
from holdfast.runtime.base.device import rng

CPU = torch.device("cpu")
CHANGES = [
    random.random,
    lambda: random.gauss(0, 1),  # Every second call only uses up the spare value.
    lambda: random.seed(1),
    lambda: random.getrandbits(32 * 624),  # The position stays the same.
    np.random.random,
    np.random.normal,
    lambda: np.random.seed(1),
    lambda: np.random.random(312),
    lambda: np.random.get_bit_generator().random_raw(),
]


@pytest.fixture
def watched():
    bits = np.random.get_bit_generator()
    with rng.preserved(CPU):
        yield Generators({name: of_process(CPU)[name] for name in ("python", "numpy")})
        np.random.set_bit_generator(bits)


@pytest.mark.parametrize("has_other_bits", [False, True])
def test_the_states_are_those_of_a_copy_after_any_changes(watched, has_other_bits):
    first = watched.get()
    if has_other_bits:
        np.random.set_bit_generator(np.random.MT19937(3))
    for change in random.Random(0).choices([*CHANGES, lambda: watched.put(first)], k=200):
        change()
        assert watched.get() == Generators(copy.deepcopy(watched.named)).get()


def test_an_unchanged_state_is_not_encoded_again(watched):
    first = watched.get()
    assert all(state is first[name] for name, state in watched.get().items())


def test_an_interpreter_that_hides_the_fields_gets_no_cache(monkeypatch):
    monkeypatch.setattr(generators, "fields_of", lambda _: memoryview(b""))
    assert generators._global_twisters.__wrapped__() == {}
