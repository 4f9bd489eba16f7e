"""What a script has saved beside its model, under the script's own keys: counters, optimizers and other state dicts.

A key is a path such as "optimizers.0". A tensor appears as {"$tensor": NAME}.
"""

from collections.abc import Iterator
from typing import Any, Final

from ..scheduler_state import position_of
from ..universal.accounting import is_data_object
from ..universal.dtype_conversion import NUMPY, convert
from ..universal.model import Checkpoint, TensorState
from ..universal.read import Reader
from .pickles.inert import Ordered
from .torch_files.objects import from_json
from .torch_files.optimizer import is_optimizer_state
from .torch_files.state_dict import join, nested

_DEPTH_MAX: Final = 4


def key_of(checkpoint: Checkpoint, part: str) -> str:
    """Return the key under which a torch.save file had its "model", "optimizer" or "scheduler", or ""."""
    keys = checkpoint.topic("source").get("keys")
    return str(keys.get(part, "")) if isinstance(keys, dict) else ""


def saved_dictionaries(checkpoint: Checkpoint) -> dict[str, dict[Any, Any]]:
    """Return each dictionary by its key, outermost first, without those inside an optimizer or scheduler."""
    values = from_json(checkpoint.topic("client"))
    source = checkpoint.topic("source")
    model = key_of(checkpoint, "model")
    if source.get("framework") == "torch" and (source.get("nesting") or not model):  # These were read as weights.
        names = [name for name, state in checkpoint.states if state in ("weight", "buffer")]
        references = Ordered({name: {"$tensor": name} for name in (*names, *checkpoint.aliases)})
        tensors = nested(references, source.get("nesting"))
        join(values, {model: tensors} if model else tensors)
    if (scheduler := checkpoint.metadata.get("scheduler")) is not None:
        values = {key_of(checkpoint, "scheduler") or "scheduler": from_json(scheduler), **values}
    found: dict[str, dict[Any, Any]] = {}
    level = [("", values)]
    for _ in range(_DEPTH_MAX):
        found |= {key: value for key, value in level if isinstance(value, dict)}
        level = [pair for key, value in level for pair in _containers_in(key, value)]
    return found


def _containers_in(key: str, value: Any) -> Iterator[tuple[str, Any]]:
    if key and (is_optimizer_state(value) or position_of(value) is not None):
        return
    for name, item in value.items() if isinstance(value, dict) else enumerate(value):
        if isinstance(item, (list, tuple)) or (isinstance(item, dict) and not {"$tensor", "$object"} & item.keys()):
            yield f"{key}.{name}".removeprefix("."), item


def tensor_in(checkpoint: Checkpoint, value: Any) -> TensorState | None:
    """Return the tensor that a value refers to, if it does."""
    if not isinstance(value, dict) or not isinstance(name := value.get("$tensor"), str):
        return None
    keys = ((checkpoint.aliases.get(name, name), state) for state in ("opaque", "weight", "buffer"))
    return next((checkpoint.states[key] for key in keys if key in checkpoint.states), None)


def number_in(checkpoint: Checkpoint, value: Any) -> float | None:
    """Return a number of Python or numpy, or the one in a tensor. Returns None for any other value."""
    if not isinstance(value, dict):
        return value if type(value) in (int, float) else None
    if (tensor := tensor_in(checkpoint, value)) and tensor.elements == 1 and tensor.dtype in NUMPY:
        with Reader(checkpoint) as reader:
            return float(convert(reader.read(*tensor.key), tensor.dtype, "F64").item())
    match value.get("args") if str(value.get("$object")).endswith("multiarray.scalar") else None:
        case [{"$object": "numpy.dtype", "args": [str(code), *_]} as dtype, bytes(data)] if is_data_object(dtype):
            import numpy as np

            if code in ("i4", "i8", "f4", "f8") and len(data) == int(code[1]):
                number: float = np.frombuffer(data, code).item()
                return number
    return None
