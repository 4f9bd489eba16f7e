"""A model's components, and the layers in which a microbatch can use what the traced one has skipped.

A component is a list of blocks, such as a vision tower's or a language model's. The layers follow the traced
microbatch. Another one may leave out any of them, and may call blocks that have no layer of their own:

    traced      0 | image 0 | image 1 | text 0 | text 2 | last
    text only   0 |         |         | text 0 | text 2 | last
    all         0 | image 0 | image 1, audio 0, audio 1 | text 0, text 1 | text 2 | last
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Sequence

from holdfast.ckpt.universal.model_names import unwrapped

from .traced_layout import ModelParts


def component_of(block: str) -> str:
    """Return the path of the list that contains a block."""
    return unwrapped(block).rpartition(".")[0]


class UnusedTensors:
    """Chooses the layers of the tensors that the trace has not used. They are state, and later data may need them."""

    def __init__(self, parts: ModelParts, calls: Sequence[str]) -> None:
        self._blocks = {block: layer for layer, block in reversed([*enumerate(calls, 1)])}
        self._blocks |= _uncalled_siblings([*parts.blocks], calls)
        sizes: Counter[str] = Counter()
        for block in dict.fromkeys(calls):
            sizes[component_of(block)] += sum(parameter.numel() for parameter in parts.blocks[block].parameters())
        components = [*map(component_of, calls)]
        start = components.index(sizes.most_common(1)[0][0])
        ends = {component: layer for layer, component in enumerate(components, 1)}
        self._gaps = frozenset({0, *(layer for layer in ends.values() if layer <= start)})

    def layers_of(self, name: str) -> frozenset[int]:
        """Return the layer of the block that contains `name`, or else those in which a further tower may run.

        A further tower runs before, between or after the traced ones, so it is tied to each of these places.
        """
        inside = (layer for block, layer in self._blocks.items() if f"{name}.".startswith(f"{block}."))
        return next((frozenset({layer}) for layer in inside), self._gaps)


def _uncalled_siblings(blocks: Sequence[str], calls: Sequence[str]) -> dict[str, int]:
    """Map each block that was left out of a called component to the layer in which its turn comes."""
    current = {component_of(block): layer - 1 for layer, block in reversed([*enumerate(calls, 1)])}
    after = {block: layer + (layer == len(calls)) for layer, block in enumerate(calls, 1)}
    found = {}
    for block in blocks:
        component = component_of(block)
        if block in after:
            current[component] = after[block]
        elif component in current:
            found[block] = current[component]
    return found


def position_of_call(calls: Sequence[str], position: int, block: str) -> int | None:
    """Return the first position after `position` that calls `block`, or None if it has no further layer."""
    return next((later for later in range(position + 1, len(calls) + 1) if calls[later - 1] == block), None)


def position_of_weight(calls: Sequence[str], position: int, owners: Collection[int]) -> int | None:
    """Return the position to which a forward has skipped, if it uses a weight that only the positions `owners` have.

    Returns None if it rather uses an earlier layer's weight, as a tied embedding's between two components.
    """
    later = min((owner for owner in owners if owner > position), default=None)
    if later is None or min(owners) > position:
        return later
    begun = {*map(component_of, calls[:position])}
    return later if begun.issuperset(map(component_of, calls[position:later])) else None
