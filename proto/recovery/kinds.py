"""Decides which layers may stand in for each other, from what the ranks have observed of them. No I/O.

    layers     E | L L L F | L L L F | L L L F | H       families: the nine L, and the three F
    layers     E | V V | P | V V | H                     two families, because the projector P lies between them

A layer is rebuilt only from its *family*: the blocks of one component whose tensors have the same names and shapes.
Under `model=`, a block's path names its component. A list of layers has no paths, so a family ends where all layers of
another kind lie between two of its blocks. An input and an output projection of equal shape are thus unrelated too.

Invariant: families do not depend on roles. A role is read from attributes that training may change, so it only selects
among the sources that a family has.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Final

from ..planning.plan import NO_STATE

SLICED: Final = "+sliced"
FROZEN: Final = "+frozen"
"""Marks at the end of the kind of a layer that has such weights."""


@dataclass(frozen=True, slots=True)
class Kind:
    """What a rank has observed of a layer. Each field is a hash, or empty. Messages carry it as one string."""

    block: str
    """The class of its block, and the names, shapes and types of the block's tensors."""
    component: str = ""
    """The list that contains the block. Empty if that is unknown."""
    role: str = ""
    """The settings that distinguish blocks of equal shapes, such as an attention window."""
    extras: str = ""
    """The tensors that the layer uses outside its block, by their names in the model. Empty if there are none."""

    def __str__(self) -> str:
        return f"{self.block}:{self.component}:{self.role}:{self.extras}"

    @staticmethod
    def parse(text: str) -> Kind:
        """Read a kind from its string, which may end with marks."""
        return Kind(*text.partition("+")[0].split(":"))


def component_of(path: str) -> str:
    """Return the component of the block at `path`: that path without its index in the innermost list, or its parent."""
    parts = path.split(".")
    index = max((at for at, part in enumerate(parts) if part.isdigit()), default=len(parts) - 1)
    return ".".join([*parts[:index], "*", *parts[index + 1 :]])


def families_of(kinds: Sequence[str]) -> dict[int, tuple[int, ...]]:
    """Map each layer with state to the layers of its family, in order. An edge layer is alone in its family."""
    alike: dict[tuple[str, str], list[int]] = {}
    for layer, text in enumerate(kinds):
        if text != NO_STATE:
            kind = Kind.parse(text)
            alike.setdefault((kind.component, kind.block), []).append(layer)
    families: list[list[int]] = []
    for (component, _), layers in alike.items():
        families.append(layers[:1])
        for before, layer in pairwise(layers):
            if not component and any(before < other[0] and other[-1] < layer for other in alike.values()):
                families.append([])
            families[-1].append(layer)
    return {layer: family for family in map(tuple, families) for layer in family}
