"""Describes a value that a script has created during training, and rebuilds it in a new process.

Beyond a PlainValue, it may hold values from before training, weights, generators and the program's own objects.
Invariant: rebuilding runs none of the script's code, except for load_state_dict().
"""

import array
import copy
import functools
import itertools
import sys
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum
from types import FunctionType, SimpleNamespace
from typing import Any, Final

import numpy as np
import torch
from numpy.lib.format import descr_to_dtype, dtype_to_descr
from torch import nn

from holdfast.ckpt.memory.history import LONG_ITEMS, Histories
from holdfast.proto.cpython import has_objects

from ...base.objects.ownership import Program, settings_of
from ...base.objects.parts import is_plain
from ...base.state.inspection import attributes_of, is_of, set_attribute
from ...base.state.plain_data import GENERATORS, generator_state, refill, set_generator_state
from ...protect.state.values import is_storable
from ..attributes.plain_values import CannotRebuild, PlainValue, kind_of, rebuilt
from ..search.digests import plain_tensor
from . import constants
from .baseline import Baseline
from .kinds import Kind, classify, is_state, put, slots_of

ITEMS_MAX: Final = 16384
"""The items of one variable that each step describes one by one. Long containers of numbers do not count."""
_STACKED_MIN: Final = 16


class Lost(Exception):
    """A module, a generator or a function cannot be rebuilt here. `kind` is set if it has no state."""

    def __init__(self, kind: str = "") -> None:
        self.kind = kind


def address_of(tensor: torch.Tensor) -> tuple[object, ...]:
    """What a tensor has in common with its detached copies."""
    return tensor.data_ptr(), tensor.shape, tensor.dtype


@dataclass(slots=True, kw_only=True)
class Context:
    """What the trees of one process refer to."""

    baseline: Baseline
    weights: Mapping[str, torch.Tensor]
    resolve: Callable[[Sequence[Any]], Any]
    """Returns the value from before training that has this path. Raises KeyError."""
    histories: Histories = field(default_factory=Histories)
    stacks: dict[int, tuple[list[Any], torch.Tensor]] = field(default_factory=dict)
    """For each long list of like tensors, by the id() of its first: its items and their stack."""
    earlier_stacks: dict[int, tuple[list[Any], torch.Tensor]] = field(default_factory=dict)
    names: dict[tuple[object, ...], str] = field(init=False)
    labels: dict[int, tuple[str, Any]] = field(default_factory=dict)
    """By id(), the label of each mutable value in the current description, and the value, so that it stays alive."""

    def __post_init__(self) -> None:
        self.names = {address_of(tensor): name for name, tensor in self.weights.items() if tensor.numel()}

    def sweep(self) -> None:
        """Release what the last description has not used."""
        self.histories.sweep()
        self.earlier_stacks = self.stacks
        self.stacks = {}
        self.labels = {}


class Tree(PlainValue):
    """The values of one variable. Their arrays share one list."""

    def __init__(self, context: Context, key: str) -> None:
        self._context = context
        self._labels = (f"{key} {number}" for number in itertools.count())
        super().__init__(None, histories=context.histories, items_max=ITEMS_MAX)

    def of(self, value: Any) -> Any:
        """Describe a value. Raises TooLarge."""
        return self._describe(value, "", 0)

    def of_contents(self, value: Any, depth: int = 0) -> Any:
        """Like of(), but also if the value is from before training."""
        kind = classify(value)
        if kind is Kind.ARRAY and value.dtype == object:
            return "objects", super()._describe(list(value.flat), "", depth + 1), value.shape
        if kind is Kind.ARRAY:
            return self._array(value)
        if kind is Kind.BUFFER:  # The copy lets the script resize it.
            return "buffer", getattr(value, "typecode", ""), self._array(np.frombuffer(bytearray(value), np.uint8))
        if kind is Kind.GENERATOR:
            return "generator", type(value).__name__, self._describe(generator_state(value), "", depth)
        if kind is Kind.DECLARED:
            return "declared", kind_of(value), self._describe(value.state_dict(), "", depth + 1)
        if kind is Kind.OBJECT:
            return self._object(value, depth)
        if is_of(value, (list, dict)) and not is_of(value, defaultdict) and Program().defines(type(value)):
            parts = list.copy(value) if is_of(value, list) else slots_of(value), attributes_of(value)
            return "derived", kind_of(value), type(value).__module__, self._describe(parts, "", depth + 1)
        if is_of(value, (Enum, tuple)) and Program().defines(type(value)):
            parts = value.name if is_of(value, Enum) else self._describe(tuple(value), "", depth + 1)
            return "member", kind_of(value), type(value).__module__, parts
        if (constant := constants.described(value)) is not None:
            return "constant", self._describe(constant, "", depth + 1)
        if type(value) is FunctionType and Program().defines(value):
            return "function", kind_of(value), None
        return self._long(value) or super()._describe(value, "", depth)

    def _describe(self, value: Any, place: str, depth: int) -> Any:
        if is_plain(value):
            return super()._describe(value, place, depth)
        if (node := self._context.baseline.nodes.get(id(value))) is not None:
            return "first", node.path, kind_of(value)
        if (tensor := plain_tensor(value)) is not None and (name := self._context.names.get(address_of(tensor))):
            return "weight", name
        if is_of(value, nn.Module) and self._context.baseline.protects(value):
            return "object", kind_of(value)
        if is_of(value, (tuple, frozenset)) or classify(value) is Kind.OPAQUE:
            return self.of_contents(value, depth)
        # Other variables may refer to it too. Each describes all of it, because any of them may be restored alone.
        label, _ = self._context.labels.setdefault(id(value), (next(self._labels), value))
        return "mutable", label, self.of_contents(value, depth)

    def _array(self, value: Any) -> Any:
        if type(value) is np.ndarray:
            data = (
                np.frombuffer(value.tobytes(), np.uint8) if not value.flags.carray else value.reshape(-1).view(np.uint8)
            )
            described = super()._describe(np.require(data, requirements="W"), "", 0)
            return "numpy", described, dtype_to_descr(value.dtype), value.shape
        tensor = plain_tensor(value)
        if tensor is None or not is_storable(tensor):
            return "object", kind_of(value)
        self.arrays.append(tensor)
        self.nbytes += tensor.nbytes
        tree = "array", len(self.arrays) - 1, tensor.device.type
        if type(value) not in (torch.Tensor, nn.Parameter):
            return "shard", tree
        return ("leaf", tree) if value.requires_grad and value.is_leaf else tree

    def _object(self, value: Any, depth: int) -> Any:
        if is_of(value, nn.Module):
            state = {"settings": settings_of(value), "tensors": dict(nn.Module.state_dict(value))}
            return "module", kind_of(value), self._describe(state, "", depth + 1)
        slots = {key: part for key, part in slots_of(value).items() if is_state(value, key, part)}
        parts = self._container(slots, "", depth)
        if type(value) is FunctionType:
            return "function", kind_of(value), parts
        return "instance", kind_of(value), type(value).__module__, parts

    def _long(self, value: Any) -> Any:
        """Describe a container that would take too long item by item, such as a window of losses."""
        if type(value) is list and len(value) >= _STACKED_MIN and type(value[0]) is torch.Tensor:
            stack = self._stacked(value)
            return None if stack is None else ("stack", self._array(stack))
        if type(value) not in (deque, set, defaultdict, Counter) or len(value) < LONG_ITEMS:
            return None
        histories = self._context.histories
        if (history := histories.of(dict(value) if is_of(value, dict) else list(value))) is None:
            return None
        self.has_text |= histories.work.has_text
        empty = copy.copy(value)
        empty.clear()
        return "filled", self._container(empty, "", 0), ("history", history)

    def _stacked(self, value: list[Any]) -> torch.Tensor | None:
        """Only what has been appended since the last step is stacked again."""
        first = value[0]
        known, stack = self._context.earlier_stacks.get(id(first), ([], None))
        if stack is None or not has_objects(value, 0, known):
            known, stack = [], None
        new = value[len(known) :]
        outline = torch.Tensor, first.shape, first.dtype, first.device
        if first.numel() > LONG_ITEMS or not all(type(item) is torch.Tensor for item in new):
            return None
        if any((type(item), item.shape, item.dtype, item.device) != outline for item in new):
            return None
        with torch.no_grad():
            stack = torch.cat([*([] if stack is None else [stack]), *(item[None] for item in new)])
        self._context.stacks[id(first)] = list(value), stack
        return stack


class Rebuilder:
    """Creates the values of one variable's trees."""

    def __init__(self, context: Context, tensors: Sequence[torch.Tensor], created: dict[str, Any]) -> None:
        """`created` has the mutable values of all variables, by their labels."""
        self._context = context
        self._created = created
        self._tensors = tensors

    def value(self, tree: Any, there: Any) -> Any:
        """`there` is the value that this process has in its place. Raises CannotRebuild or Lost."""
        return rebuilt(tree, self._tensors, there, self._other)

    def _other(self, tree: Any, there: Any) -> Any:
        match tree:
            case ("mutable", label, contents):
                if label not in self._created:
                    self._created[label] = self.value(contents, there)
                return self._created[label]
            case ("first", path, kind):
                return self._first(path, kind)
            case ("weight", name) if name in self._context.weights:
                return self._context.weights[name]
            case ("numpy", data, dtype, shape):
                return self.value(data, None).view(descr_to_dtype(dtype)).reshape(shape)
            case ("objects", items, shape):
                return np.fromiter(self.value(items, None), object).reshape(shape)
            case ("buffer", code, data):
                raw = self.value(data, None).tobytes()
                return array.array(code, raw) if code else bytearray(raw)
            case ("leaf", data):
                return self.value(data, None).requires_grad_()
            case ("constant", arguments):
                return constants.created(*self.value(arguments, None))
            case ("stack", data):
                return [item.clone() for item in self.value(data, None)]
            case ("filled", empty, items):
                container = self.value(empty, there)
                refill(container, self.value(items, None))
                return container
        return self._of_program(tree, there)

    def _of_program(self, tree: Any, there: Any) -> Any:
        """These need only one of the program's classes."""
        match tree:
            case ("member", kind, module, parts):
                found = _class_of(kind, module, there)
                return found[parts] if issubclass(found, Enum) else tuple.__new__(found, self.value(parts, None))
            case ("derived", kind, module, parts):
                return self._derived(_new_instance(kind, module, there), parts, there)
            case ("instance", kind, module, parts):
                return self._filled(_new_instance(kind, module, there), parts, there)
        return self._into(tree, there)

    def _first(self, path: Sequence[Any], kind: str) -> Any:
        try:
            value = self._context.resolve(path)
        except KeyError:
            raise CannotRebuild from None
        if kind_of(value) != kind:
            raise CannotRebuild
        return value

    def _into(self, tree: Any, there: Any) -> Any:
        """These need an object that the script has created."""
        match tree:
            case ("generator", kind, state) if is_of(there, GENERATORS) and type(there).__name__ == kind:
                set_generator_state(there, self.value(state, None))
            case ("declared", kind, state) if kind_of(there) == kind:
                there.load_state_dict(self.value(state, there.state_dict()))
            case ("module", kind, described):
                self._load_module(kind, described, there)
            case ("function", kind, parts):
                if kind_of(there) != kind:
                    raise Lost(kind)
                self._filled(there, parts, there)
            case ("generator" | "declared" | "shard", *_):
                raise Lost
            case _:
                raise CannotRebuild
        return there

    def _load_module(self, kind: str, described: Any, there: Any) -> None:
        own = dict(nn.Module.state_dict(there)) if is_of(there, nn.Module) else {}
        state = self.value(described, {"tensors": own})
        if kind_of(there) != kind:
            raise Lost("" if state["tensors"] else kind)
        vars(there).update(state["settings"])
        try:
            there.load_state_dict(state["tensors"])
        except RuntimeError:
            raise Lost from None

    def _derived(self, target: Any, parts: Any, there: Any) -> Any:
        """Fill an instance of the program's subclass of list or dict."""
        items, attributes = self.value(parts, (there, attributes_of(there)))
        if is_of(target, list):
            list.__setitem__(target, slice(None), items)
        else:
            base: Any = OrderedDict if is_of(target, OrderedDict) else dict
            base.clear(target)
            for key, item in items.items():
                base.__setitem__(target, key, item)
        for name, value in attributes.items():
            set_attribute(target, name, value)
        return target

    def _filled(self, target: Any, parts: Any, there: Any) -> Any:
        for key, value in (self.value(parts, dict(slots_of(there))) or {}).items():
            put(target, key, value)
        return target

    def write(self, tree: Any, target: Any) -> None:
        """Restore the contents of a value from before training, to which other objects may refer."""
        kind = classify(target)
        if tree[0] == "derived" and kind is Kind.CONTAINER:
            self._derived(target, tree[3], target)
        elif kind is Kind.CONTAINER:
            refill(target, self.value(tree, target))
        elif kind is Kind.BUFFER:
            target[:] = self.value(tree, None)
        elif kind is not Kind.ARRAY:
            self.value(tree, target)
        elif type(target) is np.ndarray:
            if (contents := self.value(tree, None)).shape != target.shape:
                raise Lost
            target[...] = contents
        else:
            _write_tensor(target, self.value(tree[1] if tree[0] in ("shard", "leaf") else tree, None))


def _write_tensor(target: Any, tensor: torch.Tensor) -> None:
    local = plain_tensor(target)
    assert local is not None
    with torch.inference_mode(local.is_inference()):
        if local.shape == tensor.shape:
            if not torch.equal(local, tensor.to(local.device)):  # An expanded constant cannot be written.
                local.copy_(tensor)
        elif type(target) is torch.Tensor:
            target.data = tensor
        else:
            raise Lost


def _class_of(kind: str, module: str, there: Any) -> Any:
    """A namespace or one of the program's classes. Raises CannotRebuild."""
    found: Any = type(there)
    if kind_of(there) != kind:
        found = functools.reduce(
            lambda outer, name: vars(outer).get(name, int), kind.split("."), sys.modules.get(module, int)
        )
    if not is_of(found, type) or not (Program().defines(found) or found.__module__ in ("types", "argparse")):
        raise CannotRebuild
    return found


def _new_instance(kind: str, module: str, there: Any) -> Any:
    found = _class_of(kind, module, there)
    try:
        return next((base for base in (list, dict, SimpleNamespace) if issubclass(found, base)), object).__new__(found)
    except TypeError:  # It derives from a built-in type.
        raise CannotRebuild from None
