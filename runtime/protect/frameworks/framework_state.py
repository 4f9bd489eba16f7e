"""The modules, optimizers and other stateful objects that a framework's trainer holds beside its main ones.

Examples are a loss with weights, a moving average in a callback, and the reference model of preference training. They
are looked up again at each commit, because callbacks create theirs late. A large module is snapshotted only once it has
changed: until then the restarted script recreates it, and a frozen teacher costs no memory.

Parity reserves its memory at the start, so on several hosts a large module that changes later belongs in `extra=`.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import replace
from typing import Any, Final

import torch
from torch import nn
from torch.nn.parameter import is_lazy
from torch.optim import Optimizer

from holdfast.ckpt.memory.history import Histories
from holdfast.proto.errors import ConfigError

from ...base import torch_compat
from ...base.objects.protection import Protection
from ...base.state.digest import MIN_SAMPLES, sample
from ...base.state.dtensor import local_of, stored
from ...base.state.inspection import CONTAINERS, attributes_of, few_items, is_of
from ...base.state.plain_data import SCALARS
from ...heuristics.attributes.flags.decision import Training
from ...heuristics.attributes.program_attributes import ProgramAttributes
from ...heuristics.attributes.program_objects import Owners, ProgramObjects, is_stateful, is_stateful_type
from ..data.path_attributes import is_in_position
from ..state.adapters import Implicit, bare, parameters_of, trained_bytes
from ..state.objects import labelled
from ..state.values import Packer, Unpacker, is_empty, is_storable

log = logging.getLogger(__name__)

SMALL_BYTES: Final = 16 << 20
"""A larger module is snapshotted only once it has changed."""
ATTRIBUTES: Final = "callback values"
"""The name of the program's attributes in snapshots and checkpoints."""
Extra = Mapping[str, Any] | Sequence[Any]


def named_extra(objects: Sequence[Any], extra: Extra) -> dict[str, Any]:
    """Name the additional objects that a user has passed to a framework integration."""
    if isinstance(extra, Mapping):
        return {**named_extra(objects, ()), **extra}
    listed = [*objects, *(extra if isinstance(extra, (list, tuple)) else [extra])]
    return {f"extra {name}": one for name, one in labelled(listed).items()}


def replace_until(undo: ExitStack, owner: Any, name: str, value: Any) -> Any:
    """Replace an attribute of one object until `undo` is closed, and return the original."""
    original = getattr(owner, name)
    if name in vars(owner):
        undo.callback(setattr, owner, name, original)
    else:
        undo.callback(vars(owner).pop, name, None)
    setattr(owner, name, value)
    return original


def with_held(
    kept: Mapping[str, Any],
    extra: Mapping[str, Any],
    owners: Owners,
    elsewhere: Sequence[Any] = (),
    training: Training | None = None,
) -> dict[str, Any]:
    """Collect everything that a framework integration protects, by name.

    Args:
        kept: The trainer's main model, optimizers and so on, by name.
        extra: The additional objects that the user has passed.
        owners: Returns the trainer and its callbacks, by name. Their attributes are searched.
        elsewhere: Attributes of the owners that the integration snapshots itself.
        training: If given, the blocks that the program's flags guard are observed.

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
    return {**found, **held_by(owners, [*found.values(), *elsewhere], models=found.values(), training=training)}


def held_by(
    owners: Owners, protected: Collection[Any], models: Iterable[Any] = (), training: Training | None = None
) -> dict[str, Implicit]:
    """The state of the owners beyond the `protected` objects, and the attributes of the modules among `models`."""
    objects = ProgramObjects(owners, protected, [model for model in models if isinstance(model, nn.Module)])
    # The attributes come first, because they repeat the search whose result AuxiliaryState uses.
    return {ATTRIBUTES: ProgramAttributes(objects, training), "held": AuxiliaryState(owners, protected, objects)}


class AuxiliaryState(Implicit):
    """The combined state of the stateful attributes of the owners that are not protected otherwise."""

    def __init__(self, owners: Owners, protected: Collection[Any], objects: ProgramObjects) -> None:
        self._objects = objects
        self._owners = owners
        modules = [one for one in protected if isinstance(one, nn.Module)]
        self._known = {id(one) for one in (*protected, *(part for module in modules for part in module.modules()))}
        self._known |= {id(one) for module in modules for one in module.parameters()}
        self._known |= {id(bare(one)) for one in protected if isinstance(one, Optimizer)}
        self._modules: dict[str, _AuxiliaryModule] = {}
        self._histories = Histories()

    def _found(self, *, aliases: bool = False) -> dict[str, Any]:
        """The objects by name. With `aliases`, an object is listed under each attribute that holds it."""
        owners = self._owners()
        found = {}
        seen = {id(owner) for owner in owners.values()}
        direct = [pair for label, owner in owners.items() for pair in _attributes(label, owner)]
        for name, thing in (*direct, *self._objects.stateful.items()):
            inner = bare(thing) if is_of(thing, Optimizer) else attributes_of(thing).get("scheduler")
            ids = [id(thing)] if inner is None else [id(thing), id(inner)]
            if seen.isdisjoint(ids) and self._known.isdisjoint(ids):
                seen.update(() if aliases else [id(thing)])
                found[name] = self._module(name, thing) if isinstance(thing, nn.Module) else thing
        return found

    def _module(self, name: str, module: nn.Module) -> _AuxiliaryModule:
        if name not in self._modules or self._modules[name].module is not module:
            self._modules[name] = _AuxiliaryModule(module, self._known, replaces=name in self._modules)
        return self._modules[name]

    def members(self) -> Collection[str]:
        """See Implicit."""
        return self._found().keys()

    def extend(self, protection: Protection) -> Protection:
        """See Implicit."""
        held = [thing.module if isinstance(thing, _AuxiliaryModule) else thing for thing in self._found().values()]
        return replace(protection, objects=[*protection.objects, *held])

    def growth_bytes(self) -> int:
        """Estimate the future optimizer state, plus the large modules of callbacks, mostly moving averages."""
        found = self._found()
        trained = sum(trained_bytes(parameters_of(one)) for one in found.values() if isinstance(one, Optimizer))
        copies = [one for name, one in self._modules.items() if not name.startswith(("trainer ", "accelerator "))]
        return 3 * trained + sum(one.unstored_bytes() for one in copies)

    def state_dict(self) -> dict[str, Any]:
        """The packed objects, keyed by the attribute that holds each."""
        found = {name: thing for name, thing in self._found().items() if not is_in_position(thing)}
        packed = {name: _packed(name, thing, self._histories) for name, thing in found.items()}
        self._histories.sweep()
        return {name: one for name, one in packed.items() if one is not None and not is_empty(one)}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore the objects. One that a callback creates later is restored when the loop resumes."""
        unpacker = Unpacker()
        found = self._found()
        if not found.keys() >= state.keys():
            found = self._found(aliases=True)
        for name, packed in state.items():
            try:
                unpacker.unpack(packed, found.get(name), name)
            except Exception as error:  # The user did not ask to protect this object, so it must not fail the job.
                unpacker.missing.append(f"{name} ({error!r})")
        self.missing = unpacker.missing


def _packed(name: str, thing: Any, histories: Histories) -> Any:
    """Pack `thing`, or return None if its state_dict() is nonstandard. Verification then shows if that matters."""
    try:
        return Packer(histories=histories).pack(thing)
    except Exception as error:
        log.debug("%s is not protected: %r", name, error)
        return None


def _attributes(label: str, owner: Any) -> Iterator[tuple[str, Any]]:
    for name, value in attributes_of(owner).items():
        kind: type = type(value)
        if kind in SCALARS:
            continue
        if kind in CONTAINERS:
            for key, item in few_items(value) if value else ():
                if is_stateful(item):
                    yield f"{label} {name}[{key}]", item
        elif is_stateful_type(kind):
            yield f"{label} {name}", value


class _AuxiliaryModule:
    """The parameters and persistent buffers of a module that do not belong to any protected module."""

    def __init__(self, module: nn.Module, known: Collection[int], *, replaces: bool) -> None:
        """`replaces` is true if the module replaced another one, so a restarted script would not recreate it."""
        self.module = module
        self._places = {
            f"{path}.{key}": (part, key)
            for path, part in module.named_modules()
            if id(part) not in known
            for key, tensor in (*part._parameters.items(), *part._buffers.items())
            if id(tensor) not in known and key not in part._non_persistent_buffers_set
        }
        large = sum(tensor.nbytes for tensor in self._tensors().values()) > SMALL_BYTES
        self._first = self._samples() if large and not replaces else None

    def _tensors(self) -> dict[str, torch.Tensor]:
        there = {name: getattr(part, key, None) for name, (part, key) in self._places.items()}
        found = {name: local_of(stored(one)) for name, one in there.items() if one is not None and not is_lazy(one)}
        return {name: one.detach() for name, one in found.items() if is_storable(one)}

    def unstored_bytes(self) -> int:
        return 0 if self._first is None else sum(tensor.nbytes for tensor in self._tensors().values())

    def _samples(self) -> torch.Tensor:
        """Sample the values: moving averages update through `.data`, which does not change the version counter."""
        views = [sample(tensor, MIN_SAMPLES) for tensor in self._tensors().values()]
        return torch.cat([view.to(views[0].device, torch.float32) for view in views]).view(torch.int32)

    def state_dict(self) -> dict[str, torch.Tensor]:
        if self._first is not None and torch.equal(self._samples().to(self._first.device), self._first):
            return {}
        self._first = None
        return self._tensors()

    def load_state_dict(self, state: Mapping[str, torch.Tensor]) -> None:
        """Raises LookupError or RuntimeError if the module has a different structure or shape."""
        self._first = None
        for name, kept in state.items():
            part, key = self._places[name]
            there = getattr(part, key)
            if is_lazy(there):
                there.materialize(kept.shape)
            if key in part._buffers and (there is None or local_of(there).shape != kept.shape):
                setattr(part, key, kept)  # A buffer may start as None, or grow.
            else:
                local_of(stored(there)).detach().copy_(kept)
