"""The result of run.batches(), which takes the place of a loader in progress bars and logging wrappers."""

from __future__ import annotations

from collections.abc import Generator
from typing import Any

Steps = Generator[tuple[int, Any], None, None]


class NumberedBatches(Steps):
    """A generator with a length: `until`, or else that of the loader.

    The length includes the steps before a restart, so that every process computes the same from it.
    """

    def __init__(self, steps: Steps, loader: Any, until: int | None) -> None:
        self._steps = steps
        self._loader = loader
        self._until = until

    def send(self, value: None) -> tuple[int, Any]:
        """See Generator."""
        return self._steps.send(value)

    def throw(self, *error: Any) -> tuple[int, Any]:
        """See Generator."""
        return self._steps.throw(*error)

    def __next__(self) -> tuple[int, Any]:
        return next(self._steps)

    def __len__(self) -> int:
        return len(self._loader) if self._until is None else self._until

    def __bool__(self) -> bool:
        return True
