"""What no state_dict() holds and the next step depends on: settings of modules, frozen parameters, waiting gradients.

Scripts change these as they go: a backbone thaws in epoch 3, batch norm is fixed for the last one, one of two
optimizers steps with every fourth batch. Not here: the rest of the state (state.py).
"""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Mapping, Sequence
from operator import attrgetter
from typing import Any, Final

import numpy as np
import torch

from ..state.dtensor import like, local_of
from ..state.optimizer import OptimizerState

Tensors = Mapping[str, torch.Tensor]
_NUMBERS: Final = (bool, int, float, np.float64)


class Flags:
    """A boolean attribute of many objects. Only what differs from protect() is kept: the script sets up the rest."""

    def __init__(self, owners: Iterable[Any], attribute: str) -> None:
        self._owners, self._attribute = list(owners), attribute
        self._first = self._now()

    def _now(self) -> list[bool]:
        return list(map(attrgetter(self._attribute), self._owners))

    def capture(self) -> str:
        """A character for each object, "." where it is as it was; empty if all are."""
        if (now := self._now()) == self._first:
            return ""
        return "".join("." if one == first else "01"[one] for one, first in zip(now, self._first, strict=True))

    def restore(self, kept: str) -> None:
        """Undo capture(). What was kept of another number of objects is of another script, and is ignored."""
        kept = kept if len(kept) == len(self._owners) else "." * len(self._owners)
        for owner, first, value in zip(self._owners, self._first, kept, strict=True):
            setattr(owner, self._attribute, first if value == "." else value == "1")


class Attributes:
    """Public numbers of modules that the script has set since protect(): a rate of dropout, a temperature.

    Floats come back, and all that torch's own modules have. Another integer or flag may describe a cache that is gone,
    so it is only compared.
    """

    def __init__(self, modules: Iterable[torch.nn.Module]) -> None:
        self._first = {
            f"{key} of module {number} ({type(module).__name__})": (module, key, value)
            for number, module in enumerate(modules)
            for key, value in vars(module).items()
            if type(value) in _NUMBERS and key != "training" and not key.startswith("_")
        }

    def capture(self) -> dict[str, Any]:
        """Those that are not what they were."""
        return {
            name: float(now) if isinstance(now, float) else now
            for name, (module, key, first) in self._first.items()
            if (now := module.__dict__.get(key)) is not first and type(now) in _NUMBERS and now != first
        }

    def restore(self, kept: Mapping[str, float]) -> list[str]:
        """Undo capture(); returns the names of those that stay different."""
        for name in (kept.keys() | self.capture().keys()) & self._first.keys():
            module, key, first = self._first[name]
            if isinstance(kept.get(name, first), float) or type(module).__module__.startswith("torch.nn."):
                setattr(module, key, kept.get(name, first))
        now = self.capture()
        return [name for name in self._first if repr(now.get(name)) != repr(kept.get(name))]


class WaitingGradients:
    """Gradients that no optimizer has used yet. A loop that steps between each backward and its commit has none.

    Of the others only that they are there is kept: zeros make an optimizer step where None does not.
    """

    def __init__(self, optimizers: Sequence[torch.optim.Optimizer]) -> None:
        self._serials = itertools.count()
        self._used: dict[int, list[tuple[int, ...]]] = {}
        for optimizer in optimizers:
            optimizer.register_step_post_hook(self._stepped)

    def _stepped(self, optimizer: torch.optim.Optimizer, *_: Any) -> None:
        self._used[id(optimizer)] = self._versions(optimizer)

    def _versions(self, optimizer: torch.optim.Optimizer) -> list[tuple[int, ...]]:
        """They change with a backward after the step. Not id(): a new gradient may get that of the one before it."""
        found = [one for group in optimizer.param_groups for p in group["params"] if (one := p.grad) is not None]
        serials = [vars(one).setdefault("_holdfast_serial", next(self._serials)) for one in found]
        return [(serial, one._version, local_of(one)._version) for serial, one in zip(serials, found, strict=True)]

    def next_step(self) -> None:
        """A step is committed."""
        self._used.clear()

    def capture(self, optimizers: Iterable[OptimizerState], untrained: Tensors) -> dict[str, torch.Tensor]:
        """This rank's elements of them, by the names of their parameters.

        `untrained`: parameters of no optimizer. Their gradients pile up, and count where all are clipped together.
        """
        waiting = [one for one in optimizers if self._used.get(id(one.optimizer)) != self._versions(one.optimizer)]
        named = itertools.chain(untrained.items(), *(one.trained.items() for one in waiting))
        found = {name: local_of(p.grad) for name, p in named if p.grad is not None and not p.grad.is_sparse}
        counts = {name: gradient.count_nonzero() for name, gradient in found.items()}
        return {name: found[name] for name, count in counts.items() if count}  # a GPU is waited for only now

    @staticmethod
    def present(parameters: Tensors) -> str:
        """A character for each, "1" where it has a dense gradient; none for the last ones that have not."""
        return "".join("01"[p.grad is not None and not p.grad.is_sparse] for p in parameters.values()).rstrip("0")

    @staticmethod
    def restore(kept: Tensors, present: str, parameters: Tensors) -> None:
        """Undo capture() and present(). A part that was cut for another number of ranks is left out."""
        for number, (name, parameter) in enumerate(parameters.items()):
            part = local_of(parameter)
            waits = name in kept and kept[name].shape == part.shape
            if waits or present[number : number + 1] == "1":
                dtype = kept[name].dtype if waits else getattr(parameter, "grad_dtype", None)
                made = torch.zeros_like(part, dtype=dtype)
                parameter.grad = like(made.copy_(kept[name]) if waits else made, parameter)
