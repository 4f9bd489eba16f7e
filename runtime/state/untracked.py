"""Detect and report module state that a forward changes but no snapshot includes.

    class Gate(nn.Module):
        def forward(self, x):
            self.calls += 1                  # not in the state_dict, but the next output depends on it
            return x * 0.9**self.calls

After a failure, a replacement rank resets such a counter and a surviving rank counts the interrupted step twice.
Holdfast cannot restore it, because only the module knows what it must stay consistent with (a cache and its length, for
example). The user is therefore warned after the first steps, and later recoveries are not reported as exact.

The check finds numeric attributes, tensor attributes modified in place, and `persistent=False` buffers that change in
every one of those steps. It misses lists, dicts and occasional changes, and skips modules with get_extra_state().
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, Final

import torch
from torch import nn

from holdfast.proto.compat.torch_table import TORCH

from .forgotten import ForgottenModules

log = logging.getLogger(__name__)

LOOKS: Final = 4
ZERO_COUNTERS: Final = ("applied_pre_backward_ref_cnt", "ds_grads_remaining")
"""DeepSpeed's ZeRO-3 sets these on modules to decide when to fetch parameters. No result depends on them."""
_IGNORED: Final = frozenset((*vars(nn.Module()), *ZERO_COUNTERS))


class UntrackedState:
    """Tracks the state of one rank's modules that is outside their snapshots."""

    def __init__(self, modules: Mapping[Any, nn.Module]) -> None:
        """`modules` is keyed by layer number or by name."""
        self.names: list[str] = []
        """Attributes known to change, such as "layer 3: calls of gate (Gate)"."""
        self._modules = dict(modules)
        self._forgotten = ForgottenModules()
        self._looks = 0
        self._last: dict[tuple[int, str, str], Any] = {}
        self._moving: set[tuple[int, str, str]] = set()

    def forgotten(self, objects: Iterable[Any]) -> list[str]:
        """After an update, return the modules outside these and `objects` that are newly found to change."""
        changing = self._forgotten.look([*self._modules.values(), *objects])
        found = [name for name in changing if name not in self.names]
        self.names += found
        return found

    def look(self, restores: Callable[[nn.Module, str], bool] = lambda module, name: False) -> None:
        """Check the modules after a step. Does nothing after the first few calls."""
        if self._looks >= LOOKS:
            return
        now = {key: value for layer, module in self._modules.items() for key, value in _remembered(layer, module)}
        changed = {key for key, value in now.items() if key in self._last and _differs(self._last[key], value)}
        changed = {key for key in changed if not restores(self._modules[key[0]].get_submodule(key[1]), key[2])}
        self._moving = changed if self._looks < 2 else self._moving & changed
        self._looks, self._last = self._looks + 1, now
        if self._looks == LOOKS and self._moving:
            self._last = {}
            found = [self._named(*key) for key in sorted(self._moving)]
            self.names = sorted({*self.names, *found})
            log.warning(
                "%s: changed by forward but not snapshotted, so a recovery would not be exact; make it a "
                "persistent buffer, or return it from get_extra_state()",
                "; ".join(found),
            )

    def _named(self, layer: int | str, path: str, name: str) -> str:
        kind = type(self._modules[layer].get_submodule(path)).__name__
        where = f"layer {layer}" if isinstance(layer, int) else layer
        return f"{where}: {name} of {path} ({kind})" if path else f"{where}: {name} ({kind})"


def _remembered(layer: int, module: nn.Module) -> Iterator[tuple[tuple[int, str, str], Any]]:
    for path, part in module.named_modules():
        if type(part).get_extra_state is not nn.Module.get_extra_state:
            continue  # the module declares its own state
        if any(kind.__module__.startswith("torchmetrics.") for kind in type(part).__mro__):
            continue  # metrics only feed logs
        for name, value in vars(part).items():
            if name not in _IGNORED and (type(value) in (int, float) or isinstance(value, torch.Tensor)):
                yield (layer, path, name), _version(value)
        for name in part._non_persistent_buffers_set:
            buffer = part._buffers.get(name)
            if isinstance(version := _version(buffer), tuple) and buffer is not None:
                if not TORCH.at_least("2.12"):  # DDP's broadcast of the buffers counts as a write there.
                    version = (id(buffer), 0)
                with contextlib.suppress(RuntimeError):  # torch cannot sum float8, quantized or meta tensors
                    version += (buffer.shape, repr(buffer.detach().sum().item()))
            yield (layer, path, name), version


def _version(value: Any) -> Any:
    """Return a number unchanged, and a tensor as its identity and its count of in-place writes."""
    return (id(value), value._version) if isinstance(value, torch.Tensor) and not value.is_inference() else value


def _differs(before: Any, now: Any) -> bool:
    """Whether a value changed. A replaced tensor is taken for an output or cache, unless it is a same-shape buffer."""
    if isinstance(before, tuple) and isinstance(now, tuple):
        return bool(before[0] == now[0] and before[1] != now[1]) or (before[2:3] == now[2:3] and before[3:] != now[3:])
    return type(before) is type(now) and isinstance(now, (int, float)) and before != now
