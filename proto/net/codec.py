"""Converts dataclasses to protobuf messages and back.

    Join(...) ── envelope(pb.RankMessage, join) ══ gRPC ══ body_of(RankMessage, message) ──▶ Join(...)

Any dataclass works that has the name and the fields of a message in control.proto. Invariant: a decoded value equals
the encoded one, except for fields that are marked `local` (messages.py).
"""

from collections.abc import Callable, Mapping
from dataclasses import fields, is_dataclass
from enum import EnumType
from functools import cache, partial
from types import NoneType
from typing import Any, Final, get_args, get_origin, get_type_hints

from ..gen import control_pb2 as pb
from ..planning.plan import Partition

RECENT: Final = 64
"""How many decoded values are cached per message type. This exceeds the number of distinct ones in one Join."""


def envelope(kind: Any, value: Any) -> Any:
    """Wrap `value` as the body of a stream message of type `kind`, such as pb.RankMessage."""
    places = {one.message_type.name: one.name for one in kind.DESCRIPTOR.oneofs_by_name["body"].fields}
    return kind(**{places[type(value).__name__]: to_proto(value)})


def body_of(kinds: Any, message: Any) -> Any:
    """Decode the body of a stream message into a member of the union `kinds`, or None if it has no body."""
    name = message.WhichOneof("body")
    if name is None:
        return None
    body = getattr(message, name)
    return of_proto(_by_name(kinds)[body.DESCRIPTOR.name], body)


@cache
def _by_name(kinds: Any) -> dict[str, Any]:
    return {kind.__name__: kind for kind in get_args(kinds)}


def to_proto(value: Any) -> Any:
    """Encode a dataclass as the message of the same name."""
    kind: Any = type(value)
    message = getattr(pb, kind.__name__)
    types = message.DESCRIPTOR.fields_by_name
    return message(**{one: _field(types[one], getattr(value, one)) for one, *_ in _sent(kind)})


def of_proto[Value](kind: type[Value], message: Any) -> Value:
    """Decode a message into a dataclass. Optional fields that are absent keep the dataclass's defaults."""
    zeros, readers = _reading(kind)  # type: ignore[arg-type]
    values = zeros.copy()
    for descriptor, item in message.ListFields():  # only the fields that are set, which are few in a Join
        name, read = readers[descriptor]
        values[name] = item if read is _plain else read(item)
    return kind(**values)


@cache
def _reading(kind: Any) -> tuple[dict[str, Any], dict[Any, tuple[str, Callable[[Any], Any]]]]:
    """Return the shared field values of an empty message, and each field's name and reader by descriptor."""
    empty = getattr(pb, kind.__name__)()
    zeros = {name: read(getattr(empty, name)) for name, read, optional in _sent(kind) if not optional}
    return zeros, {empty.DESCRIPTOR.fields_by_name[name]: (name, read) for name, read, _ in _sent(kind)}


@cache
def _sent(kind: Any) -> list[tuple[str, Callable[[Any], Any], bool]]:
    """For each field that is sent: its name, its reader, and whether it is optional. `X | None` is read as X."""
    types = getattr(pb, kind.__name__).DESCRIPTOR.fields_by_name
    hints = {
        name: get_args(hint)[0] if NoneType in get_args(hint) else hint for name, hint in get_type_hints(kind).items()
    }
    names = [one.name for one in fields(kind) if one.metadata.get("sent", True)]
    return [(name, _reader(hints[name], inner=not types[name].is_repeated), types[name].has_presence) for name in names]


def _field(descriptor: Any, item: Any) -> Any:
    """Encode a field. A collection in a field that is not repeated is wrapped, like a nested collection."""
    return (_write if descriptor.is_repeated else _element)(descriptor.message_type, item)


def _write(kind: Any, item: Any) -> Any:
    """Convert an item for protobuf. `kind` describes its message type or that of its elements; None for scalars."""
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
    """Wrap a nested collection in a message with one field, because protobuf has no collections of collections."""
    if isinstance(item, (Mapping, tuple, frozenset)):
        (only,) = kind.fields
        return getattr(pb, kind.name)(**{only.name: _write(only.message_type, item)})
    return _write(kind, item)


def _plain(item: Any) -> Any:
    return item


@cache
def _reader(hint: Any, *, inner: bool = False) -> Callable[[Any], Any]:
    """Return a function that decodes a field into type `hint`. With `inner`, a collection is wrapped (`_element`)."""
    if hint is Partition:
        return _once(partial(of_proto, hint))
    if is_dataclass(hint):
        return partial(of_proto, hint)  # type: ignore[arg-type]
    if isinstance(hint, EnumType):
        return hint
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
    """Cache recent results of `read`, because many ranks report the same steps, parity and partitions."""
    recent: dict[bytes, Any] = {}

    def reader(message: Any) -> Any:
        data = message.SerializeToString()
        if (value := recent.get(data)) is None:
            if len(recent) >= RECENT:
                recent.clear()
            value = recent[data] = read(message)
        return value

    return reader
