"""Converts a checkpoint's JSON metadata back into the objects that a framework expects in its files.

    {"$object": "collections.Counter", "args": [{"$key:30": 1}]}  ──▶  Construct(Global(...), ({30: 1},))

This is the inverse of read.plain() and Builder.split_client(). The metadata may come from an untrusted file, and a
loader may trust Holdfast's output, so only allowlisted names are ever written into a pickle.

Invariant: an object that is not on the allowlist stays the plain dictionary that it is in the metadata.
"""

import ast
from collections.abc import Collection
from functools import partial
from typing import Any, Final

from ...universal.accounting import PICKLED_AS, is_data_object, topics_of
from ...universal.model import TensorState
from ...universal.read import Reader
from ..builder import FACTORIES, TOPICS, TYPES
from ..pickles.inert import Global, Ordered
from ..pickles.pickling import Construct
from ..streams import stream
from .write import Tensor

WRITABLE: Final = frozenset(
    [
        "collections.Counter",
        "deepspeed.runtime.fp16.loss_scaler.LossScaler",
        "deepspeed.runtime.fp16.loss_scaler.DynamicLossScaler",
    ]
)
_BY_NEW: Final = ("Namespace", "AttributeDict")
"""Data classes that Python pickles with __new__. The others are pickled as calls."""


def client_values(
    reader: Reader, taken: Collection[str] = (), *, data_objects: bool = False, topics: bool = True
) -> dict[str, Any]:
    """Return the job's own values, to be stored next to the model and optimizer in a framework's file.

    Values whose names the format reserves (`taken`) are nested under one extra key. `data_objects` is as in
    from_json(). Without `topics`, Holdfast's metadata is not added, for a target whose own entries imply it.
    """
    checkpoint = reader.checkpoint
    client = from_json(checkpoint.metadata.get("client") or {}, reader, data_objects=data_objects)
    added = topics_of(checkpoint) if topics else {}
    under = {key: value for key, value in client.items() if key in taken or (added and key == TOPICS)}
    found = {key: value for key, value in client.items() if key not in under}
    if under:
        found[unused("client", found)] = under
    if added:
        found[TOPICS] = added
    return found


def unused(name: str, taken: Collection[Any]) -> str:
    """Return `name`, with underscores appended until it is not in `taken`."""
    while name in taken:
        name += "_"
    return name


def from_json(value: Any, reader: Reader | None = None, *, data_objects: bool = False) -> Any:
    """Restore the objects in a JSON value, taking tensors from `reader`. Without it, PICKLED_AS is ignored.

    `data_objects` also restores what accounting.is_data_object() accepts, for a file that goes back to its framework.
    """
    inner = partial(from_json, reader=reader, data_objects=data_objects)
    if isinstance(value, list):
        return [inner(item) for item in value]
    if not isinstance(value, dict):
        return value
    if PICKLED_AS in value:
        bare = inner(value.get("$value", {key: item for key, item in value.items() if key != PICKLED_AS}))
        return bare if reader is None else _typed(bare, value[PICKLED_AS])
    if value.keys() == {"$bytes"} and isinstance(value["$bytes"], str):
        return bytes.fromhex(value["$bytes"])
    if value.keys() == {"$tuple"} and isinstance(value["$tuple"], list):
        return tuple(inner(item) for item in value["$tuple"])
    if value.keys() == {"$tensor"} and isinstance(value["$tensor"], str) and reader is not None:
        return tensor_of(reader, reader.checkpoint.tensor(value["$tensor"], "opaque"))
    if value.get("$object") in WRITABLE:
        args, state = tuple(inner(item) for item in value.get("args") or ()), inner(value.get("state"))
        # Python pickles a Counter as a call, and objects with state through __new__.
        return Construct(Global(*value["$object"].rsplit(".", 1)), args, state, new=state is not None)
    if data_objects and is_data_object(value):
        cls = Global(*str(value.get("$object", value.get("$global"))).rsplit(".", 1))
        if "$object" not in value:
            return cls
        args, state = tuple(inner(value.get("args") or [])), inner(value.get("state"))
        if value.get("items"):  # a subclass of dict
            return Construct(cls, (dict(inner(value["items"])),))
        return Construct(cls, args, state, new=cls.name in _BY_NEW)
    return {_key(key): inner(item) for key, item in value.items()}


def _typed(value: Any, kind: Any) -> Any:
    if isinstance(kind, list) and isinstance(value, dict):
        keys = (_key(str(key)) for key in kind)
        return Ordered({key: value[key] for key in keys if key in value} | value)
    if kind in TYPES.values():
        return Construct(Global(*kind.split(".")), (value,))
    if (factory := str(kind).removeprefix("defaultdict:")) in FACTORIES:
        return Construct(Global("collections", "defaultdict"), (Global("builtins", factory), value))
    return value


def _key(key: str) -> Any:
    if not key.startswith("$key:"):
        return key
    try:
        return ast.literal_eval(key.removeprefix("$key:"))
    # the key was an object, or a number that has no literal
    except ValueError, SyntaxError, RecursionError, MemoryError:
        return key


def tensor_of(reader: Reader, tensor: TensorState, dtype: str = "") -> Tensor:
    """Wrap a checkpoint's complete tensor for writing into a torch file, converted to `dtype` if given."""
    fill = partial(stream, reader, tensor.name, tensor.state, dtype=dtype or tensor.dtype)
    return Tensor(dtype or tensor.dtype, tensor.shape, fill)
