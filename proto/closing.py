"""The base class of objects that a `with` block closes."""

from typing import Self


class Closing:
    """Calls close() at the end of a `with` block."""

    def close(self) -> None:
        """Release what the object holds."""
        raise NotImplementedError

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
