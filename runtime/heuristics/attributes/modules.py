"""Restores the public numeric attributes that training has changed in modules, such as a dropout rate.

Floats are restored, and so are all such attributes of torch's own modules. Any other integer or flag may describe a
cache that no longer exists, so it is only compared.
"""

from collections.abc import Collection, Mapping, Sequence

import torch

from ...base.objects.parts import ZERO_COUNTERS
from ...base.state.extra_state import is_derived_flag
from ...protect.state.module_flags import NUMBERS, ModuleAttributes, is_restored, probed


class NumericAttributes(ModuleAttributes):
    """See ModuleAttributes for the methods."""

    def __init__(self, modules: Sequence[torch.nn.Module]) -> None:
        super().__init__(modules)
        self._first = {
            name: (module, key, value)
            for name, (module, key, value) in self._numbers().items()
            if key not in ("training", *ZERO_COUNTERS) and not key.startswith("_") and not is_derived_flag(module, key)
        }
        self._ordered = list(self._first.items())

    def are_as(self, captured: Mapping[str, float], turn: int) -> bool:
        for name, (module, key, first) in self._ordered[probed(len(self._ordered), turn)]:
            now = module.__dict__.get(key)
            if (now is not first or name in captured) and not (
                type(now) in NUMBERS and now == captured.get(name, first)
            ):
                return False
        return True

    def restored(self) -> set[tuple[int, str]]:
        numbers = [(module, key) for module, key, _ in self._first.values() if type(vars(module).get(key)) in NUMBERS]
        return {(id(module), key) for module, key in numbers if is_restored(module, vars(module)[key])}

    def capture(self) -> dict[str, float]:
        changed = {}
        for name, (module, key, first) in self._first.items():
            now = module.__dict__.get(key, first)
            if now is not first and type(now) in NUMBERS and now != first:
                changed[name] = float(now) if isinstance(now, float) else now
        return changed

    def restore(self, kept: Mapping[str, float], left_alone: Collection[tuple[int, str]] = ()) -> list[str]:
        for name in (kept.keys() | self.capture().keys()) & self._first.keys():
            module, key, first = self._first[name]
            if is_restored(module, kept.get(name, first)):
                setattr(module, key, kept.get(name, first))
        now = self.capture()
        names = [name for name, (module, key, _) in self._first.items() if (id(module), key) not in left_alone]
        return [name for name in names if repr(now.get(name)) != repr(kept.get(name))]

    def check(self, kept: Mapping[str, float], differing: Collection[str]) -> None:
        """restore() has set all that it can."""
