"""What the heuristics may see of a framework's training."""

from collections.abc import Callable, Mapping
from contextlib import ExitStack
from dataclasses import dataclass
from typing import Any

Owners = Callable[[], Mapping[str, Any]]
"""Returns the trainer and its callbacks by name."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Training:
    """What watching the flags needs from a framework's integration."""

    step: Callable[[], int]
    has_updated: Callable[[], bool]
    """Whether the weights were updated since the last commit."""
    loader: Any
    """Its dataset and its collator are among the things that a block may change."""
    undo: ExitStack
    """It is closed when training ends."""
    stopper: Callable[[], str] = str
    """Returns the name of the callback that has stopped the loop, if one has."""
