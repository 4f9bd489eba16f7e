"""The inventory as digests, by which two moments or two processes of a script are compared."""

from dataclasses import replace

import torch

from holdfast.proto.trace import Variable

from ...base.objects.contained import Contained
from ...base.objects.protection import Protection
from ...base.objects.walk import Place
from ...base.state.inspection import attributes_of, is_of
from .places import Inventory


def script_variables(protection: Protection) -> dict[str, Variable]:
    """The variables of the calling script, keyed by "scope:expression"."""
    variables = {}
    with Contained():
        inventory = Inventory(replace(protection, variables=True, is_alone=True, scopes=()))
        places = [place for place in inventory.places() if place.same_as is None]
        parents = {id(place.parent) for place in places}
        for place in places:
            if place.kind != "object" or id(place) in parents:
                variables[place.name] = _variable(inventory, place)
    return variables


def _variable(inventory: Inventory, place: Place) -> Variable:
    variable = Variable(
        inventory.digest(place),
        place.kind,
        own=inventory.is_users(place),
        covered=(place.covered and not _is_alias(place)) or inventory.is_frameworks(place),
        tensors=len(place.tensors),
        magnitude=inventory.magnitude(place),
    )
    if place.kind != "scheduler":
        return variable
    held = attributes_of(place.value)
    position = held.get("last_epoch")
    return variable._replace(
        covered=variable.covered or id(place.value) in inventory.protection.followed,
        is_unrelated=not inventory.coverage.is_trained_by(held.get("optimizer")),
        last_epoch=position if type(position) is int else None,
    )


def _is_alias(place: Place) -> bool:
    """Whether this is only a script's own name for a protected value. A restore does not set that name."""
    return place.holder is None and place.kind == "value" and is_of(place.value, torch.Tensor)
