"""The order from which the parity services start to decode. They start faster without the other messages."""

from collections.abc import Mapping
from dataclasses import dataclass, field

from ..ids import NO_STEP


@dataclass(frozen=True, slots=True)
class Replacements:
    """For the parity services: where the ranks of lost hosts start again, before their generation is formed."""

    generation: int = -1
    hosts: Mapping[int, int] = field(default_factory=dict)
    """Rank -> its new host."""
    decoded: tuple[int, ...] = ()
    """The ranks whose snapshots are decoded at once, because the generation is expected to need them."""
    partition: int = 0
    avoided_step: int = NO_STEP
    """A step that the generation resumes from only if there is no other."""
