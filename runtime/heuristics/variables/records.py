"""Records how one variable differs from its value before training, and applies that record in a new process.

The record of a slot has "in" if its first value has changed inside, and "is" if it has another value now.
"""

import itertools
import time
from collections import deque
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from functools import cache, partial
from types import ModuleType
from typing import Any, Final

import numpy as np
from torch import nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from ...base.objects.walk import reachable
from ...base.state.inspection import is_of
from ..attributes.plain_values import CannotRebuild, kind_of
from .baseline import Baseline, Node
from .kinds import Kind, classify, is_state, put, remove, slots_of
from .trees import Lost, Rebuilder, Tree

Record = dict[str, Any]
_CLOCKS: Final = (time.time, time.monotonic, time.perf_counter)
_CONTAINERS: Final = ("dict", "sequence", "filled", "objects")
_NUMBERS: Final = ("array", "number", "history")
"""These are tags of trees."""
_TICK_S: Final = 1.0
"""The precision of the time at which a process was created."""


class Recorder:
    """Makes the record of one variable. Raises TooLarge."""

    def __init__(self, tree: Tree, seen: set[Node], skips: Callable[[Any], bool], ignored: Collection[str]) -> None:
        """`seen` has the nodes that other variables have recorded. No slot with one of the `ignored` names counts."""
        self._tree = tree
        self._seen = seen
        self._skips = skips
        self._ignored = ignored

    def slot(self, node: Node, key: Any, slots: Mapping[Any, Any], *, is_read: bool = True) -> Record:
        """`slots` are the current ones. Unless this one `is_read` later, it does not matter which value it has."""
        record: Record = {}
        below = node.below.get(key)
        if is_read and key in node.replaced and key not in self._ignored:
            if key not in slots:
                record["gone"] = True
            elif below is not None and below.kind is classify(slots[key]) is Kind.ITERATOR:
                below.has_changed = below.is_active = True
            elif self._counts(node, key, slots[key]):
                record["is"] = self._tree.of(slots[key])
                record["first"] = node.first[key] if type(node.first.get(key)) is int else None
        if below is not None and below.is_active and (inner := self._inside(below)):
            record["in"] = inner
        return record

    def _counts(self, node: Node, key: Any, value: Any) -> bool:
        if type(value) is float:
            return not _are_clock_readings(node.first.get(key), value)
        if is_of(node.value, ModuleType) and is_of(value, ModuleType):  # A late import happens again.
            return False
        # FSDP exchanges a module's parameters, and a loader restores what it holds.
        return is_state(node.value, key, value) and not is_of(value, nn.Parameter) and not self._skips(value)

    def _inside(self, node: Node) -> Any:
        if node in self._seen or self._skips(node.value):
            return None
        self._seen.add(node)
        if node.kind is Kind.ITERATOR:
            return "advanced", node.stamp
        if node.kind is Kind.COUNT:
            return "count", repr(node.value)
        if node.kind is Kind.DECLARED:  # No state_dict() has an optimizer's parameters, or a scheduler's optimizer.
            keys = ("param_groups", "optimizer") if is_of(node.value, (Optimizer, LRScheduler)) else ()
            held = {key: record for key in keys if (record := self.slot(node, key, {}, is_read=False))}
            return "slots", held, self._tree.of_contents(node.value)
        if node.kind not in (Kind.OBJECT, Kind.CONTAINER):
            return "contents", self._tree.of_contents(node.value), node.stamp if node.kind is Kind.GENERATOR else ""
        slots = {} if node.has_changed or not node.replaced else slots_of(node.value)
        changed = [key for key, below in node.below.items() if below.is_active]
        changed += [key for key in (*slots, *node.first) if key in node.replaced] if not node.has_changed else ()
        records = {key: self.slot(node, key, slots, is_read=not node.has_changed) for key in dict.fromkeys(changed)}
        records = {key: record for key, record in records.items() if record}
        self._tree.has_text |= is_of(node.value, dict) and str in map(type, records.keys() - node.first.keys())
        if node.has_changed:
            return "slots", records, self._tree.of_contents(node.value)
        return ("slots", records, None) if records else None


def _are_clock_readings(first: Any, now: float) -> bool:
    """Each process has its own."""
    if type(first) is not float or first.is_integer():
        return False
    age_s = time.time() - _created_s() + _TICK_S
    return any(clock() - age_s <= first <= now <= clock() for clock in _CLOCKS)


@cache
def _created_s() -> float:
    import psutil  # Few scripts get here, and the import takes time.

    return float(psutil.Process().create_time())


@dataclass(slots=True)
class Losses:
    """What a restore has left out, by name."""

    values: list[str] = field(default_factory=list)
    """Resources and the objects of libraries."""
    state: list[str] = field(default_factory=list)
    """What training is known to depend on."""
    objects: dict[str, Callable[[], bool]] = field(default_factory=dict)
    """Those without state, each with a test whether the script has created it again."""
    iterators: dict[str, Node] = field(default_factory=dict)
    """Those that are at their beginning again."""

    def add(self, other: Losses, rename: Callable[[str], str]) -> None:
        """Add those of one variable."""
        self.values += map(rename, other.values)
        self.state += map(rename, other.state)
        self.objects |= {rename(name): test for name, test in other.objects.items()}
        self.iterators |= {rename(name): node for name, node in other.iterators.items()}


class Restorer:
    """Applies the record of one variable."""

    def __init__(self, rebuilder: Rebuilder, baseline: Baseline, losses: Losses, *, is_resized: bool) -> None:
        """If the job `is_resized`, the record is of another rank, so what each rank sets up for itself stays."""
        self._rebuilder = rebuilder
        self._baseline = baseline
        self._losses = losses
        self._is_resized = is_resized

    def slots(self, node: Node, records: Mapping[Any, Record], name: Callable[[Any], str]) -> None:
        """Restore some slots of a node. Its flags stay unset if it lacks an object, which they may stand for."""
        node.is_active = True
        slots = slots_of(node.value)
        values = {}
        is_complete = True
        for key, record in records.items():
            try:
                if "in" in record:
                    self._inside(node.below.get(key), record["in"], name(key))
                if "is" in record and self._fits(node, key, record):
                    values[key] = self._rebuilder.value(record["is"], slots.get(key))
            except CannotRebuild:
                lost_ones = self._losses.state if _is_collection_of_numbers(record) else self._losses.values
                lost_ones.append(name(key))
                is_complete = False
            except Lost as lost:
                if lost.kind:
                    self._losses.objects[name(key)] = partial(_has_kind, node, key, lost.kind)
                else:
                    self._losses.state.append(name(key))
                is_complete = False
            except Exception as error:  # An object's load_state_dict() may raise anything.
                self._losses.state.append(f"{name(key)} ({type(error).__name__})")
            if "gone" in record:
                remove(node.value, key)
                node.replaced.add(key)
        for key, value in values.items():
            if (is_complete or type(value) is not bool) and not self._changes_shape(slots.get(key), value):
                if is_of(node.value, dict) and key not in node.first:  # New items keep their order.
                    remove(node.value, key)
                put(node.value, key, value)
                node.replaced.add(key)

    def _fits(self, node: Node, key: Any, record: Record) -> bool:
        return not self._is_resized or record["first"] in (None, node.first.get(key))

    def _changes_shape(self, there: Any, value: Any) -> bool:
        """Another number of ranks may have another batch size."""
        return self._is_resized and classify(there) is classify(value) is Kind.ARRAY and np.shape(there) != value.shape

    def _inside(self, node: Node | None, inner: Any, name: str) -> None:
        if node is None:
            raise CannotRebuild
        if node.kind is Kind.OPAQUE:  # The script has been changed to protect it.
            return
        match inner:
            case ("advanced", stamp) if node.kind is Kind.ITERATOR:
                if stamp == node.stamp:
                    self._losses.iterators[name] = node
            case ("count", text) if node.kind is Kind.COUNT:
                _advance(node.value, text)
            case ("contents", tree, stamp):
                if not (self._is_resized and stamp and stamp != node.stamp):
                    self._rebuilder.write(tree, node.value)
            case ("slots", records, contents) if node.kind in (Kind.OBJECT, Kind.CONTAINER, Kind.DECLARED):
                is_item = node.kind is Kind.CONTAINER
                self.slots(node, records, lambda key: f"{name}[{key!r}]" if is_item else f"{name}.{key}")
                if contents is None:
                    return
                self._rebuilder.write(contents, node.value)
            case _:
                raise CannotRebuild
        node.has_changed = node.is_active = True


def _is_collection_of_numbers(record: Record) -> bool:
    """Whether a slot has a container with floats or arrays. Those are results, unlike a list of hooks or of files."""
    match record:
        case {"is": ("mutable", _, tree)} | {"in": ("slots", _, tree)} if tree and tree[0] in _CONTAINERS:
            parts = reachable([tree], lambda part: part if type(part) in (tuple, list) else ())
            return any(type(part) is float or (type(part) is str and part in _NUMBERS) for part in parts)
    return False


def _has_kind(node: Node, key: Any, kind: str) -> bool:
    return kind_of(slots_of(node.value).get(key)) == kind


def _advance(count: Any, wanted: str) -> None:
    """Move an itertools.count() forward to the value that has this repr()."""
    try:
        now, *stride = map(int, repr(count).removeprefix("count(").removesuffix(")").split(","))
        steps = (int(wanted.removeprefix("count(").removesuffix(")").split(",")[0]) - now) // (stride or [1])[0]
        deque(itertools.islice(count, steps), 0)
    except ValueError:  # It does not count integers, or is ahead.
        raise Lost from None
