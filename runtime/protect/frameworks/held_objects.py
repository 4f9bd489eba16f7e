"""The stateful objects that a framework's trainer holds beside its main ones. Their names are stored."""

import logging
from abc import ABC, abstractmethod
from collections.abc import Collection, Iterable, Mapping
from dataclasses import replace
from typing import Any

import torch
from torch import nn
from torch.nn.parameter import is_lazy
from torch.optim import Optimizer

from holdfast.ckpt.memory.history import Histories

from ...base.objects.protection import Protection
from ...base.state.dtensor import local_of, stored
from ...base.state.inspection import attributes_of, is_of
from ..state.adapters import Implicit, bare, parameters_of, trained_bytes
from ..state.values import Packer, Unpacker, is_empty, is_storable
from .views import Owners

log = logging.getLogger(__name__)


class HeldObjects(Implicit, ABC):
    """The combined state of some objects of the owners, apart from those that are protected otherwise."""

    def __init__(self, owners: Owners, protected: Collection[Any]) -> None:
        self._owners = owners
        modules = [one for one in protected if isinstance(one, nn.Module)]
        self._known = {id(one) for one in (*protected, *(part for module in modules for part in module.modules()))}
        self._known |= {id(one) for module in modules for one in module.parameters()}
        self._known |= {id(bare(one)) for one in protected if isinstance(one, Optimizer)}
        self._modules: dict[str, HeldModule] = {}
        self._histories = Histories()

    @abstractmethod
    def _candidates(self) -> Iterable[tuple[str, object]]:
        """The objects with their names. An object's first name is the one that is stored."""

    def _found(self, *, aliases: bool = False) -> dict[str, Any]:
        """The objects by name. With `aliases`, an object is listed under each attribute that holds it."""
        found = {}
        seen = {id(owner) for owner in self._owners().values()}
        for name, thing in self._candidates():
            inner = bare(thing) if is_of(thing, Optimizer) else attributes_of(thing).get("scheduler")
            ids = [id(thing)] if inner is None else [id(thing), id(inner)]
            if seen.isdisjoint(ids) and self._known.isdisjoint(ids):
                seen.update(() if aliases else [id(thing)])
                found[name] = self._module(name, thing) if isinstance(thing, nn.Module) else thing
        return found

    def _module(self, name: str, module: nn.Module) -> HeldModule:
        if name not in self._modules or self._modules[name].module is not module:
            self._modules[name] = self._wrap(module, replaces=name in self._modules)
        return self._modules[name]

    def _wrap(self, module: nn.Module, *, replaces: bool) -> HeldModule:
        return HeldModule(module, self._known)

    def members(self) -> Collection[str]:
        """See Implicit."""
        return self._found().keys()

    def extend(self, protection: Protection) -> Protection:
        """See Implicit."""
        held = [thing.module if isinstance(thing, HeldModule) else thing for thing in self._found().values()]
        return replace(protection, objects=[*protection.objects, *held])

    def growth_bytes(self) -> int:
        """Estimate the future optimizer state."""
        optimizers = [thing for thing in self._found().values() if isinstance(thing, Optimizer)]
        return 3 * sum(trained_bytes(parameters_of(optimizer)) for optimizer in optimizers)

    def _to_store(self) -> dict[str, Any]:
        return self._found()

    def state_dict(self) -> dict[str, Any]:
        """The packed objects, keyed by the attribute that holds each."""
        packed = {name: _packed(name, thing, self._histories) for name, thing in self._to_store().items()}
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


class HeldModule:
    """The parameters and persistent buffers of a module that do not belong to any protected module."""

    def __init__(self, module: nn.Module, known: Collection[int]) -> None:
        self.module = module
        self._places = {
            f"{prefix}.{key}": (part, key)
            for prefix, part in module.named_modules()
            if id(part) not in known
            for key, tensor in (*part._parameters.items(), *part._buffers.items())
            if id(tensor) not in known and key not in part._non_persistent_buffers_set
        }

    def state_dict(self) -> dict[str, torch.Tensor]:
        """The tensors by name."""
        there = {name: getattr(part, key, None) for name, (part, key) in self._places.items()}
        found = {name: local_of(stored(one)) for name, one in there.items() if one is not None and not is_lazy(one)}
        return {name: one.detach() for name, one in found.items() if is_storable(one)}

    def load_state_dict(self, state: Mapping[str, torch.Tensor]) -> None:
        """Raises LookupError or RuntimeError if the module has a different structure or shape."""
        for name, kept in state.items():
            part, key = self._places[name]
            there = getattr(part, key)
            if is_lazy(there):
                there.materialize(kept.shape)
            if key in part._buffers and (there is None or local_of(there).shape != kept.shape):
                setattr(part, key, kept)  # A buffer may start as None, or grow.
            else:
                local_of(stored(there)).detach().copy_(kept)
