"""The traversal of the user's objects. Its callers decide which parts to follow, and it finds each object once."""

import sys
import types
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Final

import numpy as np

from holdfast.proto.trace import VariableKind

from ..state.inspection import is_of

SCALARS: Final = (types.NoneType, int, float, complex, str, bytes, np.generic)


@dataclass(slots=True, eq=False)
class Place:
    """A variable, or something that it holds. Do not keep one while the script runs: it keeps the value alive."""

    name: str
    value: Any
    depth: int = sys.maxsize
    """How much further the walk may go from here."""
    parent: Place | None = None
    holder: Any = None
    key: str = ""
    """The nearest object that has it in an attribute, and the name of that attribute or of the variable."""
    own: bool = True
    """False inside an object whose class is not the program's."""
    covered: bool = False
    """Whether it is a protected object, or inside one."""
    kind: VariableKind = "value"
    tensors: tuple[Any, ...] = ()
    """The tensors and arrays that it consists of, without the protected weights and optimizer state."""
    same_as: Place | None = None
    """The place at which the walk has already found this object."""
    is_unread: bool = False
    """Whether the search has not listed its parts, because of an error or for lack of budget."""

    @property
    def root(self) -> Place:
        """The place from which the walk has come here."""
        place = self
        while place.parent is not None:
            place = place.parent
        return place


class Walk:
    """One pass. `below` returns the places inside a place, and may describe that place."""

    def __init__(self, below: Callable[[Place], Sequence[Place]], *, depth_first: bool = False) -> None:
        """Breadth first, an object is searched again if a shorter way leads to it."""
        self._below = below
        self._depth_first = depth_first
        self._found: dict[int, Place] = {}  # A place holds its object, so that no id is reused.

    def through(self, roots: Iterable[Place], limit: int = sys.maxsize) -> Iterator[Place]:
        """Yield the roots and what they hold, up to `limit` places."""
        waiting = deque(roots)
        for _ in range(limit):
            if not waiting:
                return
            place = waiting.popleft()
            children = self._enter(place)
            yield place
            if self._depth_first:
                waiting.extendleft(reversed(children))
            else:
                waiting.extend(children)

    def _enter(self, place: Place) -> Sequence[Place]:
        if is_of(place.value, SCALARS):
            return ()
        first = self._found.get(id(place.value))
        if first is not None and (self._depth_first or first.depth >= place.depth):
            place.same_as = first
            return ()
        children = self._below(place)
        if children or place.kind not in ("value", "tensor"):
            self._found[id(place.value)] = place
        return children


def reachable(
    roots: Iterable[Any], parts: Callable[[Any], Iterable[Any]], *, depth: int = sys.maxsize
) -> Iterator[Any]:
    """The roots and the values that `parts` leads to, breadth first. Only scalars are yielded more than once."""
    seen: dict[int, object] = {}  # It holds the objects, so that no id is reused.
    level = list(roots)
    while level:
        below: list[Any] = []
        for value in level:
            if is_of(value, SCALARS):
                yield value
            elif id(value) not in seen:
                seen[id(value)] = value
                if depth:
                    below += parts(value)
                yield value
        level = below
        depth -= 1
