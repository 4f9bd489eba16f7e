"""Chooses the objects of the inventory whose attributes a framework's snapshots include.

Invariant: checkpoints store the holders' names, which follow from the depth-first order of the search.
"""

import re
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from functools import lru_cache, partial
from typing import Any, Final

import torch
from torch import nn
from torch.utils.data import Dataset

from ...base.objects.ownership import Program, of_framework, own_attributes, owner_mark, packages_of, settings_of
from ...base.objects.walk import Place, Walk
from ...base.state.inspection import WIDE, is_of, slots_of
from ...base.state.plain_data import GENERATORS
from ...protect.frameworks.views import Owners
from ...protect.state.values import defines_state
from .histories import AttributeHistories
from .plain_values import PlainValue, kind_of
from .quiet_objects import QuietObjects, can_watch
from .save_hooks import HookVariables

DEPTH: Final = 3
"""The levels of the program's own objects below a trainer, module or callback whose attributes are restored."""


@dataclass(slots=True)
class Holder:
    """An object of the program, with its attributes as they are now."""

    thing: Any
    values: dict[str, PlainValue]
    in_callback: bool
    in_model: bool
    parts: list[str] = field(default_factory=list)
    """The names of the holders that it refers to, other than the trainer, the model and the callbacks."""
    leads_on: bool = False
    """Whether the search has found another holder or a stateful object through it."""


def mark_of(name: str, holders: Mapping[str, Holder], *, is_flag: bool = False) -> str:
    """The owner_mark() of the attribute of one of the `holders` that has this name, or that leads to it.

    A private flag that is left for its own code to set again does not count as a model's data.
    """
    owner = max((owner for owner in holders if name.startswith(f"{owner} ")), key=len, default=None)
    if owner is None:
        return ""
    key = re.split(r"\W", name.removeprefix(f"{owner} "))[0]
    return owner_mark(holders[owner].thing, key, in_model=not (is_flag and key.startswith("_")))


def is_stateful(thing: Any) -> bool:
    """Iterables are excluded, because the loop snapshots the position in datasets and loaders."""
    kind: type = type(thing)
    return is_stateful_type(kind)


@lru_cache(1024)
def is_stateful_type(kind: type) -> bool:
    """See is_stateful()."""
    return issubclass(kind, (nn.Module, *GENERATORS)) or (defines_state(kind) and not issubclass(kind, Iterable))


@lru_cache(1024)
def _bases_named(kind: type, *names: str) -> list[type]:
    return [base for base in kind.__mro__ if base.__name__ in names]


def _is_callback(thing: Any) -> bool:
    kind: type = type(thing)
    return bool(_bases_named(kind, "Callback", "TrainerCallback"))


def _has_state(owner: Any) -> bool:
    """The integrations restore the frameworks' own callbacks."""
    return not _is_callback(owner) or bool(packages_of(type(owner)))


def _is_model_card(thing: Any) -> bool:
    """Hugging Face's class for the data of a README. A framework's own resume does not restore it either."""
    return any(kind.__name__ == "CardData" and "huggingface_hub" in kind.__module__ for kind in type(thing).__mro__)


def _is_arguments(thing: Any) -> bool:
    kind: type = type(thing)
    return any(map(of_framework, _bases_named(kind, "TrainingArguments")))


def attributes_to_store(thing: Any) -> dict[str, Any]:
    """The attributes of a holder whose changes are state."""
    if type(thing) is HookVariables:
        return thing.values()
    return settings_of(thing) if _is_arguments(thing) else own_attributes(thing)


def _program_of(owners: Collection[Any]) -> Program:
    """Callbacks do not count, because a tracker's package may have supplied one."""
    bound = [owner.values().get("self") for owner in owners if type(owner) is HookVariables]
    packages = [packages_of(type(owner)) for owner in (*owners, *bound) if not _is_callback(owner)]
    return Program(frozenset[str]().union(*packages))


def hooks_of(module: nn.Module) -> list[tuple[dict[int, Any], int, Any]]:
    """The hooks on a module and on its own parameters, other than Holdfast's: each with its table and its key there."""
    tables: list[Any] = [module._forward_pre_hooks, module._forward_hooks, module._backward_hooks]
    tables += [parameter._backward_hooks for parameter in module._parameters.values() if parameter is not None]
    hooks = [(table, key, getattr(hook, "func", hook)) for table in tables if table for key, hook in table.items()]
    return [entry for entry in hooks if not str(getattr(entry[2], "__module__", "")).startswith("holdfast.")]


class ProgramObjects:
    """The search. It is repeated for each snapshot, because programs create and replace objects during training."""

    def __init__(self, owners: Owners, protected: Iterable[Any], models: Iterable[nn.Module]) -> None:
        """`protected` are snapshotted otherwise. So are the tensors of `models`, but not their other attributes."""
        self.owners = owners
        self.models = list(models)
        self.protected = list(protected)
        given = [*self.protected, *self.models]
        modules = [part for thing in given if isinstance(thing, nn.Module) for part in thing.modules()]
        self._elsewhere = {id(thing): thing for thing in (*given, *modules)}
        self._tensor_ids = {id(thing) for thing in given if isinstance(thing, torch.Tensor)}
        self.program = _program_of(owners().values())
        parts = {id(part): part for model in self.models for part in model.modules()}.values()
        own = [part for part in parts if self.program.owns(part)]
        self._model_parts = {f"module {number} ({type(part).__name__})": part for number, part in enumerate(own)}
        self.stateful: dict[str, Any] = {}
        """The modules, generators and objects with a state_dict() that the holders refer to."""
        self._names: dict[int, str] = {}
        self._roots: set[int] = set()
        self._histories = AttributeHistories(self._tensor_ids)
        self._quiet: QuietObjects | None = None
        self._active_parts = self._model_parts

    def search(self) -> dict[str, Holder]:
        """Return the holders by name, and update `stateful`. Do not keep the result, which may hold activations."""
        self._quiet = None
        return self._search(self._model_parts, ())

    def search_active(self) -> dict[str, Holder] | None:
        """Like search(), without the holders that set_aside() has chosen. None if one of those may have changed."""
        quiet = self._quiet
        if quiet is None or not quiet.is_unchanged():
            return None
        holders = self._search(self._active_parts, quiet.ids)
        return holders if quiet.parts.items() <= self._names.items() else None

    def set_aside(self, holders: Mapping[str, Holder], untouched: Iterable[str]) -> None:
        """Let search_active() skip those of the `untouched` holders of the last search() that can be watched."""
        found = {name: holders[name] for name in untouched if not holders[name].leads_on}
        found = {name: holder for name, holder in found.items() if not slots_of(holder.thing)}
        quiet = {
            name: holder
            for name, holder in found.items()
            if (holder.in_model or _is_arguments(holder.thing)) and all(map(can_watch, holder.values.values()))
        }
        self._quiet = QuietObjects(
            {name: holder.thing for name, holder in quiet.items()},
            [value for holder in quiet.values() for value in holder.values.values()],
            {id(holders[name].thing): name for holder in quiet.values() for name in holder.parts},
        )
        self._active_parts = {name: part for name, part in self._model_parts.items() if name not in quiet}

    def _search(self, parts: Mapping[str, Any], skipped: Collection[int]) -> dict[str, Holder]:
        self.stateful = {}
        self._names = {}
        roots = {id(thing): Place(name, thing, DEPTH) for name, thing in (*parts.items(), *self.owners().items())}
        self._roots = set(roots)
        searched = [place for place in roots.values() if id(place.value) not in skipped and _has_state(place.value)]
        holders: dict[str, Holder] = {}
        for place in Walk(partial(self._visit, holders), depth_first=True).through(searched):
            if place.parent is not None:
                holders[place.parent.name].parts.append((place.same_as or place).name)
                holders[place.parent.name].leads_on |= place.same_as is None
        self._histories.end_search()
        return holders

    def _visit(self, holders: dict[str, Holder], place: Place) -> list[Place]:
        """Add the holder at this place, and return the places of those that it refers to."""
        name = place.name
        attributes = attributes_to_store(place.value)
        values = {key: self._histories.described((name, key), value) for key, value in attributes.items()}
        in_callback = holders[place.parent.name].in_callback if place.parent else _is_callback(place.value)
        holder = Holder(place.value, values, in_callback=in_callback, in_model=name in self._model_parts)
        holders[name] = holder
        place.kind = "object"
        self._names[id(place.value)] = name
        below = []
        for key, value in values.items() if place.depth else ():
            for subscript, thing in value.objects.items() if len(value.objects) <= WIDE else ():
                below += self._follow(place, f"{name} {key}{subscript}", thing, holder)
        return below

    def _follow(self, parent: Place, name: str, thing: Any, holder: Holder) -> list[Place]:
        if id(thing) in self._elsewhere or id(thing) in self._roots:
            return []
        if is_stateful(thing):
            self.stateful[name] = thing
            holder.leads_on = True
        parts = self._parts_of(thing, holder)
        return [Place(f"{name}.{prefix}" if prefix else name, part, parent.depth - 1, parent) for prefix, part in parts]

    def _parts_of(self, thing: Any, holder: Holder) -> list[tuple[str, Any]]:
        """The objects in `thing` whose attributes are state. In a whole network, those are only the program's own."""
        if is_of(thing, nn.Module):
            parts = [pair for pair in thing.named_modules() if id(pair[1]) not in self._elsewhere]
            return [pair for pair in parts if self._has_values(pair[1], is_small=len(parts) <= WIDE)]
        if is_stateful(thing) or is_of(thing, (type, torch.Tensor)) or hasattr(type(thing), "__iter__"):
            return []
        if is_of(thing, Dataset) and not holder.in_callback:  # Reading changes it, and reads are repeated.
            return []
        return [("", thing)] if self.program.owns(thing) and not _is_model_card(thing) else []

    def _has_values(self, module: nn.Module, *, is_small: bool) -> bool:
        kind = type(module)
        is_plain = kind.__module__.startswith("torch.nn.modules.") or not of_framework(kind)
        return self.program.owns(module) or (is_small and is_plain)

    def setup(self, holders: Mapping[str, Holder]) -> set[str]:
        """Describe what the program has set up and no snapshot holds: objects, layers, their switches, and hooks."""
        found = {
            f"{name} {key}{place}: {kind_of(part)}"
            for name, holder in holders.items()
            for key, value in holder.values.items()
            for place, part in value.objects.items()
        }
        for model in self.models:
            for prefix, module in model.named_modules():
                found.update(f"{prefix}: {fact}" for fact in self._setup_of(module))
        return found

    def _setup_of(self, module: nn.Module) -> list[str]:
        facts = [type(module).__name__, *(kind_of(hook) for _, _, hook in hooks_of(module))]
        if id(module) not in self._names and not type(module).__module__.startswith("torch."):
            facts += [f"{key}={value}" for key, value in settings_of(module).items() if type(value) is bool]
        return facts
