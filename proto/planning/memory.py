"""Estimates the memory of each layout in which Trainer can train all weights of a model with AdamW. No I/O.

State and gradients follow what runtime/trainer/parallel allocates, except that shards are taken to be equal.
Activations depend on the kernels, so they are only a rough figure.

That figure assumes fused attention and balanced routers. No weight counts as frozen or quantized, and the model's
`tp_plan` is trusted, whereas Trainer tests each module and may leave more of them replicated.
"""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import product
from typing import Final

from ..host_memory import protection_bytes
from .default_split import LOOKUP_COST, LOOKUP_TOKENS_MIN, TRAINED_BYTES, Loads, Runs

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
    attention: int = 0
    """If the part makes the queries of an attention layer: their width."""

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
    interleave: int = 1
    sequence: int | None = None
    """The tokens of one sample. By default, a microbatch is one sample."""
    logit_tokens: int | None = None
    """The tokens whose logits the loss holds at once. A chunked loss computes them again in its backward pass."""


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
        if left or stages * training.interleave > len(model.layers) or all(width % degree for width in widths):
            continue
        if training.interleave > 1 and stages == 1:
            continue
        microbatches = training.microbatches or MICROBATCHES * replicas
        groups, left = divmod(microbatches, training.accumulate)
        for zero in range(1 if replicas == 1 else 2 if stages > 1 else 4):
            if not left and replicas <= (microbatches if zero > 1 else groups):
                yield Layout(stages, degree, replicas, zero)
                if experts and zero > 1 and degree == 1:  # with the fewest slices that are as even as possible
                    counts = (count for count in range(1, experts + 1) if not experts % count)
                    yield min((Layout(1, 1, replicas, zero, count) for count in counts), key=Layout.share)


def work_of(model: ModelShape, training: Training, layout: Layout) -> list[float]:
    """For each layer, the multiplications for one token on the busiest rank, if routers are balanced."""

    def forward(part: Part) -> float:
        if layout.routes(part):
            return part.active * layout.share() * layout.replicas
        attention = part.attention * (training.sequence or training.tokens)
        return (part.active + attention) / part.slices(layout.tensor_parallel)

    embedding, *later = (sum(map(forward, layer)) for layer in model.layers)
    passes = [4 if training.checkpoint_activations else 3] * len(later)
    if later:
        passes[-1] = 4 if training.logit_tokens else 3
    lookup = LOOKUP_COST * embedding * max(1, LOOKUP_TOKENS_MIN / training.tokens)
    return [2 * lookup, *(count * work for count, work in zip(passes, later, strict=True))]


def split_of(model: ModelShape, training: Training, layout: Layout) -> Runs:
    """Trainer's default split. Stage s has every `layout.stages`-th run, from the s-th on."""
    degree = layout.tensor_parallel
    sizes = [TRAINED_BYTES * sum(part.parameters // part.slices(degree) for part in layer) for layer in model.layers]
    return Loads(work_of(model, training, layout), sizes).split(layout.stages, training.interleave)


def layers_by_stage(runs: Runs, stages: int) -> list[list[int]]:
    """The layers that each stage hosts."""
    return [[layer for run in runs[stage::stages] for layer in range(*run)] for stage in range(stages)]


def _in_flight(stage: int, stages: int, interleave: int, microbatches: int) -> float:
    """The most microbatches for which a stage holds the activations of all its layers."""
    return min(stages - stage / interleave, microbatches)


def footprints(model: ModelShape, training: Training, layout: Layout) -> Iterator[Footprint]:
    """Yield the memory of one rank in each stage."""
    degree, replicas, zero, size = layout.tensor_parallel, layout.replicas, layout.zero, training.weight_bytes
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
    for stage, hosted in enumerate(layers_by_stage(split_of(model, training, layout), layout.stages)):
        summed = sum(local[layer] for layer in hosted)  # Each place of a tied weight has its own gradient.
        held = summed - (model.tied if layout.stages == 1 else 0)
        owned = held // replicas if zero else held
        in_flight = _in_flight(stage, layout.stages, training.interleave, -(-microbatches // replicas))
        if training.checkpoint_activations:
            token_bytes = size * (in_flight * len(hosted) * model.hidden + max(saved[layer] for layer in hosted))
        else:
            token_bytes = size * in_flight * sum(saved[layer] for layer in hosted)
        activations = round(training.tokens * token_bytes)
        if hosted[-1] == len(local) - 1:  # the logits, and in float32 their softmax and two gradients
            at_once = min(training.tokens, training.logit_tokens or training.tokens)
            activations += at_once * model.vocabulary * (size + 3 * _FLOAT32_BYTES)
        # One layer's new gradients. ZeRO-2 adds those that are being sent and received, and ZeRO-3 the weights.
        largest = max(local[layer] for layer in hosted)
        complete = largest * (3 if zero > 1 else 1) + (2 * largest + model.tied if zero == 3 else 0)
        complete += max(routed) // (layout.expert_slices or 1)
        update = (owned + experts) * update_bytes * (1 if training.gradient_bytes == update_bytes else 2)
        yield Footprint(
            state=((owned if zero == 3 else held) + experts) * size + (owned + experts) * optimizer_bytes,
            gradients=training.gradient_bytes * (buffers * (summed // replicas if zero > 1 else summed) + experts),
            temporary=max(activations + complete * size, update),
            snapshots=protection_bytes((held + experts * replicas) * (size + optimizer_bytes)) // replicas,
        )
