"""Decides what a merge does with the tensors that only some files of one transformers model have. No I/O.

A constant buffer is left out. A part that only some have, such as the pooler of a published BERT, is averaged over
those, with the user's consent. Invariant: a missing layer, or a missing tensor of a common module, is never accepted.
"""

import re
from collections.abc import Sequence
from dataclasses import dataclass

from ..accounting import is_private
from ..model import Checkpoint
from ..saved_names.releases import is_constant
from ..view import is_optimizer


@dataclass(frozen=True, slots=True)
class LoneTensors:
    """The names that a checkpoint may lack."""

    constants: frozenset[str] = frozenset()
    parts: frozenset[str] = frozenset()


def lone_tensors(every: Sequence[Checkpoint]) -> LoneTensors:
    """Return the tensors that not all checkpoints have, if the checkpoints are of one model nevertheless."""
    kinds = {str(checkpoint.topic("model_config").get("model_type", "")) for checkpoint in every}
    if len(kinds - {""}) != 1:
        return LoneTensors()
    tensors = {t.name: t for one in every for t in one.states.values() if not (is_private(t) or is_optimizer(t))}
    common = set(tensors).intersection(*({*(name for name, _ in one.states), *one.aliases} for one in every))
    constants = frozenset(name for name in tensors.keys() - common if is_constant(tensors[name]))
    modules = set(map(_module_of, common))
    parts = frozenset(name for name in tensors.keys() - common - constants if _module_of(name) not in modules)
    return LoneTensors(constants, parts if len(parts) < len(common) else frozenset())


def _module_of(name: str) -> str:
    return re.sub(r"\b\d+\b", "N", name.rpartition(".")[0])
