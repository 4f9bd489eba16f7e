"""The state that a dataset, a sampler or a collator declares with state_dict() and load_state_dict().

The position in the epoch belongs to the loop, but load_state_dict() may note that the object is to skip that far
itself. A stored state therefore begins with a summary of each attribute, which shows the attributes that the object did
not have when it was saved.
"""

import copy
import json
import math
from collections.abc import Mapping
from typing import Any, Final

import numpy as np
import torch
from torch import nn

from ...base.objects.contained import Contained
from ..state.values import has_state
from .encoded_values import STEP_COST_MAX, cost_of, decode, encode

DECLARED: Final = ".state_dict()"
"""Follows an object's label in the name of its declared state."""
EPOCH: Final = ".epoch"
SMALL_BYTES: Final = 1 << 15
"""The heuristics store a larger state less often, and rely on the attributes in between."""
_SUMMARIES: Final = b"+"


def declared_by(holder: Any) -> bytes | None:
    """The encoded state_dict(). None if it fails, which it would not under torchrun, or if it is not plain data."""
    with Contained():
        return encode(holder.state_dict())
    return None


def summary_of(value: Any, digest: int | None) -> int | None:
    """The digest of a small value, or the length of a large one. None for an object."""
    if digest is not None and cost_of(value) <= STEP_COST_MAX:
        return digest
    if type(value) in (np.ndarray, torch.Tensor):
        return int(math.prod(value.shape))
    if type(value) is range:
        return hash(value)
    return len(value) if type(value) in (dict, list, tuple) else None


def with_summaries(summaries: Mapping[str, int | None], declared: bytes) -> bytes:
    """The stored form of a result of declared_by()."""
    return b"%s%s\n%s" % (_SUMMARIES, json.dumps(summaries, sort_keys=True).encode(), declared)


def split_summaries(state: bytes) -> tuple[dict[str, int | None] | None, bytes]:
    """The inverse of with_summaries(). A state of version 0.7.0 has none."""
    if not state.startswith(_SUMMARIES):
        return None, state
    summaries, _, declared = state.removeprefix(_SUMMARIES).partition(b"\n")
    return json.loads(summaries), declared


def load_declared(holder: Any, state: bytes) -> None:
    """Pass a result of declared_by() to load_state_dict(), with dictionaries of the classes that the object uses."""
    holder.load_state_dict(decode(state, copy.deepcopy(holder.state_dict()), in_place=False))


def is_within(name: str, label: str) -> bool:
    """Whether it names a part of the object with that label."""
    return name.startswith(f"{label}.")


def declared_states(holders: Mapping[str, object]) -> dict[str, bytes]:
    """The states of the outermost objects that declare one, by label."""
    states: dict[str, bytes] = {}
    for label, holder in holders.items():
        kind: Any = type(holder)
        if not has_state(holder) or any(is_within(label, outer) for outer in states):
            continue
        if kind.state_dict is nn.Module.state_dict and kind.get_extra_state is nn.Module.get_extra_state:
            continue  # A transform has only inherited it.
        if (state := declared_by(holder)) is not None:
            states[label] = state
    return states
