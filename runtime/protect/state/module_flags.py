"""State that no state_dict() includes but the next step depends on: module settings, frozen parameters, gradients.

Scripts change these during training: a backbone is unfrozen in epoch 3, batch norm is fixed for the last epoch, or one
of two optimizers steps only on every fourth batch.
"""

import itertools
from collections.abc import Iterable, Mapping, Sequence
from operator import attrgetter
from typing import Any, Final

import torch

from ...base.state.dtensor import like, local_of
from ...base.state.optimizer import MASTER_MARK, OptimizerState
from ...base.state.step_hooks import after_step
from ...base.state.subclasses import plain_like
from .adapters import parameters_of

Tensors = Mapping[str, torch.Tensor]
PROBES: Final = 16


def probed(count: int, turn: int, most: int = PROBES) -> slice:
    """At `most` so many of `count` items, evenly spaced. Consecutive turns cover them all."""
    stride = count // most + 1
    return slice(turn % stride, None, stride)


class Flags:
    """A boolean attribute of many objects. Only changes since protect() are stored; the script sets up the rest."""

    def __init__(self, owners: Iterable[Any], attribute: str) -> None:
        self._owners, self._attribute = list(owners), attribute
        self._first = self._now()

    def _now(self) -> list[bool]:
        return list(map(attrgetter(self._attribute), self._owners))

    def capture(self) -> str:
        """One character per object, with "." for unchanged; empty if nothing has changed."""
        if (now := self._now()) == self._first:
            return ""
        return "".join("." if one == first else "01"[one] for one, first in zip(now, self._first, strict=True))

    def values(self, kept: str) -> list[bool]:
        """Decode the result of capture(). One of a different length is from another script, and is ignored."""
        kept = kept if len(kept) == len(self._owners) else "." * len(self._owners)
        return [first if value == "." else value == "1" for first, value in zip(self._first, kept, strict=True)]

    def restore(self, kept: str) -> None:
        """Restore the result of capture()."""
        for owner, wanted in zip(self._owners, self.values(kept), strict=True):
            if getattr(owner, self._attribute) != wanted:  # A view of a weight refuses even the value that it has.
                setattr(owner, self._attribute, wanted)


def is_setting(module: torch.nn.Module, value: object) -> bool:
    """Whether a number is valid without the module's other attributes. Any other one may describe a cache."""
    return isinstance(value, float) or type(module).__module__.startswith("torch.nn.")


def _has_dense_gradient(parameter: torch.Tensor) -> bool:
    return (gradient := _gradient_of(parameter)) is not None and not gradient.is_sparse


def _gradient_of(parameter: torch.Tensor) -> Any:
    """A master copy is assigned a new gradient before each update, so the previous one is not state."""
    return None if (gradient := parameter.grad) is None or hasattr(parameter, MASTER_MARK) else gradient


class WaitingGradients:
    """Gradients that no optimizer has used yet. A loop that steps between each backward and its commit has none.

    For gradients that were used, only their presence is stored: an optimizer steps on zeros, but not on None.
    """

    def __init__(self, optimizers: Sequence[torch.optim.Optimizer]) -> None:
        self.probes = 0
        """If not 0, about so many gradients stand for all in the next update: recent steps have had none waiting."""
        self.has_uncommitted_update = False
        self._turn = 0
        self._serials = itertools.count()
        self._used: dict[int, tuple[list[torch.Tensor], list[tuple[int, ...]]]] = {}
        for optimizer in optimizers:
            after_step(optimizer, self.note_update)

    def note_update(self, optimizer: torch.optim.Optimizer, *_: Any) -> None:
        """Record that an optimizer has used its gradients."""
        self.has_uncommitted_update = True
        if self.probes:
            groups = [group["params"] for group in optimizer.param_groups]
            some = probed(sum(map(len, groups)), self._turn, self.probes)
            parameters = [parameter for group in groups for parameter in group[some] or group[-1:]]
        else:
            parameters = parameters_of(optimizer)
        self._used[id(optimizer)] = parameters, self._versions(parameters)

    def _versions(self, parameters: list[torch.Tensor]) -> list[tuple[int, ...]]:
        """Values that change with any backward pass. id() would not work, because a new gradient may reuse an id."""
        found = [_gradient_of(parameter) for parameter in parameters if parameter.grad is not None]
        found = [gradient for gradient in found if gradient is not None]
        serials = [vars(one).setdefault("_holdfast_serial", next(self._serials)) for one in found]
        return [(serial, one._version, local_of(one)._version) for serial, one in zip(serials, found, strict=True)]

    def stepped(self) -> dict[int, bool]:
        """The id() of each optimizer that has stepped since the last commit -> whether no gradient is new."""
        used = self._used.items()
        return {key: self._versions(parameters) in ([], versions) for key, (parameters, versions) in used}

    @staticmethod
    def are_as(present: str, parameters: list[torch.Tensor], some: slice) -> bool:
        """Whether some parameters have gradients as in a result of present()."""
        now = "".join(["01"[p.grad is not None and _has_dense_gradient(p)] for p in parameters[some]])
        return now.rstrip("0") == present[some].rstrip("0")

    def next_step(self) -> None:
        """Reset the record of used gradients after a commit."""
        self._used.clear()
        self._turn += 1

    def capture(self, optimizers: Iterable[OptimizerState], untrained: Tensors) -> dict[str, torch.Tensor]:
        """This rank's shards of the unused gradients, by parameter name.

        `untrained` are the parameters that belong to no optimizer. Their gradients accumulate, which matters when all
        gradients are clipped together.
        """
        untouched = self.stepped()
        waiting = [kept for kept in optimizers if not untouched.get(id(kept.optimizer))]
        named = itertools.chain(untrained.items(), *(one.trained.items() for one in waiting))
        found = {name: local_of(_gradient_of(p)) for name, p in named if _has_dense_gradient(p)}
        counts = {name: gradient.count_nonzero() for name, gradient in found.items()}
        return {name: found[name] for name, count in counts.items() if count}  # The only GPU synchronization.

    @staticmethod
    def present(parameters: Tensors) -> str:
        """One character per parameter, "1" if it has a dense gradient. Trailing zeros are dropped."""
        return "".join("01"[_has_dense_gradient(p)] for p in parameters.values()).rstrip("0")

    @staticmethod
    def restore(kept: Tensors, present: str, parameters: Tensors) -> None:
        """Restore the results of capture() and present(). Shards from a different world size are skipped."""
        for number, (name, parameter) in enumerate(parameters.items()):
            part = local_of(parameter)
            waits = name in kept and kept[name].shape == part.shape
            if waits or present[number : number + 1] == "1":
                dtype = kept[name].dtype if waits else getattr(parameter, "grad_dtype", None)
                made = torch.zeros_like(plain_like(part), dtype=dtype)
                parameter.grad = like(made.copy_(kept[name]) if waits else made, parameter)
