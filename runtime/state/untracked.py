"""What a forward changes that no snapshot keeps: found by looking, and told.

    class Gate(nn.Module):
        def forward(self, x):
            self.calls += 1                  # in no state_dict, and the next output depends on it
            return x * 0.9**self.calls

After a failure a replacement begins such a number anew, and a survivor counts the broken step twice. It cannot be
restored from here: what it belongs to (a cache's length and the cache) only the module knows. So the script's owner is
told after the first steps, and no later recovery is called exact. Found are numbers among a module's attributes, and
tensors that it changes in place, and `persistent=False` buffers, if every one of those steps changes them. Not found
are lists, dictionaries, and what changes now and then. Not here: what modules tell by themselves (get_extra_state).
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Iterator, Mapping
from typing import Any, Final

import torch
from torch import nn

log = logging.getLogger(__name__)

LOOKS: Final = 4
_EVERY_MODULE_HAS: Final = frozenset(vars(nn.Module()))


class Outside:
    """Of one rank's modules."""

    def __init__(self, modules: Mapping[Any, nn.Module]) -> None:
        """`modules`: by the numbers of layers, or by name."""
        self.names: list[str] = []
        """What is known to change, as "layer 3: calls of its gate (Gate)"."""
        self._modules = dict(modules)
        self._looks = 0
        self._last: dict[tuple[int, str, str], Any] = {}
        self._moving: set[tuple[int, str, str]] = set()

    def look(self) -> None:
        """After a step. Costs nothing once it has seen enough."""
        if self._looks >= LOOKS:
            return
        now = {key: value for unit, module in self._modules.items() for key, value in _remembered(unit, module)}
        changed = {key for key, value in now.items() if key in self._last and _differs(self._last[key], value)}
        self._moving = changed if self._looks < 2 else self._moving & changed
        self._looks, self._last = self._looks + 1, now
        if self._looks == LOOKS and self._moving:
            self._last = {}
            found = [self._named(*key) for key in sorted(self._moving)]
            self.names = sorted({*self.names, *found})
            log.warning(
                "%s: changed by forward and kept by no snapshot, so a recovery would not be exact; make it a "
                "persistent buffer, or return it from get_extra_state()",
                "; ".join(found),
            )

    def _named(self, unit: int | str, path: str, name: str) -> str:
        kind = type(self._modules[unit].get_submodule(path)).__name__
        where = f"layer {unit}" if isinstance(unit, int) else unit
        return f"{where}: {name} of {path} ({kind})" if path else f"{where}: {name} ({kind})"


def _remembered(unit: int, module: nn.Module) -> Iterator[tuple[tuple[int, str, str], Any]]:
    for path, part in module.named_modules():
        if type(part).get_extra_state is not nn.Module.get_extra_state:
            continue  # it says itself what it keeps
        if any(kind.__module__.startswith("torchmetrics.") for kind in type(part).__mro__):
            continue  # it counts for a log
        for name, value in vars(part).items():
            if name not in _EVERY_MODULE_HAS and (type(value) in (int, float) or isinstance(value, torch.Tensor)):
                yield (unit, path, name), _version(value)
        for name in part._non_persistent_buffers_set:
            buffer = part._buffers.get(name)
            if isinstance(version := _version(buffer), tuple) and buffer is not None:
                with contextlib.suppress(RuntimeError):  # torch cannot add up all types: float8, quantized, meta
                    version += (buffer.shape, repr(buffer.detach().sum().item()))
            yield (unit, path, name), version


def _version(value: Any) -> Any:
    """Numbers are themselves; tensors are which one it is, and how often it was changed in place."""
    return (id(value), value._version) if isinstance(value, torch.Tensor) and not value.is_inference() else value


def _differs(before: Any, now: Any) -> bool:
    """Another tensor in its place is for others to see, or a cache; unless it is a buffer of the same shape."""
    if isinstance(before, tuple) and isinstance(now, tuple):
        return bool(before[0] == now[0] and before[1] != now[1]) or (before[2:3] == now[2:3] and before[3:] != now[3:])
    return type(before) is type(now) and isinstance(now, (int, float)) and before != now
