"""A model's components, and the layers in which a microbatch can use what the traced one has skipped.

A component is a list of blocks, such as a vision tower's or a language model's. The layers follow the traced
microbatch. Another one may leave out any of them, and may call blocks that have no layer of their own:

    traced      0 | image 0 | image 1 | text 0 | text 2 | last
    text only   0 |         |         | text 0 | text 2 | last
    all         0 | image 0 | image 1, audio 0, audio 1 | text 0, text 1 | text 2 | last

A checkpoint resumes even if other data has led to other layers. Each layer has its own seed, so dropout then differs.
"""

from collections import Counter, defaultdict
from collections.abc import Collection, Sequence
from itertools import takewhile
from typing import Final

from holdfast.ckpt.universal.model_names import unwrapped

from .traced_layout import ModelParts, Trace

HEADS_ELEMENTS: Final = 1 << 20
"""The last layer gets a copy of the unused weights if they have at most this many elements, or those of one block."""


def outermost_list(block: str) -> str:
    """Return the path of a block's component. Its list may hold further lists, or pairs of attention and an MLP."""
    *parents, _ = unwrapped(block).split(".")
    return ".".join(takewhile(lambda part: not part.isdigit(), parents))


class UnusedTensors:
    """Chooses the layers of the tensors that the trace has not used. They are state, and later data may need them."""

    def __init__(self, parts: ModelParts, calls: Sequence[str]) -> None:
        self._blocks = {block: layer for layer, block in reversed([*enumerate(calls, 1)])}
        self._blocks |= _uncalled_siblings([*parts.blocks], calls)
        sizes: Counter[str] = Counter()
        for block in dict.fromkeys(calls):
            sizes[outermost_list(block)] += sum(parameter.numel() for parameter in parts.blocks[block].parameters())
        components = [*map(outermost_list, calls)]
        start = components.index(sizes.most_common(1)[0][0])
        ends = {component: layer for layer, component in enumerate(components, 1)}
        self.gaps = frozenset({0, *(layer for layer in ends.values() if layer <= start)})
        """The layers in which a further tower may run: before, between and after the traced ones."""

    def layer_of_block(self, name: str) -> int | None:
        """Return the layer of the block that contains `name`, if that block belongs to a traced component."""
        return next((layer for block, layer in self._blocks.items() if f"{name}.".startswith(f"{block}.")), None)


def users_of(parts: ModelParts, traces: Sequence[Trace]) -> dict[str, frozenset[int]]:
    """Map each tensor to the layers that have it. The first of the `traces` defines the layers.

    A weight that no trace uses is tied to every layer in which a further tower may run. If such weights are few, they
    are also tied to the last layer, in which an optional head runs.
    """
    calls = traces[0].calls
    unused = UnusedTensors(parts, calls)
    users: defaultdict[str, set[int]] = defaultdict(set)
    for trace in (trace for trace in traces if trace.calls == calls):
        for name, layers in trace.users.items():
            users[name] |= layers
    latest = {name: max(layers) for name, layers in users.items()}
    names = [*parts.parameters, *parts.buffers]
    for name in (name for name in names if name not in latest):
        if (layer := unused.layer_of_block(name)) is not None:
            users[name].add(layer)
            latest[name] = len(calls) + 1
    for trace in (trace for trace in traces if trace.calls != calls):
        places = _places_of(trace.calls, calls)
        for name, layers in trace.users.items():  # A forward can skip to a later layer's weight, but not go back.
            needed = {places[layer] for layer in layers if places[layer] > latest.get(name, -1)}
            users[name] |= unused.gaps if needed and name not in latest and needed <= unused.gaps else needed
    never = {name: parameter.numel() for name, parameter in parts.parameters.items() if not users[name]}
    heads = never.keys() if sum(never.values()) <= max(HEADS_ELEMENTS, *traces[0].sizes[1:-1]) else ()
    return {
        name: frozenset(users[name] or unused.gaps | ({len(calls) + 1} if name in heads else set())) for name in names
    }


def _places_of(other: Sequence[str], calls: Sequence[str]) -> list[int]:
    """For each layer of a forward that calls the blocks `other`, return the layer of `calls` in which it runs."""
    places = [0]
    for block in other:
        position = position_of_call(calls, places[-1], block)
        places.append(position or places[-1] + (places[-1] == len(calls)))
    return [*places, len(calls) + 1]


def _uncalled_siblings(blocks: Sequence[str], calls: Sequence[str]) -> dict[str, int]:
    """Map each block that was left out of a called component to the layer in which its turn comes."""
    current = {outermost_list(block): layer - 1 for layer, block in reversed([*enumerate(calls, 1)])}
    after = {block: layer + (layer == len(calls)) for layer, block in enumerate(calls, 1)}
    found = {}
    for block in blocks:
        component = outermost_list(block)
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
    begun = {*map(outermost_list, calls[:position])}
    return later if begun.issuperset(map(outermost_list, calls[position:later])) else None
