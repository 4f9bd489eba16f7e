"""The interface through which the position in the data reads and sets the state of a loader's objects."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from typing import Any, Final

import torch

from ...base.data.generators import States
from .declared_state import DeclaredStates
from .introspection import DatasetObjects

Fetch = Callable[[Any], Any]
"""Reads and collates the samples with these indices."""
ONLY_DECLARED: Final = "only declared"
"""A key of the states that were taken without heuristics. They do not show which attributes had changed."""


class DatasetObserver(ABC):
    """Follows the samplers, the dataset and the collator in one process. The defaults suit declared states."""

    def __init__(self, objects: DatasetObjects) -> None:
        self.objects = objects
        self.declared = DeclaredStates(objects.holders, lambda reason: self.on_loss(reason))
        self.on_doubt: Callable[[str], None] = lambda reason: None
        """Called with the reason if the objects turn out to differ from the loaded position."""
        self.on_loss: Callable[[str], None] = lambda reason: None
        """The same, if that is known to change later samples."""
        self.known_losses: list[str] = []
        """The titles of the attributes that load() has left out, and that are no caches."""

    @abstractmethod
    def get(self, *, thoroughly: bool = False) -> States:
        """The current states. `thoroughly` is true if other code than the reads may have changed anything."""

    @abstractmethod
    def initial(self, name: str) -> bytes | None:
        """The first state with that name, or None if it is not known."""

    @abstractmethod
    def put(self, states: States) -> None:
        """In a worker, set the states that its predecessor had."""

    @abstractmethod
    def go_to(self, states: States) -> None:
        """Return to a result of get()."""

    @abstractmethod
    def load(self, stored: Mapping[str, Any], now: States, records: Mapping[int, States] | None) -> list[str]:
        """Note a position, and return the titles of what will not come back. Another layout has no `records`."""

    def look(self, *, thoroughly: bool) -> None:  # noqa: B027
        """Notice what has changed since get(), before go_to() undoes it."""

    def loses_samplers(self) -> bool:
        """Whether the samplers have changed in a way that only repeating their earlier epochs brings back."""
        return False

    def usable_part(self, position: dict[str, Any]) -> dict[str, Any]:
        """A loader's position without the states that this observer cannot set. May raise ConfigError."""
        return position

    def read(self, fetch: Fetch, indices: Any, *, has_looked: bool = False) -> Any:
        """Return fetch(indices). `has_looked` is true directly after get() or go_to()."""
        batch = fetch(indices)
        self.declared.note_read(of_samplers=False)
        return batch

    def for_workers(self, now: States, record: States) -> States:
        """The states that take a worker's copy from `now` back to `record`."""
        return record

    def of_worker(self) -> States:
        """The stored states after a read. The loop's process adds them to the earlier ones of this worker."""
        return {name: state for name, state in self.get().items() if name != ONLY_DECLARED}

    def note_worker(self, states: States) -> States:
        """Take note of all that a worker has returned so far, and return what its successor needs."""
        return states

    def stored(self, states: States) -> States:
        """The stored form of a result of get()."""
        return states

    def sources(self) -> States:
        """What the results of stored() refer to."""
        return {}

    def loaded(self, stored: list[States], sources: States) -> list[States]:
        """The inverse of stored(). It may read samples."""
        return stored

    def notes(self) -> dict[str, Any]:
        """The further fields of a stored position."""
        return {"busy": [], "lost": {}, "unrestored": self.objects.titles(self.declared.failed), "asked": []}

    def follow(self, earlier: DatasetObserver) -> None:  # noqa: B027
        """Continue after the observer of another loader."""

    def new_epoch(self) -> None:  # noqa: B027
        """An epoch begins."""


def unpacked(stored: Mapping[str, bytes | torch.Tensor]) -> States:
    """Stored states as bytes. A position holds the long ones as tensors."""
    return {name: state if isinstance(state, bytes) else state.numpy().tobytes() for name, state in stored.items()}
