"""Remembers the values before training, and finds those that have changed.

    a step             compare the unchanged tables and version counters at once, and visit only what has changed
    now and then       visit everything, and sample the arrays: a write through `.data` or by numpy leaves no count

Invariant: what has changed once stays changed, because a later process may begin with another value.
"""

import io
import os
import time
from collections import OrderedDict
from collections.abc import Callable, Mapping
from operator import attrgetter
from types import FunctionType, MethodType
from typing import Any, Final

import numpy as np
import torch
from torch import nn
from torch.optim import Optimizer

from holdfast.ckpt.memory.history import LONG_ITEMS
from holdfast.proto.cpython import ContainerWatch

from ...base.objects.contained import Contained
from ...base.objects.parts import is_plain
from ...base.objects.protection import Protection
from ...base.objects.walk import reachable
from ...base.state.inspection import is_of
from ...base.state.inspection import slots_of as named_slots
from ..search.coverage import Coverage
from ..search.digests import combined, generator_digest, plain_tensor, samples_digest
from ..search.iterators import position_of
from .kinds import Kind, classify, is_state, runs_thread, slots_of

DEPTH_MAX: Final = 32
NODES_MAX: Final = 8192
"""For each variable."""
PARTS_MAX: Final = 1024
"""A longer container is taken for data, so its items are compared only by identity, and only now and then."""
ITEMS_MAX: Final = 1 << 20
"""Of a still longer one, only the length is compared."""
SMALL_BYTES: Final = 16 << 10
SMALL_MAX: Final = 32
"""The contents of so many small values on the host are compared in each step."""
THOROUGH_SHARE: Final = 0.005
"""Of the time."""
_HOLDERS: Final = (Kind.CONTAINER, Kind.OBJECT, Kind.DECLARED)


class Node:
    """A value as it was before training."""

    def __init__(self, value: Any, kind: Kind, path: tuple[Any, ...]) -> None:
        self.value = value
        self.kind = kind
        self.path = path
        self.first: dict[Any, Any] = {}
        """Its slots."""
        self.length = 0
        self.below: dict[Any, Node] = {}
        self.replaced: set[Any] = set()
        """The slots that have had another value since."""
        self.stamp = ""
        self.version = 0
        self.has_changed = False
        """Whether its own contents have."""
        self.is_active = False
        """Whether anything has happened to it or below it, so that each step visits it."""


class Baseline:
    """The nodes of one process. Main thread only."""

    def __init__(self, protection: Protection) -> None:
        self.nodes: dict[int, Node] = {}
        """By the id() of their values, which they keep alive."""
        self._covered = Coverage(protection)
        self._elsewhere = protection.holders
        self._program = protection.program
        self._room = 0
        self._looks = 0
        self._thorough_s = 0.0  # when the next thorough look is due
        self._is_quiet: Callable[[], bool] = lambda: False

    def protects(self, value: Any) -> bool:
        """Whether snapshots have it anyway."""
        return self._covered.has(value) or id(value) in self._elsewhere

    def follow(self, parent: Node, key: Any, value: Any) -> None:
        """Take the current value of a slot as its first."""
        self._release(parent, key)
        self._room = NODES_MAX
        self._is_quiet = lambda: False
        parent.replaced.discard(key)
        self._add(parent, key, value)

    def count_as_changed(self, parent: Node, key: Any, bytes_max: int) -> None:
        """Have snapshots store the floats and arrays that follow() has just found, unless those are too large."""
        path = (*parent.path, key)
        top = parent.below.get(key)
        nodes = list(reachable([top], _own_nodes)) if top is not None and top.path == path else []
        if sum(node.value.nbytes for node in nodes if node.kind is Kind.ARRAY) > bytes_max:
            return
        if isinstance(parent.first[key], (float, np.floating)):
            parent.replaced.add(key)
        for node in reversed(nodes):
            floats = {inner for inner, value in node.first.items() if type(value) is float}
            if node.kind is Kind.OBJECT or is_of(node.value, dict):
                node.replaced |= floats
            is_numeric = node.kind is Kind.ARRAY and not _has_objects(node.value)
            node.has_changed = is_numeric or (bool(floats) and is_of(node.value, list))
            node.is_active = node.has_changed or bool(node.replaced) or any(one.is_active for one in _own_nodes(node))

    def _release(self, parent: Node, key: Any) -> None:
        parent.first[key] = None
        node = parent.below.pop(key, None)
        if node is not None and node.path == (*parent.path, key):
            self._is_quiet = lambda: False
            for inner in reachable([node], _own_nodes):
                self.nodes.pop(id(inner.value), None)

    def _add(self, parent: Node, key: Any, value: Any) -> None:
        parent.first[key] = value
        self._link(parent, key, value)

    def _link(self, parent: Node, key: Any, value: Any) -> None:
        if is_plain(value) or self._room <= 0 or len(parent.path) > DEPTH_MAX:
            return
        if (node := self.nodes.get(id(value))) is None:
            node = self.nodes[id(value)] = Node(value, Kind.OPAQUE, (*parent.path, key))
            self._room -= 1
            self._fill(node)
        parent.below[key] = node

    def _kind_of(self, value: Any) -> Kind:
        if self.protects(value):
            return Kind.OPAQUE
        kind = classify(value)
        if kind in (Kind.OBJECT, Kind.DECLARED) and runs_thread(value):
            return Kind.OPAQUE
        if kind is Kind.DECLARED:  # The state_dict() of a script's own trainer would repeat the protected state.
            held = [part for part in slots_of(value).values() if self._covered.has(part)]
            if all(any(is_of(part, base) for part in held) for base in (nn.Module, Optimizer)):
                return Kind.OBJECT
        return kind

    def _fill(self, node: Node) -> None:
        """A value that cannot be read stays opaque."""
        with Contained():
            node.kind = self._kind_of(node.value)
            node.length = len(node.value) if node.kind is Kind.CONTAINER else 0
            self._read(node)
            return
        node.kind = Kind.OPAQUE

    def _read(self, node: Node) -> None:
        if node.kind not in _HOLDERS or node.length > PARTS_MAX or _is_cheap(node):
            node.stamp = self.stamp(node)
            node.version = _version(node.value)
        if node.kind in _HOLDERS and node.length <= PARTS_MAX:
            for key, part in slots_of(node.value).items():
                node.first[key] = part
                if type(key) in (str, int) and is_state(node.value, key, part):
                    self._add(node, key, part)
            for kind in self._program.classes_of(node.value):  # No variable may lead to a class of the program.
                self._link(node, f"({kind.__name__})", kind)

    def stamp(self, node: Node) -> str:
        """A digest of the contents. That of a tensor waits for its device."""
        value = node.value
        match node.kind:
            case Kind.ARRAY if _has_objects(value):  # Its bytes are their addresses.
                return str(hash(value.tobytes())) if value.size <= ITEMS_MAX else ""
            case Kind.ARRAY if type(value) is np.ndarray:
                return samples_digest(value, ITEMS_MAX) if value.size else ""
            case Kind.ARRAY if (tensor := plain_tensor(value)) is not None:
                return samples_digest(tensor, SMALL_BYTES if _is_small(value) else 64)
            case Kind.BUFFER:
                return f"{len(value)} {samples_digest(np.frombuffer(value, np.uint8), ITEMS_MAX) if value else ''}"
            case Kind.GENERATOR:
                return generator_digest(value) or ""
            case Kind.COUNT:
                return repr(value)
            case Kind.ITERATOR if is_of(value, io.IOBase):
                return "" if value.closed else str(os.lseek(value.fileno(), 0, os.SEEK_CUR))
            case Kind.ITERATOR:
                return combined(position_of(value, self._covered))
            case Kind.CONTAINER | Kind.OBJECT | Kind.DECLARED if node.length <= ITEMS_MAX:
                return str(hash(tuple(map(id, value if is_of(value, (list, tuple)) else slots_of(value).values()))))
        return ""

    # ---- looking --------------------------------------------------------------------------------------

    def look(self, roots: Mapping[Node, Mapping[Any, Any]], *, thorough: bool) -> None:
        """Update the nodes. `roots` are the namespaces with their current variables."""
        self._looks += 1
        began_s = time.monotonic()
        thorough |= self._looks.bit_count() == 1 or began_s > self._thorough_s
        everything = thorough or not self._is_quiet()
        seen: set[Node] = set()
        for root, variables in roots.items():
            self._compare_slots(root, variables)
            for node in root.below.values():
                if everything or node.is_active:
                    self._visit(node, seen, everything=everything, thorough=thorough)
        if everything:
            self._watch([node for node in seen if not node.is_active])
        if thorough:
            self._thorough_s = began_s + (time.monotonic() - began_s) / THOROUGH_SHARE

    def _visit(self, node: Node, seen: set[Node], *, everything: bool, thorough: bool) -> None:
        if node in seen or node.kind is Kind.OPAQUE:
            return
        seen.add(node)
        if node.kind in _HOLDERS and node.length <= PARTS_MAX:
            is_long = node.kind is Kind.CONTAINER and (node.has_changed or len(node.value) > PARTS_MAX)
            node.has_changed |= is_long
            if not is_long:
                self._compare_slots(node, slots_of(node.value))
            for inner in node.below.values():
                if everything or inner.is_active:
                    self._visit(inner, seen, everything=everything, thorough=thorough)
                    node.is_active |= inner.is_active
        elif not node.has_changed:
            node.has_changed = self._differs(node, thorough=thorough)
        node.is_active |= node.has_changed

    def _differs(self, node: Node, *, thorough: bool) -> bool:
        if node.kind is Kind.CONTAINER and len(node.value) != node.length:
            return True
        if _version(node.value) != node.version:
            return True
        return (thorough or _is_cheap(node)) and self.stamp(node) != node.stamp

    def _compare_slots(self, node: Node, slots: Mapping[Any, Any]) -> None:
        first = node.first
        new = [key for key, value in slots.items() if first.get(key, first) is not value and key not in node.replaced]
        new += first.keys() - slots.keys() - node.replaced
        is_reordered = node.kind is Kind.CONTAINER and list(slots)[: len(first)] != list(first)
        node.is_active |= bool(new) or is_reordered
        if node.kind is Kind.CONTAINER and (is_reordered or (new and not _has_named_items(node.value, slots))):
            node.has_changed = True
        for key in new if not node.has_changed else ():
            if key in first and key in slots and _is_same(first[key], slots[key]):
                continue
            node.replaced.add(key)
            below = node.below.get(key)
            if below is not None and below.kind in (Kind.ARRAY, Kind.CONTAINER):
                self._release(node, key)  # It may be a batch, or a shard of the data.

    def _watch(self, nodes: list[Node]) -> None:
        """Prepare the comparison of the nodes that steps do not visit."""
        watch = ContainerWatch([], [table for node in nodes if node.length <= PARTS_MAX for table in _tables(node)])
        long = [node.value for node in nodes if node.length > PARTS_MAX]
        tensors = [node.value for node in nodes if is_of(node.value, torch.Tensor) and not node.value.is_inference()]
        cheap = sorted(filter(_is_cheap, nodes), key=lambda node: len(node.path))[:SMALL_MAX]

        def counts() -> tuple[list[int], list[int]]:
            return list(map(len, long)), list(map(attrgetter("_version"), tensors))

        before = counts()
        self._is_quiet = lambda: (
            watch.is_unchanged() and counts() == before and all(self.stamp(node) == node.stamp for node in cheap)
        )


def _own_nodes(node: Node) -> list[Node]:
    """Those below it that were first found there."""
    return [inner for key, inner in node.below.items() if inner.path == (*node.path, key)]


def _tables(node: Node) -> list[Any]:
    """Live views of its slots. Empty if it has none."""
    value = node.value
    if is_of(value, OrderedDict) and value:
        return [OrderedDict.keys(value), dict.values(value)]
    if is_of(value, dict):
        return [dict.keys(value), dict.values(value)]
    if node.kind is Kind.CONTAINER:
        return [] if is_of(value, (tuple, frozenset)) else [value]
    if node.kind not in _HOLDERS or type(value) in (FunctionType, MethodType) or named_slots(value):
        return []
    return [(vars(value) if is_of(value, type) else object.__getattribute__(value, "__dict__")).values()]


def _is_cheap(node: Node) -> bool:
    """Whether only its stamp shows a change, and that takes microseconds."""
    if node.kind in (Kind.OBJECT, Kind.DECLARED):
        return type(node.value) is not MethodType and not _tables(node)
    if node.kind is Kind.BUFFER:
        return len(node.value) <= SMALL_BYTES
    return _is_small(node.value) if node.kind is Kind.ARRAY else node.kind is not Kind.CONTAINER


def _has_objects(array: Any) -> bool:
    return type(array) is np.ndarray and array.dtype.hasobject


def _is_small(array: Any) -> bool:
    return bool(array.nbytes <= SMALL_BYTES and (type(array) is np.ndarray or array.device.type == "cpu"))


def _version(value: Any) -> int:
    return int(value._version) if is_of(value, torch.Tensor) and not value.is_inference() else 0


def _is_same(first: Any, now: Any) -> bool:
    return is_plain(first) and type(first) is type(now) and bool(first == now)


def _has_named_items(value: Any, slots: Mapping[Any, Any]) -> bool:
    """Such a dict may hold the script's settings, so only the items that change are stored."""
    return is_of(value, dict) and len(slots) < LONG_ITEMS * 4 and all(type(key) in (str, int) for key in slots)
