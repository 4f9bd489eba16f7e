"""Finds the modules, optimizers and other stateful objects in the attributes of a framework's trainer and callbacks.

Examples are a loss with weights, a moving average in a callback, and the reference model of preference training. They
are looked up again at each commit, because callbacks create theirs late. A large module is snapshotted only once it has
changed: until then the restarted script recreates it, and a frozen teacher costs no memory.

Parity reserves its memory at the start, so on several hosts a large module that changes later belongs in `extra=`.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Any, Final

import torch
from torch import nn

from ...base.state.digest import MIN_SAMPLES, sample
from ...base.state.inspection import CONTAINERS, attributes_of, few_items
from ...base.state.plain_data import SCALARS
from ...protect.data.declared_state import is_in_position
from ...protect.frameworks.held_objects import HeldModule, HeldObjects
from ...protect.frameworks.views import Owners, Training
from ...protect.state.values import declares_own_state
from .program_attributes import ProgramAttributes
from .program_objects import ProgramObjects, is_stateful, is_stateful_type

SMALL_BYTES: Final = 16 << 20
"""A larger module is snapshotted only once it has changed."""


def program_state(
    owners: Owners,
    protected: Collection[object],
    models: Iterable[nn.Module],
    training: Training | None,
    parts: Mapping[str, nn.Module] | None,
) -> tuple[ProgramAttributes, AuxiliaryState]:
    """The attributes and the objects that one search finds."""
    objects = ProgramObjects(owners, protected, models, parts)
    return ProgramAttributes(objects, training), AuxiliaryState(owners, protected, objects)


class AuxiliaryState(HeldObjects):
    """The stateful attributes of the owners, and the stateful objects that the search has found below them."""

    def __init__(self, owners: Owners, protected: Collection[object], objects: ProgramObjects) -> None:
        super().__init__(owners, protected)
        self._objects = objects

    def _candidates(self) -> Iterable[tuple[str, object]]:
        owners = {label: owner for label, owner in self._owners().items() if not declares_own_state(owner)}
        direct = [pair for label, owner in owners.items() for pair in _attributes(label, owner)]
        return [*direct, *self._objects.stateful.items()]

    def _wrap(self, module: nn.Module, *, replaces: bool) -> HeldModule:
        return _SampledModule(module, self._known, replaces=replaces)

    def _to_store(self) -> dict[str, Any]:
        return {name: thing for name, thing in self._found().items() if not is_in_position(thing)}

    def growth_bytes(self) -> int:
        """Add the large modules of callbacks, which are mostly moving averages."""
        trained = super().growth_bytes()
        copies = [module for name, module in self._modules.items() if not name.startswith(("trainer ", "accelerator "))]
        return trained + sum(module.unstored_bytes() for module in copies if isinstance(module, _SampledModule))


def _attributes(label: str, owner: object) -> Iterator[tuple[str, object]]:
    for name, value in attributes_of(owner).items():
        kind: type = type(value)
        if kind in SCALARS:
            continue
        if kind in CONTAINERS:
            for key, item in few_items(value) if value else ():
                if is_stateful(item):
                    yield f"{label} {name}[{key}]", item
        elif is_stateful_type(kind):
            yield f"{label} {name}", value


class _SampledModule(HeldModule):
    """A module that is stored only once it has changed, if it is large."""

    def __init__(self, module: nn.Module, known: Collection[int], *, replaces: bool) -> None:
        """`replaces` is true if the module replaced another one, so a restarted script would not recreate it."""
        super().__init__(module, known)
        is_large = sum(tensor.nbytes for tensor in self._tensors().values()) > SMALL_BYTES
        self._first = self._samples() if is_large and not replaces else None

    def _tensors(self) -> dict[str, torch.Tensor]:
        return super().state_dict()

    def unstored_bytes(self) -> int:
        return 0 if self._first is None else sum(tensor.nbytes for tensor in self._tensors().values())

    def _samples(self) -> torch.Tensor:
        """Sample the values: moving averages update through `.data`, which does not change the version counter."""
        views = [sample(tensor, MIN_SAMPLES) for tensor in self._tensors().values()]
        return torch.cat([view.to(views[0].device, torch.float32) for view in views]).view(torch.int32)

    def state_dict(self) -> dict[str, torch.Tensor]:
        if self._first is not None and torch.equal(self._samples().to(self._first.device), self._first):
            return {}
        self._first = None
        return self._tensors()

    def load_state_dict(self, state: Mapping[str, torch.Tensor]) -> None:
        self._first = None
        super().load_state_dict(state)
