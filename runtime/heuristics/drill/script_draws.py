"""The script's own random generators before step 1, and the data that its setup may have drawn."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from ...base.objects.contained import Contained
from ...base.objects.parts import ITEMS_MAX, container_items
from ...base.objects.walk import Place
from ...base.state.plain_data import generator_state, set_generator_state
from ...base.state.value_bytes import from_bytes, to_bytes
from ..search.budget import Budget, ValueReader
from ..search.digests import combined, generator_digest
from ..search.mapped import MappedFiles


def generator_states(variables: Iterable[Place]) -> dict[str, str]:
    """The state of each generator by its name, as text."""
    generators = [place for place in variables if generator_digest(place.value)]
    return {place.name: to_bytes(generator_state(place.value, of_base=True)).hex() for place in generators}


def set_generators(variables: Iterable[Place], states: Mapping[str, str]) -> None:
    """Restore the result of generator_states()."""
    for place in variables:
        if place.name in states and generator_digest(place.value):
            with Contained():  # It is of another kind now.
                set_generator_state(place.value, from_bytes(bytes.fromhex(states[place.name])), of_base=True)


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
