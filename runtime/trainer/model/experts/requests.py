"""What a replica asks of the experts' owners, and which requests the next exchange serves. No I/O and no tensors."""

import struct
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

import numpy as np
from numpy.typing import NDArray

_HEADER: Final = struct.Struct("<6q24p24p24p24p")


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class Request:
    """One pass of one microbatch through a module of experts. A row is a token with one of the experts it chose."""

    module: int
    """Modules are numbered in the order in which the model calls them."""
    microbatch: int
    counts: NDArray[np.int64]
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

    def encoded(self) -> bytes:
        """A header, and then the array of counts."""
        numbers = self.module, self.microbatch, self.features, self.seed, self.keeps_graph, self.forward_exchange or 0
        names = (name.encode() for name in (*self.dtypes, self.autocast or ""))
        return _HEADER.pack(*numbers, *names) + self.counts.tobytes()

    @staticmethod
    def decoded(data: bytes) -> Request:
        """The inverse of encoded(). Exchanges are numbered from 1."""
        module, microbatch, features, seed, keeps_graph, exchange, *dtypes, autocast = _HEADER.unpack_from(data)
        return Request(
            module=module,
            microbatch=microbatch,
            counts=np.frombuffer(data, np.int64, offset=_HEADER.size).reshape(-1, 2),
            features=features,
            dtypes=[name.decode() for name in dtypes],
            autocast=autocast.decode() or None,
            seed=seed,
            keeps_graph=bool(keeps_graph),
            forward_exchange=exchange or None,
        )

    def by_slice(self, experts: int, slices: int, among: Iterable[int] | None = None) -> dict[int, dict[int, int]]:
        """For each slice that has rows, or each such one `among` those: an expert's index in the slice -> its rows.

        Some routers also choose experts without weights, whose indices follow the others. The last slice gets those.
        """
        width = experts // slices
        edges = [0, *self.counts[:, 0].searchsorted(np.arange(width, experts, width)).tolist(), len(self.counts)]
        found = {}
        for number in range(slices) if among is None else among:
            if chosen := self.counts[edges[number] : edges[number + 1]].tolist():
                found[number] = {expert - number * width: rows for expert, rows in chosen}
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
