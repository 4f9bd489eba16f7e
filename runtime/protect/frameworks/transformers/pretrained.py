"""Keeps transformers' from_pretrained() from reading the weights that a restarted process will restore.

Without ZeRO-3, the file is only mapped (restart/deferred_load.py), so any use of a weight still gets its value. With
ZeRO-3, all ranks load it together, so they leave it out only with a permission (skip_permission.py).
"""

import functools
import gc
import itertools
import os
from collections.abc import Callable, Iterator
from types import ModuleType
from typing import Any, Final
from weakref import WeakKeyDictionary

from torch import nn

from holdfast.proto import env

from ....base.compat.import_hooks import after_import
from ....base.repeat import setup
from ....base.state.dtensor import stored
from ....base.state.inspection import declared
from ...restart import deferred_load
from ...snapshot.sequence import repeats_script
from ...state.value_guard import ValueGuard
from .skip_permission import SkipPermission, is_switched_off
from .table import TRANSFORMERS

_SOURCES: Final = "models whose weights are restored"
_ONE_THREAD: Final = "HF_DEACTIVATE_ASYNC_LOAD"
_partitioned: Final = WeakKeyDictionary[nn.Module, tuple[SkipPermission, ValueGuard]]()


@functools.cache
def watch_loading() -> None:
    """Wrap the loading of models, now or when the script imports transformers."""
    if is_switched_off():
        return
    if env.AGENT in os.environ:
        after_import({"transformers.modeling_utils": _wrap_partitioned_load})
    if repeats_script() and (sources := setup.recalled(_SOURCES)):
        after_import({"transformers.modeling_utils": functools.partial(_wrap_from_pretrained, sources)})


def can_skip() -> bool:
    """Whether transformers loads a model in one pass. Earlier releases load each file into ZeRO-3 separately."""
    return TRANSFORMERS.at_least("5.3")


def defer_later(model: nn.Module) -> None:
    """Have this rank's later processes defer the loading of the pretrained models in `model`."""
    names = {str(declared(part, "name_or_path", "")) for part in model.modules()}
    setup.remember(_SOURCES, sorted(names - {""}))


def _wrap_from_pretrained(sources: list[str], module: ModuleType) -> None:
    original = module.PreTrainedModel.from_pretrained.__func__

    @functools.wraps(original)
    def from_pretrained(kind: type, pretrained_model_name_or_path: Any, *given: Any, **named: Any) -> Any:
        make = functools.partial(original, kind, pretrained_model_name_or_path, *given, **named)
        is_plain = named.get("quantization_config") is None and named.get("state_dict") is None
        if str(pretrained_model_name_or_path) not in sources or not is_plain or setup.has_joined():
            return make()
        before = os.environ.get(_ONE_THREAD)
        os.environ[_ONE_THREAD] = "1"
        try:
            return deferred_load.load(make)
        finally:
            del os.environ[_ONE_THREAD]
            os.environ.update({} if before is None else {_ONE_THREAD: before})

    module.PreTrainedModel.from_pretrained = classmethod(from_pretrained)


def _wrap_partitioned_load(module: ModuleType) -> None:
    if can_skip() and (load := vars(module).get("_load_state_dict_into_zero3_model")) is not None:
        vars(module)["_load_state_dict_into_zero3_model"] = functools.partial(
            _load_partitioned, load, itertools.count()
        )


def _load_partitioned(load: Callable[..., Any], numbers: Iterator[int], model: Any, *given: Any, **named: Any) -> Any:
    """Load the weights unless they may be skipped, and watch for their use. Returns errors and missing keys."""
    is_partitioned = all(stored(parameter) is not parameter for parameter in model.parameters())
    if setup.has_joined() or not is_partitioned:
        return load(model, *given, **named)
    permission = SkipPermission(f"partitioned load {next(numbers)} of {model.name_or_path}")
    tied = set(model.all_tied_weights_keys)
    with permission.loading():
        result: Any = ([], tied) if permission.skips else load(model, *given, **named)
    for name, parameter in model.named_parameters() if permission.skips else ():
        vars(parameter)["_is_hf_initialized"] = name not in tied
    has_buffers = not model.state_dict().keys().isdisjoint(name for name, _ in model.named_buffers())
    if has_buffers or result != ([], tied):  # Skipping would not give the same result.
        permission.on_use()
        return result

    def on_use() -> None:
        guard.release()
        permission.on_use()

    guard = ValueGuard(on_use, sees_constructors=False)
    for parameter in model.parameters():
        guard.add(stored(parameter))
    _partitioned[model] = permission, guard
    return result


def permission_of(model: nn.Module) -> SkipPermission | None:
    """The permission of the only partitioned load in `model`, or None."""
    found = [_partitioned[part][0] for part in model.modules() if part in _partitioned]
    return found[0] if len(found) == 1 else None


def stop_guarding(model: nn.Module, permission: SkipPermission | None) -> None:
    """Let DeepSpeed take the model's weights that have this permission. All others count as used, if they exist."""
    restored = {id(stored(parameter)) for parameter in model.parameters()}
    if _partitioned:
        gc.collect()  # A parameter that tying has replaced refers to itself.
    while _partitioned:
        other, guard = _partitioned.popitem()[1]
        leaves_some = any(id(tensor) not in restored for tensor in guard.tensors())
        if guard.is_active:
            guard.release()
        if other is not permission or leaves_some:
            other.on_use()
