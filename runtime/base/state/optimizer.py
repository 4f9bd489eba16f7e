"""Capture and restore an optimizer's state by parameter name.

    optimizer.state[parameter]    tensors: "exp_avg" of "0.weight"   entries() ──▶  ┐
                                  other values                       scalars() ──▶  ├──▶ load(), which also works
    optimizer.param_groups        settings and parameter names       groups()  ──▶  ┘    before the first step

A parameter may have several names (tied weights), and may be a shard: a DTensor, or the range that ZeRO-1 gives the
optimizer. The owner of the state determines which elements an entry covers. A tensor subclass has an entry for each
inner tensor, such as "exp_avg.codes", and its outline among the other values (subclasses.py).
"""

import inspect
from collections.abc import Callable, Mapping, Sequence
from itertools import chain
from operator import is_
from typing import Any, Final
from weakref import WeakKeyDictionary

import torch
from torch import nn

from holdfast.proto.errors import ConfigError

from . import subclasses
from .dtensor import is_sharded, like, local_of
from .owner import MODEL_STATES, Entry, Tensors
from .reserved_memory import empty_like, reserve_like

MakeEntry = Callable[[str, str, torch.Tensor], Entry]
"""Creates an Entry from a parameter's name, an optimizer state key and the tensor."""
MASTER_MARK: Final = "_holdfast_master"
"""An attribute of a framework's master copies, which get their gradients by assignment."""
_EXAMPLES: Final = WeakKeyDictionary[torch.optim.Optimizer, dict[tuple[Any, ...], dict[str, Any]]]()


class OptimizerState:
    """The state of one optimizer."""

    def __init__(
        self, optimizer: torch.optim.Optimizer, trained: Mapping[str, nn.Parameter], make_entry: MakeEntry
    ) -> None:
        """`trained` maps names to the parameters that the optimizer updates."""
        self.optimizer = optimizer
        self.trained = trained
        self._local = local_optimizer(optimizer)
        self._make_entry = make_entry
        self._seen: list[Any] = []
        self._has_wrappers = False
        self._names: dict[int, list[str]] = {}
        for name, parameter in trained.items():
            self._names.setdefault(id(parameter), []).append(name)

    def entries(self, name: str) -> list[Entry]:
        """Return a parameter's state tensors. There are none before the first step."""
        found = []
        for key, value in self._local.state.get(self.trained[name], {}).items():
            if _wraps(value):
                found += self._inner_entries(name, str(key), value)
            elif isinstance(value, torch.Tensor):
                found.append(self._make_entry(name, str(key), value))
        return found

    def _inner_entries(self, name: str, key: str, value: torch.Tensor) -> list[Entry]:
        """Return the entries of a tensor subclass. Raises ConfigError if the owner would divide it into ranges."""
        self._has_wrappers = True
        wrapper = local_of(value)
        shard = subclasses.shard_suffix(value)
        if not shard and self._make_entry(name, key, subclasses.plain_like(wrapper)).whole is not None:
            raise ConfigError(
                f"cannot snapshot {key} of {name}: a {type(wrapper).__name__} cannot be divided among ranks. "
                "Use another optimizer, or train without ZeRO and tensor parallelism"
            )
        make_entry: MakeEntry = Entry if shard else self._make_entry
        paths = subclasses.paths_of(wrapper)
        return [make_entry(name, f"{key}.{path}{shard}", subclasses.inner_at(wrapper, path)) for path in paths]

    def elsewhere(self) -> set[str]:
        """Return the names of the parameters whose state a ZeroRedundancyOptimizer keeps on other ranks."""
        if self._local is self.optimizer:
            return set()
        here = {id(parameter) for group in self._local.param_groups for parameter in group["params"]}
        return {name for name, parameter in self.trained.items() if id(parameter) not in here}

    def _of_parameters(self) -> list[tuple[torch.Tensor, Any]]:
        """Some optimizers also keep values under keys that are not parameters."""
        return [(key, kept) for key, kept in self._local.state.items() if isinstance(key, torch.Tensor)]

    def unchanged(self, *, update: bool = True) -> bool:
        """Whether entries() has the same tensors as at the previous call with `update`."""
        before, now = self._seen, list(chain.from_iterable(kept.values() for _, kept in self._of_parameters()))
        if self._has_wrappers:  # An update may replace an inner tensor.
            wrappers = [local_of(value) for value in now if _wraps(value)]
            now += [subclasses.inner_at(wrapper, path) for wrapper in wrappers for path in subclasses.paths_of(wrapper)]
        self._seen = now if update else before
        return _same(now, before) or _same(
            *([v for v in seen if isinstance(v, torch.Tensor)] for seen in (now, before))
        )

    def future_entries(self, *, at_most: bool = False) -> list[Entry]:
        """Predict the state after the first step, as example tensors. Empty if it cannot be predicted.

        One of torch's own optimizers is tried on a miniature of each parameter shape, with zero gradients. Any other
        class may retain its constructor arguments, so it is never given tensors other than the user's. With `at_most`
        it is assumed to keep two tensors per parameter, as Adam does.
        """
        ours, elsewhere = is_torchs(self._local), self.elsewhere()
        if not ours and not at_most:
            return []
        found = []
        for name, parameter in self.trained.items():
            if is_frozen(parameter) or name in elsewhere:
                continue
            part = subclasses.plain_like(local_of(parameter))
            examples = _examples(self._local, part) if ours else dict.fromkeys(("first", "second"), part)
            found += [self._make_entry(name, state, tensor) for state, tensor in examples.items()]
        return found

    def groups(self) -> list[dict[str, Any]]:
        """Return the settings of the parameter groups, with the names of their parameters."""
        return [
            {**self.settings(number), "names": [name for p in group["params"] for name in self._names[id(p)]]}
            for number, group in enumerate(self.optimizer.param_groups)
        ]

    def settings(self, number: int) -> dict[str, Any]:
        """Return the settings of one parameter group."""
        return {key: value for key, value in self.optimizer.param_groups[number].items() if _is_setting(key, value)}

    def stacked(self) -> str:
        """Return the key of a tensor that one parameter stores for its entire group, or "" if there is none."""
        for group in self.optimizer.param_groups:
            kept = [(p, state) for p in group["params"] if (state := self.optimizer.state.get(p))]
            if len(kept) == 1 < len(group["params"]):
                shape = (len(group["params"]), *kept[0][0].shape)
                if keys := [key for key, value in kept[0][1].items() if getattr(value, "shape", None) == shape]:
                    return str(keys[0])
        return ""

    def scalars(self) -> dict[str, dict[str, Any]]:
        """Map parameter names to their non-tensor state. Parameters without any are omitted."""
        found: dict[str, dict[str, Any]] = {}
        for parameter, kept in self._of_parameters():
            for key, value in kept.items():
                if type(value) is torch.Tensor or (isinstance(value, torch.Tensor) and not _wraps(value)):
                    continue
                for name in self._names.get(id(parameter), ()):
                    stored = subclasses.outline_of(local_of(value), f"{key} of {name}") if _wraps(value) else value
                    found.setdefault(name, {})[key] = stored
        return found

    def load(
        self, tensors: Tensors, scalars: Mapping[str, Mapping[str, Any]], groups: Sequence[Mapping[str, Any]]
    ) -> None:
        """Restore the results of entries(), scalars() and groups(). Tensors are copied, in place if possible."""
        self.load_groups(groups)
        self.load_moments(tensors, scalars)

    def load_groups(self, groups: Sequence[Mapping[str, Any]]) -> None:
        """Restore the result of groups(). A tensor on an accelerator is filled in place, as a graph may read it."""
        filled: dict[int, Any] = {}  # Groups can share one tensor now, although they had different ones then.
        for group, saved in zip(self.optimizer.param_groups, groups, strict=False):
            for key, value in saved.items():
                if _can_fill(there := group.get(key), value) and filled.setdefault(id(there), value) is value:
                    group[key].detach().copy_(value)
                elif key != "names":
                    group[key] = value

    def load_moments(self, tensors: Tensors, scalars: Mapping[str, Mapping[str, Any]], *, keep: bool = False) -> None:
        """Restore entries() and scalars(). With `keep`, the tensors are adopted and copied only if necessary."""
        keys: dict[str, list[str]] = {}
        for name, state in tensors:
            if state not in MODEL_STATES:
                keys.setdefault(name, []).append(state)
        for group in self._local.param_groups:
            step_apart = not (group.get("fused") or group.get("capturable"))
            for parameter in group["params"]:
                name = self._names[id(parameter)][0]
                old = self._local.state.get(parameter, {})
                kept: dict[str, Any] = dict(scalars.get(name, {}))
                outlined = [key for key, value in kept.items() if subclasses.is_outline(value)]
                for key in outlined:
                    outline = kept.pop(key)
                    inner = (tensors[name, state] for state in keys.get(name, ()) if state.startswith(f"{key}."))
                    # A rank that does not own the parameter gets no elements of its state.
                    if is_sharded(parameter) or any(tensor.numel() for tensor in inner):
                        kept[key] = _wrapper_of(outline, tensors, name, key, parameter)
                for key in [key for key in keys.get(name, ()) if key.partition(".")[0] not in outlined]:
                    tensor = tensors[name, key]  # just before the copy: the lookup may pull it into the cache
                    # torch's optimizers keep `step` on the CPU, unless a kernel reads it.
                    device = torch.device("cpu") if key == "step" and step_apart else parameter.device
                    fits = tensor.stride() == parameter.stride() if tensor.shape == parameter.shape else True
                    as_it_is = keep and fits and key not in old and tensor.device == device
                    kept[key] = tensor if as_it_is else _placed(tensor, old.get(key), parameter, device)
                if kept:
                    self._local.state[parameter] = kept
                else:
                    self._local.state.pop(parameter, None)


def is_frozen(parameter: torch.Tensor) -> bool:
    """Whether it gets no gradients."""
    return not parameter.requires_grad and not hasattr(parameter, MASTER_MARK)


def is_partitioned(optimizer: Any) -> bool:
    """Whether it is a ZeroRedundancyOptimizer. The class is recognized by name, because its import takes seconds."""
    return any(kind.__name__ == "ZeroRedundancyOptimizer" for kind in type(optimizer).__mro__)


def local_optimizer(optimizer: torch.optim.Optimizer) -> torch.optim.Optimizer:
    """Return the optimizer that has this rank's state.

    A ZeroRedundancyOptimizer has all parameters and their settings, which it copies at each step to an inner optimizer
    for this rank's partition.
    """
    return getattr(optimizer, "optim", optimizer) if is_partitioned(optimizer) else optimizer


def is_torchs(optimizer: torch.optim.Optimizer) -> bool:
    """Whether it is one of torch's own optimizers, whose state depends only on parameters and gradients."""
    return type(optimizer).__module__.startswith("torch.optim.")


def reserve_state(optimizer: torch.optim.Optimizer) -> None:
    """Touch the host memory into which the per-element state of one of torch's own optimizers will be restored."""
    for group in optimizer.param_groups if is_torchs(optimizer) else ():
        for parameter in [parameter for parameter in group["params"] if parameter.requires_grad]:
            part = subclasses.plain_like(local_of(parameter))
            examples = _examples(optimizer, part) if part.device.type == "cpu" else {}
            for example in [one for one in examples.values() if one.shape == part.shape]:
                reserve_like(part, example.dtype)


def _wraps(value: Any) -> bool:
    """Whether a value of the state is a tensor subclass with inner tensors, or a DTensor of those."""
    if type(value) is torch.Tensor or not isinstance(value, torch.Tensor):
        return False
    return subclasses.is_wrapper(local_of(value))


def _wrapper_of(
    outline: Mapping[str, Any], tensors: Tensors, name: str, key: str, parameter: nn.Parameter
) -> torch.Tensor:
    """Build one state of a parameter from copies of its inner tensors. Raises ConfigError."""
    shard = subclasses.shard_suffix(parameter)

    def tensor_at(path: str) -> torch.Tensor:
        tensor = tensors.get((name, f"{key}.{path}{shard}"))
        if tensor is None or (shard and outline["shape"] != list(local_of(parameter).shape)):
            raise ConfigError(
                f"cannot restore {key} of {name}: a {outline[subclasses.CLASS][1]} cannot be divided in another way. "
                "Resume with the same sharding, or from exported weights"
            )
        return tensor.to(parameter.device, copy=True)

    return like(subclasses.rebuilt(outline, tensor_at), parameter)


def _is_setting(key: str, value: Any) -> bool:
    """Types, devices and functions in a group are configuration that the restarted script passes again."""
    return key not in ("params", "param_names") and not (
        isinstance(value, (torch.dtype, torch.device)) or callable(value)
    )


def _can_fill(there: Any, kept: Any) -> bool:
    if not isinstance(there, torch.Tensor) or not isinstance(kept, torch.Tensor):
        return False
    return there.device.type != "cpu" and (there.shape, there.dtype) == (kept.shape, kept.dtype)


def _same(these: list[Any], those: list[Any]) -> bool:
    return len(these) == len(those) and all(map(is_, these, those))


def _placed(tensor: torch.Tensor, current: Any, parameter: nn.Parameter, device: torch.device) -> torch.Tensor:
    """Copy `tensor` into `current`, or into a new tensor on `device` laid out as the optimizer would create it.

    The per-element state of a shard arrives as a flat range.
    """
    part = local_of(parameter)
    if is_sharded(parameter) and tensor.dim() and tensor.numel() == part.numel():
        tensor = tensor.reshape(part.shape)
    if isinstance(current, torch.Tensor) and local_of(current).shape == tensor.shape:
        local_of(current).copy_(tensor)
        return current
    # Use the parameter's strides (channels_last), because fused kernels pair elements in memory order.
    model = part if part.shape == tensor.shape and not subclasses.is_wrapper(part) else tensor
    made = empty_like(model, tensor.dtype, device)
    made.copy_(tensor)
    return like(made, parameter) if tensor.dim() else made


def _examples(optimizer: torch.optim.Optimizer, part: torch.Tensor) -> dict[str, Any]:
    """Examples, without memory of their own, of what the optimizer keeps for a parameter like `part`.

    The trial runs once for each miniature. Its dims have distinct sizes, so each size in the result names its dim.
    """
    small = tuple(size if size < 2 else 2 + dim for dim, size in enumerate(part.shape))
    sizes = dict(zip(small, part.shape, strict=True))
    known = _EXAMPLES.setdefault(optimizer, {})
    kind = small, part.dtype, part.device
    if kind not in known:
        miniature = torch.zeros(small, dtype=part.dtype, device=part.device)
        known[kind] = _tried(type(optimizer), optimizer.defaults, miniature)
    return {name: one.expand([sizes.get(size, size) for size in shape]) for name, (one, shape) in known[kind].items()}


def _tried(kind: type[torch.optim.Optimizer], defaults: Mapping[str, Any], miniature: torch.Tensor) -> dict[str, Any]:
    """One element and the shape of each state tensor after a step. It does not call the user's global step hooks."""
    copy = nn.Parameter(miniature)
    copy.grad = torch.zeros_like(copy)
    try:
        taken = inspect.signature(kind).parameters
        optimizer: Any = kind([copy], **{name: value for name, value in defaults.items() if name in taken})
        with torch.no_grad():
            inspect.unwrap(kind.step)(optimizer)
    except RuntimeError, ValueError, TypeError, AttributeError:
        return {}
    return {
        str(name): (value.new_empty(()), value.shape)
        for name, value in optimizer.state[copy].items()
        if isinstance(value, torch.Tensor)
    }
