"""Finds tensors that one step leaves in a variable and the next passes to a model, such as a hidden state."""

from collections.abc import Iterable, Iterator
from typing import Any, Final
from weakref import WeakKeyDictionary

import torch

from ...base.objects.contained import Contained
from ...base.objects.walk import Place
from ...base.state.inspection import few_items, instances_in
from ...base.state.model_inputs import ModelInputs
from .coverage import Coverage

CARRIED: Final = " (use run.memory)"
"""The end of the name of such a variable."""


class CarriedTensors:
    """Compares the variables after the first two updates with the models' inputs before the third."""

    def __init__(self) -> None:
        self._variables = WeakKeyDictionary[torch.UntypedStorage, str]()
        self._carried: set[str] = set()
        self._inputs: ModelInputs | None = None

    def look(self, update: int, places: Iterable[Place], coverage: Coverage, models: Iterable[Any]) -> list[str]:
        """Call after each of the first updates with the result of the search. Returns the carried variables."""
        if update > 2:
            self.close()
            return [f"the variable {name}{CARRIED}" for name in sorted(self._carried)]
        old = self._variables
        self._variables = WeakKeyDictionary()
        for place in places:
            for tensor in _tensors(place.value) if place.own and not place.covered else ():
                if tensor.untyped_storage() not in old and not coverage.has(tensor):
                    self._variables.setdefault(tensor.untyped_storage(), place.name.partition(":")[2])
        if update == 2 and self._variables:
            self._inputs = ModelInputs(models, self._on_inputs)
        return []

    def close(self) -> None:
        """Remove the hooks."""
        if self._inputs is not None:
            self._inputs.close()
        self._inputs = None

    def _on_inputs(self, inputs: Any) -> None:
        with Contained():
            storages = [tensor.untyped_storage() for tensor in _tensors(inputs)]
            self._carried.update(self._variables[storage] for storage in storages if storage in self._variables)


def _tensors(value: Any) -> Iterator[torch.Tensor]:
    tensors = instances_in([("", value)], torch.Tensor, 4, few_items)
    return (tensor for tensor in tensors if type(tensor) is torch.Tensor and torch._C._has_storage(tensor))
