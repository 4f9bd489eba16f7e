"""Canonical JSON, in which equal values have equal bytes, and a parser with limits for untrusted input.

    {"b":1,"a":[0.1]}  ──▶  {"a":[0.1],"b":1}        sorted keys, no spaces, UTF-8, one trailing newline

Floats are written in the shortest form that parses to the same bits. JSON has no infinities or NaN, so they are written
as {"$float":"inf"}, "-inf" and "nan". Invariants:

* canonical(parse_canonical(data)) == data, or parse_canonical raises (duplicate keys, non-canonical numbers);
* parse() raises CorruptError for malicious input within the limits, and never recurses beyond DEPTH_MAX.
"""

import json
import math
from collections import Counter
from typing import Any, Final

from holdfast.proto.inputs import limits
from holdfast.proto.inputs.text import decode, too_deep

from .errors import CorruptError, UsageError

DEPTH_MAX: Final = limits.NESTING
_FLOATS: Final = {"inf": math.inf, "-inf": -math.inf, "nan": math.nan}


def canonical(value: Any) -> bytes:
    """Encode `value` as canonical JSON. Raises UsageError if it is not a JSON value."""
    try:
        text = json.dumps(_plain(value, 0), sort_keys=True, separators=(",", ":"), ensure_ascii=False, allow_nan=False)
        return text.encode() + b"\n"
    except (TypeError, ValueError) as error:
        raise UsageError("the value cannot be stored as JSON", reason=str(error)) from error


def _plain(value: Any, depth: int) -> Any:
    if depth > DEPTH_MAX:
        raise UsageError("the value is nested too deeply", depth=depth)
    if isinstance(value, float) and not math.isfinite(value):
        return {"$float": "nan" if math.isnan(value) else "inf" if value > 0 else "-inf"}
    if isinstance(value, dict):
        for key in value:
            if not isinstance(key, str):
                raise UsageError("a JSON key must be a string", key=repr(key))
        if value.keys() == {"$float"}:
            raise UsageError("the key is reserved by the checkpoint format", key="$float")
        return {key: _plain(item, depth + 1) for key, item in value.items()}
    if isinstance(value, (list, tuple)):
        return [_plain(item, depth + 1) for item in value]
    return value


def parse(data: bytes, label: str) -> Any:
    """Parse JSON and reject duplicate keys. `label` names the data in errors."""
    try:
        value = json.loads(data.decode(), object_pairs_hook=lambda pairs: _object(pairs, label))
    except (ValueError, RecursionError) as error:
        raise CorruptError("not JSON", file=label, reason=str(error)[:200]) from error
    if too_deep(value):
        raise CorruptError("the JSON is nested too deeply", file=label)
    return value


def parse_saved(data: bytes, label: str) -> Any:
    """Like parse(), for a file that a user may have edited and saved with a byte order mark, such as config.json."""
    try:
        return parse(decode(data).encode(), label)
    except limits.InputError as error:
        raise CorruptError("not JSON", file=label, reason=str(error)) from error


def parse_canonical(data: bytes, label: str) -> Any:
    """Parse canonical JSON. Raises CorruptError for any other bytes."""
    value = parse(data, label)
    try:
        same = canonical(value) == data
    except UsageError as error:
        raise CorruptError("not canonical JSON", file=label, reason=error.message) from error
    if not same:
        raise CorruptError("not canonical JSON", file=label)
    return value


def _object(pairs: list[tuple[str, Any]], label: str) -> Any:
    found = dict(pairs)
    if len(found) != len(pairs):
        raise CorruptError("duplicate JSON key", file=label, key=Counter(key for key, _ in pairs).most_common(1)[0][0])
    if len(found) == 1 and isinstance(found.get("$float"), str):
        number = _FLOATS.get(found["$float"])
        if number is None:
            raise CorruptError("unknown $float value", file=label, value=found["$float"])
        return number
    return found
