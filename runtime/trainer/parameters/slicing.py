"""Where a rank's part of a tensor-parallel parameter lies in the complete tensor.

    complete   | slice 0 | slice 1 | slice 2 | slice 3 |     along `dim`
    local                          |■■■■■■■■■■■■■■■■■■■|     first = 2, count = 2

Invariant: a slice has a multiple of ALIGNMENT elements. Vectorised kernels round a tensor's tail differently, so an
update would otherwise depend on how many slices a rank has.
"""

import math
from dataclasses import dataclass
from typing import Final

import torch

from ...base.state.owner import Region

ALIGNMENT: Final = 64
SLICING: Final = "_holdfast_slicing"
"""The attribute of a Parameter that holds its Slicing."""
_BLOCK_MAX: Final = 1 << 14


@dataclass(frozen=True, slots=True)
class Slicing:
    """Slices `first` to `first + count - 1` of a tensor of shape `whole` that has `slices` equal ones along `dim`."""

    whole: tuple[int, ...]
    dim: int
    slices: int
    first: int
    count: int
    routed: bool = False
    """Whether the slices are experts to which tokens are sent. ZeRO shards those between slices, and gathers none."""

    def __post_init__(self) -> None:
        assert not self.whole[self.dim] % self.slices and not math.prod(self.whole) // self.slices % ALIGNMENT

    @property
    def width(self) -> int:
        """The size of one slice along `dim`."""
        return self.whole[self.dim] // self.slices

    @property
    def shape(self) -> tuple[int, ...]:
        """The shape of the local part."""
        return *self.whole[: self.dim], self.width * self.count, *self.whole[self.dim + 1 :]

    def take(self, complete: torch.Tensor) -> torch.Tensor:
        """Return a view of the local part."""
        return complete.narrow(self.dim, self.first * self.width, self.count * self.width)

    @property
    def block(self) -> int:
        """The elements of which a norm is taken at once. A block is contiguous at every degree."""
        run = self.width * math.prod(self.whole[self.dim + 1 :])
        return run if self.dim else math.gcd(run, _BLOCK_MAX)

    @property
    def grain(self) -> int:
        """ZeRO divides the local part at multiples of this, so that a shard has complete blocks and is a Region."""
        return math.lcm(math.prod(self.shape[1:]), ALIGNMENT) if self.dim else self.block

    def region(self, shard: tuple[int, int] | None = None) -> Region:
        """Locate the local part, or a flat range of it, in the complete tensor."""
        if self.count == self.slices:
            return shard
        row, begin = math.prod(self.shape[1:]), self.first * self.width
        start, stop = shard or (0, self.shape[0] * row)
        if not self.dim:
            return begin * row + start, begin * row + stop
        if start == stop:  # a selection cannot be empty
            return 0, 0
        spans = [(start // row, stop // row), *((0, size) for size in self.whole[1:])]
        spans[self.dim] = begin, begin + self.count * self.width
        return tuple((span,) for span in spans)


def slicing_of(parameter: torch.Tensor) -> Slicing | None:
    """The parameter's slicing; None if every member of a tensor-parallel group has all of it."""
    return vars(parameter).get(SLICING)


def routed_slices(parameter: torch.Tensor) -> int:
    """The number of slices of a weight of routed experts; 0 for any other parameter."""
    slicing = slicing_of(parameter)
    return slicing.slices if slicing is not None and slicing.routed else 0
