"""Encodes the non-tensor state of a snapshot as JSON that round-trips exactly.

    {"lr": 0.1, "betas": (0.9, 0.95), "seen": tensor}
      encode ──▶ ["d", "lr", ["f", "0x1.99...p-4"], "betas", ["t", ...], "seen", ["T", 0]] + [("seen", tensor)]
      decode ◀── the same types and the same bits

None, bool, int and str are plain JSON, and every other value is a list that starts with a tag. An unsupported type is
rejected with its path when the job starts, instead of during a recovery. Pickle is not used, so a blob cannot refer to
code. The caller decides what counts as a tensor, and tensors are encoded as references by index. Invariants:

* decode(encode(x)) has the types and bits of x, including NaN payloads, -0.0, tuple versus list, and key order;
* only exact types are accepted, because a subclass would be decoded as a different type;
* a tensor that appears twice is decoded as one tensor. Other shared objects are decoded as equal copies;
* a history (history.py) is decoded as its list or dict. Its chunks stay `bytes`, which table.dumps() writes as strings.
"""

import binascii
import math
import struct
from collections import Counter, OrderedDict
from collections.abc import Callable, Sequence
from typing import Any, Final

from holdfast.proto.errors import ConfigError, SnapshotCorrupt

from .columns import NUMPY_TYPES
from .columns import is_numpy_scalar as is_numpy_scalar
from .history import expanded, is_history

DEPTH_MAX: Final = 100
_INT_BITS_MAX: Final = 63
_AS_THEY_ARE: Final = frozenset({type(None), bool, str})
_DICTS: Final = {dict: "d", OrderedDict: "o", Counter: "c"}
_DICT_TYPES: Final[dict[str, Callable[[], dict[Any, Any]]]] = {"d": dict, "o": OrderedDict, "c": Counter}


def encode(
    value: object, path: str = "", *, is_tensor: Callable[[object], bool] = lambda value: False
) -> tuple[Any, list[tuple[str, Any]]]:
    """Return `value` as JSON, and its tensors as (path, tensor) in index order.

    Raises ConfigError with the path and type of the first value that cannot be captured.
    """
    encoder = _Encoder(is_tensor)
    return encoder.encode(value, path, 0), encoder.tensors


class Constant:
    """A value without tensors that is encoded once for many steps. encode() leaves it in its result, for merged()."""

    def __init__(self, value: object) -> None:
        self.coded = encode(value)[0]


def merged(dictionaries: Sequence[Any]) -> Any:
    """Join encoded dictionaries that have distinct keys, and replace the constants in them."""
    return ["d", *(item for coded in dictionaries for item in _resolved(coded)[1:])]


def _resolved(coded: Any) -> Any:
    if type(coded) is Constant:
        return coded.coded
    return [_resolved(item) for item in coded] if type(coded) is list else coded


def unmarked(metadata: Any) -> Any:
    """Return the blob in a table's metadata, unwrapping replicated state (runtime/base/snapshot/replica_shards.py)."""
    return metadata["blob"] if isinstance(metadata, dict) and metadata.get("replicated") is True else metadata


def decode(json_value: Any, tensors: Sequence[Any] = (), *, expand: bool = True) -> Any:
    """Return the value that was passed to encode(). `tensors` must be in the order that encode() returned.

    Without `expand`, histories stay as they are. Raises SnapshotCorrupt for input that encode() cannot have produced.
    """
    value = _decode(json_value, tensors, "", 0)
    return expanded(value) if expand else value


def as_json(value: Any, other: Callable[[Any], Any]) -> Any:
    """Spell a decoded value as a checkpoint's metadata topics do, which keeps tuples, Counters and integer keys.

    `other` converts tensors and any other object.
    """
    if isinstance(value, Counter):
        return {"$object": "collections.Counter", "args": [as_json(dict(value), other)], "state": None}
    if isinstance(value, dict):
        return {key if isinstance(key, str) else f"$key:{key!r}": as_json(item, other) for key, item in value.items()}
    if isinstance(value, (list, tuple)):
        items = [as_json(item, other) for item in value]
        return {"$tuple": items} if isinstance(value, tuple) else items
    if isinstance(value, bytes):
        return {"$bytes": value.hex()}
    if is_numpy_scalar(value):
        return value.item()
    return value if value is None or type(value) in (bool, int, float, str) else other(value)


class _Encoder:
    """The state of one call to encode()."""

    def __init__(self, is_tensor: Callable[[object], bool]) -> None:
        self._is_tensor = is_tensor
        self._indexes: dict[int, int] = {}
        self.tensors: list[tuple[str, Any]] = []

    def encode(self, value: object, path: str, depth: int) -> Any:
        if depth > DEPTH_MAX:
            raise ConfigError(f"the value is nested deeper than {DEPTH_MAX} levels or contains itself", path=path)
        if value is None or type(value) in (bool, str, Constant):
            return value
        if type(value) is int:
            return value if value.bit_length() <= _INT_BITS_MAX else ["i", hex(value)]
        if type(value) is float:
            return ["f", _float_text(value)]
        if type(value) is bytes:
            return ["b", binascii.b2a_base64(value, newline=False).decode()]
        if type(value) in (list, tuple):
            assert isinstance(value, (list, tuple))
            if is_history(value):
                return ["h", *value]
            tag = "l" if type(value) is list else "t"
            if depth < DEPTH_MAX and _AS_THEY_ARE.issuperset(map(type, value)):  # such as a parameter group's names
                return [tag, *value]
            return [tag, *[self.encode(item, f"{path}[{i}]", depth + 1) for i, item in enumerate(value)]]
        if type(value) in _DICTS:
            assert isinstance(value, dict)
            return self._dict(value, path, depth)
        if self._is_tensor(value):
            return ["T", self._tensor(value, path)]
        kind = type(value)
        if is_numpy_scalar(value):
            number: Any = value
            return ["n", number.dtype.str + number.tobytes().hex()]
        raise ConfigError(
            f"cannot capture {path or 'this value'}", path=path, type=f"{kind.__module__}.{kind.__qualname__}"
        )

    def _dict(self, value: dict[Any, Any], path: str, depth: int) -> list[Any]:
        coded: list[Any] = [_DICTS[type(value)]]
        for key, item in value.items():
            if type(key) is str and depth < DEPTH_MAX:  # Most items need neither a path nor a call.
                if type(item) in _AS_THEY_ARE or (type(item) is int and item.bit_length() <= _INT_BITS_MAX):
                    coded += (key, item)
                    continue
                if type(item) is float:
                    coded += (key, ["f", _float_text(item)])
                    continue
            elif type(key) not in (str, int):
                kind = type(key)
                named = f"{kind.__module__}.{kind.__qualname__}"
                raise ConfigError(
                    f"cannot capture a key of {path or 'this dict'}",
                    path=path,
                    key=repr(key)[:80],
                    type=named,
                )
            inner = f"{path}[{key}]" if type(key) is int else f"{path}.{key}" if path else key
            coded += (
                key if type(key) is str else self.encode(key, inner, depth + 1),
                self.encode(item, inner, depth + 1),
            )
        return coded

    def _tensor(self, value: object, path: str) -> int:
        index = self._indexes.setdefault(id(value), len(self.tensors))
        if index == len(self.tensors):
            self.tensors.append((path, value))
        return index


def _float_text(value: float) -> str:
    """Return float.hex(), or the raw bits of a NaN, because float.hex() drops its sign and payload."""
    return f"nan:{struct.pack('>d', value).hex()}" if math.isnan(value) else value.hex()


def _float_value(text: str) -> float:
    if text.startswith("nan:"):
        return float(struct.unpack(">d", bytes.fromhex(text[4:]))[0])
    return float.fromhex(text)


def _decode(coded: Any, tensors: Sequence[Any], path: str, depth: int) -> Any:
    if coded is None or type(coded) in (bool, int, str):
        return coded
    if type(coded) is not list or not coded or type(coded[0]) is not str or depth > DEPTH_MAX:
        raise SnapshotCorrupt("the snapshot's metadata is malformed", path=path, found=type(coded).__name__)
    tag, items = coded[0], coded[1:]
    try:
        if tag in ("l", "t"):
            decoded = [_decode(item, tensors, f"{path}[{i}]", depth + 1) for i, item in enumerate(items)]
            return decoded if tag == "l" else tuple(decoded)
        if tag in _DICT_TYPES:
            return _decode_dict(tag, items, tensors, path, depth)
        if tag == "h" and is_history(tuple(items)):
            return (items[0], *(chunk if type(chunk) is bytes else chunk.encode() for chunk in items[1:]))
        (item,) = items
        if tag == "f":
            return _float_value(item)
        if tag == "i":
            return int(item, 16)
        if tag == "n" and item[:3] in NUMPY_TYPES:
            import numpy  # imported late, so that the checkpoint saver starts without it

            (number,) = numpy.frombuffer(bytes.fromhex(item[3:]), item[:3])
            return number
        if tag == "b":
            return binascii.a2b_base64(item, strict_mode=True)
        if tag == "T" and type(item) is int and 0 <= item < len(tensors):
            return tensors[item]
    except (ValueError, TypeError, AttributeError, OverflowError, struct.error) as error:
        raise SnapshotCorrupt("the snapshot's metadata is malformed", path=path, tag=tag, reason=str(error)) from error
    raise SnapshotCorrupt("the snapshot's metadata is malformed", path=path, tag=tag, tensors=len(tensors))


def _decode_dict(tag: str, items: list[Any], tensors: Sequence[Any], path: str, depth: int) -> dict[Any, Any]:
    decoded = _DICT_TYPES[tag]()
    for coded_key, coded_item in zip(items[::2], items[1::2], strict=True):
        key = _decode(coded_key, tensors, path, depth + 1)
        if type(key) not in (str, int):
            raise SnapshotCorrupt("a key in the snapshot's metadata is neither a string nor an integer", path=path)
        inner = f"{path}[{key}]" if type(key) is int else f"{path}.{key}" if path else key
        decoded[key] = _decode(coded_item, tensors, inner, depth + 1)
    if 2 * len(decoded) != len(items):
        raise SnapshotCorrupt("the snapshot's metadata has a duplicate key", path=path)
    return decoded
