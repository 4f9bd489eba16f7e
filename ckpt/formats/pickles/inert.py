"""The values that a pickle may produce (plain data and inert stand-ins), and the limits on them. No I/O.

    Global("torch", "Size")        a name that is never resolved
    Instance(Global, args, state)  stands in for an object of that class
    PLAIN                          the few names that denote plain data, and Holdfast's functions that build it

This module never imports, calls or looks up anything that an input names. Invariants:

* a key is a scalar, a short tuple of scalars, or an Instance (hashed by identity), so hashing it is cheap;
* a value that passes `measure` has no cycle, at most DEPTH_MAX levels and at most NODES_MAX nodes, counting shared
  parts each time they appear, so a naive traversal terminates.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import PurePosixPath
from typing import Any, Final

from ...universal.errors import CorruptError

Make = Callable[[tuple[Any, ...]], object]

DEPTH_MAX: Final = 200
NODES_MAX: Final = 50_000_000
SMALL_NODES: Final = 1_000_000
"""The number of nodes, in addition to one per input byte, that the fast check may visit."""
KEY_TUPLE_MAX: Final = 16


@dataclass(frozen=True, slots=True)
class Global:
    """The name of an object in a Python module. It is never resolved."""

    module: str
    name: str

    def __str__(self) -> str:
        return f"{self.module}.{self.name}"


@dataclass(eq=False, slots=True)
class Instance:
    """A stand-in for an object: its class name, arguments and state. Hashed by identity."""

    cls: Global
    args: tuple[Any, ...] = ()
    state: Any = None
    items: list[Any] = field(default_factory=list)

    def get(self, name: str, default: Any = None) -> Any:
        """Return an attribute from the pickled state."""
        return self.state.get(name, default) if isinstance(self.state, dict) else default

    def extend(self, items: list[Any]) -> None:
        """Called by the unpickler when the file appends to this object."""
        self.items += items


CONTAINERS: Final = (dict, list, tuple, set, frozenset, Instance)


def _ordered(args: tuple[Any, ...]) -> object:
    made: dict[Any, Any] = {}
    if args:
        if len(args) != 1 or not isinstance(args[0], (list, tuple)):
            raise CorruptError("an OrderedDict in the pickle is not built from a list of pairs")
        for pair in args[0]:
            if not isinstance(pair, (list, tuple)) or len(pair) != 2:
                raise CorruptError("an OrderedDict in the pickle is not built from a list of pairs")
            made[key_of(pair[0])] = pair[1]
    return made


def _sequence(args: tuple[Any, ...]) -> tuple[Any, ...]:
    if len(args) > 1 or (args and not isinstance(args[0], (list, tuple))):
        raise CorruptError("a sequence in the pickle is not built from a list or tuple")
    return tuple(args[0]) if args else ()


def _set(args: tuple[Any, ...]) -> object:
    return frozenset(key_of(item) for item in _sequence(args))


def _latin1(args: tuple[Any, ...]) -> object:
    """Emulate _codecs.encode(text, "latin1"), which is how protocol 2 encodes bytes."""
    if not args or not isinstance(args[0], str) or args[1:] not in ((), ("latin1",), ("latin-1",)):
        raise CorruptError("the pickle calls _codecs.encode with arguments other than latin1 text")
    try:
        return args[0].encode("latin-1")
    except UnicodeEncodeError as error:
        raise CorruptError("the pickle calls _codecs.encode on text that is not latin1") from error


def _bytes(args: tuple[Any, ...]) -> object:
    if args:
        raise CorruptError("the pickle calls bytes() with arguments")
    return b""


def _path(args: tuple[Any, ...]) -> object:
    if not all(isinstance(part, str) for part in args):
        raise CorruptError("a path in the pickle is not built from strings")
    return str(PurePosixPath(*args))


PLAIN: Final[Mapping[tuple[str, str], Make]] = {
    ("collections", "OrderedDict"): _ordered,
    ("collections", "defaultdict"): lambda args: {},
    ("torch", "Size"): _sequence,
    ("builtins", "set"): _set,
    ("builtins", "frozenset"): _set,
    ("__builtin__", "set"): _set,
    ("__builtin__", "frozenset"): _set,
    ("builtins", "list"): lambda args: list(_sequence(args)),
    ("__builtin__", "list"): lambda args: list(_sequence(args)),
    ("builtins", "bytes"): _bytes,
    ("__builtin__", "bytes"): _bytes,
    ("_codecs", "encode"): _latin1,
    ("pathlib", "PosixPath"): _path,
    ("pathlib", "Path"): _path,
    ("pathlib._local", "PosixPath"): _path,
}
"""Names that denote plain data -> the function that builds the value from its arguments."""


CHEAP_KEYS: Final = frozenset((str, Instance))
"""Key types that are always cheap to hash."""


def key_of(key: object) -> Any:
    """Return `key` if it is safe and cheap to hash, otherwise raise CorruptError."""
    if isinstance(key, tuple):
        if len(key) > KEY_TUPLE_MAX or not all(_scalar(item) for item in key):
            raise CorruptError("a key in the pickle is a long or nested tuple")
        return key
    if not _scalar(key) and not isinstance(key, (Instance, Global)):
        raise CorruptError("a key in the pickle has an unsupported type", kind=type(key).__name__)
    return key


def _scalar(value: object) -> bool:
    # Integers are capped because a few thousand multiples of 2**61 - 1 all hash alike.
    if isinstance(value, int):
        return -(1 << 64) < value < 1 << 64
    return value is None or isinstance(value, (str, bytes, float))


class Data(frozenset[tuple[str, str]]):
    """The names allowed as stand-ins: the given ones, Python's data types, and anything outside the standard library.

    Nothing that a pickle names is ever called, so this is not a security boundary. But a file that names `os.system` or
    `eval` is a program, and users should learn that before they pass it to a loader that would run it.
    """

    def __contains__(self, name: object) -> bool:
        if super().__contains__(name):
            return True
        module, what = name if isinstance(name, tuple) else ("", "")
        top = str(module).partition(".")[0]
        return top in DATA_MODULES or what in DATA_BUILTINS.get(top, ()) or not (top in STANDARD or not what)


DATA_MODULES: Final = frozenset(
    (
        *("argparse", "array", "collections", "copy_reg", "copyreg", "dataclasses", "datetime", "decimal", "enum"),
        *("fractions", "functools", "ipaddress", "numbers", "pathlib", "random", "re", "time", "typing", "uuid"),
        "zoneinfo",
    )
)
"""Standard library modules whose classes hold data."""
DATA_BUILTINS: Final = {
    module: frozenset(
        ("object", "bytearray", "complex", "range", "slice", "dict", "tuple", "int", "float", "str", "bool")
    )
    for module in ("builtins", "__builtin__")
} | {"types": frozenset(("SimpleNamespace", "MappingProxyType"))}
STANDARD: Final = sys.stdlib_module_names | {"__builtin__", "commands"}


LEAVES: Final = frozenset((str, int, float, bool, bytes, type(None), Global))
"""The most common value types, which are recognized without an isinstance check against CONTAINERS."""


def _children(value: object) -> list[Any] | tuple[Any, ...]:
    if isinstance(value, dict):
        return [*value.keys(), *value.values()]
    if isinstance(value, (list, tuple)):
        return value
    if isinstance(value, (set, frozenset)):
        return list(value)
    if isinstance(value, Instance):
        return (value.args, value.state, value.items)
    return ()


def measure(root: object, nbytes: int, where: str) -> None:
    """Reject a value, read from `nbytes` of input, that has a cycle, is too deep, or is too large when expanded."""
    if not _is_small(root, SMALL_NODES + nbytes):
        _measure(root, where)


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
            below += [child for child in children if type(child) not in LEAVES]
        if not below:
            return True
        level = below
    return False


def _measure(root: object, where: str) -> None:
    """The exact check, for any value. It visits each object once."""
    done: dict[int, tuple[int, int]] = {}
    open_: set[int] = set()
    # Each entry is a value and, once it has been entered, its container children and its total number of children.
    waiting: list[tuple[Any, list[Any] | None, int]] = [(root, None, 0)]
    while waiting:
        value, inner, count = waiting.pop()
        depth, nodes = 0, 1 + count
        if inner is None:
            if id(value) in done or not isinstance(value, CONTAINERS):
                continue
            if id(value) in open_:
                raise CorruptError("the pickle contains itself", file=where)
            children = _children(value)
            inner = [child for child in children if type(child) not in LEAVES and isinstance(child, CONTAINERS)]
            if inner:
                open_.add(id(value))
                waiting.append((value, inner, len(children)))
                waiting += [(child, None, 0) for child in inner if id(child) not in done]
                continue
            nodes = 1 + len(children)
        for child in inner:
            below = done[id(child)]
            depth, nodes = max(depth, below[0]), nodes + below[1]
        open_.discard(id(value))
        if depth + 1 > DEPTH_MAX or nodes > NODES_MAX:
            raise CorruptError(
                "the pickle is too deeply nested or expands to too many values",
                file=where,
                depth=depth + 1,
                nodes=nodes,
            )
        done[id(value)] = (depth + 1, nodes)
