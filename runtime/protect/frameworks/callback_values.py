"""The counters and other plain values of a script's own callbacks, which no state_dict() describes.

Recomputing a step does not reveal that a counter was reset, because it may take effect much later. Flags are left
alone: they mostly record that something was set up, which a new process has to do again.
"""

from __future__ import annotations

import json
from collections import deque
from collections.abc import Iterable, Mapping
from typing import Any, Final

import numpy as np
import torch

from ..state.adapters import Implicit
from ..state.objects import labelled

_FRAMEWORKS: Final = frozenset({"transformers", "trl", "lightning", "pytorch_lightning", "holdfast"})
_BASES: Final = frozenset({"TrainerCallback", "Callback"})


class CallbackValues(Implicit):
    """The numbers and strings that have changed since training began.

    They may describe another attribute, such as a list that has grown or an object that is created late. So a
    callback's values are restored only if its other attributes exist and have the same lengths as in the snapshot.
    """

    def __init__(self, callbacks: Iterable[Any]) -> None:
        self._callbacks = labelled(filter(_is_plain, callbacks))
        self._first = {name: dict(vars(one)) for name, one in self._callbacks.items()}
        self._first_described = {name: _described(one) for name, one in self._callbacks.items()}

    def _changes(self, name: str) -> list[dict[str, Any]]:
        """The values that have changed, and the outlines that have."""
        pairs = zip(_described(self._callbacks[name]), self._first_described[name], strict=True)
        return [{key: one for key, one in now.items() if repr(one) != repr(first.get(key))} for now, first in pairs]

    def state_dict(self) -> dict[str, str]:
        """The changes of each callback that has any."""
        return {name: json.dumps(found) for name in self._callbacks if any(found := self._changes(name))}

    def load_state_dict(self, state: Mapping[str, str]) -> None:
        """Restore the values, and undo other changes to them."""
        self.missing = []
        for name, callback in self._callbacks.items():
            values, outlines = json.loads(state.get(name, "[{}, {}]"))
            now, there = self._changes(name)[0], _described(callback)[1]
            lost = [key for key, outline in outlines.items() if there.get(key) != outline]
            if values and lost:
                self.missing = [*self.missing, f"{', '.join([*values, *lost])} of the callback {name}"]
                continue
            for key in now:
                if key in self._first[name]:
                    vars(callback)[key] = self._first[name][key]
                elif hasattr(type(callback), key):
                    del vars(callback)[key]
            vars(callback).update({key: _decoded(one) for key, one in values.items()})


def _is_plain(callback: Any) -> bool:
    """Whether it is the script's own, extends only the base class, and does not save its state itself."""
    kinds = type(callback).__mro__
    theirs = [kind for kind in kinds if kind.__module__.partition(".")[0] in _FRAMEWORKS]
    saves = any("state_dict" in vars(kind) for kind in kinds if kind not in theirs)
    return not saves and all(kind.__name__ in _BASES for kind in theirs)


def _described(callback: Any) -> tuple[dict[str, Any], dict[str, int]]:
    """Its encoded values, and an outline of its other attributes: the length of a container, otherwise -1."""
    values, outlines = dict[str, Any](), dict[str, int]()
    for key, one in vars(callback).items():
        if one is None or type(one) in (int, float, str):
            values[key] = one
        elif isinstance(one, (np.integer, np.floating)):
            values[key] = [float(one) if isinstance(one, np.floating) else int(one), one.dtype.name, "numpy"]
        elif type(one) is torch.Tensor and not one.dim() and not (one.is_complex() or one.is_meta):
            values[key] = [one.item(), str(one.dtype).removeprefix("torch."), one.device.type]
        elif not isinstance(one, bool):
            outlines[key] = len(one) if isinstance(one, (list, dict, set, deque)) else -1
    return values, outlines


def _decoded(value: Any) -> Any:
    if not isinstance(value, list):
        return value
    number, dtype, place = value
    if place == "numpy":
        return np.dtype(dtype).type(number)
    return torch.tensor(number, dtype=getattr(torch, dtype), device=place)
