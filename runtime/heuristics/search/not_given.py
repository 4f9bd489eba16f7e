"""Finds the optimizers, schedulers and loss scalers that a script has not passed to protect().

They need not be in a variable, and may not change until an epoch ends, so they are reported without a change. The
exception is an optimizer that has already trained other weights, as in a search for the learning rate on a copy of the
model. It and its schedulers are reported once those weights change again.
"""

import gc
import weakref
from dataclasses import dataclass

from torch.amp import GradScaler
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from ...base.objects.parts import optimized_by
from ...base.state.inspection import attributes_of, is_of, living
from .coverage import Coverage
from .places import Inventory, root


@dataclass(frozen=True, slots=True)
class _Idle:
    name: str
    optimizer: weakref.ref[object]
    digest: str


class NotGiven:
    """The findings of one process."""

    def __init__(self) -> None:
        self._idle: list[_Idle] = []

    def search_heap(self, inventory: Inventory) -> list[str]:
        """The names of the classes of those objects. This is slow."""
        gc.collect()  # Schedulers and optimizers form reference cycles, so discarded ones may still be alive.
        names = []
        for thing in (*living(Optimizer), *living(LRScheduler), *living(GradScaler)):
            is_restored = inventory.coverage.has(thing) or id(thing) in inventory.protection.followed
            if is_restored or (is_of(thing, GradScaler) and not thing.is_enabled()):
                continue
            optimizer = attributes_of(thing).get("optimizer", thing)
            if _has_trained_others(optimizer, inventory.coverage):
                self._idle.append(_Idle(type(thing).__name__, weakref.ref(optimizer), _digest(optimizer, inventory)))
            else:
                names.append(type(thing).__name__)
        return sorted(names)

    def active_again(self, inventory: Inventory) -> list[str]:
        """The names that search_heap() has left out, and whose weights have changed since."""
        alive = [idle for idle in self._idle if idle.optimizer() is not None]
        active = [idle for idle in alive if _digest(idle.optimizer(), inventory) != idle.digest]
        self._idle = [idle for idle in alive if idle not in active]
        return sorted(idle.name for idle in active)


def _has_trained_others(optimizer: object, coverage: Coverage) -> bool:
    held = attributes_of(optimizer)
    return bool(held.get("state") or held.get("_opt_called")) and not coverage.is_trained_by(optimizer)


def _digest(optimizer: object, inventory: Inventory) -> str:
    return inventory.digest(root(f"heap:{id(optimizer)}", optimized_by(optimizer)))
