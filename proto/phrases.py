"""Parts of the messages that all processes print."""

from collections.abc import Sequence
from typing import Final

NAMES_SHOWN: Final = 6


def listed(names: Sequence[str], most: int = NAMES_SHOWN) -> str:
    """The first few names, and the number of the others."""
    more = f" and {len(names) - most} more" if len(names) > most else ""
    return ", ".join(names[:most]) + more
