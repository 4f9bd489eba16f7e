"""Turns the object graph of a pickle into a value that a naive traversal can visit. No I/O.

A reference that closes a cycle, such as that of an OmegaConf node to its parent, becomes a stand-in. Invariants:

* the result has no cycle, at most DEPTH_MAX levels and at most NODES_MAX nodes, counting shared parts each time;
* every object of the graph is in the result at least once;
* a tensor keeps every path through containers and submodules that visits no object twice, so no weight loses a name.
"""

from collections.abc import Sequence
from typing import Any, Final

from ...universal.errors import UnsupportedError
from .inert import MODULE_PARTS, Global, Instance, PathText, with_items

DEPTH_MAX: Final = 200
NODES_MAX: Final = 50_000_000
SMALL_NODES: Final = 1_000_000
"""The number of nodes, in addition to one per input byte, that the fast check may visit or a cycle may copy."""
CYCLE: Final = Global("holdfast", "CyclicReference")
_CONTAINERS: Final = (dict, list, tuple, set, frozenset, Instance)
_LEAVES: Final = frozenset((str, int, float, bool, bytes, type(None), Global, PathText))
"""The types other than containers, storages and tensors."""


def as_tree(root: Any, nbytes: int, where: str) -> Any:
    """Return a value that was read from `nbytes` of input, without cycles. Raises UnsupportedError beyond a limit."""
    if _is_small(root, SMALL_NODES + nbytes):
        return root
    graph = _Graph(root, where)
    if id(root) not in graph.sizes:
        root = _Unroller(graph, SMALL_NODES + nbytes, where).copy(root, named=True)
        _Graph(root, where)  # checks the limits
    return root


def _beyond_limit(where: str, **limit: int) -> UnsupportedError:
    message = "the pickle is too deeply nested or expands to too many values for Holdfast's limits"
    return UnsupportedError(message, file=where, **limit)


def _children(value: object) -> Sequence[Any]:
    if isinstance(value, dict):
        return [*value.keys(), *value.values()]
    if isinstance(value, (list, tuple)):
        return value
    if isinstance(value, (set, frozenset)):
        return list(value)
    if isinstance(value, Instance):
        return (value.args, value.state, value.items)
    return ()


def _is_small(root: object, most: int) -> bool:
    """The fast check, which most values pass: whether a breadth-first walk ends within `most` nodes."""
    level, nodes = [root], 1
    for _ in range(DEPTH_MAX):
        below: list[Any] = []
        for value in level:
            children = value if isinstance(value, (tuple, list)) else _children(value)
            nodes += len(children)
            if nodes > most:  # shared parts can expand to any size
                return False
            below += [child for child in children if type(child) not in _LEAVES]
        if not below:
            return True
        level = below
    return False


class _Graph:
    """The containers of a value, by id. Raises UnsupportedError if a part without cycles exceeds a limit."""

    def __init__(self, root: object, where: str) -> None:
        self.references: dict[int, list[tuple[int, int]]] = {id(root): []}
        """The parent and position of each reference to a container. The first is the nearest to the root."""
        self.sizes: dict[int, tuple[int, int]] = {}
        """The depth and nodes of each container that leads to no cycle."""
        self._holders: set[int] = set()
        found = [root]
        for value in found:
            for position, child in enumerate(_children(value)):
                if isinstance(child, _CONTAINERS):
                    if id(child) not in self.references:
                        found.append(child)
                    self.references.setdefault(id(child), []).append((id(value), position))
                elif type(child) not in _LEAVES:
                    self._holders.add(id(value))
        self._measure({id(value): value for value in found}, where)

    def _measure(self, values: dict[int, object], where: str) -> None:
        """Measure each container once all of its children are measured, which a cycle prevents."""
        pending = dict.fromkeys(values, 0)
        for references in self.references.values():
            for parent, _ in references:
                pending[parent] += 1
        ready = [key for key, count in pending.items() if not count]
        for key in ready:
            below = [self.sizes.get(id(child), (0, 1)) for child in _children(values[key])]
            depth = 1 + max((levels for levels, _ in below), default=0)
            nodes = 1 + sum(count for _, count in below)
            if depth > DEPTH_MAX or nodes > NODES_MAX:
                raise _beyond_limit(where, levels=DEPTH_MAX, values=NODES_MAX)
            self.sizes[key] = (depth, nodes)
            for parent, _ in self.references[key]:
                pending[parent] -= 1
                if not pending[parent]:
                    ready.append(parent)

    def with_tensors(self) -> set[int]:
        """Return the containers that lead to a tensor."""
        found = set(self._holders)
        waiting = list(found)
        while waiting:
            parents = {parent for parent, _ in self.references[waiting.pop()]} - found
            found |= parents
            waiting += parents
        return found


class _Unroller:
    """Copies the containers that lead to a cycle.

    Following every reference takes exponential time. So only the first reference to a container is followed, unless
    the path may be part of a weight's name.
    """

    def __init__(self, graph: _Graph, limit: int, where: str) -> None:
        self._graph = graph
        self._with_tensors = graph.with_tensors()
        self._ancestors: set[int] = set()
        self._copied = 0
        self._limit = limit
        self._where = where

    def copy(self, value: Any, *, named: bool, is_state: bool = False) -> Any:
        """Copy a container. `named` says that only containers and submodules lead to it."""
        children = list(_children(value))
        self._copied += len(children)
        if self._copied > self._limit or len(self._ancestors) >= DEPTH_MAX:
            raise _beyond_limit(self._where, levels=DEPTH_MAX, values_in_cycles=self._limit)
        self._ancestors.add(id(value))
        is_object = isinstance(value, Instance)
        for position, child in enumerate(children):
            if not isinstance(child, _CONTAINERS) or id(child) in self._graph.sizes:
                continue
            is_part = not is_state or (isinstance(value, dict) and any(value.get(key) is child for key in MODULE_PARTS))
            is_named = named and is_part and id(child) in self._with_tensors
            is_first = self._graph.references[id(child)][0] == (id(value), position)
            if (is_named or is_first) and id(child) not in self._ancestors:
                children[position] = self.copy(child, named=is_named, is_state=is_object)
            else:
                children[position] = Instance(CYCLE)
        self._ancestors.remove(id(value))
        return _rebuilt(value, children)


def _rebuilt(value: Any, children: list[Any]) -> Any:
    """The inverse of _children()."""
    if isinstance(value, dict):
        return with_items(value, zip(children[: len(value)], children[len(value) :], strict=True))
    if isinstance(value, Instance):
        args, state, items = children
        return type(value)(value.cls, args if isinstance(args, tuple) else (args,), state, items)
    return type(value)(children)
