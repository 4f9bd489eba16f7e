"""Checks a loader that is read again up to its position, with the digest of one of the last batches that were used.

A recovery compares the batch after the position too, but a new launch has no record of that one.
"""

from collections.abc import Callable
from typing import Any, Final

from ...base.data.anchors.attempt import batch_digest

INTERVAL: Final = 16
"""The first batch of an epoch has a digest, and then every such one."""


def _digest(batch: Any) -> int | None:
    try:
        return batch_digest(batch)
    except Exception:  # A batch that cannot be read, such as a strided nested tensor, must not end the training.
        return None


class RereadCheck:
    """The digests of the current epoch."""

    def __init__(self) -> None:
        self.used: tuple[int, int] | None = None
        """The number and the digest of the last used batch that has one."""
        self._ahead: dict[int, int] = {}  # The digests of the batches that are read but not used.
        self._on_doubt: Callable[[], None] | None = None

    def restore(self, used: tuple[int, int] | None) -> None:
        """Return to an earlier value of `used`, or with None to the start of an epoch."""
        self._doubt()
        self.used = used
        self._ahead = {}

    def watch(self, on_doubt: Callable[[], None]) -> None:
        """Call `on_doubt` once, unless all used batches are read again, and that of `used` has the same digest."""
        self._on_doubt = on_doubt

    def _doubt(self) -> None:
        if (on_doubt := self._on_doubt) is not None:
            self._on_doubt = None
            on_doubt()

    def read(self, number: int, batch: Any, taken: int) -> None:
        """Note a batch. The loop has used the first `taken` batches before."""
        if number >= taken:
            self._doubt()
            if not number % INTERVAL and (digest := _digest(batch)) is not None:
                self._ahead[number] = digest
        elif self._on_doubt is not None and self.used is not None:
            if number == self.used[0] and _digest(batch) != self.used[1]:
                self._doubt()
            if number == taken - 1 >= self.used[0]:
                self._on_doubt = None

    def use(self, taken: int) -> None:
        """Record that the loop has finished `taken` batches."""
        for number in [number for number in self._ahead if number < taken]:
            self.used = number, self._ahead.pop(number)
