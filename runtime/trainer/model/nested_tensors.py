"""Tensors inside tuples, lists, mappings and dataclasses: finding them, replacing them, and describing them as JSON.

A description contains plain data only. Container classes are referred to by name, and are looked up in a table that
each process fills from its own trace of the model, so nothing that another rank sends is imported or unpickled.
"""

import dataclasses
import sys
from abc import ABCMeta
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator, Mapping, MutableMapping
from typing import Any, Final

import torch

Description = Any
SCALARS: Final = (type(None), bool, int, float, str)


def _items(value: Any) -> list[tuple[Any, Any]] | None:
    """Return the keys and members of a container, or None for any other value."""
    if isinstance(value, (tuple, list)):
        return list(enumerate(value))
    if isinstance(value, slice):
        return list(enumerate((value.start, value.stop, value.step)))
    if isinstance(value, Mapping):
        return list(value.items())
    if dataclasses.is_dataclass(value) and not isinstance(value, type) and not hasattr(value, "to_json_string"):
        return [(field.name, getattr(value, field.name, None)) for field in dataclasses.fields(value)]
    return None


def tensors_in(value: Any) -> Iterator[torch.Tensor]:
    """Yield every tensor in `value`, in order."""
    if isinstance(value, torch.Tensor):
        yield value
    elif not isinstance(value, SCALARS):
        for _, member in _items(value) or ():
            yield from tensors_in(member)


def replace_tensors(value: Any, replace: Callable[[torch.Tensor], torch.Tensor], *, in_place: bool = True) -> Any:
    """Return `value` with each tensor replaced. Containers in which nothing changes are not copied.

    Args:
        in_place: Update mutable containers instead of copying them, since their owner may read them later.
    """
    if isinstance(value, torch.Tensor):
        return replace(value)
    items = None if isinstance(value, SCALARS) else _items(value)
    if not items:
        return value
    new = [(key, replace_tensors(member, replace, in_place=in_place)) for key, member in items]
    changed = [(key, member) for (key, member), (_, old) in zip(new, items, strict=True) if member is not old]
    if not changed:
        return value
    if isinstance(value, (tuple, slice)) or not in_place:
        return _build(type(value), new)
    for key, member in changed:
        if isinstance(value, (list, MutableMapping)):
            value[key] = member
        else:
            object.__setattr__(value, key, member)
    return value


def _build(kind: Any, items: list[tuple[Any, Any]]) -> Any:
    if issubclass(kind, (tuple, list, slice)):
        members = [member for _, member in items]
        return kind(*members) if hasattr(kind, "_fields") or kind is slice else kind(members)
    if not hasattr(kind, "__dataclass_fields__"):
        return kind(dict(items))
    if issubclass(kind, Mapping):  # transformers' ModelOutput
        return kind(**dict(items))
    built = object.__new__(kind)
    for key, member in items:
        object.__setattr__(built, key, member)
    return built


def container_types(python_modules: Iterable[str]) -> dict[str, type]:
    """Return the containers that untraced code may return: Python's, torch's, and those that these modules name."""
    spaces = [
        vars(sys.modules[name]) for name in ("torch.return_types", *sorted(python_modules)) if name in sys.modules
    ]
    classes = [value for space in spaces for value in space.values() if type(value) in (type, ABCMeta)]
    named = [kind for kind in classes if issubclass(kind, tuple) or dataclasses.is_dataclass(kind)]
    return {kind.__qualname__: kind for kind in (*named, tuple, list, dict, OrderedDict, slice, torch.Size)}


def describe(value: Any, slot: str, types: dict[str, type], leaf: Callable[[Any, str], Description]) -> Description:
    """`value` as JSON.

    Args:
        slot: Name of `value`; its members are named by extending it.
        types: Container classes by name; new ones are added.
        leaf: Describes a tensor, or any other object that is neither a scalar nor a container, as a list.
    """
    if type(value) in SCALARS:
        return value
    items = _items(value)
    if items is None:
        return leaf(value, slot)
    name = type(value).__qualname__
    types[name] = type(value)
    keys = [describe(key, slot, types, leaf) for key, _ in items]
    return {"type": name, "keys": keys, "items": [describe(item, f"{slot}.{key}", types, leaf) for key, item in items]}


def rebuild(description: Description, types: Mapping[str, type], leaf: Callable[[list[Any]], Any]) -> Any:
    """Rebuild a value from the output of describe(). Raises KeyError for a container class missing from `types`."""
    if isinstance(description, list):
        return leaf(description)
    if not isinstance(description, dict):
        return description
    keys, items = ([rebuild(one, types, leaf) for one in description[part]] for part in ("keys", "items"))
    return _build(types[description["type"]], list(zip(keys, items, strict=True)))
