"""Chooses the ZeRO-1 shard of each parameter for each replica (`holder`) of a layer. No I/O and no tensors.

    layer 3, on ranks 1 and 5            attn.weight   |■■■■■■■■■■■|□□□□□□□□□□□|     ■ rank 1   □ rank 5
                                         norm.weight   |■■■■■■|
                                         mlp.weight    |■■■■■■■■■|□□□□□□□□□□□□□|

Each parameter is sharded separately, instead of one flat vector per stage. A migrating layer therefore takes its own
shards along, in many small transfers between many pairs of ranks. The remainder of an uneven split goes to the holders
with the fewest elements so far. Invariants:

- A parameter's shards are disjoint, cover it, and are in holder order. A shard may be empty.
- A boundary is a multiple of GRAIN elements. Vectorised kernels process a tensor's tail with different instructions,
  and a fused multiply-add rounds differently from a multiplication and an addition (measured in docs/adr/0008).
- In a large parameter, a boundary is also a checkpoint chunk boundary. Verification reads entire chunks, so two holders
  would otherwise both read the same chunk.
- The same arguments give the same result on every rank.
"""

from collections.abc import Sequence
from itertools import zip_longest
from typing import Final

from holdfast.ckpt.universal.chunks import chunk_bytes_for

Range = tuple[int, int]

GRAIN: Final = 64
"""In elements: two of the widest vectors (AVX-512) of the narrowest trainable type (16 bits)."""
_ITEM_BYTES: Final = 4
BLOCKED: Final = 16 * 4096
"""Parameters with at least this many elements are split at chunk boundaries. Smaller ones have too few chunks."""


def grain_of(elements: int) -> int:
    """Return the granularity of shard boundaries for a parameter of this size."""
    return chunk_bytes_for(elements * _ITEM_BYTES) // _ITEM_BYTES if elements >= BLOCKED else GRAIN


def shard_layer(
    sizes: Sequence[int], holders: int, first: int = 0, grains: Sequence[int] = ()
) -> tuple[tuple[Range, ...], ...]:
    """Return each holder's element range of each parameter of a layer, given the parameters' sizes.

    `first` is the holder that wins ties. Vary it by layer, so that the small parameters do not all land on one holder.
    `grains` replaces grain_of() wherever it is not 0.
    """
    loads = [0] * holders
    order = [(first + index) % holders for index in range(holders)]
    found: list[tuple[Range, ...]] = []
    for elements, given in zip_longest(sizes, grains):
        grain = given or grain_of(elements)
        each, left = divmod(-(-elements // grain), holders)
        more = set(sorted(order, key=lambda holder: loads[holder])[:left])
        parts: list[Range] = []
        reached = 0
        for holder in range(holders):
            stop = min(elements, reached + (each + (holder in more)) * grain)
            parts.append((reached, stop))
            loads[holder] += stop - reached
            reached = stop
        found.append(tuple(parts))
    return tuple(found)


def shard_experts(elements: int, slices: int, holders: int, layer: int) -> tuple[Range, ...]:
    """Return each holder's range of a weight of routed experts. A slice has one holder in all weights of a layer."""
    return shard_layer([elements], holders, layer * (slices % holders), [elements // slices])[0]
