"""Collects the objects that a framework's integration protects, under the names that checkpoints store."""

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Any, Final

from torch import nn
from torch.optim import Optimizer

from holdfast.proto.errors import ConfigError

from ... import registry
from ...base import torch_compat
from ..state.adapters import Implicit, parameters_of
from ..state.objects import labelled
from ..state.stages import PIPELINE
from .declared_objects import NoAttributes, RegisteredObjects
from .views import Owners, Training

ATTRIBUTES: Final = "callback values"
"""The name of the program's attributes in snapshots and checkpoints."""
Extra = Mapping[str, Any] | Sequence[Any]


def named_extra(objects: Sequence[Any], extra: Extra) -> dict[str, Any]:
    """Name the additional objects that a user has passed to a framework integration."""
    if isinstance(extra, Mapping):
        return {**named_extra(objects, ()), **extra}
    listed = [*objects, *(extra if isinstance(extra, (list, tuple)) else [extra])]
    return {f"extra {name}": one for name, one in labelled(listed).items()}


def with_held(
    kept: Mapping[str, Any],
    extra: Mapping[str, Any],
    owners: Owners,
    elsewhere: Sequence[Any] = (),
    training: Training | None = None,
    registered: Callable[[], Mapping[str, object]] = dict,
) -> dict[str, Any]:
    """Collect everything that a framework integration protects, by name.

    Args:
        kept: The trainer's main model, optimizers and so on, by name.
        extra: The additional objects that the user has passed.
        owners: Returns the trainer and its callbacks, by name. The heuristics search their attributes.
        elsewhere: Attributes of the owners that the integration snapshots itself.
        training: If given, the blocks that the program's flags control are observed.
        registered: See Parts.

    Raises:
        ConfigError: An extra object has the name of a main one.
    """
    named = {name: one for name, one in extra.items() if not any(one is main for main in kept.values())}
    if taken := sorted(named.keys() & {*kept, "run", "held", "trained", ATTRIBUTES}):
        raise ConfigError(f"cannot protect an extra object under the name {taken[0]!r}, which is taken: choose another")
    found = {**kept, **named}
    owned = {id(one) for module in found.values() if isinstance(module, nn.Module) for one in module.parameters()}
    owned |= {id(one) for one in found.values()}
    optimizers = [one for one in found.values() if isinstance(one, Optimizer)]
    if loose := [one for optimizer in optimizers for one in parameters_of(optimizer) if id(one) not in owned]:
        found["trained"] = torch_compat.module_of(loose)
    protected = [*found.values(), *elsewhere]
    models = () if PIPELINE in found else found.values()  # Stages need the names of state/module_attributes.py.
    return found | held_by(owners, protected, models=models, training=training, registered=registered)


def held_by(
    owners: Owners,
    protected: Collection[Any],
    models: Iterable[Any] = (),
    training: Training | None = None,
    registered: Callable[[], Mapping[str, object]] = dict,
) -> dict[str, Implicit]:
    """The state of the owners beyond the `protected` objects, and the attributes of the modules among `models`."""
    modules = [model for model in models if isinstance(model, nn.Module)]
    inferred = registry.program_state(owners, protected, modules, training)
    if inferred is None:
        return {"held": RegisteredObjects(owners, protected, registered), ATTRIBUTES: NoAttributes(owners)}
    # The attributes come first, because they repeat the search whose result the objects use.
    return dict(zip((ATTRIBUTES, "held"), inferred, strict=True))
