"""Infers which parameter each numbered optimizer state belongs to. No I/O.

An optimizer's state dict numbers the parameters in the order in which it received them, usually that of
`model.parameters()`. A torch.save file keeps that order, but safetensors sorts tensors by name. Parameters of equal
shape therefore get an owner only if their order is known: from the file, from their indices in a ModuleList, or from
the table of architectures below. In any other case the answer is None, never an arbitrary choice.
"""

import re
from collections.abc import Callable, Mapping, Sequence
from functools import cmp_to_key
from itertools import pairwise
from typing import Final

from ..torch_files.optimizer import Shape

Compare = Callable[[str, str], int]
"""Negative if the first parameter is registered before the second, positive if after it, 0 if that is not known."""

_LLAMA: Final = (
    "model embed_tokens layers self_attn q_proj k_proj v_proj o_proj q_norm k_norm mlp gate_proj up_proj down_proj "
    "input_layernorm post_attention_layernorm pre_feedforward_layernorm post_feedforward_layernorm norm lm_head score"
)
_LLAMA_LIKE: Final = ("llama", "mistral", "qwen2", "qwen3", "gemma", "gemma2", "gemma3_text", "granite", "olmo2")
MODULE_ORDER: Final[Mapping[str, str]] = {
    **dict.fromkeys(_LLAMA_LIKE, _LLAMA),
    "gpt2": "transformer wte wpe h ln_1 attn ln_2 mlp c_attn c_fc c_proj ln_f lm_head score",
    "bert": (
        "bert embeddings word_embeddings position_embeddings token_type_embeddings encoder attention intermediate "
        "self query key value output dense LayerNorm pooler classifier"
    ),
}
"""By transformers' `model_type`: the order in which sibling modules are registered."""
_ANY_MODULE: Final = "weight bias"
_NO_DECAY: Final = r"bias|layernorm|rmsnorm|(^|[._])norm($|\.)|(^|\.)ln_\w+\."
"""The parameters that transformers' Trainer puts into its second group."""


def by_position(names: Sequence[str]) -> Compare:
    """The order of a state dict that was stored in order."""
    position = {name: index for index, name in enumerate(names)}
    return lambda one, other: position[one] - position[other]


def by_name(model_type: str = "") -> Compare:
    """The order as far as the names and the architecture determine it."""
    rank = {word: index for index, word in enumerate(f"{_ANY_MODULE} {MODULE_ORDER.get(model_type, '')}".split())}

    def compare(one: str, other: str) -> int:
        pairs = zip(one.split("."), other.split("."), strict=False)
        first, second = next(((a, b) for a, b in pairs if a != b), ("", ""))
        if first.isdecimal() and second.isdecimal():
            return int(first) - int(second)
        return rank[first] - rank[second] if first in rank and second in rank else 0

    return compare


def infer_owners(
    parameters: Mapping[str, Shape], groups: Sequence[Sequence[Shape]], compare: Compare, *, by_decay: bool = False
) -> tuple[list[str], bool] | None:
    """Find the parameter of each optimizer state.

    Args:
        parameters: The shape of each tensor that could be trained.
        groups: The shape of each state, group by group.
        compare: The model's order.
        by_decay: Two groups are those of transformers' Trainer, with and without weight decay.

    Returns:
        The names in the order of the states and whether the order was needed to find them, or None.
    """
    split = by_decay and len(groups) == 2
    places: dict[Shape, list[tuple[int, int]]] = {}
    for group, shapes in enumerate(groups):
        for index, shape in enumerate(shapes):
            places.setdefault(shape, []).append((group, index))
    owners: dict[tuple[int, int], str] = {}
    for shape, wanted in places.items():
        names = [name for name, own in parameters.items() if own == shape]
        shared = len({group for group, _ in wanted}) > 1
        if len(names) != len(wanted) or (shared and not split):
            return None
        for group in {group for group, _ in wanted}:
            candidates = [
                name for name in names if not shared or bool(re.search(_NO_DECAY, name.lower())) == bool(group)
            ]
            slots = [place for place in wanted if place[0] == group]
            candidates.sort(key=cmp_to_key(compare))
            if len(candidates) != len(slots) or any(compare(one, other) >= 0 for one, other in pairwise(candidates)):
                return None
            owners.update(zip(slots, candidates, strict=True))
    ordered = sorted(owners)
    guessed = len(owners) > len(places)
    # An optimizer that visibly departs from the model's order may do so among equal shapes too.
    if guessed and any(a[0] == b[0] and compare(owners[a], owners[b]) > 0 for a, b in pairwise(ordered)):
        return None
    return [owners[place] for place in ordered], guessed
