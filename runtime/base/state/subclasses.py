"""Tensor subclasses that hold other tensors, taken apart and rebuilt through torch's flattening protocol.

    a float8 weight     one inner tensor of the same shape and type    stored as an ordinary weight
    a quantized weight  several inner tensors                          stored as "0.weight.qdata", "0.weight.scale"
    8-bit moments       the same, created by the first update          also need an outline, to be built again

Invariant: an outline names a class, but only one that the script has already imported is ever instantiated.
"""

import sys
from collections.abc import Callable, Mapping
from functools import reduce
from typing import Any, Final, TypeGuard

import torch

from holdfast.proto.errors import ConfigError

from .dtensor import is_sharded, local_of, shard_of

CLASS: Final = "tensor subclass"
"""The key by which an outline is recognized."""
_SHARD: Final = ".shard-"
_DTYPES: Final = {str(value): value for value in vars(torch).values() if type(value) is torch.dtype}
_PLAIN: Final = (torch.Tensor, torch.nn.Parameter)


def is_wrapper(value: object) -> TypeGuard[Any]:
    """Whether it is a subclass that holds other tensors, apart from DTensor."""
    if type(value) in _PLAIN or not isinstance(value, torch.Tensor):
        return False
    return hasattr(value, "__tensor_flatten__") and not is_sharded(value)


def paths_of(wrapper: Any) -> list[str]:
    """Return the dotted attribute paths of a wrapper's plain tensors."""
    paths = []
    for name in wrapper.__tensor_flatten__()[0]:
        inner = getattr(wrapper, name)
        paths += [f"{name}.{path}" for path in paths_of(inner)] if is_wrapper(inner) else [name]
    return paths


def inner_at(wrapper: Any, path: str) -> torch.Tensor:
    """Return the tensor at one of paths_of()."""
    inner: torch.Tensor = reduce(getattr, path.split("."), wrapper)
    return inner


def plain_like(part: torch.Tensor) -> torch.Tensor:
    """Return a plain tensor with the shape, type and device of `part`, which may be a subclass."""
    if not is_wrapper(part):
        return part.detach()
    return torch.empty((), dtype=part.dtype, device=part.device).expand(part.shape)


# ---- weights, which the script's setup creates ----------------------------------------------------------


def stored_paths(weight: torch.Tensor) -> dict[str, str]:
    """Map the suffixes under which a weight's inner tensors are stored to their paths. Empty for a plain weight.

    As in state_dict(), the value of a weight is what detach() keeps of it.
    """
    local = local_of(weight)
    if not is_wrapper(local):
        return {}
    paths = paths_of(local.detach())
    first = inner_at(local, paths[0])
    if len(paths) == 1 and (first.shape, first.dtype) == (local.shape, local.dtype):
        return {"": paths[0]}
    return {f".{path}": path for path in paths}


def parts_of(weight: torch.Tensor) -> dict[str, torch.Tensor]:
    """Return the plain tensors with this rank's elements of a weight, by the suffix of their names."""
    local = local_of(weight)
    return {suffix: inner_at(local, path) for suffix, path in stored_paths(weight).items()} or {"": local}


def drop_derived(weight: torch.Tensor) -> None:
    """Reset the inner tensors that detach() omits, such as a scale that was computed from the previous values."""
    local = local_of(weight)
    if is_wrapper(local):
        detached = local.detach()
        for name in {*local.__tensor_flatten__()[0]} - {*detached.__tensor_flatten__()[0]}:
            setattr(local, name, getattr(detached, name, None))


# ---- optimizer state, which a restore must create -------------------------------------------------------


def shard_suffix(tensor: torch.Tensor) -> str:
    """Tell the shards of a DTensor apart. The inner tensors of different shards cannot be joined."""
    shard = shard_of(tensor, "a tensor subclass")
    if shard is None:
        return ""
    starts = [ranges[0][0] for ranges in shard.selection if ranges] if shard.selection else [shard.start]
    return _SHARD + "x".join(map(str, starts))


def is_of_other_shard(state: str, parameter: torch.Tensor) -> bool:
    """Whether an optimizer state's name is that of an inner tensor that another rank has."""
    return _SHARD in state and is_sharded(parameter) and not state.endswith(shard_suffix(parameter))


def outline_of(wrapper: Any, where: str) -> dict[str, Any]:
    """Describe all of a wrapper except the values of its tensors. Raises ConfigError."""
    names, context = wrapper.__tensor_flatten__()
    kind = type(wrapper)
    inner = {name: getattr(wrapper, name) for name in names}
    return {
        CLASS: [kind.__module__, kind.__qualname__],
        "context": _encoded(context, f"{where}, a {kind.__name__}"),
        "shape": list(wrapper.shape),
        "stride": list(wrapper.stride()),
        "inner": {name: outline_of(part, where) if is_wrapper(part) else None for name, part in inner.items()},
    }


def is_outline(value: object) -> TypeGuard[dict[str, Any]]:
    """Whether a value of an optimizer's state is a result of outline_of()."""
    return isinstance(value, dict) and CLASS in value


def rebuilt(outline: Mapping[str, Any], tensor_at: Callable[[str], torch.Tensor], prefix: str = "") -> torch.Tensor:
    """Build the wrapper of an outline around the tensors at its paths. Raises ConfigError."""
    module, name = outline[CLASS]
    kind: Any = reduce(lambda found, part: getattr(found, part, None), name.split("."), sys.modules.get(module))
    if not (isinstance(kind, type) and issubclass(kind, torch.Tensor) and hasattr(kind, "__tensor_unflatten__")):
        raise ConfigError(f"the optimizer state has tensors of class {module}.{name}: import it before training")
    inner = {
        key: tensor_at(prefix + key) if part is None else rebuilt(part, tensor_at, f"{prefix}{key}.")
        for key, part in outline["inner"].items()
    }
    layout = torch.Size(outline["shape"]), tuple(outline["stride"])
    made: torch.Tensor = kind.__tensor_unflatten__(inner, _decoded(outline["context"]), *layout)
    return made


def _encoded(value: Any, where: str) -> Any:
    if value is None or type(value) in (bool, int, float, str):
        return value
    if isinstance(value, torch.dtype):
        return ["dtype", str(value)]
    if type(value) is dict:
        return ["dict", *(_encoded(pair, where) for pair in value.items())]
    if type(value) in (list, tuple, torch.Size):
        return [type(value).__name__, *(_encoded(item, where) for item in value)]
    raise ConfigError(f"cannot snapshot {where}: its __tensor_flatten__() returns a {type(value).__qualname__}")


def _decoded(value: Any) -> Any:
    if not isinstance(value, list):
        return value
    tag, *items = value
    if tag == "dtype":
        return _DTYPES[items[0]]
    kinds: dict[str, Callable[[Any], Any]] = {"dict": dict, "list": list, "tuple": tuple, "Size": torch.Size}
    return kinds[tag]([_decoded(item) for item in items])
