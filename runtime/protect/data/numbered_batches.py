"""The result of run.batches(), which takes the place of a loader in progress bars and logging wrappers."""

from collections.abc import Callable, Generator
from typing import Any

Steps = Generator[tuple[int, Any]]


class NumberedBatches(Steps):
    """A generator with a length: `until`, or else that of the loader.

    The length includes the steps before a restart, so that every process computes the same from it.
    """

    def __init__(self, steps: Steps, loader: Any, until: int | None, on_break: Callable[[], None]) -> None:
        self._on_break = on_break
        self._steps = steps
        self._loader = loader
        self._until = until

    def send(self, value: None) -> tuple[int, Any]:
        """See Generator."""
        return self._steps.send(value)

    def throw(self, *error: Any) -> tuple[int, Any]:
        """See Generator."""
        return self._steps.throw(*error)

    def __iter__(self) -> Steps:
        """A `for` loop closes this generator at a `break`, even if a progress bar still refers to the batches."""
        try:
            for item in self._steps:  # noqa: UP028  `yield from` would also close them.
                yield item
        except GeneratorExit:
            self._on_break()
            raise

    def __next__(self) -> tuple[int, Any]:
        return next(self._steps)

    def __len__(self) -> int:
        return len(self._loader) if self._until is None else self._until

    def __bool__(self) -> bool:
        return True
