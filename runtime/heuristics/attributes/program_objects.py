"""Chooses the objects of the inventory whose attributes the snapshots include, and skips those that are untouched.

Invariant: checkpoints store the holders' names, which follow from the depth-first order of the search.
"""

import re
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from functools import lru_cache, partial
from typing import Any, Final

import torch
from torch import nn
from torch.utils.data import Dataset

from holdfast.ckpt.memory.history import Histories, Work

from ...base.objects.ownership import Program, of_framework, own_attributes, owner_mark, packages_of, settings_of
from ...base.objects.walk import Place, Walk
from ...base.state.inspection import WIDE, is_of, slots_of
from ...base.state.plain_data import GENERATORS, SCALARS
from ...protect.frameworks.views import Owners
from ...protect.state.values import declares_own_state, defines_state
from .plain_values import PlainValue, kind_of
from .save_hooks import HookVariables
from .value_watch import QuietObjects, ValueWatch

DEPTH: Final = 3
"""The levels of the program's own objects below a trainer, module or callback whose attributes are restored."""
DATA_ITEMS: Final = 4096
"""A value that has more items when training begins is watched, and described only once it has changed."""
_WATCHED_ITEMS: Final = 1 << 18
_LOG_WIDTH: Final = 128
"""A long container whose items have more values than this gets no history."""


@dataclass(slots=True)
class Holder:
    """An object of the program, with its attributes as they are now."""

    thing: Any
    values: dict[str, PlainValue]
    in_callback: bool
    in_model: bool
    root: str
    """The name of the trainer, module or callback below which it was found."""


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
    """The integrations restore the frameworks' own callbacks, and the owners that declare their state."""
    return (not _is_callback(owner) or bool(packages_of(type(owner)))) and not declares_own_state(owner)


def _is_model_card(thing: Any) -> bool:
    """Hugging Face's class for the data of a README. A framework's own resume does not restore it either."""
    return any(kind.__name__ == "CardData" and "huggingface_hub" in kind.__module__ for kind in type(thing).__mro__)


def _is_bare(thing: Any) -> bool:
    """Whether it is a module without tensors, such as a kernel's wrapper."""
    return is_of(thing, nn.Module) and not any(part._parameters or part._buffers for part in thing.modules())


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

    def __init__(
        self,
        owners: Owners,
        protected: Iterable[Any],
        models: Iterable[nn.Module],
        parts: Mapping[str, nn.Module] | None = None,
    ) -> None:
        """`protected` are snapshotted otherwise. So are the tensors of `models`, but not their other attributes.

        `parts` names the modules in `models` that are searched. By default, they are those that the program defines.
        """
        self.owners = owners
        self.models = list(models)
        self.protected = list(protected)
        given = [*self.protected, *self.models]
        modules = [part for thing in given if isinstance(thing, nn.Module) for part in thing.modules()]
        self._elsewhere = {id(thing): thing for thing in (*given, *modules)}
        self._tensor_ids = {id(thing) for thing in given if isinstance(thing, torch.Tensor)}
        self.program = _program_of(owners().values())
        if parts is None:
            found = {id(part): part for model in self.models for part in model.modules()}.values()
            own = [part for part in found if self.program.owns(part)]
            parts = {f"module {number} ({type(part).__name__})": part for number, part in enumerate(own)}
        self.model_parts = parts
        self.stateful: dict[str, Any] = {}
        """The modules, generators and objects with a state_dict() that the holders refer to."""
        self.quiet = QuietObjects([], attributes_to_store, ())
        """The holders that search_active() skips."""
        self.data: dict[int, ValueWatch] = {}
        """The values with over DATA_ITEMS items that have not changed, by id."""
        self.history_work = Work()
        """What the histories have cost in the last search."""
        self._names: dict[int, str] = {}
        self._roots: set[int] = set()
        self._references: list[tuple[str, Place]] = []  # Each with the root that it is below.
        self._histories = Histories(width_max=_LOG_WIDTH)
        self._active_parts = parts
        self._restless: set[int] = set()  # They have been touched without a change, as by `self.cache = {}`.
        self._quiet_parts: dict[int, str] = {}  # The other holders that the quiet ones refer to.
        self._quiet_stateful: dict[str, Any] = {}
        self._has_begun = False
        self._is_outdated = False  # A quiet holder may have data that has changed.

    def search(self) -> dict[str, Holder]:
        """Return the holders by name, and update `stateful`. Do not keep the result, which may hold activations."""
        self.notice_changed_data()
        return self._search(self.model_parts, (), {})

    def notice_changed_data(self) -> None:
        """Make the next searches describe those of `data` that have changed."""
        unchanged = {key: watch for key, watch in self.data.items() if watch.is_unchanged()}
        if len(unchanged) < len(self.data):
            self.data = unchanged
            self._is_outdated = True

    def search_active(self) -> dict[str, Holder] | None:
        """Like search(), without the `quiet` holders. None if only search() can tell what those hold now."""
        if self._is_outdated:
            return None
        if not self._active_parts and not self.owners():
            self.stateful = self._quiet_stateful
            return {}
        holders = self._search(self._active_parts, self.quiet.ids, self._quiet_stateful)
        return holders if self._quiet_parts.items() <= self._names.items() else None

    def set_aside(self, holders: Mapping[str, Holder], changed: Collection[str]) -> list[str]:
        """Make those modules of the last search() `quiet` below which nothing has changed. Returns their holders."""
        roots = {name for name, holder in holders.items() if holder.in_model or _is_arguments(holder.thing)}
        self._is_outdated = False
        self._restless |= self.quiet.touched() - {id(holders[name].thing) for name in changed}
        for name, holder in holders.items():
            if name in changed or id(holder.thing) in self._restless or slots_of(holder.thing):
                roots.discard(holder.root)
        quiet = {name: holder.thing for name, holder in holders.items() if holder.root in roots}
        self.quiet = QuietObjects(list(quiet.values()), attributes_to_store, self.data)
        others = [place for root, place in self._references if root in roots and place.name not in quiet]
        self._quiet_parts = {id(place.value): place.name for place in others}
        self._quiet_stateful = {
            name: thing
            for name, thing in self.stateful.items()
            if name.startswith(tuple(roots)) and not _is_bare(thing)
        }
        self._active_parts = {name: part for name, part in self.model_parts.items() if name not in quiet}
        return list(quiet)

    def _search(
        self, parts: Mapping[str, Any], quiet: Collection[int], stateful: Mapping[str, Any]
    ) -> dict[str, Holder]:
        self.stateful = dict(stateful)
        self.history_work = Work()
        self._names = {}
        self._references = []
        roots = {id(thing): Place(name, thing, DEPTH) for name, thing in (*parts.items(), *self.owners().items())}
        self._roots = set(roots)
        searched = [place for place in roots.values() if id(place.value) not in quiet and _has_state(place.value)]
        holders: dict[str, Holder] = {}
        for place in Walk(partial(self._visit, holders, quiet), depth_first=True).through(searched):
            if place.same_as is not None:
                self._references.append((place.root.name, place.same_as))
        self._histories.sweep()
        self._has_begun = True
        return holders

    def _described(self, value: Any) -> PlainValue:
        if type(value) in SCALARS or id(value) in self.data:
            return PlainValue(value, items_max=0)
        if not self._has_begun and not (bounded := PlainValue(value, items_max=DATA_ITEMS)).is_complete:
            self.data[id(value)] = ValueWatch([value], items_max=_WATCHED_ITEMS)
            return bounded
        work = self._histories.work = Work()
        described = PlainValue(value, self._tensor_ids, histories=self._histories)
        self.history_work.encoded += work.encoded
        self.history_work.compared += work.compared
        return described

    def _visit(self, holders: dict[str, Holder], quiet: Collection[int], place: Place) -> list[Place]:
        """Add the holder at this place, and return the places of those that it refers to."""
        name = place.name
        values = {key: self._described(value) for key, value in attributes_to_store(place.value).items()}
        root = place.root
        holder = Holder(
            place.value, values, in_callback=_is_callback(root.value), in_model=name in self.model_parts, root=root.name
        )
        holders[name] = holder
        place.kind = "object"
        self._names[id(place.value)] = name
        below = []
        for key, value in values.items() if place.depth else ():
            for subscript, thing in value.objects.items() if len(value.objects) <= WIDE else ():
                below += self._follow(place, f"{name} {key}{subscript}", thing, holder)
        return [part for part in below if id(part.value) not in quiet]

    def _follow(self, parent: Place, name: str, thing: Any, holder: Holder) -> list[Place]:
        if id(thing) in self._elsewhere or id(thing) in self._roots:
            return []
        if is_stateful(thing):
            self.stateful[name] = thing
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
