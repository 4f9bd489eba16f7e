"""What one rank records about one pass through a step, so that a wrong value can be traced to its origin.

    checksums   every pass: the sum of each tensor that leaves a hop, and of the rank's share of each gradient sum
    details     only in a redo: the largest magnitude in each layer's outputs and gradients, for each microbatch

The values stay on the device until read() is called, which happens only after a suspicious step. Recording changes no
bit of the step. The faults `nan` and `flip` are injected here, just before the value that they corrupt is recorded.
"""

import math
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from enum import IntEnum
from functools import partial
from typing import Final

import torch
from torch import nn

from ...base.rank.fault_injection import Injector, corrupt

HUGE: Final = 2.0**64
"""The square of a larger value overflows float32, and with it the gradient norm."""
Values = Iterable[torch.Tensor | None]
LayerValues = Sequence[tuple[int, torch.Tensor | None]]
"""Gradients of parameters, each with its layer."""


class Checked(IntEnum):
    """What a checksum covers, in the order in which a step computes it."""

    FORWARD = 0  # the outputs of a hop, or the loss
    BACKWARD = 1  # the gradients of a hop's inputs
    SHARE = 2  # a rank's sum over its microbatches, before the sum over replicas
    TIED = 3  # the gradient of one occurrence of a tied parameter, before the sum over occurrences
    FINAL = 4  # the squared norm of a parameter's final gradient
    EXPERTS = 5  # during the passes: what a rank's experts receive for a microbatch, and then return, alternately


class Measured(IntEnum):
    """What a detail covers."""

    OUTPUT = 0
    LOSS = 1
    OUTPUT_GRADIENT = 2
    WEIGHT_GRADIENT = 3
    EXPERT_OUTPUT = 4  # The keys of these two end with the experts' owner. They count only if the input was good.
    EXPERT_GRADIENT = 5


Checksums = Mapping[tuple[int, ...], float]
"""(Checked, microbatch or -1, hop or layer, index of the tensor) -> value."""
Details = Mapping[tuple[int, ...], float]
"""(Measured, microbatch, layer) -> the largest magnitude, which is infinite for a NaN."""


@dataclass(frozen=True, slots=True)
class RankEvidence:
    """The evidence of one rank, in host memory."""

    checksums: Checksums
    details: Details


class Evidence:
    """The recorder of one pass. The main thread and autograd's threads call it."""

    def __init__(self, step: int, injector: Injector, *, detailed: bool = False) -> None:
        self._step = step
        self._injector = injector
        self._detailed = detailed
        self.watches_layers = detailed or injector.may_corrupt
        """Whether layer_output() and weight_gradients() have anything to do."""
        self._checksums: list[tuple[tuple[int, ...], torch.Tensor | float]] = []
        self._squares: Mapping[tuple[int, str], Sequence[float]] = {}
        self._details: list[tuple[tuple[int, ...], torch.Tensor]] = []
        self._expert_checksums: Counter[int] = Counter()  # by microbatch

    def checksum(self, what: Checked, microbatch: int, place: int, tensors: Values) -> None:
        """Record the sum of each floating-point tensor."""
        for index, tensor in enumerate(reals(tensors)):
            self._checksums.append(((what, microbatch, place, index), _total(tensor)))

    def tied(self, gradients: Iterable[tuple[int, torch.Tensor | None]]) -> None:
        """Record the gradients of the occurrences of tied parameters, each with its layer."""
        for index, (layer, gradient) in enumerate(gradients):
            self._checksums += [((Checked.TIED, -1, layer, index), _total(real)) for real in reals([gradient])]

    def final(self, squares: Mapping[tuple[int, str], Sequence[float]]) -> None:
        """Record the squared norms that this rank contributes to the barrier, by parameter and with the sum first."""
        self._squares = squares

    def layer_output(self, microbatch: int, layer: int, tensors: Sequence[torch.Tensor]) -> None:
        """Observe the outputs of a layer, and later their gradients."""
        if self._injector.may_corrupt:
            own = [tensor for tensor in tensors if not isinstance(tensor._base, nn.Parameter)]
            self._inject("forward", microbatch, [(layer, tensor) for tensor in own if tensor.grad_fn is not None])
        for tensor in tensors if self._detailed else ():
            # An attention mask may be infinite by design.
            judged = tensor if tensor.requires_grad else torch.where(tensor.isnan(), math.nan, 0.0)
            self._measure((Measured.OUTPUT, microbatch, layer), judged)
            if tensor.grad_fn is not None:
                tensor.register_hook(partial(self._measure, (Measured.OUTPUT_GRADIENT, microbatch, layer)))

    def loss(self, microbatch: int, layer: int, value: torch.Tensor) -> None:
        """Observe a microbatch's loss, which follows `layer`."""
        self._inject("forward", microbatch, [(layer, value)])
        self._measure((Measured.LOSS, microbatch, layer), value)

    def weight_gradients(self, microbatch: int, gradients: LayerValues) -> None:
        """Observe one microbatch's gradients of some parameters."""
        self._inject("backward", microbatch, gradients)
        for layer, gradient in gradients:
            self._measure((Measured.WEIGHT_GRADIENT, microbatch, layer), gradient)

    def experts(
        self,
        place: tuple[int, int, int],
        inputs: Sequence[torch.Tensor],
        results: Sequence[torch.Tensor],
        weight_gradients: Sequence[torch.Tensor] | None,
    ) -> None:
        """Observe a pass through a slice of experts. `place` is the microbatch, the layer and the slice's owner.

        `weight_gradients` is None in a forward pass.
        """
        microbatch, layer, _ = place
        if weight_gradients is None:
            self._inject("forward", microbatch, [(layer, result) for result in results])
        else:
            self.weight_gradients(microbatch, [(layer, gradient) for gradient in weight_gradients])
        for tensors in (inputs, results):
            key = Checked.EXPERTS, microbatch, layer, self._expert_checksums[microbatch]
            self._checksums.append((key, sum(map(_total, reals(tensors)))))
            self._expert_checksums[microbatch] += 1
        if self._detailed:
            what = Measured.EXPERT_OUTPUT if weight_gradients is None else Measured.EXPERT_GRADIENT
            is_good = torch.stack([real.abs().max().float() for real in reals(inputs)]).max() < HUGE
            for real in reals([*results, *(weight_gradients or ())]):
                self._measure((what, *place), real.abs().max().where(is_good, 0))

    def summed(self, gradients: LayerValues) -> None:
        """Observe this rank's sum of some gradients over its microbatches."""
        self._inject("exchange", -1, gradients)

    def share(self, bucket: int, sums: Values) -> None:
        """Record what this rank contributes to the sum of a bucket over the replicas."""
        self.checksum(Checked.SHARE, -1, bucket, sums)

    def read(self) -> RankEvidence:
        """Return everything that was recorded. This waits for the device."""
        details: dict[tuple[int, ...], float] = {}
        for key, tensor in self._details:
            value = float(tensor)
            details[key] = max(details.get(key, 0.0), math.inf if math.isnan(value) else value)
        checksums = {key: float(value) for key, value in self._checksums}
        for index, ((layer, _), terms) in enumerate(self._squares.items()):
            checksums[Checked.FINAL, -1, layer, index] = terms[0]
        return RankEvidence(checksums, details)

    def _measure(self, key: tuple[int, ...], tensor: torch.Tensor | None) -> None:
        if self._detailed:
            self._details += [(key, real.abs().max()) for real in reals([tensor])]

    def _inject(self, point: str, microbatch: int, tensors: LayerValues) -> None:
        for layer, tensor in tensors if self._injector.may_corrupt else ():
            for real in reals([tensor]):
                if (kind := self._injector.corruption(point, self._step, microbatch, layer)) is not None:
                    return corrupt(kind, real)


def _total(tensor: torch.Tensor) -> torch.Tensor:
    return tensor.sum(dtype=torch.float32) if tensor.dtype is torch.float16 else tensor.sum()


def reals(tensors: Values) -> list[torch.Tensor]:
    """Return the floating-point tensors that have elements, detached, and complex ones as pairs of real numbers."""
    found = [tensor.detach() for tensor in tensors if tensor is not None and tensor.numel()]
    found = [torch.view_as_real(tensor.resolve_conj()) if tensor.is_complex() else tensor for tensor in found]
    return [tensor.to_dense() if tensor.is_sparse else tensor for tensor in found if tensor.is_floating_point()]
