"""From the JSON of a checkpoint's metadata back to the objects that a framework expects in its files.

    {"$object": "collections.Counter", "args": [{"$key:30": 1}]}  ──▶  Construct(Global(...), ({30: 1},))

The other direction of read.plain() and Builder.split_client(). Metadata may come from a stranger's file, so
only names of a short list are ever written into a pickle: a reader that trusts our output must not be led
anywhere else. Invariant: an object that is not on the list stays what it is in the metadata: a dictionary of text.
"""

from __future__ import annotations

import ast
from collections.abc import Collection
from functools import partial
from typing import Any, Final

from ...universal.accounting import is_data_object, topics_of
from ...universal.model import TensorState
from ...universal.read import Reader
from ..building import TOPICS
from ..pickles.inert import Global
from ..pickles.pickling import Construct
from ..source import stream
from .write import Tensor

WRITABLE: Final = frozenset(
    [
        "collections.Counter",
        "deepspeed.runtime.fp16.loss_scaler.LossScaler",
        "deepspeed.runtime.fp16.loss_scaler.DynamicLossScaler",
    ]
)
_BY_NEW: Final = ("Namespace", "AttributeDict")
"""Data classes that Python pickles by __new__; it calls the others."""


def beside(reader: Reader, taken: Collection[str] = ()) -> dict[str, Any]:
    """The job's own values, as they lie beside model and optimizer in a framework's file.

    Those whose names the format has for itself (`taken`) go together under one more.
    """
    checkpoint = reader.checkpoint
    client = unplain(checkpoint.metadata.get("client") or {}, reader)
    topics = topics_of(checkpoint)
    under = {key: value for key, value in client.items() if key in taken or (topics and key == TOPICS)}
    found = {key: value for key, value in client.items() if key not in under}
    return {**found, **({unused("client", found): under} if under else {}), **({TOPICS: topics} if topics else {})}


def unused(name: str, taken: Collection[Any]) -> str:
    """`name`, or one like it that is not taken."""
    while name in taken:
        name += "_"
    return name


def unplain(value: Any, reader: Reader | None = None, *, data_objects: bool = False) -> Any:
    """The value with its objects; tensors are taken from `reader`.

    `data_objects` also restores what account.is_data_object() accepts, for a file that goes back to its framework.
    """
    inner = partial(unplain, reader=reader, data_objects=data_objects)
    if isinstance(value, list):
        return [inner(item) for item in value]
    if not isinstance(value, dict):
        return value
    if value.keys() == {"$bytes"} and isinstance(value["$bytes"], str):
        return bytes.fromhex(value["$bytes"])
    if value.keys() == {"$tuple"} and isinstance(value["$tuple"], list):
        return tuple(inner(item) for item in value["$tuple"])
    if value.keys() == {"$tensor"} and isinstance(value["$tensor"], str) and reader is not None:
        return tensor_of(reader, reader.checkpoint.tensor(value["$tensor"], "opaque"))
    if value.get("$object") in WRITABLE:
        args, state = tuple(inner(item) for item in value.get("args") or ()), inner(value.get("state"))
        # A Counter is made by a call; objects with a state by __new__, as Python pickles them.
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


def _key(key: str) -> Any:
    if not key.startswith("$key:"):
        return key
    try:
        return ast.literal_eval(key.removeprefix("$key:"))
    except (ValueError, SyntaxError, RecursionError, MemoryError):  # an object, or no number that Python can spell
        return key


def tensor_of(reader: Reader, tensor: TensorState, dtype: str = "") -> Tensor:
    """A tensor of a checkpoint, whole, to be written into a torch file; as `dtype`, if one is given."""
    fill = partial(stream, reader, tensor.name, tensor.state, dtype=dtype or tensor.dtype)
    return Tensor(dtype or tensor.dtype, tensor.shape, fill)
