"""Values as protobuf messages, and back.

    Join(...) ── envelope(pb.RankMessage, join) ══ gRPC ══ body_of(RankMessage, message) ──▶ Join(...)

Takes any dataclass that has the name and the fields of a message in control.proto, wherever it is defined. Invariant:
what is read is equal to what was written, but for fields that are `local` (messages.py).
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import fields, is_dataclass
from functools import cache, partial
from types import NoneType
from typing import Any, Final, TypeVar, get_args, get_origin, get_type_hints

from .gen import control_pb2 as pb
from .plan import Partition

Value = TypeVar("Value")
RECENT: Final = 64
"""Messages of one kind whose values are kept: more than one Join has different ones."""


def envelope(kind: Any, value: Any) -> Any:
    """A message of a stream, pb.RankMessage say, with `value` as its body."""
    places = {one.message_type.name: one.name for one in kind.DESCRIPTOR.oneofs_by_name["body"].fields}
    return kind(**{places[type(value).__name__]: to_proto(value)})


def body_of(kinds: Any, message: Any) -> Any:
    """The value in a message of a stream, one of the union `kinds`; None if there is nothing in it."""
    name = message.WhichOneof("body")
    if name is None:
        return None
    body = getattr(message, name)
    return of_proto(_by_name(kinds)[body.DESCRIPTOR.name], body)


@cache
def _by_name(kinds: Any) -> dict[str, Any]:
    return {kind.__name__: kind for kind in get_args(kinds)}


def to_proto(value: Any) -> Any:
    """The message that says the same."""
    kind: Any = type(value)
    message = getattr(pb, kind.__name__)
    types = message.DESCRIPTOR.fields_by_name
    return message(**{one: _field(types[one], getattr(value, one)) for one, *_ in _sent(kind)})


def of_proto(kind: type[Value], message: Any) -> Value:
    """The value that says the same. What is not there is as the value has it by default."""
    zeros, readers = _reading(kind)  # type: ignore[arg-type]
    values = zeros.copy()
    for descriptor, item in message.ListFields():  # only those that are set: most of a Join's are not
        name, read = readers[descriptor]
        values[name] = item if read is _plain else read(item)
    return kind(**values)


@cache
def _reading(kind: Any) -> tuple[dict[str, Any], dict[Any, tuple[str, Callable[[Any], Any]]]]:
    """The fields of an empty message, which all values share; and name and reader by descriptor."""
    empty = getattr(pb, kind.__name__)()
    zeros = {name: read(getattr(empty, name)) for name, read, optional in _sent(kind) if not optional}
    return zeros, {empty.DESCRIPTOR.fields_by_name[name]: (name, read) for name, read, _ in _sent(kind)}


@cache
def _sent(kind: Any) -> list[tuple[str, Callable[[Any], Any], bool]]:
    """Name of each field that is sent, what reads it, and whether its message can be left out; of `X | None` the X."""
    types = getattr(pb, kind.__name__).DESCRIPTOR.fields_by_name
    hints = {
        name: get_args(hint)[0] if NoneType in get_args(hint) else hint for name, hint in get_type_hints(kind).items()
    }
    names = [one.name for one in fields(kind) if one.metadata.get("sent", True)]
    return [(name, _reader(hints[name], inner=not types[name].is_repeated), types[name].has_presence) for name in names]


def _field(descriptor: Any, item: Any) -> Any:
    """A collection in a field that is not repeated is wrapped, like one inside another."""
    return (_write if descriptor.is_repeated else _element)(descriptor.message_type, item)


def _write(kind: Any, item: Any) -> Any:
    """As protobuf takes it. `kind` describes its message, or that of its elements; None for plain ones."""
    if kind is None:
        return list(item) if isinstance(item, frozenset) else item
    if is_dataclass(item):
        return to_proto(item)
    if isinstance(item, Mapping):
        inner = kind.fields_by_name["value"].message_type
        return dict(item) if inner is None else {key: _element(inner, one) for key, one in item.items()}
    if isinstance(item, (tuple, frozenset)):
        return [_element(kind, one) for one in item]
    return item


def _element(kind: Any, item: Any) -> Any:
    """Protobuf knows no collections of collections: the inner one is a message with one field."""
    if isinstance(item, (Mapping, tuple, frozenset)):
        (only,) = kind.fields
        return getattr(pb, kind.name)(**{only.name: _write(only.message_type, item)})
    return _write(kind, item)


def _plain(item: Any) -> Any:
    return item


@cache
def _reader(hint: Any, *, inner: bool = False) -> Callable[[Any], Any]:
    """Makes of a field what a value has in it that is of type `hint`. `inner`: it is wrapped; see _element."""
    if hint is Partition:
        return _once(partial(of_proto, hint))
    if is_dataclass(hint):
        return partial(of_proto, hint)  # type: ignore[arg-type]
    outer, types = get_origin(hint), get_args(hint)
    if outer not in (Mapping, tuple, frozenset):
        return _plain
    if inner:
        return _once(partial(_only_field, _reader(hint)))
    one = _reader(types[1] if outer is Mapping else types[0], inner=True)
    # Protobuf's containers are slow to iterate by items() and by element; keys and slices are made in C.
    if outer is Mapping:
        return lambda items: {key: one(items[key]) for key in items}
    if one is _plain:
        return lambda items: outer(items[:])
    return lambda items: outer(map(one, items[:]))


def _only_field(read: Callable[[Any], Any], message: Any) -> Any:
    return read(getattr(message, message.DESCRIPTOR.fields[0].name))


def _once(read: Callable[[Any], Any]) -> Callable[[Any], Any]:
    """Reads what equals something recent only once: ranks report the same steps, parity and partitions."""
    recent: dict[bytes, Any] = {}

    def reader(message: Any) -> Any:
        data = message.SerializeToString()
        if (value := recent.get(data)) is None:
            if len(recent) >= RECENT:
                recent.clear()
            value = recent[data] = read(message)
        return value

    return reader
