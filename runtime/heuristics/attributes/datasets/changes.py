"""Functions that tell how a plain value has changed, and that repeat the change on another value."""

from collections import Counter, defaultdict, deque
from enum import Enum, auto
from numbers import Integral
from typing import Any, Final

import numpy as np
import torch

from ....base.data.generators import Generators
from ....base.state.inspection import is_of
from ....base.state.plain_data import CONTAINERS, are_like_arrays, array_bytes, is_equal, is_generator, write_count
from ....protect.data.encoded_values import DICT_SUBCLASSES, SAMPLED, decode, encode, is_shared, sampled_items

_LISTS: Final = (list, deque)


class Change(Enum):
    """What has happened to one item of a value. All but OVERWRITTEN fill a place for the first time."""

    OVERWRITTEN = auto()
    """It has changed again, or was removed, so it is progress."""
    DATA = auto()
    """It has received text, a float, an array or a container, as in a cache."""
    MARK = auto()
    """Anything else, such as an integer, an appended item or a member of a set."""


def stamp_of(value: object) -> tuple[object, object]:
    """A cheap summary that shows most changes in place, and the objects whose addresses it needs to stay in use."""
    if issubclass(type(value), CONTAINERS):
        length, items = sampled_items(value)
        return (length, *map(id, items)), items
    if type(value) is np.ndarray and not is_shared(value):
        return (value.shape, value.flat[:: value.size // SAMPLED + 1].tobytes()), None
    if type(value) is torch.Tensor and not is_shared(value):
        return write_count(value), None
    if is_generator(value):
        return Generators({"": value}).get(), None
    return None, None


def keeps_class(value: object, before: object) -> bool:
    """Whether decode() arrives at the class of `value` if the attribute is `before`."""
    return type(value) not in DICT_SUBCLASSES or type(value) is type(before)


def is_container_state(data: bytes) -> bool:
    """Whether encode() was given a container or an array."""
    return data.startswith(b'[["t"')


def value_of(state: bytes) -> Any:
    """A new copy of the value in an attribute's state. None if it is absent."""
    return decode(state[:-1], None, in_place=False) if state else None


def changes_in(first: Any, before: Any, after: Any) -> set[Change]:
    """How the items of a value that began as `first` have changed. None stands for an absent value."""
    if isinstance(before, dict) and isinstance(after, dict):
        if before.keys() - after.keys():
            return {Change.OVERWRITTEN}
        firsts = first if isinstance(first, dict) else {}
        changes = set().union(*(changes_in(firsts.get(key), before.get(key), item) for key, item in after.items()))
        return {Change.DATA} if changes == {Change.MARK} and _is_table_of_labels(after) else changes
    if is_equal(before, after):
        return set()
    if isinstance(before, set) and isinstance(after, set):
        return {Change.MARK if before < after else Change.OVERWRITTEN}
    if isinstance(before, _LISTS) and isinstance(after, _LISTS):
        return _changes_in_list(first if isinstance(first, _LISTS) else [], before, after)
    if are_like_arrays(before, after):
        return {_change_in_array(first, before, after)}
    if before is None or is_equal(first, before):
        return {filled_with(after)}
    return {Change.OVERWRITTEN}


def filled_with(item: object) -> Change:
    """The change of an empty place that has received `item`."""
    return Change.MARK if item is None or isinstance(item, (Integral, np.bool_)) else Change.DATA


def _changes_in_list(first: Any, before: Any, after: Any) -> set[Change]:
    if len(after) < len(before):
        return {Change.OVERWRITTEN}
    firsts = [*first, *[None] * len(before)]
    appended = {Change.MARK} if len(after) > len(before) else set()
    return appended.union(*map(changes_in, firsts, before, after))


def _change_in_array(first: Any, before: Any, after: Any) -> Change:
    def elements(array: Any) -> np.ndarray[Any, Any]:
        return np.frombuffer(array_bytes(array), np.uint8).reshape(-1, array.itemsize)

    blank = elements(first) if are_like_arrays(first, before) else 0
    was_filled = (elements(before) != blank).any(axis=1)
    if (elements(before) != elements(after))[was_filled].any():
        return Change.OVERWRITTEN
    return Change.DATA if "float" in str(after.dtype) else Change.MARK


def _is_table_of_labels(value: dict[Any, Any]) -> bool:
    """Whether it maps indices to various integers. A vocabulary has other keys, and counts begin alike."""
    items = sampled_items(value)[1]
    has_indices = type(value) is dict and all(isinstance(key, Integral) for key in value)
    return has_indices and all(isinstance(item, Integral) for item in items) and len(set(items)) > 1


def gains_data(value: object, earlier_stamp: Any) -> bool:
    """Whether it looks like a cache of samples: a dictionary of data, or a list of data and vacant places."""
    if not is_of(value, (dict, list)):
        return False
    length, items = sampled_items(value)
    if length < earlier_stamp[0]:
        return False
    filled = [item for item in items if item is not None]
    has_places = is_of(value, dict) or len(filled) < len(items)
    return has_places and all(filled_with(item) is Change.DATA for item in filled)


def merged(first: Any, saved: Any, own: Any, *, in_place: bool) -> Any:
    """Return `own` with those leaves of `saved` that differ from `first`.

    Args:
        first: The value with which an earlier process began.
        saved: What it had become.
        own: The value with which this process begins, from its own settings and files.
        in_place: Whether `saved` is still the same object. A list or array that has replaced another is one leaf.
    """
    if is_equal(first, saved):
        return own
    if is_equal(first, own) or not type(first) is type(saved) is type(own):
        return saved
    if isinstance(saved, dict):
        return _merged_dict(first, saved, own, in_place=in_place)
    if in_place and isinstance(saved, list) and len(first) == len(saved) == len(own):
        return _merged_list(first, saved, own)
    if in_place and are_like_arrays(first, saved) and are_like_arrays(first, own) and saved.ndim:
        rows = _merged_list(first.tolist(), saved.tolist(), own.tolist())
        return saved.new_tensor(rows) if isinstance(saved, torch.Tensor) else np.array(rows, saved.dtype)
    return saved


def _merged_dict(first: Any, saved: Any, own: Any, *, in_place: bool) -> dict[Any, Any]:
    result = {}
    for key, item in saved.items():
        if key in first and key in own:
            result[key] = merged(first[key], item, own[key], in_place=in_place)
        elif not (isinstance(key, str) and key in first and is_equal(first[key], item)):  # Else a dropped setting.
            result[key] = item
    return result | {key: item for key, item in own.items() if key not in first and key not in saved}


def _merged_list(first: list[Any], saved: list[Any], own: list[Any]) -> list[Any]:
    first_keys = [encode(item) for item in first]
    saved_keys = [encode(item) for item in saved]
    if Counter(first_keys) == Counter(map(encode, own)):  # Each process has shuffled the same items.
        return saved
    if Counter(first_keys) != Counter(saved_keys):
        return [merged(*items, in_place=True) for items in zip(first, saved, own, strict=True)]
    replacements = defaultdict(list)
    for key, item in zip(first_keys, own, strict=True):
        replacements[key].append(item)
    return [replacements[key].pop() for key in saved_keys]
