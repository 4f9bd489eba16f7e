"""The state that a dataset, a sampler or a collator declares with state_dict() and load_state_dict().

Invariant: these two methods alone restore such an object and its parts. None of their attributes is assigned.
"""

import copy
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any, Final
from weakref import WeakSet

import numpy as np
import torch
from torch import nn

from ...base.data.generators import States
from ...base.data.loaders import END, length_of, name_of
from ...base.objects.contained import Contained
from ...base.objects.parts import has_method
from ...base.state.plain_data import is_equal
from ...base.state.value_bytes import from_bytes, to_bytes
from ..state.values import Unpacker, has_state
from .encoded_values import SortingPacker
from .introspection import SAMPLERS

DECLARED: Final = ".state_dict()"
"""Follows an object's label in the name of its declared state."""
EPOCH: Final = ".epoch"
_LENGTH: Final = b"+"
"""Begins the first line of a stored state, which has a dataset's length. Version 0.8.0 has other text there."""
_LONG_ITEMS: Final = 256
_FOLLOWED: Final[WeakSet[DeclaredStates]] = WeakSet()


class DeclaredStates:
    """The outermost objects that declare a state. One may apply a loaded state only when it is next read."""

    def __init__(self, holders: Mapping[str, object], on_loss: Callable[[str], None]) -> None:
        """`on_loss` gets the reason if loading a state is known to change later samples."""
        self._on_loss = on_loss
        self.holders: dict[str, Any] = {}
        """The objects, by the names of their states."""
        self.first: States = {}
        self.failed: set[str] = set()
        """The states that could not be read or loaded completely."""
        self._loaded: dict[str, tuple[bytes, bytes | None]] = {}  # Each with what state_dict() returned afterwards.
        for label, holder in holders.items():
            name = label + DECLARED
            if _declares(holder) and not self.covers(name) and (state := _state_of(name, holder)) is not None:
                self.holders[name] = holder
                self.first[name] = state
        _FOLLOWED.add(self)

    def covers(self, name: str) -> bool:
        """Whether it names the state, an attribute or a part of one of these objects."""
        return any(name.startswith(own.removesuffix(DECLARED) + ".") for own in self.holders)

    def get(self) -> States:
        """The current states."""
        return {name: state for name in self.holders if (state := self._current(name)) is not None}

    def _current(self, name: str) -> bytes | None:
        state = _state_of(name, self.holders[name])
        if name in self._loaded and self._loaded[name][1] == state:
            return self._loaded[name][0]
        self._loaded.pop(name, None)
        if state is None:
            self.failed.add(name)
        return state

    def put(self, states: States) -> None:
        """Load each of these states that its object does not have."""
        for name in self.holders:
            if name in states and states[name] != self._current(name):
                self._load(name, states[name])

    def _load(self, name: str, state: bytes) -> None:
        holder = self.holders[name]
        template = None  # A stored state names no classes.
        with Contained():
            template = copy.deepcopy(holder.state_dict())
        before = _length_line(name, holder)
        saved, _, data = state.partition(b"\n") if state.startswith(_LENGTH) else (b"", b"", state)
        unpacker = _Unpacker()
        holder.load_state_dict(unpacker.unpack(from_bytes(data), template))
        if unpacker.missing:
            self.failed.add(name)
        if before == saved != _length_line(name, holder):
            self._on_loss(
                f"load_state_dict() has changed the length of {name_of(holder)}, but the loader skips the used "
                "samples itself: keep them in the dataset"
            )
        self._loaded[name] = state, _state_of(name, holder)

    def load_entry(self, name: str, value: object) -> None:
        """Load the value of an attribute, if its object's state has an entry with the same key."""
        label, _, key = name.rpartition(".")
        if (holder := self.holders.get(label + DECLARED)) is not None:
            state = holder.state_dict()
            if isinstance(state, dict) and key in state and not is_equal(state[key], value):
                holder.load_state_dict(state | {key: value})

    def note_read(self, *, of_samplers: bool) -> None:
        """The samplers, or else the other objects, have been read. They have applied their loaded states by now."""
        self._loaded = {name: pair for name, pair in self._loaded.items() if name.startswith(SAMPLERS) != of_samplers}

    def end_samplers_pass(self, states: States) -> bool:
        """Load the outermost sampler's state from before an epoch, and return whether it must be loaded again.

        A state that includes the position is still at the end of the previous epoch, so the sampler's next pass is
        empty. This takes that pass. Any other sampler has begun its epoch instead.
        """
        for name, holder in self.holders.items():
            if name.startswith(SAMPLERS) and name in states and has_method(holder, "__iter__"):
                self._load(name, states[name])
                self.note_read(of_samplers=True)
                return next(iter(holder), END) is not END
        return False


def is_in_position(thing: object) -> bool:
    """Whether a loader's position includes this object's state_dict(), so that nothing else may load it.

    A collator's is no position, and must also come back where the position does not, as with another batch size.
    """
    named = (item for states in _FOLLOWED for item in states.holders.items())
    return any(holder is thing and not name.startswith("collator.") for name, holder in named)


def _declares(holder: object) -> bool:
    """A transform that is a module has only inherited the two methods."""
    kind: Any = type(holder)
    return has_state(holder) and not (
        kind.state_dict is nn.Module.state_dict and kind.get_extra_state is nn.Module.get_extra_state
    )


def _length_line(name: str, holder: object) -> bytes:
    return b"%s%d" % (_LENGTH, length_of(holder) or 0 if name.startswith("dataset") else 0)


def _state_of(name: str, holder: Any) -> bytes | None:
    """The encoded state_dict(). None if that fails, which it would not under torchrun."""
    with Contained():
        return _length_line(name, holder) + b"\n" + to_bytes(_Packer().pack(holder.state_dict()), torch.is_tensor)
    return None


class _Packer(SortingPacker):
    """Packs a long list of numbers at once, because a state may have an epoch's order and is read for each snapshot."""

    def pack(self, value: Any, depth: int = 0) -> Any:
        if type(value) is list and len(value) >= _LONG_ITEMS and set(map(type, value)) in ({int}, {float}):
            with suppress(OverflowError):
                return "numbers", torch.from_numpy(np.array(value, type(value[0])))
        return super().pack(value, depth)


class _Unpacker(Unpacker):
    def unpack(self, packed: Any, there: Any = None, path: str = "") -> Any:
        if type(packed) is tuple and packed[0] == "numbers":
            return packed[1].tolist()
        return super().unpack(packed, there, path)
