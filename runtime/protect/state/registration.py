"""Finds the state in the arguments of protect(). It needs no connection, so a warm standby does it before it waits."""

import logging
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Any, Final

from torch import nn

from ...base.device.backend import device_of
from ...base.rank.config import Identity
from ...base.rank.session import identity_from_environment
from .build import Built, claim
from .forms.registry import state_forms
from .objects import tensors_in
from .script_state import ScriptState
from .stages import PIPELINE

log = logging.getLogger(__name__)
OWN_NAME: Final = "run"
"""The name under which the loop's own state is stored."""


@dataclass(frozen=True, slots=True)
class Registration:
    """The state of the objects, and the models of holdfast.build() that must be restored or initialized."""

    state: ScriptState
    built: list[Built]


def register(objects: Mapping[str, Any], identity: Identity, near: Collection[int] | None = None) -> Registration:
    """Register `objects`. See ScriptState for `near`. Raises ConfigError."""
    devices = device_of(tensors_in(objects.values())).devices
    built = claim(value for value in objects.values() if isinstance(value, nn.Module))
    if OWN_NAME in objects and not identity.rank:
        log.warning("the argument %s= of protect() is not protected: pass the object under another name", OWN_NAME)
    objects = {name: value for name, value in objects.items() if name != OWN_NAME}
    if PIPELINE in objects and identity.resume:
        from .earlier_parts import as_resumed

        objects = as_resumed(objects, identity)
    ranks = {"rank": identity.rank, "world_size": identity.world_size}
    return Registration(
        state_of(objects, device=devices, near=near, parity=bool(identity.parity_service), **ranks), built
    )


def state_of(objects: Mapping[str, Any], **options: Any) -> ScriptState:
    """The state of the arguments of protect(). See ScriptState for the options and errors."""
    for form in state_forms():
        if isinstance(state := form.state_of(objects, **options), ScriptState):
            return state
    return ScriptState(objects, **options)


def register_in_advance(objects: Mapping[str, Any]) -> Registration | None:
    """Register `objects` in a warm standby. Returns None if that needs connected process groups."""
    if any(form.needs_groups(objects) for form in state_forms()):
        return None
    return register(objects, identity_from_environment(own_loop=True))
