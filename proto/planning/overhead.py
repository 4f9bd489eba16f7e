"""Estimates the time that a layout loses to its pipeline bubble and to communication. No I/O.

All figures are for one step, and relative to the computation of a perfectly divided model. No transfer is taken to
overlap with computation, so they rank layouts but do not predict a step's duration.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Final

from .memory import MICROBATCHES, Layout, ModelShape, Training, layers_by_stage, split_of, work_of

FLOPS: Final = 400e12
LINK_BYTES_PER_S: Final = 300e9
NETWORK_BYTES_PER_S: Final = 50e9
"""The assumed speeds of one device, of its links within a host, and of its network card."""
_FLOAT32_BYTES: Final = 4


@dataclass(frozen=True, slots=True)
class Overhead:
    """The cost of a layout, with the bytes that a rank of the stage with the most traffic sends in a step."""

    bubble: float
    """The fraction of a step in which a rank waits for other stages."""
    host_bytes: int
    network_bytes: int
    slowdown: float
    """The time per token, as a multiple of that without any overhead."""


def overhead(model: ModelShape, training: Training, layout: Layout, host_ranks: int) -> Overhead:
    """Estimate the cost on hosts of `host_ranks` consecutive ranks."""
    degree = layout.tensor_parallel
    microbatches = training.microbatches or MICROBATCHES * layout.replicas
    rounds = math.ceil(microbatches / layout.replicas)
    work = work_of(model, training, layout)
    stages = layers_by_stage(split_of(model, training, layout), layout.stages)
    busiest = max(sum(work[layer] for layer in stage) for stage in stages)
    # Weight gradients fill all gaps but those of the first forward passes, unless the microbatches are too few.
    filled = rounds * busiest + (sum(work) - busiest) / (3 * training.interleave)
    elapsed = max(filled, (2 * sum(work) + (2 * rounds - 1) * busiest / training.interleave) / 3)
    traffic = (_traffic(model, training, layout, host_ranks, stage=stage, rounds=rounds) for stage in stages)
    host_bytes, network_bytes = max(traffic, key=lambda sent: _transfer_s(*sent))
    product_s = 2 * training.tokens / FLOPS
    step_s = elapsed * product_s + _transfer_s(host_bytes, network_bytes)
    needed = work_of(model, replace(training, checkpoint_activations=False, logit_tokens=None), Layout(1, 1, 1, 0))
    ideal_s = microbatches * sum(needed) * product_s / (layout.stages * degree * layout.replicas)
    bubble = max(0.0, 1 - rounds * sum(work) / layout.stages / elapsed)
    return Overhead(bubble, round(host_bytes), round(network_bytes), step_s / ideal_s)


def _transfer_s(host_bytes: float, network_bytes: float) -> float:
    return host_bytes / LINK_BYTES_PER_S + network_bytes / NETWORK_BYTES_PER_S


def _traffic(
    model: ModelShape, training: Training, layout: Layout, host_ranks: int, *, stage: Sequence[int], rounds: int
) -> tuple[float, float]:
    """Return the bytes that a rank sends within its host, and to other hosts."""
    degree = layout.tensor_parallel
    replicas = layout.replicas
    layers = [model.layers[layer] for layer in stage]
    parts = [part for layer in layers for part in layer]
    activation = rounds * training.tokens * model.hidden

    passes = 3 if training.checkpoint_activations else 2
    sums = 2 * sum(any(part.slices(degree) > 1 for part in layer) for layer in layers)  # attention, MLP
    to_member = sums * passes * 2 * activation * _FLOAT32_BYTES / degree
    members = min(degree, host_ranks)
    within = to_member * (members - 1)
    between = to_member * (degree - members)

    to_stages = (
        min(2 * training.interleave, layout.stages * training.interleave - 1) * activation * training.weight_bytes
    )
    if layout.stages * degree > host_ranks:
        between += to_stages
    else:
        within += to_stages

    shard = sum(part.parameters / part.slices(degree) for part in parts if not layout.routes(part)) / replicas
    near = min(replicas, max(1, host_ranks // (layout.stages * degree)))  # the replicas on one host
    choices = sum(max(part.choices * layout.routes(part) for part in layer) for layer in layers)
    to_replica = choices * passes * 2 * activation * training.weight_bytes * layout.share()
    within += to_replica * (near - 1)
    between += to_replica * (replicas - near)

    summed = near & -near if layout.zero < 2 or not near % training.accumulate else 1
    scattered = shard * training.gradient_bytes * (rounds if layout.zero > 1 else 1)
    gathered = shard * (training.weight_bytes if layout.zero else training.gradient_bytes)
    gathered *= 2 * rounds if layout.zero == 3 else 1
    crossing = (replicas - near) * (scattered / summed + gathered / near)
    return within + (replicas - 1) * (scattered + gathered) - crossing, between + crossing
