"""The range of tags for each kind of message. Only tags distinguish the messages between two ranks.

    activations and their gradients | gradient reduction | tied weights | shadow layers | shards | state transfers |
    layer migration | requests for weights | collectives | torch.distributed's confirmations and store entries |
    the end of the loop

Each kind numbers its messages from 0, and the module that sends them defines the numbers. The ranges do not overlap.
"""

from collections.abc import Iterator
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Tags:
    """A range of `count` tags that starts at `first`."""

    first: int
    count: int

    def __getitem__(self, number: int) -> int:
        """Return the tag of message `number`."""
        assert 0 <= number < self.count, f"message {number} of a kind that has {self.count}"
        return self.first + number


def _in_a_row(*counts: int) -> Iterator[Tags]:
    first = 0
    for count in counts:
        yield Tags(first, count)
        first += count


STEP, EXCHANGE, TIES, SHADOWS, SHARDS, PARCELS, MOVES, WEIGHTS, GATHER, REDUCE, CONFIRMATIONS, STORE, LOOP_END = (
    _in_a_row(1 << 29, 3, 1 << 20, 1 << 28, 2, 1 << 24, 4, 1, 1, 1, 1, 1, 2)
)
