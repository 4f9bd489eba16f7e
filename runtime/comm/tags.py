"""Which tags each kind of message between ranks has. Messages of two ranks are told apart by them alone.

    activations and gradients of a step | exchange of gradients | ties | shadows | ZeRO-1 | parcels |
    layers that move | requests for weights | collectives

Each kind numbers its own messages from 0: what the number means stands there. Invariant: no tag is of two kinds.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Tags:
    """`count` tags, from `first` on."""

    first: int
    count: int

    def __getitem__(self, number: int) -> int:
        """The tag of that message."""
        assert 0 <= number < self.count, f"message {number} of a kind that has {self.count}"
        return self.first + number


def _in_a_row(*counts: int) -> Iterator[Tags]:
    first = 0
    for count in counts:
        yield Tags(first, count)
        first += count


STEP, EXCHANGE, TIES, SHADOWS, ZERO, PARCELS, MOVES, WEIGHTS, GATHER, REDUCE = _in_a_row(
    1 << 29, 3, 1 << 20, 1 << 28, 1 << 20, 1 << 24, 4, 1, 1, 1
)
