"""Finds the undeclared text in a loader's position (base/state/sealing.py), and opens a position that has some.

Invariant: without a key, no attribute of the same group comes back, as if one of them could not be stored.
"""

import re
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Final

from ...base.data.generators import States
from ...base.state.sealing import CannotUnseal, Sealer, is_sealing, unsealed
from .dataset_observer import unpacked
from .declared_state import DECLARED, EPOCH
from .encoded_values import decode, encode, is_generator_state
from .introspection import SAMPLERS

_READ: Final = "read "
"""Begins the name of a read's indices and of the states before it."""
_TAGS: Final = (
    rb"[ltdT]|dict|list|tuple|set|frozenset|deque|tensor|array|cpu|cuda|bool|(?:u?int|b?float)\d+|[<>|][biufc]\d+"
)
_NUMBERS: Final = re.compile(rb'(?:\["[fin]", "[^"]*+"|"(?:%s)"|[^"])*+' % _TAGS)
"""The first line of an encoded value whose only strings are the encoding's own."""


def _has_text(name: str, state: bytes) -> bool:
    if name.endswith(DECLARED) or (not state.startswith(b"[[") and not state.startswith(b'["')):
        return False  # It is a generator, a reference, or a single number.
    if name.startswith(_READ):
        read: Any = decode(state, None, in_place=False)
        indices, _, states = read
        return any(_has_text(*item) for item in (("", encode(indices) or b""), *states.items()))
    return _NUMBERS.fullmatch(state, endpos=state.index(b"\n")) is None


def sealed_states(states: States, sealer: Sealer) -> States:
    """The states as a snapshot stores them."""
    if not is_sealing():
        return states
    return {name: sealer.sealed(state, partial(_has_text, name)) for name, state in states.items()}


def with_workers(position: dict[str, Any], convert: Callable[[Any], States]) -> dict[str, Any]:
    """Return the position with each worker's states converted."""
    workers = position.get("workers")
    if not workers:
        return position
    if isinstance(workers, dict):
        return position | {"workers": {number: convert(states) for number, states in workers.items()}}
    seed, by_number = workers  # A wrapper's position has their seed too.
    return position | {"workers": (seed, {number: convert(states) for number, states in by_number.items()})}


def with_states(position: dict[str, Any], convert: Callable[[Any], States]) -> dict[str, Any]:
    """Return the position with all its states converted."""
    if (path := position.get("path")) is not None:
        parts = {key: convert(path[key]) for key in ("now", "sources") if key in path}
        records = {number: convert(record) for number, record in path["records"].items()}
        position = position | {"path": path | parts | {"records": records}}
    return with_workers(position, convert)


def _is_samplers(name: str) -> bool:
    return name.removeprefix("first ").startswith(SAMPLERS)


def unsealed_position(position: dict[str, Any]) -> tuple[dict[str, Any], set[str]]:
    """Return the position without seals, and the names of the states that it lacks because there is no key."""
    closed_groups: set[bool] = set()
    left_out: set[str] = set()

    def opened(stored: Mapping[str, Any]) -> States:
        states = unpacked(stored)
        for name, state in states.items():
            try:
                states[name] = unsealed(state)
            except CannotUnseal:
                closed_groups.add(_is_samplers(name))
        return states

    def usable(states: States) -> States:
        names = {name for name in states if _is_samplers(name) in closed_groups}
        names -= {name for name in names if name.endswith((DECLARED, EPOCH)) or is_generator_state(states[name])}
        left_out.update(names)
        return {name: state for name, state in states.items() if name not in names}

    position = with_states(position, opened)
    return with_states(position, usable), left_out
