"""The inventory as digests, by which two moments or two processes of a script are compared."""

from __future__ import annotations

from dataclasses import replace

import torch

from holdfast.proto.trace import Variable

from ..inventory.coverage import Protection
from ..inventory.digests import magnitude
from ..inventory.places import Inventory
from ..inventory.walk import Place
from ..state.inspection import is_of


def script_variables(protection: Protection) -> dict[str, Variable]:
    """The variables of the calling script, keyed by "scope:path"."""
    inventory = Inventory(replace(protection, variables=True, is_alone=True))
    places = [place for place in inventory.places() if place.same_as is None]
    parents = {id(place.parent) for place in places}
    return {
        place.name: Variable(
            inventory.digest(place),
            place.kind,
            own=inventory.is_users(place),
            covered=(place.covered and not _is_alias(place)) or inventory.is_frameworks(place),
            tensors=len(place.tensors),
            magnitude=sum(map(magnitude, place.tensors)),
            is_module=is_of(place.value, torch.nn.Module),
        )
        for place in places
        if place.kind != "object" or id(place) in parents
    }


def _is_alias(place: Place) -> bool:
    """Whether this is only a script's own name for a protected value. A restore does not set that name."""
    return place.holder is None and place.kind == "value" and is_of(place.value, torch.Tensor)
