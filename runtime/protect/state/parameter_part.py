"""A rank's part of a parameter whose master copy and optimizer state a framework lays out in its own way."""

from dataclasses import dataclass
from typing import Final

import torch
from torch import nn

from holdfast.ckpt.selection import Selection

MOMENTUM: Final = "momentum_buffer"


@dataclass(frozen=True, slots=True)
class ParameterPart:
    """This rank's part of one parameter. It may be empty."""

    parameter: nn.Parameter
    weight: torch.Tensor
    """A view of the live weights in this part."""
    whole: tuple[int, ...] | None = None
    """The shape in the complete model, if the part is a selection, or a flat range that begins at element `start`."""
    start: int = 0
    master: torch.Tensor | None = None
    """The tensor that the inner optimizer updates. It has this part at element `offset`. None if nothing trains it."""
    offset: int = 0
    group: int = 0
    momentum: slice | None = None
    """Under ZeRO-1 and ZeRO-2, each rank with a part of a matrix has all of Muon's momentum for it, at this place."""
    selection: Selection | None = None

    @property
    def region(self) -> tuple[int, int] | Selection:
        """See StateOwner.region()."""
        return self.selection or (self.start, self.start + self.weight.numel())

    @property
    def is_own_master(self) -> bool:
        """Whether the optimizer updates the weights directly, as ZeRO-3 does in float32."""
        assert self.master is not None
        return self.master.untyped_storage().data_ptr() == self.weight.untyped_storage().data_ptr()

    def of(self, tensor: torch.Tensor) -> torch.Tensor:
        """A view of this part in a tensor that is laid out like the master."""
        tensor = tensor.detach()
        is_range = self.whole is not None and self.weight.dim() == 1
        return tensor[self.offset : self.offset + self.weight.numel()] if is_range else tensor
