"""Reads a pickle as plain values and inert stand-ins. Nothing that the file names is ever looked up or called.

    bytes ─▶ _rewritten() ─▶ Python's C unpickler ─▶ dict, list, tuple, str, int, Global, Instance ...
                                    │          ▲
                 (target, argument, operation) │ result
                                    ▼          │
                             _Reader.persistent_load()

A pickle is a program. Its opcodes for numbers, strings, lists, tuples, the stack and the memo are harmless, so the C
unpickler runs them. A name becomes a `Global`, which is just two strings. Opcodes that would call something, set a
state, hash a key or load a storage are rewritten into calls of `persistent_load`. There, a call produces an `Instance`,
or plain data built by one of Holdfast's functions. Invariants:

* nothing that the file names is imported, called or asked for an attribute, and nothing on the stack is callable;
* memory use is linear in the input: lengths and memo indices are bounded by the file's size, and copies are counted;
* only keys that pass `key_of` are hashed, because hashing nested tuples can take forever or overflow the stack;
* the result has passed `as_tree`, so a naive traversal terminates.
"""

import io
import mmap
import pickle
import re
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final

from ...universal.errors import CheckpointError, CorruptError, UnsafeError, UnsupportedError
from .inert import CHEAP_KEYS, PLAIN, Defaulted, Global, Instance, Make, Ordered, PathText, Size, key_of
from .trees import as_tree

Persistent = Callable[[object], object]

BYTES_MAX: Final = 1 << 30
"""The longest pickle accepted. The metadata of a checkpoint with 5 million chunks is about this long."""
INTEGER_BYTES_MAX: Final = 1024
WHY_MAX: Final = 300
COPIES_BYTES: Final = 1 << 26
ITEM: Final[Mapping[type, int]] = {
    str: 1, bytes: 1, PathText: 1, list: 8, tuple: 8, dict: 8, Size: 8, Ordered: 8, Defaulted: 8,
}  # fmt: skip
"""The approximate bytes per item that a copy of each type takes."""
MALFORMED: Final = (pickle.UnpicklingError, EOFError, AttributeError, LookupError, TypeError, ValueError, OverflowError)
"""The exceptions that unpickling malformed data can raise."""

HARMLESS: Final = re.compile(
    rb"(?:[(012N\x88\x89\])}\x8f\x85-\x87tl\x94ae\x93]+|[Kqh\x80].|[Jj].{4}|M..|r..\0\0|G.{8}"
    rb"|p\d{1,5}\n|[ILFVg][^\n]*\n|S[^\n\\]*\n|[ci][^\n]*\n[^\n]*\n){0,1000}",
    re.DOTALL,
)
"""Opcodes, with their arguments, that can run unchanged. At most 1000 per match, because `re` stores each repeat."""
LENGTHS: Final = (
    dict.fromkeys((b"C", b"U", b"\x8c", b"\x8a"), 1)
    | dict.fromkeys((b"T", b"B", b"X", b"\x8b"), 4)
    | dict.fromkeys((b"\x8d", b"\x8e", b"\x96"), 8)
)
"""Opcode for a string, bytes or long integer -> the size of its length field in bytes."""
LONG4, BYTEARRAY8, BINBYTES8, LONG_BINPUT, FRAME, STOP = b"\x8b", b"\x96", b"\x8e", b"r", b"\x95", b"."
EXTENSIONS: Final = (b"\x82", b"\x83", b"\x84")

CALL, STATE, ITEMS, DICTIONARY, MEMBERS, FROZEN, KEYWORDS, PERSISTENT, OLD_CLASS = range(9)


def _ask(what: int, before: bytes = b"") -> bytes:
    """Return opcodes that pass the top two stack values to persistent_load. `before` arranges those two values."""
    return before + b"K%c\x87Q" % what


REPLACEMENTS: Final = {
    b"R": _ask(CALL),
    b"\x81": _ask(CALL),
    b"\x92": _ask(KEYWORDS, b"\x86"),
    b"b": _ask(STATE),
    b"s": _ask(ITEMS, b"\x86"),
    b"u": _ask(ITEMS, b"l"),
    b"d": _ask(DICTIONARY, b"l}"),
    b"\x90": _ask(MEMBERS, b"l"),
    b"\x91": _ask(FROZEN, b"lN"),
    b"Q": _ask(PERSISTENT, b"N"),
    b"o": _ask(OLD_CLASS, b"tN"),
    FRAME: b"",
    STOP: b"t.",  # returns the entire stack as a tuple
}


def loads(
    data: bytes | memoryview,
    *,
    allowed: frozenset[tuple[str, str]] | None,
    persistent: Persistent | None = None,
    make: Mapping[tuple[str, str], Make] | None = None,
    where: str = "pickle",
) -> Any:
    """Return the value that the pickle `data` describes.

    Args:
        data: The pickle.
        allowed: The names that may appear; they become Global or Instance. None allows any name, for callers that look
            only at the parts they recognize.
        persistent: Returns the value of a persistent id.
        make: Functions that build plain values for further names, in addition to PLAIN.
        where: The file name for error messages.
    """
    check_length(len(data), where)
    program, _, fault = _rewritten(bytes(data), 0, where)
    try:
        found = _Reader(program, allowed, persistent, make or {}, where).load()
    except MALFORMED as error:
        why = " ".join(str(error).split())  # the error may quote the file, including line breaks
        raise fault or CorruptError("the pickle is malformed", file=where, why=why[:WHY_MAX]) from error
    if len(found) != 1:
        raise CorruptError("the pickle does not produce exactly one value", file=where)
    return as_tree(found[0], len(data), where)


def check_length(nbytes: int, where: str) -> None:
    """Raise UnsupportedError if a pickle is too long."""
    if nbytes > BYTES_MAX:
        raise UnsupportedError("the pickle exceeds Holdfast's limit", file=where, nbytes=nbytes, limit=BYTES_MAX)


def pickle_at(data: mmap.mmap, start: int, where: str) -> bytes:
    """Return the pickle that begins at `start` of a file, without what follows it."""
    _, stop, fault = _rewritten(data, start, where)
    if fault is not None:
        raise fault
    return data[start:stop]


def _rewritten(data: bytes | mmap.mmap, first: int, where: str) -> tuple[bytes, int, CheckpointError | None]:  # noqa: C901
    """Rewrite the pickle for the C unpickler, up to the first fault. Return the program, its end, and any fault."""
    parts = [b"("]
    copied = at = first
    fault: CheckpointError | None = None
    while fault is None:
        begin, at = at, HARMLESS.match(data, at).end()  # type: ignore[union-attr]  # matches the empty string
        if at > BYTES_MAX:
            check_length(at - first, where)
        code = data[at : at + 1]
        if code in REPLACEMENTS:
            parts += (data[copied:at], REPLACEMENTS[code])
            copied = at = at + (9 if code == FRAME else 1)
            if code == STOP:
                break
        elif code in LENGTHS:
            start = at + 1 + LENGTHS[code]
            nbytes = int.from_bytes(data[at + 1 : start], "little")
            if start + nbytes > len(data):
                fault = CorruptError("the pickle ends too early", file=where, at=at)
            elif code == LONG4 and nbytes > INTEGER_BYTES_MAX:
                fault = UnsupportedError("an integer in the pickle exceeds Holdfast's limit", file=where, nbytes=nbytes)
            else:
                if code == BYTEARRAY8:
                    parts += (data[copied:at], BINBYTES8)
                    copied = at + 1
                at = start + nbytes
        elif code == LONG_BINPUT and int.from_bytes(data[at + 1 : at + 5], "little") < len(data):
            at += 5
        elif code in EXTENSIONS:
            fault = UnsafeError("the pickle uses the extension registry, which hides what it names", file=where)
        elif not code:
            fault = CorruptError("the pickle is malformed", file=where, why="it ends too early")
        elif at == begin:
            fault = CorruptError("the pickle uses an unsupported opcode", file=where, opcode=code, at=at)
    program = b"".join((*parts, data[copied:at]))
    return FRAME + len(program).to_bytes(8, "little") + program, at, fault


class _Reader(pickle.Unpickler):
    """Runs a rewritten program."""

    def __init__(
        self,
        program: bytes,
        allowed: frozenset[tuple[str, str]] | None,
        persistent: Persistent | None,
        make: Mapping[tuple[str, str], Make],
        where: str,
    ) -> None:
        super().__init__(io.BytesIO(program), encoding="latin-1")
        self.allowed = allowed
        self.persistent = persistent
        self.make = make
        self.where = where
        self.budget = COPIES_BYTES + 8 * len(program)
        """The remaining budget for copies, in bytes. Only a pickle that copies one value repeatedly exceeds it."""

    def find_class(self, module: str, name: str, /) -> Global:
        if not (self.allowed is None or (module, name) in self.allowed or self._make(module, name)):
            raise UnsafeError("a pickle names something that is not data", name=f"{module}.{name}", file=self.where)
        return Global(module, name)

    def persistent_load(self, request: tuple[Any, Any, int], /) -> Any:
        """Perform the operation that replaced an opcode of the file; see REPLACEMENTS."""
        target, given, what = request
        if what == CALL:
            return self._call(target, given)
        if what == ITEMS:
            return self._set_items(target, given)
        if what == STATE:
            return self._set_state(target, given)
        if what == PERSISTENT:
            if self.persistent is None:
                raise CorruptError("the pickle has unexpected persistent ids", file=self.where)
            return self.persistent(target)
        if what == DICTIONARY:
            return self._set_items(given, target)
        if what == OLD_CLASS:
            return self._call(target[0], target[1:])
        if what == FROZEN:
            return frozenset(map(key_of, target))
        if what == MEMBERS:
            if not isinstance(target, set):
                raise CorruptError("the pickle adds members to a value that is not a set", file=self.where)
            target.update(map(key_of, given))
            return target
        args, keywords = given
        made = self._call(target, args)
        return self._set_state(made, keywords) if keywords else made

    def _call(self, cls: Any, args: Any) -> Any:
        if type(cls) is Instance and type(args) is tuple:  # dill and cloudpickle build a class by a call
            return Instance(Global("operator", "call"), (cls, args))
        if type(cls) is not Global or type(args) is not tuple:
            raise UnsafeError("a pickle calls something that is not a known name", file=self.where)
        make = self._make(cls.module, cls.name)
        if make is None:
            return Instance(cls, args)
        self._copies(args)
        return make(args)

    def _make(self, module: str, name: str) -> Make | None:
        return self.make.get((module, name)) or PLAIN.get((module, name))

    def _copies(self, parts: Iterable[Any]) -> None:
        for part in parts:
            if type(part) in ITEM:
                self.budget -= len(part) * ITEM[type(part)]
        if self.budget < 0:
            raise UnsupportedError("the pickle expands to too much data for Holdfast's limits", file=self.where)

    def _set_state(self, target: Any, state: Any) -> Any:
        if isinstance(target, Instance):
            if isinstance(state, tuple) and len(state) == 2 and all(s is None or isinstance(s, dict) for s in state):
                # (None, {slots}): how objects with __slots__ are pickled.
                self._copies(state)
                state = {**(state[0] or {}), **(state[1] or {})}
            target.state = state
        elif not isinstance(target, (dict, tuple)) or not isinstance(state, (dict, type(None))):
            # torch's OrderedDicts set `_metadata` this way. It describes modules, not values, and is ignored.
            raise CorruptError("the pickle sets the state of a plain value", file=self.where)
        return target

    def _set_items(self, target: Any, items: Any) -> Any:
        """Add `items`, which alternate between keys and values, to `target`."""
        keys, values = items[::2], items[1::2]
        if len(keys) != len(values):
            raise CorruptError("the pickle has a key without a value", file=self.where)
        if not CHEAP_KEYS.issuperset(map(type, keys)):
            keys = [key_of(key) for key in keys]
        if isinstance(target, dict):
            target.update(zip(keys, values, strict=True))
        elif isinstance(target, Instance):
            target.items += zip(keys, values, strict=True)
        else:
            raise CorruptError("the pickle adds items to a value that is not a dictionary", file=self.where)
        return target
