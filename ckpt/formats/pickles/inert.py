"""The values that a pickle may produce (plain data and inert stand-ins). No I/O.

    Global("torch", "Size")        a name that is never resolved
    Instance(Global, args, state)  stands in for an object of that class
    PLAIN                          the few names that denote plain data, and Holdfast's functions that build it

This module never imports, calls or looks up anything that an input names.

Invariant: a key is a scalar, a short tuple of scalars, or an Instance (hashed by identity), so hashing it is cheap.
"""

import copy
import re
import sys
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import PurePosixPath
from typing import Any, Final

from ...universal.errors import CorruptError

Make = Callable[[tuple[Any, ...]], object]

MODULE_PARTS: Final = ("_parameters", "_buffers", "_modules")
"""The attributes of a pickled module that make up its state dict."""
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


class Key(Instance):
    """Holds a key that may be expensive to hash, such as a nested tuple or a tensor, as its only argument."""

    __slots__ = ()

    def __repr__(self) -> str:
        return repr(self.args[0])


class Ordered(dict[Any, Any]):
    """A collections.OrderedDict."""

    __slots__ = ()


class Defaulted(dict[Any, Any]):
    """A collections.defaultdict."""

    factory: Any = None


class Size(tuple[Any, ...]):
    """A torch.Size."""

    __slots__ = ()


class PathText(str):
    """A pathlib.PosixPath."""

    __slots__ = ()


def with_items(value: dict[Any, Any], items: Iterable[tuple[Any, Any]]) -> dict[Any, Any]:
    """Return a dictionary of the type of `value` with other items."""
    made = copy.copy(value)
    made.clear()
    made.update(items)
    return made


def _defaulted(args: tuple[Any, ...]) -> object:
    made = Defaulted(args[1] if len(args) > 1 and isinstance(args[1], dict) else ())
    made.factory = args[0] if args else None
    return made


def _ordered(args: tuple[Any, ...]) -> object:
    made = Ordered()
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


def _set(args: tuple[Any, ...]) -> set[Any]:
    return {key_of(item) for item in _sequence(args)}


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
    return PathText(PurePosixPath(*args))


PLAIN: Final[Mapping[tuple[str, str], Make]] = {
    ("collections", "OrderedDict"): _ordered,
    ("collections", "defaultdict"): _defaulted,
    ("torch", "Size"): lambda args: Size(_sequence(args)),
    ("builtins", "set"): _set,
    ("builtins", "frozenset"): lambda args: frozenset(_set(args)),
    ("__builtin__", "set"): _set,
    ("__builtin__", "frozenset"): lambda args: frozenset(_set(args)),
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
    """Return `key` if it is cheap to hash, otherwise a Key. Raises CorruptError if Python could not hash it."""
    if isinstance(key, (list, dict, set)):
        raise CorruptError("a key in the pickle has an unhashable type", kind=type(key).__name__)
    is_short = isinstance(key, tuple) and len(key) <= KEY_TUPLE_MAX and all(map(_scalar, key))
    if is_short or _scalar(key) or isinstance(key, (Instance, Global)):
        return key
    return Key(Global("holdfast", "Key"), (key,))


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
        if top in DATA_NAMES:
            return re.fullmatch(DATA_NAMES[top], what) is not None
        return top in DATA_MODULES or not (top in STANDARD or not what)


DATA_MODULES: Final = frozenset(
    (
        *("argparse", "array", "collections", "copy_reg", "copyreg", "dataclasses", "datetime", "decimal", "enum"),
        *("fractions", "functools", "ipaddress", "numbers", "pathlib", "random", "re", "time", "typing", "uuid"),
        *("zoneinfo", "abc", "calendar", "cmath", "configparser", "itertools", "math", "optparse", "statistics"),
        *("bisect", "_bisect", "_collections", "colorsys", "copy", "difflib", "_functools", "hashlib", "_hashlib"),
        *("heapq", "_heapq", "json", "queue", "_queue", "_random", "struct", "_struct", "textwrap", "unicodedata"),
    )
)
"""Standard library modules that only hold data or compute."""
_BUILTINS: Final = (
    r"object|bytearray|complex|x?range|slice|dict|tuple|int|long|float|str|unicode|bool|type|[A-Z]\w*"
    r"|abs|all|any|enumerate|iter|len|max|min|pow|reversed|round|sorted|sum|zip"
    r"|callable|chr|divmod|filter|format|hash|id|isinstance|issubclass|map|next|ord|reduce|repr"
)
_OPERATORS: Final = (
    r"i?(add|sub|mul|matmul|truediv|floordiv|mod|pow)|neg|[lg][te]|eq|ne|(and|or|not)_|getitem|itemgetter"
)
DATA_NAMES: Final = {
    **dict.fromkeys(("builtins", "__builtin__"), _BUILTINS),
    **dict.fromkeys(("operator", "_operator"), _OPERATORS),
    **dict.fromkeys(("io", "_io"), "BytesIO|StringIO"),
    **dict.fromkeys(("posixpath", "ntpath"), "join|split|splitext|basename|dirname|normpath|abspath"),
    "contextlib": "nullcontext|suppress",
    "logging": "getLogger|(Root)?Logger(Adapter)?|Manager|PlaceHolder|Formatter|PercentStyle|debug|info|warning|error",
    "os": "stat_result|terminal_size",
    "platform": "uname_result",
    "signal": "Signals",
    "string": "Template|Formatter",
    "types": "SimpleNamespace|MappingProxyType|GenericAlias|NoneType|UnionType",
    "urllib": "(Parse|Split)Result",
}
"""The pattern of such names in other modules. Protocol 2 uses Python 2's names, such as `long` for `int`."""
STANDARD: Final = sys.stdlib_module_names | {"__builtin__", "commands"}
