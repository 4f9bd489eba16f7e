"""Builds optimizers of a script's class and settings over small tensors, for the trials of trial_table.py.

Invariant: a trial changes neither the script's optimizer and parameters nor the process's RNG state, and calls none of
the script's hooks.

A trial misses behaviour that needs larger tensors or is confined to steps that no setting names, and a `step` method
that the script has replaced on the object. A `step()` that writes to a global variable or a file does so here too.
"""

import copy
import inspect
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterator, Mapping, MutableMapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from enum import Enum
from types import FunctionType, MethodType, ModuleType
from typing import Any, Final

import torch
from torch import nn

from ...base.device import rng
from ...base.state.optimizer import is_torchs
from ...base.state.optimizer_wrappers import layers_of, state_of
from ..parameters.optimizer_views import without_script_hooks
from ..parameters.placeholders import ABSENT
from ..parameters.slicing import SLICING

Shapes = tuple[tuple[int, ...], ...]

CHOICES_MAX: Final = 16
"""An attribute with more values than this, such as a name, does not get a trial for each."""
COPY_DEPTH: Final = 5
FIRST_STEPS: Final = 6
LAST_STEP: Final = 840_000
"""Follows any usual warm-up, and is a multiple of the usual periods."""
_PLAIN: Final = (int, float, str, Enum, type(None))
_NO_OPTION: Final = (nn.Module, torch.optim.Optimizer, type(None))
_FAILURES: Final = (RuntimeError, ValueError, TypeError, LookupError, ArithmeticError, AttributeError, AssertionError)
_OF_OPTIMIZER: Final = ("state", "param_groups", "defaults", "step")


@dataclass(frozen=True, slots=True, eq=False)
class Sample:
    """One parameter of a group, which stands for all of its kind."""

    optimizer: torch.optim.Optimizer
    group: Mapping[str, Any]
    parameter: nn.Parameter
    dtype: torch.dtype
    traits: tuple[object, ...]
    """What distinguishes its kind from the others in the group."""

    def drawn(self, shapes: Shapes, generator: torch.Generator) -> list[torch.Tensor]:
        """Return random tensors."""
        drawn = (torch.randn(shape, generator=generator, device="cpu") for shape in shapes)
        return [tensor.to(self.parameter.device, self.dtype) for tensor in drawn]

    def build(self, values: Sequence[torch.Tensor]) -> tuple[torch.optim.Optimizer, list[nn.Parameter]]:
        """Return a new optimizer and its parameters, which have the sample's attributes and flags."""
        parameters = [nn.Parameter(value.clone()) for value in values]
        for parameter in parameters:
            vars(parameter).update(attributes_of(self.parameter))
        made = _like(self.optimizer, self.group, [*parameters])
        for name, value in state_of(self.optimizer).get(self.parameter, {}).items():
            for parameter in parameters if isinstance(value, bool) else ():
                state_of(made)[parameter][name] = value
        return made, parameters

    @contextmanager
    def isolated(self) -> Iterator[None]:
        """Run a trial without the script's hooks, and with the same random numbers each time."""
        with without_script_hooks(self.optimizer), rng.seeded(self.parameter.device, 1):
            yield

    def settings(self) -> dict[str, Any]:
        """Return the numbers, strings and flags of the group and of the optimizer's attributes."""
        tables = [*map(vars, layers_of(self.optimizer)), self.group]
        return {
            f"{index}.{name}": value
            for index, table in enumerate(tables)
            for name, value in table.items()
            if isinstance(value, _PLAIN)
        }

    def step_numbers(self) -> list[int]:
        """Return the first steps, and the steps around each setting that may be a number of steps."""
        integers = {value for value in self.settings().values() if type(value) is int and 0 < value < LAST_STEP}
        around = {number + offset for number in (*integers, LAST_STEP) for offset in range(3)}
        return sorted({*range(1, FIRST_STEPS + 1), *around})


def samples_of(optimizer: torch.optim.Optimizer, *, masters: bool) -> Iterator[tuple[Sample, list[nn.Parameter]]]:
    """Yield a sample and the parameters of each kind in each group. With `masters`, 16 bits are updated in float32."""
    for group in optimizer.param_groups:
        kinds: dict[tuple[Any, ...], list[nn.Parameter]] = {}
        for parameter, traits in zip(group["params"], _traits(optimizer, group["params"]), strict=True):
            dtype = torch.float32 if masters and parameter.itemsize == 2 else parameter.dtype
            kinds.setdefault((dtype, parameter.device, () if is_torchs(optimizer) else traits), []).append(parameter)
        for (dtype, _, traits), alike in kinds.items():
            yield Sample(optimizer, group, max(alike, key=torch.Tensor.dim), dtype, traits), alike


def numbers_of(
    optimizer: torch.optim.Optimizer, without: nn.Parameter | None = None
) -> Iterator[tuple[MutableMapping[Any, Any], Any]]:
    """Yield the table and key of each number in groups, attributes and state, except in the state of `without`."""
    layers = layers_of(optimizer)
    tables = [*optimizer.param_groups, *map(vars, layers), *(layer.state for layer in layers)]
    states = (kept for layer in layers for key, kept in layer.state.items() if key is not without)
    for table in {id(table): table for table in (*tables, *states) if isinstance(table, dict)}.values():
        for key, value in [*table.items()]:
            is_single = type(value) is torch.Tensor and value.numel() == 1 and not value.is_complex()
            if is_single or type(value) in (int, float):
                yield table, key


class Clock:
    """Finds an optimizer's step counters, which are the numbers that each step raises by one, and sets them forward."""

    def __init__(self, optimizer: torch.optim.Optimizer) -> None:
        self._optimizer = optimizer
        self._number = 0
        self._history: defaultdict[tuple[int, Any], list[float]] = defaultdict(list)

    def before(self, number: int) -> None:
        """Call before each step, with the result of step_numbers() in order."""
        skipped = number - self._number - 1
        self._number = number
        if FIRST_STEPS - 3 < number <= FIRST_STEPS:
            for table, key in numbers_of(self._optimizer):
                self._history[id(table), key].append(float(table[key]))
        for table, key in numbers_of(self._optimizer) if skipped else ():
            seen = self._history[id(table), key]
            if seen and seen == [seen[0], seen[0] + 1, seen[0] + 2]:
                table[key] = table[key] + skipped


def attributes_of(parameter: nn.Parameter) -> dict[str, Any]:
    """The attributes that the script has given a parameter."""
    return {name: value for name, value in vars(parameter).items() if name not in (ABSENT, SLICING)}


def _traits(optimizer: torch.optim.Optimizer, parameters: Sequence[nn.Parameter]) -> list[tuple[object, ...]]:
    """For each parameter, what an optimizer may choose its algorithm by."""
    marks = []
    states = state_of(optimizer)
    for parameter in parameters:
        flags = {name: value for name, value in states.get(parameter, {}).items() if isinstance(value, bool)}
        named = attributes_of(parameter) | flags
        marks.append([(name, value if isinstance(value, (int, str, Enum)) else None) for name, value in named.items()])
    choices = Counter(name for name, _ in {mark for own in marks for mark in own})
    return [
        (max(parameter.dim(), 2), *((name, choices[name] <= CHOICES_MAX and value) for name, value in own))
        for parameter, own in zip(parameters, marks, strict=True)
    ]


def same(first: Any, other: Any) -> bool:
    """Whether two values of an optimizer's state have the same bits."""
    if torch.is_tensor(first) and torch.is_tensor(other):
        bits = [value.reshape(-1).contiguous().view(torch.uint8) for value in (first, other)]
        return first.shape == other.shape and first.dtype == other.dtype and torch.equal(*bits)
    if type(first) is not type(other):
        return False
    if isinstance(first, dict):
        return same([*first.items()], [*other.items()])
    if isinstance(first, (list, tuple, deque)):
        return len(first) == len(other) and all(map(same, first, other))
    equality: object = type(first).__eq__
    if hasattr(first, "__dict__") and equality is object.__eq__ and not callable(first):
        return first is other or same(vars(first), vars(other))
    return bool(first == other or (first != first and other != other))


def created_state(
    optimizer: torch.optim.Optimizer, group: Mapping[str, Any], parameter: nn.Parameter
) -> dict[str, Any]:
    """Return the state that an optimizer of this class and with these settings creates at once for `parameter`."""
    return dict(state_of(_like(optimizer, group, [parameter])).get(parameter, {}))


def _like(
    optimizer: torch.optim.Optimizer, group: Mapping[str, Any], parameters: list[nn.Parameter]
) -> torch.optim.Optimizer:
    """Create a new optimizer of the same class, with the settings of `group` and those in the attributes."""
    kind: Any = type(optimizer)
    settings = {key: copy.deepcopy(value) for key, value in group.items() if key not in ("params", "param_names")}
    if "initial_lr" in settings:
        settings["lr"] = settings["initial_lr"]  # a schedule may start at 0, which would hide any difference
    attributes = {name: value for name, value in vars(optimizer).items() if isinstance(value, _PLAIN)}
    taken = inspect.signature(kind).parameters
    others = {name: value for name, value in vars(optimizer).items() if name not in (*attributes, *_OF_OPTIMIZER)}
    # A constructor that gets the script's model might register hooks on it.
    options = {
        name: _detached(others[name], {}) for name in [*taken][1:] if not isinstance(others.get(name), _NO_OPTION)
    }
    arguments = {name: value for name, value in (options | attributes | settings).items() if name in taken}
    inner = next((_like(wrapped, group, parameters) for wrapped in layers_of(optimizer)[1:]), None)
    for first in [parameters] if inner is None else [inner, parameters]:
        with suppress(*_FAILURES):  # The constructor may need other arguments.
            made: torch.optim.Optimizer = kind(first, **arguments)
            made.param_groups[0].update({k: v for k, v in settings.items() if k not in taken})  # such as a mode flag
            vars(made).update({name: value for name, value in attributes.items() if name not in arguments})
            unset = {name: value for name, value in others.items() if vars(made).get(name, ...) is None}
            vars(made).update(_detached(unset, {id(optimizer): made}))
            if [*map(type, layers_of(made))] == [*map(type, layers_of(optimizer))]:
                return made
    return _copied(optimizer, [{**settings, "params": parameters}], inner)


def _copied(
    optimizer: torch.optim.Optimizer, groups: list[dict[str, Any]], inner: torch.optim.Optimizer | None
) -> torch.optim.Optimizer:
    """Create an optimizer with the attributes of another but no state. It wraps `inner`, or else has these `groups`."""
    made = object.__new__(type(optimizer))
    replaced: dict[int, Any] = {id(optimizer.state): defaultdict(dict), id(optimizer.param_groups): groups}
    if inner is not None:
        wrapped = layers_of(optimizer)[1]
        replaced |= {id(wrapped): inner, id(wrapped.state): inner.state, id(optimizer.param_groups): inner.param_groups}
    attributes = {name: kept for name, kept in vars(optimizer).items() if name != "step"}
    vars(made).update(_detached(attributes, replaced | {id(optimizer): made}))
    return made


def _detached(value: Any, copies: dict[int, Any], depth: int = COPY_DEPTH) -> Any:
    """Copy an optimizer's attribute, so that a trial does not change the script's. `copies` has those made so far.

    Unlike deepcopy(), this never copies a model: modules are shared, and parameters become empty ones.
    """
    if id(value) not in copies:
        if not depth or isinstance(value, (*_PLAIN, nn.Module, type, FunctionType, ModuleType)):
            return value
        copies[id(value)] = value  # in a cycle, or if it cannot be copied
        with suppress(*_FAILURES):
            copies[id(value)] = _copy_of(value, lambda inner: _detached(inner, copies, depth - 1))
    return copies[id(value)]


def _copy_of(value: Any, detach: Callable[[Any], Any]) -> Any:
    match value:
        case nn.Parameter():
            return nn.Parameter(value.new_empty(0), value.requires_grad)
        case torch.Tensor():
            return value.detach().clone()
        case MethodType():
            return MethodType(value.__func__, detach(value.__self__))
        case list() | tuple() | set():
            return type(value)(map(detach, value))
        case dict():
            made = copy.copy(value)
            made.clear()
            made.update({detach(key): detach(item) for key, item in value.items()})
            return made
    if not hasattr(value, "__dict__"):  # such as a generator of random numbers
        return copy.deepcopy(value)
    other = copy.copy(value)
    if other is not value:
        vars(other).update({name: detach(item) for name, item in vars(value).items()})
    return other
