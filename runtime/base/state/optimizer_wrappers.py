"""Optimizer state that `optimizer.state[parameter]` lacks: that of wrapped optimizers, and numbers in attributes."""

import copy
from collections import deque
from collections.abc import Iterator, Mapping, MutableMapping, Sequence
from typing import Any, Final

import torch
from torch.optim import Optimizer

from .inspection import declared, is_of

WRAPPED: Final = "wrapped_"
"""Precedes the keys of an inner optimizer's state, once for each level. It is part of the checkpoint format."""
_NUMBERS: Final = frozenset({int, float})
_SEQUENCES: Final = (list, deque)


def layers_of(optimizer: Any) -> list[Any]:
    """An optimizer and those that it wraps, outermost first: Accelerate's, Lookahead, PostLocalSGDOptimizer."""
    inner = declared(optimizer, "optimizer")
    if not is_of(inner, Optimizer):
        held = (one for one in vars(optimizer).values() if is_of(one, Optimizer) and one is not optimizer)
        inner = next((one for one in held if one.param_groups is optimizer.param_groups), None)
    return [optimizer] if inner is None else [optimizer, *layers_of(inner)]


def state_holders(optimizer: Optimizer) -> list[Optimizer]:
    """Return the layers that have a `state` of their own, outermost first."""
    return list({id(layer.state): layer for layer in layers_of(optimizer)}.values())


def state_of(optimizer: Optimizer) -> MutableMapping[Any, Any]:
    """Return `optimizer.state`, or a view that also has the state of the optimizers that it wraps."""
    holders = state_holders(optimizer)
    return optimizer.state if len(holders) == 1 else _JoinedStates(holders)


class _JoinedStates(MutableMapping[Any, Any]):
    """Maps each parameter to its state in all layers."""

    def __init__(self, holders: Sequence[Optimizer]) -> None:
        self._holders = holders

    def __contains__(self, parameter: object) -> bool:
        return any(parameter in holder.state for holder in self._holders)

    def get(self, parameter: Any, default: Any = None) -> Any:
        """Indexing never raises KeyError, on which the inherited method relies."""
        return self.__getitem__(parameter) if parameter in self else default

    def pop(self, parameter: Any, *default: Any) -> Any:
        """The result is a copy, because the view becomes empty."""
        found = {parameter: dict(self[parameter])} if parameter in self else {}
        del self[parameter]
        return found.pop(parameter, *default)

    def __getitem__(self, parameter: Any) -> Any:
        return _JoinedState(self._holders, parameter)

    def __setitem__(self, parameter: Any, state: Mapping[str, Any]) -> None:
        replacement = dict(state)
        del self[parameter]
        self[parameter].update(replacement)

    def __delitem__(self, parameter: Any) -> None:
        for holder in self._holders:
            holder.state.pop(parameter, None)

    def __iter__(self) -> Iterator[Any]:
        return iter({key: None for holder in self._holders for key in holder.state if isinstance(key, torch.Tensor)})

    def __len__(self) -> int:
        return sum(1 for _ in self)


class _JoinedState(MutableMapping[str, Any]):
    """One parameter's state in all layers."""

    def __init__(self, holders: Sequence[Optimizer], parameter: torch.Tensor) -> None:
        self._holders = holders
        self._parameter = parameter

    def _place(self, key: str) -> tuple[dict[Any, Any], str]:
        level = max(level for level in range(len(self._holders)) if key.startswith(WRAPPED * level))
        return self._holders[level].state, key.removeprefix(WRAPPED * level)

    def __getitem__(self, key: str) -> Any:
        table, name = self._place(key)
        return table.get(self._parameter, {})[name]

    def __setitem__(self, key: str, value: Any) -> None:
        table, name = self._place(key)
        table.setdefault(self._parameter, {})[name] = value

    def __delitem__(self, key: str) -> None:
        table, name = self._place(key)
        del table.get(self._parameter, {})[name]

    def __iter__(self) -> Iterator[str]:
        for level, holder in enumerate(self._holders):
            yield from (WRAPPED * level + name for name in holder.state.get(self._parameter, {}))

    def __len__(self) -> int:
        return sum(1 for _ in self)


class Counters:
    """The numbers, and lists of them, that optimizers keep in attributes, or in `state` under a name.

    Only those that have changed are saved, so a resumed script can still pass other settings to a constructor.
    """

    def __init__(self, optimizers: Sequence[Optimizer]) -> None:
        self._layers: dict[str, Optimizer] = {}
        for layer in (layer for optimizer in optimizers for layer in layers_of(optimizer)):
            earlier = sum(type(other) is type(layer) for other in self._layers.values())
            self._layers[f"{type(layer).__name__}.{earlier}"] = layer
        self._initial = {
            place: {name: None for name, value in table.items() if value is None} | _counters_in(table)
            for place, table in self._tables().items()
        }

    def _tables(self) -> dict[str, dict[Any, Any]]:
        tables: dict[str, dict[Any, Any]] = {}
        for name, layer in self._layers.items():
            tables[name] = vars(layer)
            tables[f"{name}.state"] = layer.state
        return tables

    def changed(self) -> dict[str, dict[str, Any]]:
        """Return the values that differ from those at the start, by their place and name."""
        found: dict[str, dict[str, Any]] = {}
        for place, table in self._tables().items():
            for name, value in _counters_in(table).items():
                if value != self._initial[place].get(name):
                    found.setdefault(place, {})[name] = value
        return found

    def load(self, saved: Mapping[str, Mapping[str, Any]]) -> None:
        """Restore the result of changed()."""
        changed = self.changed()
        for place, table in self._tables().items():
            initial = self._initial[place]
            for name in changed.get(place, {}).keys() - initial.keys():
                del table[name]
            reset = {name: initial[name] for name in changed.get(place, ()) if name in initial}
            for name, value in {**reset, **saved.get(place, {})}.items():
                if type(value) is list and type(table.get(name)) in _SEQUENCES:
                    table[name].clear()
                    table[name].extend(value)
                else:
                    table[name] = copy.copy(value)


def _counters_in(table: Mapping[Any, Any]) -> dict[str, Any]:
    """The numbers, and copies of the lists of numbers."""
    if {*_NUMBERS, *_SEQUENCES}.isdisjoint(map(type, table.values())):  # `state` has every parameter.
        return {}
    found = {}
    for name, value in table.items():
        if isinstance(name, str) and type(value) in _NUMBERS:
            found[name] = value
        elif isinstance(name, str) and type(value) in _SEQUENCES and _NUMBERS.issuperset(map(type, value)):
            found[name] = list(value)
    return found
