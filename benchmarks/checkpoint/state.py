"""Shapes of the benchmark's model, a GPT with 84 M parameters at scale 1. This module has no dependencies.

    scale 1   10 blocks, vocabulary 17,000    1.01 GB of master weights and optimizer state, 0.17 GB of bf16 weights
    scale 4   40 blocks, vocabulary 68,000    four times the bytes and four times the tensors

Scaling the depth increases both things that could cost memory: the bytes and the number of table entries.
"""

from __future__ import annotations

WIDTH, BLOCKS, VOCABULARY = 768, 10, 17_000


def shapes(scale: int) -> dict[str, tuple[int, ...]]:
    """Return the shape of each parameter by name, in the model's order."""
    found: dict[str, tuple[int, ...]] = {"embed.weight": (VOCABULARY * scale, WIDTH)}
    for block in range(BLOCKS * scale):
        at = f"blocks.{block}."
        found |= {f"{at}norm1.weight": (WIDTH,), f"{at}norm1.bias": (WIDTH,)}
        found |= {f"{at}qkv.weight": (3 * WIDTH, WIDTH), f"{at}out.weight": (WIDTH, WIDTH)}
        found |= {f"{at}norm2.weight": (WIDTH,), f"{at}norm2.bias": (WIDTH,)}
        found |= {f"{at}up.weight": (4 * WIDTH, WIDTH), f"{at}down.weight": (WIDTH, 4 * WIDTH)}
    return found | {"norm.weight": (WIDTH,), "norm.bias": (WIDTH,)}
