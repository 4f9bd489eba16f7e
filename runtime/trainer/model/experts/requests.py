"""What a replica asks of the experts' owners, and which requests the next exchange serves. No I/O and no tensors."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass


@dataclass(frozen=True, slots=True, kw_only=True)
class Request:
    """One pass of one microbatch through a module of experts. A row is a token with one of the experts it chose."""

    module: int
    """Modules are numbered in the order in which the model calls them."""
    microbatch: int
    counts: Sequence[Sequence[int]]
    """Each chosen expert with its number of rows, in ascending order."""
    features: int
    dtypes: Sequence[str]
    """Of the tokens, the choices and the routing weights."""
    autocast: str | None
    seed: int
    keeps_graph: bool
    forward_exchange: int | None = None
    """In a backward pass, the number of the exchange that built the graph."""

    @property
    def is_backward(self) -> bool:
        """Whether the rows are gradients."""
        return self.forward_exchange is not None

    def by_slice(self, experts: int, slices: int) -> dict[int, dict[int, int]]:
        """For each slice that has rows: an expert's index in the slice -> its rows.

        Some routers also choose experts without weights, whose indices follow the others. The last slice gets those.
        """
        width = experts // slices
        found: dict[int, dict[int, int]] = {}
        for expert, rows in self.counts:
            number = min(max(expert // width, 0), slices - 1)
            found.setdefault(number, {})[expert - number * width] = rows
        return found


def served_next(requests: Mapping[int, Request]) -> dict[int, Request]:
    """Choose the ranks whose requests the next exchange serves, in the order of their microbatches.

    Forward passes come first, and then backward passes from the last module to the first. All backward passes of a
    round through one module therefore meet in one exchange, even if some microbatches skip or recompute a module.
    """

    def priority(request: Request) -> tuple[bool, int]:
        return request.is_backward, -request.module if request.is_backward else request.module

    first = min(map(priority, requests.values()), default=None)
    ranks = sorted(requests, key=lambda rank: requests[rank].microbatch)
    return {rank: requests[rank] for rank in ranks if priority(requests[rank]) == first}
