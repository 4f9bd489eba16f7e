"""Estimates the memory of each layout in which Trainer can train all weights of a model with AdamW. No I/O.

State and gradients follow what runtime/trainer/parallel allocates, except that shards are taken to be equal.
Activations depend on the kernels, so they are only a rough figure.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import product
from typing import Final

from ..host_memory import protection_bytes
from .planner import partition

LOOKUP_COST: Final = 0.05
"""Cost of an embedding table relative to a matrix of its size: only summing its gradient and updating it take time."""
MICROBATCHES: Final = 8
"""Default number of microbatches per replica."""
_FLOAT32_BYTES: Final = 4


@dataclass(frozen=True, slots=True)
class Part:
    """Weights that tensor parallelism slices together or not at all."""

    parameters: int
    activations: int = 0
    """The elements that one token leaves for the backward pass."""
    width: int = 1
    """The part is sliced if the degree divides this."""
    choices: int = 0
    """If the part is a weight of `width` experts: how many of them a token uses."""

    @property
    def active(self) -> float:
        """The parameters that one token uses."""
        return self.parameters * self.choices / self.width if self.choices else self.parameters

    def slices(self, degree: int) -> int:
        """Over how many ranks of a tensor-parallel group the part is divided."""
        return 1 if self.width % degree else degree


@dataclass(frozen=True, slots=True)
class ModelShape:
    """A language model's layers: the embeddings, each block, and the head."""

    layers: Sequence[Sequence[Part]]
    tied: int
    """The parameters that are in both the first and the last layer."""
    hidden: int
    vocabulary: int


@dataclass(frozen=True, slots=True)
class Training:
    """The arguments of Trainer that affect memory. `tokens` is per microbatch."""

    tokens: int
    weight_bytes: int
    gradient_bytes: int
    master_weights: bool = False
    checkpoint_activations: bool = False
    microbatches: int | None = None
    accumulate: int = 1


@dataclass(frozen=True, slots=True)
class Layout:
    """The arguments of Trainer with these names."""

    stages: int
    tensor_parallel: int
    replicas: int
    zero: int
    expert_slices: int | None = None

    def routes(self, part: Part) -> bool:
        """Whether tokens are sent to the part."""
        return bool(self.expert_slices and part.choices)

    def share(self, layers: int = 1) -> float:
        """The fullest rank's fraction of the experts in that many layers."""
        slices = (self.expert_slices or 1) * max(1, layers)
        return math.ceil(slices / self.replicas) / slices


@dataclass(frozen=True, slots=True)
class Footprint:
    """The bytes of one rank."""

    state: int
    gradients: int
    temporary: int
    """Activations and gathered weights, or the temporary tensors of the update if those are larger."""
    snapshots: int
    """Two buffers in host memory."""

    @property
    def device(self) -> int:
        """The peak on the device."""
        return self.state + self.gradients + self.temporary


def layouts(model: ModelShape, training: Training, ranks: int) -> Iterator[Layout]:
    """Yield the layouts that Trainer accepts, except ZeRO with a single replica, which shards nothing."""
    divisors = [number for number in range(1, ranks + 1) if not ranks % number]
    widths = {part.width for layer in model.layers for part in layer}
    experts = math.gcd(*(part.width for layer in model.layers for part in layer if part.choices))
    for degree, stages in product(divisors, divisors):
        replicas, left = divmod(ranks, stages * degree)
        if left or stages > len(model.layers) or all(width % degree for width in widths):
            continue
        microbatches = training.microbatches or MICROBATCHES * replicas
        groups, left = divmod(microbatches, training.accumulate)
        for zero in range(1 if replicas == 1 else 2 if stages > 1 else 4):
            if not left and replicas <= (microbatches if zero > 1 else groups):
                yield Layout(stages, degree, replicas, zero)
                if experts and zero > 1 and degree == 1:  # with the fewest slices that are as even as possible
                    counts = (count for count in range(1, experts + 1) if not experts % count)
                    yield min((Layout(1, 1, replicas, zero, count) for count in counts), key=Layout.share)


def footprints(model: ModelShape, training: Training, layout: Layout) -> Iterator[Footprint]:
    """Yield the memory of one rank in each stage."""
    degree, replicas, zero, size = layout.tensor_parallel, layout.replicas, layout.zero, training.weight_bytes
    costs = [float(sum(part.parameters for part in layer)) for layer in model.layers]
    dense = [[part for part in layer if not layout.routes(part)] for layer in model.layers]
    local = [sum(part.parameters // part.slices(degree) for part in layer) for layer in dense]
    routed = [sum(part.parameters for part in layer if layout.routes(part)) for layer in model.layers]
    experts = round(sum(routed) * layout.share(sum(map(bool, routed))))
    saved = [sum(part.activations // part.slices(degree) for part in layer) for layer in model.layers]
    update_bytes = _FLOAT32_BYTES if training.master_weights else size
    optimizer_bytes = update_bytes * (3 if training.master_weights else 2)
    microbatches = training.microbatches or MICROBATCHES * replicas
    leaves = -(-microbatches // (training.accumulate * (1 if zero > 1 else replicas)))
    buffers = leaves.bit_length() if training.accumulate > 1 else (leaves + 1).bit_length() - 1  # of the sum tree
    for stage, (begin, end) in enumerate(partition([costs[0] * LOOKUP_COST, *costs[1:]], layout.stages)):
        summed = sum(local[begin:end])  # Each place of a tied weight has its own gradient.
        held = summed - (model.tied if layout.stages == 1 else 0)
        owned = held // replicas if zero else held
        in_flight = min(layout.stages - stage, -(-microbatches // replicas))
        if training.checkpoint_activations:
            token_bytes = size * (in_flight * (end - begin) * model.hidden + max(saved[begin:end]))
        else:
            token_bytes = size * in_flight * sum(saved[begin:end])
        if end == len(local):  # the logits, and in float32 their softmax and two gradients
            token_bytes += model.vocabulary * (size + 3 * _FLOAT32_BYTES)
        # One layer's new gradients. ZeRO-2 adds those that are being sent and received, and ZeRO-3 the weights.
        largest = max(local[begin:end])
        complete = largest * (3 if zero > 1 else 1) + (2 * largest + model.tied if zero == 3 else 0)
        complete += max(routed) // (layout.expert_slices or 1)
        update = (owned + experts) * update_bytes * (1 if training.gradient_bytes == update_bytes else 2)
        yield Footprint(
            state=((owned if zero == 3 else held) + experts) * size + (owned + experts) * optimizer_bytes,
            gradients=training.gradient_bytes * (buffers * (summed // replicas if zero > 1 else summed) + experts),
            temporary=max(training.tokens * token_bytes + complete * size, update),
            snapshots=protection_bytes((held + experts * replicas) * (size + optimizer_bytes)) // replicas,
        )
