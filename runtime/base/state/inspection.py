"""Reads a script's containers, objects and stack frames without running any of its code.

Containers are read with the methods of their built-in base class, because those of a subclass may shuffle, import or
raise. torch's pytree does not serve here: it has no bounds, skips subclasses, and calls registered functions.
"""

import gc
import inspect
import sys
import traceback
from collections.abc import Callable, Iterable, Iterator
from functools import lru_cache
from itertools import chain, starmap
from types import FrameType, GetSetDescriptorType, MemberDescriptorType
from typing import Any, Final

WIDE: Final = 32
"""A longer container is assumed to be a dataset or a log, and is not searched."""
CONTAINERS: Final[tuple[Any, ...]] = (dict, list, tuple)
_FEW_CLASSES: Final = 32
_DESCRIPTORS: Final = (GetSetDescriptorType, MemberDescriptorType)
Items = Iterable[tuple[Any, Any]]


def is_of(value: Any, kinds: Any) -> bool:
    """isinstance() that does not consult the `__class__` property of a proxy."""
    return issubclass(type(value), kinds)


def all_items(value: Any, longest: int = sys.maxsize, kinds: tuple[Any, ...] = CONTAINERS) -> Items:
    """The (key or index, item) pairs of a container. Empty if it is longer than `longest`, or of none of `kinds`."""
    for kind in kinds if issubclass(type(value), kinds) else ():
        if is_of(value, kind) and kind.__len__(value) <= longest:
            return dict.items(value) if kind is dict else enumerate(kind.__iter__(value))
    return ()


def few_items(value: Any) -> Items:
    """A copy of all_items() for a small container, which another thread may be changing."""
    return list(all_items(value, WIDE))


def instances_in(items: Items, kinds: Any, depth: int, expand: Callable[[Any], Items]) -> Iterator[Any]:
    """Yield the items that are of `kinds`, in order. Other items are expanded, down to `depth` levels."""
    for _, item in items:
        if issubclass(type(item), kinds):
            yield item
        elif depth and type(item) not in (int, float, str):
            yield from instances_in(expand(item), kinds, depth - 1, expand)


def attributes_of(value: Any) -> dict[str, Any]:
    """A copy of an instance's dictionary and filled slots, read through the interpreter's own descriptors."""
    kind: type = type(value)
    found: dict[str, Any] = {}
    for name, descriptor in _descriptors(kind).items():
        try:
            held = descriptor.__get__(value)
        except AttributeError:
            continue  # The slot is empty.
        if name == "__dict__":
            found.update(held if type(held) is dict else all_items(held))
        else:
            found[name] = held
    return found


def declared(value: Any, name: str, default: Any = None) -> Any:
    """An attribute of an object that Holdfast was given, or `default` if the lookup fails in any way.

    Only a torch module's `__getattr__()` is asked, because modules and their wrappers offer their parts through it.
    """
    try:
        return getattr(value, name) if "_modules" in attributes_of(value) else object.__getattribute__(value, name)
    except Exception:
        return default


def set_attribute(value: Any, name: str, item: Any) -> None:
    """Set one of attributes_of()."""
    kind: type = type(value)
    descriptors = _descriptors(kind)
    if name in descriptors:
        descriptors[name].__set__(value, item)
    else:
        descriptors["__dict__"].__get__(value)[name] = item


def slots_of(value: Any) -> set[str]:
    """The names of the attributes that are not in the instance's dictionary."""
    kind: type = type(value)
    return _descriptors(kind).keys() - {"__dict__"}


@lru_cache(1024)
def _descriptors(kind: type) -> dict[str, Any]:
    return {
        name: member
        for base in reversed(kind.__mro__)
        for name, member in vars(base).items()
        if type(member) in _DESCRIPTORS
        and (name == "__dict__" or ("__slots__" in vars(base) and not name.startswith("__")))
    }


def script_frames() -> Iterator[FrameType]:
    """The frames of the callers outside Holdfast, innermost first, without those that have started the script."""
    for frame, _ in traceback.walk_stack(inspect.currentframe()):
        if frame.f_globals is vars(sys.modules["__main__"]) and frame.f_code.co_name == "<module>":
            yield frame
            if frame.f_back is None or frame.f_back.f_globals is not frame.f_globals:  # Otherwise it is an exec().
                return
        elif not str(frame.f_globals.get("__name__")).startswith("holdfast."):
            yield frame


def living(kind: type) -> list[Any]:
    """Return all live instances of `kind` in this process.

    They are found through their references to their class. gc.get_objects() would also return tuples that another
    thread is still filling, which makes that thread fail. That could break the session's first connection, which
    imports modules, and leave the job waiting for this rank.
    """
    kinds: list[type] = [kind]
    for one in kinds:
        below: list[type] = type.__subclasses__(one)
        kinds += [other for other in below if other not in kinds]
    if len(kinds) > _FEW_CLASSES:
        # get_referrers() compares every reference in the heap with every class. These iterators run no bytecode, so no
        # other thread runs while the list of all objects exists.
        heap = chain.from_iterable(starmap(gc.get_objects, [()]))
        in_use = set(map(object.__hash__, map(type, heap)))
        kinds = [one for one in kinds if object.__hash__(one) in in_use]
    return [thing for thing in gc.get_referrers(*kinds) if issubclass(type(thing), kind)]
